"""Cluster-wide queries for classes and resources.

Persistent attributes come from the registry. Dynamic attributes and selections are requested from all nodes in
parallel. If a node does not respond, the registry's data is used with a warning. Without quorum, a stale read is used
with a warning. Resources of undefined nodes are omitted.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import batched

from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import Finding
from covey.components.interfaces.registry import (
    Comparison,
    Consistency,
    Operation,
    RegistryEntry,
    WatchEvent,
    call_registry,
)
from covey.components.interfaces.resources import ClassListing, StoredEvent, StoredEvents, call_resources
from covey.components.policy.limits import check_limit
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.effects import EffectRunner
from covey.components.resources.local.pending_requests import MAX_REASONS
from covey.components.resources.local.registry_cache import MAX_TRANSACTION_KEYS
from covey.components.resources.messages import (
    APPLIED_PREFIX,
    PREFIX,
    ListClasses,
    LocalDeadline,
    ReadLocal,
    SelectLocal,
)
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.model.rows import DynamicValues, add_values, find_row, sort_rows, stored_rows
from covey.components.resources.peers import call_peer
from covey.components.resources.settings import Settings
from covey.config.expressions.predicate import Predicate
from covey.controllers.schema.classes import CLUSTER_SCOPE, ClassDescription, is_cluster_id
from covey.controllers.schema.queries import LocalSelection, Row, RowListing
from covey.controllers.schema.selection import compile_selection
from covey.errors import BadExpression, CoveyError, NoQuorum, ResourceNotFound, Unreachable, WrongCluster

from .class_variants import ClassVariants
from .key_lookup import read_candidates
from .orphans import Orphans

EXPLAIN_TIMEOUT_SECONDS = 0.2
"""How long a listing waits to learn why a node is missing."""

STALE_WARNING = "the list may be stale: {}"
"""The warning about a read without quorum."""

MAX_POLL_SECONDS = 30.0

SECONDS_PER_ROW = 0.0001
"""Seconds that a node gets for each row of a listing, on top of its timeout."""


class ClusterQueries:
    """Combines data from the registry and the nodes."""

    def __init__(self, bus: Client, node: int, runner: EffectRunner, table: VersionTable, settings: Settings) -> None:
        self.variants = ClassVariants(bus, node, runner, table, settings)
        self.names = table.names
        self.actors = ActorDirectory(bus, table)
        self.orphans = Orphans(bus, table.names, settings)
        self._bus = bus
        self._node = node
        self._runner = runner
        self._settings = settings

    async def classes(self) -> ClassListing:
        """Return the classes that the nodes have reported."""
        result: ClassListing = await self._runner.request(ListClasses())
        return result

    async def ls(self, cls: str, of_node: int | None, fresh: bool, gone: bool) -> RowListing:
        """List the resources of a class."""
        items, warnings = await self._read_class(cls)
        rows = stored_rows(items, of_node, gone)
        if not items:
            self.variants.require_nodes(cls)
        warnings += await self._add_dynamic(cls, rows, fresh, ())
        warnings += await self._annotate_rows(cls, rows)
        return RowListing([row for row in rows if gone or not row.gone], warnings)

    async def select(self, cls: str, select: str, of_node: int | None, fresh: bool) -> RowListing:
        """List the resources that match an expression. Raises BadExpression.

        Each node evaluates it for its own resources. For a node that cannot, it is evaluated here on the stored rows.
        """
        try:
            compiled = await self.variants.compile_per_node(cls, select, of_node)
        except CoveyError as error:  # Either the expression is invalid, or no node can describe the class.
            if isinstance(error, BadExpression) or (predicate := _compile_without_class(cls, select)) is None:
                raise
            listed = await self.ls(cls, of_node, fresh, gone=False)
            return RowListing([row for row in listed.items if _matches(predicate, row)], listed.warnings)
        default = next(entry for entry in compiled.values() if isinstance(entry, Predicate))
        if self.variants.table.controller_with_actor(cls):
            return await self._select_for_cluster(cls, default, of_node, fresh, select)
        defined, warnings = await self.nodes()
        without_class = set(self.variants.table.reported_nodes) - set(self.variants.nodes(cls))
        queried = [node for node in defined if node not in without_class and of_node in (None, node)]
        responses = await call_each(queried, lambda node: self._select_on_node(node, cls, select, fresh))
        rows: list[Row] = []
        stored_only = {node for node in defined if node not in queried and of_node in (None, node)}
        for node, response in responses.items():
            name = self.names[node]
            if isinstance(response, BadExpression):
                first_line = response.message.partition("\n")[0]
                warnings.append(f"node {name} skipped, its {cls} class differs: {first_line}")
            elif isinstance(response, ResourceNotFound):
                stored_only.add(node)
            elif isinstance(response, CoveyError):
                warnings.append(f"node {name}: persistent attributes only: {await self._explain(node, response)}")
                stored_only.add(node)
            else:
                rows += response.items
                warnings += [f"node {name}: {reason}" for reason in response.reasons]
                if response.undiscovered:  # Only the registry knows its resources.
                    stored_only.add(node)
        if stored_only:
            predicates = {node: compiled.get(node, default) for node in stored_only}
            items, _ = await self._read_class(cls)
            stored = [row for row in stored_rows(items) if row.node in stored_only]
            _mark_unavailable(stored)
            rows += self._select_rows(stored, predicates, warnings)
        return RowListing(sort_rows(rows), warnings + await self._annotate_rows(cls, rows))

    async def _select_for_cluster(
        self, cls: str, predicate: Predicate, of_node: int | None, fresh: bool, select: str
    ) -> RowListing:
        """Select from a cluster-scoped class. Its stored rows stand in while their actor cannot.

        A watcher follows each node separately, and takes a row that leaves a node for gone. So these rows count as
        those of the node that is asked, whichever node acts. `watch_local` does the same with their changes.
        """
        if of_node not in (None, self._node):
            return RowListing([], [f"{cls} belongs to the cluster, so select from it without naming a node"])
        with suppress(CoveyError):
            node = await self.actors.require(self.variants.table.controller_with_actor(cls))
            response = await self._select_on_node(node, cls, select, fresh)
            if not response.undiscovered:
                warnings = [f"node {self.names[node]}: {reason}" for reason in response.reasons]
                return RowListing(response.items, warnings + await self._annotate_rows(cls, response.items))
        items, warnings = await self._read_class(cls)
        stored = stored_rows(items)
        if _mark_unavailable(stored):
            warnings.append(f"persistent attributes only: no actor of {cls} has responded")
        return RowListing([row for row in stored if _matches(predicate, row)], warnings)

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> Row:
        """Return the one row that `key` names, with `warnings`."""
        row, warnings = await self._find_row_or_stale(cls, key, of_node)
        warnings += await self._add_dynamic(cls, [row], fresh, (row.id,))
        row.warnings = warnings + await self._annotate_rows(cls, [row])
        return row

    async def nodes(self) -> tuple[list[int], list[str]]:
        """Return the numbers of the defined nodes, and warnings."""
        (listed,), warnings = await self._read_or_stale(NODES_PREFIX)
        return self.names.learn(node.value for node in listed), warnings

    async def find_existing(self, cls: str, key: str, of_node: int | None) -> Row:
        """Return the stored row of an existing resource, using a linearizable read. Raises NoQuorum."""
        row = await self._find_row(cls, key, of_node, "linear")
        if row.gone:
            raise ResourceNotFound(f"{cls} '{key}' has been gone since {row.since}", "nothing was done")
        return row

    async def deadline(self, cls: str, key: str, of_node: int | None, action: str) -> float:
        """Return the longest time that an action or fresh reads may take, for one resource or a class."""
        ids: tuple[str, ...] = ()
        if key:
            row, _ = await self._find_row_or_stale(cls, key, of_node)
            nodes, ids = [row.node], (row.id,)
        else:
            nodes = self.variants.require_nodes(cls) if of_node is None else [of_node]
        deadlines = await asyncio.gather(
            *(self._fetch_deadline(node, cls, ids, action) for node in nodes), return_exceptions=True
        )
        return max(
            (seconds for seconds in deadlines if isinstance(seconds, float)), default=self._settings.read_deadline
        )

    async def watch(
        self, cls: str, from_revision: int | None, wait: float, select: str = "", of_node: int | None = None
    ) -> StoredEvents:
        """Return one batch of changes of a class's resources, or of all; raises Compacted, and BadExpression."""
        compiled = await self.variants.compile_per_node(cls, select, of_node) if select else {}
        default = next((entry for entry in compiled.values() if isinstance(entry, Predicate)), None)
        if from_revision is None:
            now = await call_registry(self._bus).watch(prefix=PREFIX, from_revision=0)
            from_revision = now.to + 1
        wait = clamp_wait(wait, MAX_POLL_SECONDS)
        prefix = f"{PREFIX}{cls}/" if cls else PREFIX
        registry = call_registry(self._bus, timeout=wait + 5.0)
        batch = await registry.watch(prefix=prefix, from_revision=from_revision, wait=wait)
        events = [_to_resource_event(event) for event in batch.events]
        events = [event for event in events if of_node in (None, event.node)]
        if default is not None:
            events = [event for event in events if _matches(compiled.get(event.node, default), event)]
        return StoredEvents(batch.from_, batch.to, events)

    async def delete_undefined_nodes_resources(self) -> int:
        """Delete the resources of undefined nodes and return their count.

        Resources are read before nodes, so a newly defined node is safe. Revision checks guard against other writers.
        """
        listed = [*await read_prefix(self._bus, PREFIX), *await read_prefix(self._bus, APPLIED_PREFIX)]
        listed = [item for item in listed if not item.key.startswith(f"{APPLIED_PREFIX}-")]  # Those are of actors.
        stale = _items_of_undefined_nodes(listed, await read_prefix(self._bus, NODES_PREFIX))
        for batch in batched(stale, MAX_TRANSACTION_KEYS):
            compare = tuple(Comparison(item.key, item.mod_revision) for item in batch)
            then = tuple(Operation("delete", item.key) for item in batch)
            await call_registry(self._bus).txn(compare=compare, then=then)
        return len(stale)

    async def limit_findings(self) -> list[Finding]:
        """Return a warning for each controller, on any node, whose number of resources is near the limit."""
        timeout = self._settings.peer_deadline
        outcomes = await call_each(
            self.variants.table.nodes, lambda node: call_resources(self._bus, node=node, timeout=timeout).controllers()
        )
        hint = "a discovery with more fails; have the controller report fewer, coarser resources"
        findings = []
        for node, controllers in without_errors(outcomes).items():
            for controller in controllers:
                subject = f"the resources of the controller {controller.name} on {self.names[node]}"
                findings += check_limit(subject, controller.resources, self._settings.max_resources, hint, node=node)
        return findings

    async def _fetch_deadline(self, node: int, cls: str, ids: tuple[str, ...], action: str = "") -> float:
        if node == self._node:
            return float(await self._runner.request(LocalDeadline(cls, ids, action)))
        peer = call_peer(self._bus, node=node, timeout=self._settings.peer_deadline)
        return await peer.deadline_local(cls=cls, ids=ids, action=action)

    async def _select_on_node(self, node: int, cls: str, select: str, fresh: bool) -> LocalSelection:
        wait = await self._fetch_deadline(node, cls, ()) if fresh else 0.0
        if node == self._node:
            result: LocalSelection = await self._runner.request(SelectLocal(cls, select, fresh, wait))
            return result
        peer = call_peer(self._bus, node=node, timeout=wait + self._settings.peer_deadline)
        return await peer.select_local(cls=cls, select=select, fresh=fresh, wait=wait)

    async def _read_class(self, cls: str) -> tuple[list[RegistryEntry], list[str]]:
        """Return the stored resources of a class on defined nodes, and a warning if they may be old."""
        (listed, nodes), warnings = await self._read_or_stale(f"{PREFIX}{cls}/", NODES_PREFIX)
        self.names.learn(node.value for node in nodes)
        return _items_of_defined_nodes(listed, nodes), warnings

    async def _find_row(self, cls: str, key: str, of_node: int | None, consistency: Consistency) -> Row:
        """Return the stored row that `key` names. Raises ResourceNotFound or Ambiguous."""
        defined = await read_prefix(self._bus, NODES_PREFIX, consistency)
        numbers = self.names.learn(node.value for node in defined)
        nodes = [node for node in numbers if of_node in (None, node)]
        if self.variants.table.controller_with_actor(cls):  # The resource is the same for every node.
            nodes = [CLUSTER_SCOPE]
            of_node = None
        items = _items_of_defined_nodes(
            await read_candidates(self._bus, self.variants, cls, key, nodes, consistency), defined
        )
        if not items:
            self.variants.require_nodes(cls)
        return find_row(stored_rows(items, of_node, gone=True), cls, key, self.names)

    async def _find_row_or_stale(self, cls: str, key: str, of_node: int | None) -> tuple[Row, list[str]]:
        """Return the stored row that `key` names, and a warning if it may be old."""
        try:
            return await self._find_row(cls, key, of_node, "linear"), []
        except NoQuorum as error:
            return await self._find_row(cls, key, of_node, "stale"), [STALE_WARNING.format(error.message)]

    async def _read_or_stale(self, *prefixes: str) -> tuple[list[list[RegistryEntry]], list[str]]:
        """Return what is stored below prefixes, and a warning if it may be old."""
        try:
            return await self._read("linear", *prefixes), []
        except NoQuorum as error:
            return await self._read("stale", *prefixes), [STALE_WARNING.format(error.message)]

    async def _read(self, consistency: Consistency, *prefixes: str) -> list[list[RegistryEntry]]:
        return await asyncio.gather(*(read_prefix(self._bus, prefix, consistency) for prefix in prefixes))

    async def _explain(self, node: int, error: CoveyError) -> str:
        """Return why a node has not responded. One that is in another cluster seems to distrust this one."""
        if isinstance(error, Unreachable | WrongCluster):
            with suppress(CoveyError):
                details = await call_dcm(self._bus, timeout=EXPLAIN_TIMEOUT_SECONDS).node_show(number=node)
                if details.other_cluster:
                    return f"it is in the cluster {details.other_cluster}"
        return error.message

    async def _add_dynamic(self, cls: str, rows: list[Row], fresh: bool, ids: tuple[str, ...]) -> list[str]:
        """Add the dynamic attributes to the rows, and return a warning for each node that did not supply them."""
        nodes = sorted({row.node for row in rows if not row.gone})
        responses = await call_each(nodes, lambda node: self._fetch_values(node, cls, fresh, ids, len(rows)))
        warnings = []
        for node, response in responses.items():
            name = self.names[node]
            if isinstance(response, CoveyError):
                warnings.append(f"node {name}: persistent attributes only: {await self._explain(node, response)}")
                _mark_unavailable(row for row in rows if row.node == node)
            else:
                add_values(rows, node, response)
                warnings += [f"node {name}: {reason}" for reason in _distinct_reasons(response)]
                reported_ids = {entry.id for entry in response}
                if _mark_unavailable(row for row in rows if row.node == node and row.id not in reported_ids):
                    cause = "its controller is not running"
                    if cls in self.variants.table.cluster_classes:
                        cause = "it is no longer the actor, or its first discovery has not succeeded"
                    warnings.append(f"node {name}: last known values, {cause}; run `covey plugin ls` there")
        return warnings

    async def _fetch_values(
        self, node: int, cls: str, fresh: bool, ids: tuple[str, ...], count: int
    ) -> list[DynamicValues]:
        wait = await self._fetch_deadline(node, cls, ids) if fresh else 0.0
        if node == self._node:
            values: list[DynamicValues] = await self._runner.request(ReadLocal(cls, ids, fresh, wait))
            return values
        timeout = wait + self._settings.peer_deadline + count * SECONDS_PER_ROW
        peer = call_peer(self._bus, node=node, timeout=timeout)
        return await peer.read_local(cls=cls, ids=ids, fresh=fresh, wait=wait)

    async def _annotate_rows(self, cls: str, rows: list[Row]) -> list[str]:
        """Mark the rows that are orphaned or whose class differs between nodes, and return warnings."""
        without_class = set(self.variants.table.reported_nodes) - set(self.variants.nodes(cls))
        suspects = without_class & {row.node for row in rows}
        if any(is_cluster_id(row.id) for row in rows):  # Any node that has the class can take these over.
            suspects = set() if self.variants.nodes(cls) else without_class
        return [*await self.orphans.annotate_rows(cls, rows, suspects), *await self.variants.annotate_rows(cls, rows)]

    def _select_rows(
        self, rows: list[Row], compiled: Mapping[int, Predicate | BadExpression], warnings: list[str]
    ) -> list[Row]:
        """Evaluate a selection here, for nodes that cannot do it."""
        results = [(row, _matches(compiled[row.node], row)) for row in rows]
        for node in sorted({row.node for row, matches in results if matches is None and row.unreadable}):
            name = self.names[node]
            warnings.append(f"node {name}: more resources may match, but their dynamic attributes are unavailable")
        return [row for row, matches in results if matches]


def _mark_unavailable(rows: Iterable[Row]) -> bool:
    """Mark stored rows that their node has no values for, and return whether there are any."""
    present = [row for row in rows if not row.gone]
    for row in present:
        row.unreadable = True
        row.reason = "its node or controller is not running"
    return bool(present)


def _compile_without_class(cls: str, select: str) -> Predicate | None:
    """Compile an expression that needs no class description, such as `unreadable()`. Return None for any other."""
    try:
        return compile_selection(ClassDescription(name=cls, version=0, controller="", key=(), attributes=()), select)
    except BadExpression:
        return None


def _matches(predicate: Predicate | BadExpression, row: Row | StoredEvent) -> bool | None:
    if isinstance(predicate, BadExpression):
        return False
    return predicate({**row.key, **row.attributes}, isinstance(row, Row) and bool(row.unreadable))


def _items_of_defined_nodes(items: Iterable[RegistryEntry], nodes: Iterable[RegistryEntry]) -> list[RegistryEntry]:
    """Return the stored resources without those whose node is not among the defined ones."""
    items = list(items)
    stale = {item.key for item in _items_of_undefined_nodes(items, nodes)}
    return [item for item in items if item.key not in stale]


def _items_of_undefined_nodes(items: Iterable[RegistryEntry], nodes: Iterable[RegistryEntry]) -> list[RegistryEntry]:
    """Return the stored resources whose node is not among the defined ones. Those of the cluster outlast any node."""
    defined = {node.key.removeprefix(NODES_PREFIX) for node in nodes}
    of_nodes = (item for item in items if isinstance(item.value, dict) and not is_cluster_id(item.value.get("id", "")))
    return [item for item in of_nodes if str(item.value.get("node")) not in defined]


def _distinct_reasons(response: Iterable[DynamicValues]) -> list[str]:
    return sorted({text for entry in response for text in (entry.reason, entry.warning) if text})[:MAX_REASONS]


def _to_resource_event(event: WatchEvent) -> StoredEvent:
    value = event.value
    cls, _, identity = event.key.removeprefix(PREFIX).partition("/")
    if event.type == "delete" or not isinstance(value, dict):
        node = identity.partition("-")[0]
        return StoredEvent("deleted", cls, identity, {}, int(node) if node.isdigit() else 0, {}, event.revision)
    kind = "gone" if value.get("gone") else "changed"
    return StoredEvent(kind, cls, identity, value["key"], value["node"], value["attributes"], event.revision)
