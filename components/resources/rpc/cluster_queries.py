"""Cluster-wide queries for classes and resources.

Persistent attributes come from the registry. Dynamic attributes and selections are requested from all nodes in
parallel. If a node does not respond, the registry's data is used with a warning. Without quorum, a stale read is used
with a warning. Resources of undefined nodes are omitted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from ....bus.rpc.client import Client
from ....bus.rpc.deadlines import clamp_wait
from ....bus.rpc.large_results import fetch_complete
from ....config.expressions.predicate import Predicate
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.selection import compile_selection
from ....errors import BadExpression, CoveyError, NoQuorum, NoVerb, ResourceNotFound
from ...registry.client import NODES_PREFIX, read_all
from ...registry.messages import Consistency
from ..effects import EffectRunner
from ..local.pending_requests import MAX_REASONS
from ..local.registry_cache import MAX_TRANSACTION_KEYS
from ..messages import APPLIED_PREFIX, PREFIX, SERVICE, ListClasses, LocalDeadline, ReadLocal, SelectLocal
from ..model.class_table import VersionTable
from ..model.condition_definitions import CLUSTER_RECORDS_PREFIX, RECORDS_PREFIX
from ..model.rows import add_values, find_row, sort_rows, stored_rows
from ..settings import Settings
from .class_variants import ClassVariants
from .key_lookup import read_candidates
from .orphans import Orphans

STALE_WARNING = "the list may be stale: {}"
"""The warning about a read without quorum."""

MAX_POLL_SECONDS = 30.0
"""Long poll duration in seconds."""

SECONDS_PER_ROW = 0.0001
"""Seconds that a node gets for each row of a listing, on top of its timeout."""


class ClusterQueries:
    """Combines data from the registry and the nodes."""

    def __init__(self, bus: Client, node: int, runner: EffectRunner, table: VersionTable, settings: Settings) -> None:
        self.variants = ClassVariants(bus, node, runner, table, settings)
        self.orphans = Orphans(bus, settings)
        self._bus = bus
        self._node = node
        self._runner = runner
        self._settings = settings

    async def classes(self) -> dict[str, Any]:
        """Return `{items: [{class, version, controller, nodes}], warnings, told}`. `told` lists reporting nodes."""
        result: dict[str, Any] = await self._runner.request(ListClasses())
        return result

    async def ls(self, cls: str, of_node: int | None, fresh: bool, gone: bool) -> dict[str, Any]:
        """Return `{items: rows, warnings}` of a class."""
        items, warnings = await self._read_class(cls)
        rows = stored_rows(items, of_node, gone)
        if not items:
            self.variants.require_nodes(cls)
        warnings += await self._add_dynamic(cls, rows, fresh, ())
        warnings += await self._annotate_rows(cls, rows)
        return {"items": [row for row in rows if gone or not row.get("gone")], "warnings": warnings}

    async def select(self, cls: str, select: str, of_node: int | None, fresh: bool) -> dict[str, Any]:
        """Return `{items, warnings}` for the resources that match an expression. Raises BadExpression.

        Each node evaluates it for its own resources. For a node that cannot, it is evaluated here on the stored rows.
        """
        try:
            compiled = await self.variants.compile_per_node(cls, select, of_node)
        except CoveyError as error:  # Either the expression is invalid, or no node can describe the class.
            if isinstance(error, BadExpression) or (predicate := _compile_without_class(cls, select)) is None:
                raise
            listed = await self.ls(cls, of_node, fresh, gone=False)
            return listed | {"items": [row for row in listed["items"] if _matches(predicate, row)]}
        default = next(entry for entry in compiled.values() if isinstance(entry, Predicate))
        defined, warnings = await self.nodes()
        without_class = set(self.variants.table.reported_nodes) - set(self.variants.nodes(cls))
        queried = [node for node in defined if node not in without_class and of_node in (None, node)]
        responses = await asyncio.gather(*(self._select_on_node(node, cls, select, fresh) for node in queried))
        rows: list[dict[str, Any]] = []
        stored_only = {node for node in defined if node not in queried and of_node in (None, node)}
        older_release = set()
        for node, response in zip(queried, responses, strict=True):
            if isinstance(response, BadExpression) and isinstance(compiled.get(node), Predicate):
                older_release.add(node)  # It fits the node's class, so its release lacks the syntax.
            elif isinstance(response, BadExpression):
                warnings.append(f"node {node} skipped, its {cls} class differs: {_first_line(response)}")
            elif isinstance(response, ResourceNotFound):
                stored_only.add(node)
            elif isinstance(response, CoveyError):
                warnings.append(f"node {node}: persistent attributes only: {response.message}")
                stored_only.add(node)
            else:
                rows += response["items"]
                warnings += [f"node {node}: {reason}" for reason in response["reasons"]]
                if response.get("undiscovered"):  # Only the registry knows its resources.
                    stored_only.add(node)
        if stored_only or older_release:
            predicates = {node: compiled.get(node, default) for node in stored_only | older_release}
            items, _ = await self._read_class(cls)
            stored = [row for row in stored_rows(items) if row["node"] in predicates]
            warnings += await self._add_dynamic(cls, [row for row in stored if row["node"] in older_release], fresh, ())
            _mark_unavailable(row for row in stored if row["node"] in stored_only)
            rows += _select_rows(stored, predicates, warnings)
        return {"items": sort_rows(rows), "warnings": warnings + await self._annotate_rows(cls, rows)}

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> dict[str, Any]:
        """Return the one row that `key` names, with `warnings`."""
        row, warnings = await self._find_row_or_stale(cls, key, of_node)
        warnings += await self._add_dynamic(cls, [row], fresh, (row["id"],))
        warnings += await self._annotate_rows(cls, [row])
        return {**row, "warnings": warnings}

    async def nodes(self) -> tuple[list[int], list[str]]:
        """Return the numbers of the defined nodes, and warnings."""
        (listed,), warnings = await self._read_or_stale(NODES_PREFIX)
        return sorted(int(node["key"].removeprefix(NODES_PREFIX)) for node in listed), warnings

    async def find_existing(self, cls: str, key: str, of_node: int | None) -> dict[str, Any]:
        """Return the stored row of an existing resource, using a linearizable read. Raises NoQuorum."""
        row = await self._find_row(cls, key, of_node, "linear")
        if row.get("gone"):
            raise ResourceNotFound(f"{cls} '{key}' has been gone since {row.get('since')}", "nothing was done")
        return row

    async def deadline(self, cls: str, key: str, of_node: int | None, action: str) -> float:
        """Return the longest time that an action or fresh reads may take, for one resource or a class."""
        ids: tuple[str, ...] = ()
        if key:
            row, _ = await self._find_row_or_stale(cls, key, of_node)
            nodes, ids = [row["node"]], (row["id"],)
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
    ) -> dict[str, Any]:
        """Return one batch of changes of a class's resources, or of all; raises Compacted, and BadExpression."""
        compiled = await self.variants.compile_per_node(cls, select, of_node) if select else {}
        default = next((entry for entry in compiled.values() if isinstance(entry, Predicate)), None)
        if from_revision is None:
            now = await self._bus.call("registry", "watch", prefix=PREFIX, from_revision=0)
            from_revision = now["to"] + 1
        wait = clamp_wait(wait, MAX_POLL_SECONDS)
        prefix = f"{PREFIX}{cls}/" if cls else PREFIX
        batch = await self._bus.call(
            "registry", "watch", timeout=wait + 5.0, prefix=prefix, from_revision=from_revision, wait=wait
        )
        events = [_to_resource_event(event) for event in batch["events"]]
        events = [event for event in events if of_node in (None, event["node"])]
        if default is not None:
            events = [event for event in events if _matches(compiled.get(event["node"], default), event)]
        return {"from": batch["from"], "to": batch["to"], "events": events}

    async def delete_undefined_nodes_resources(self) -> int:
        """Delete the resources and alerts of undefined nodes and return their count.

        Resources are read before nodes, so a newly defined node is safe. Revision checks guard against other writers.
        """
        listed = [*await read_all(self._bus, PREFIX), *await read_all(self._bus, (RECORDS_PREFIX, APPLIED_PREFIX))]
        listed = [item for item in listed if not item["key"].startswith(CLUSTER_RECORDS_PREFIX)]
        stale = _items_of_undefined_nodes(listed, await read_all(self._bus, NODES_PREFIX))
        for start in range(0, len(stale), MAX_TRANSACTION_KEYS):
            batch = stale[start : start + MAX_TRANSACTION_KEYS]
            compare = [{"key": item["key"], "mod_revision": item["mod_revision"]} for item in batch]
            then = [{"op": "delete", "key": item["key"]} for item in batch]
            await self._bus.call("registry", "txn", compare=compare, then=then)
        return len(stale)

    async def _call_peer(self, node: int, method: str, timeout: float, **arguments: Any) -> Any:
        """Call another node's Resource Manager, whose result may be large."""
        call = partial(self._bus.call, SERVICE, node=node)
        return await fetch_complete(call(method, timeout=timeout, **arguments), call)

    async def _fetch_deadline(self, node: int, cls: str, ids: tuple[str, ...], action: str = "") -> float:
        if node == self._node:
            return float(await self._runner.request(LocalDeadline(cls, ids, action)))
        try:
            timeout = self._settings.peer_deadline
            return float(await self._call_peer(node, "deadline_local", timeout, cls=cls, ids=ids, action=action))
        except NoVerb:  # In an older release, resources have no timeouts of their own.
            return self._settings.read_deadline

    async def _select_on_node(self, node: int, cls: str, select: str, fresh: bool) -> dict[str, Any] | CoveyError:
        try:
            wait = await self._fetch_deadline(node, cls, ()) if fresh else 0.0
            timeout = wait + self._settings.peer_deadline
            result: dict[str, Any] = await (
                self._runner.request(SelectLocal(cls, select, fresh, wait))
                if node == self._node
                else self._call_peer(node, "select_local", timeout, cls=cls, select=select, fresh=fresh, wait=wait)
            )
            return result
        except CoveyError as error:
            return error

    async def _read_class(self, cls: str) -> tuple[list[dict[str, Any]], list[str]]:
        """Return the stored resources of a class on defined nodes, and a warning if they may be old."""
        (listed, nodes), warnings = await self._read_or_stale(f"{PREFIX}{cls}/", NODES_PREFIX)
        return _items_of_defined_nodes(listed, nodes), warnings

    async def _find_row(self, cls: str, key: str, of_node: int | None, consistency: Consistency) -> dict[str, Any]:
        """Return the stored row that `key` names. Raises ResourceNotFound or Ambiguous."""
        defined = await read_all(self._bus, NODES_PREFIX, consistency)
        numbers = [int(node["key"].removeprefix(NODES_PREFIX)) for node in defined]
        nodes = [node for node in numbers if of_node in (None, node)]
        items = _items_of_defined_nodes(
            await read_candidates(self._bus, self.variants, cls, key, nodes, consistency), defined
        )
        if not items:
            self.variants.require_nodes(cls)
        return find_row(stored_rows(items, of_node, gone=True), cls, key)

    async def _find_row_or_stale(self, cls: str, key: str, of_node: int | None) -> tuple[dict[str, Any], list[str]]:
        """Return the stored row that `key` names, and a warning if it may be old."""
        try:
            return await self._find_row(cls, key, of_node, "linear"), []
        except NoQuorum as error:
            return await self._find_row(cls, key, of_node, "stale"), [STALE_WARNING.format(error.message)]

    async def _read_or_stale(self, *prefixes: str) -> tuple[list[list[dict[str, Any]]], list[str]]:
        """Return what is stored below prefixes, and a warning if it may be old."""
        try:
            return await self._read("linear", *prefixes), []
        except NoQuorum as error:
            return await self._read("stale", *prefixes), [STALE_WARNING.format(error.message)]

    async def _read(self, consistency: Consistency, *prefixes: str) -> list[list[dict[str, Any]]]:
        return await asyncio.gather(*(read_all(self._bus, prefix, consistency) for prefix in prefixes))

    async def _add_dynamic(self, cls: str, rows: list[dict[str, Any]], fresh: bool, ids: tuple[str, ...]) -> list[str]:
        """Add the dynamic attributes to the rows, and return a warning for each node that did not supply them."""
        nodes = sorted({row["node"] for row in rows if not row.get("gone")})
        responses = await asyncio.gather(*(self._fetch_values(node, cls, fresh, ids, len(rows)) for node in nodes))
        warnings = []
        for node, response in zip(nodes, responses, strict=True):
            if isinstance(response, CoveyError):
                warnings.append(f"node {node}: persistent attributes only: {response.message}")
                _mark_unavailable(row for row in rows if row["node"] == node)
            else:
                add_values(rows, node, response)
                warnings += [f"node {node}: {reason}" for reason in _distinct_reasons(response)]
                reported_ids = {entry["id"] for entry in response}
                if _mark_unavailable(row for row in rows if row["node"] == node and row["id"] not in reported_ids):
                    warnings.append(
                        f"node {node}: last known values, its controller is not running; run `covey plugin ls` there"
                    )
        return warnings

    async def _fetch_values(
        self, node: int, cls: str, fresh: bool, ids: tuple[str, ...], count: int
    ) -> list[dict[str, Any]] | CoveyError:
        try:
            wait = await self._fetch_deadline(node, cls, ids) if fresh else 0.0
            timeout = wait + self._settings.peer_deadline + count * SECONDS_PER_ROW
            response: list[dict[str, Any]] = await (
                self._runner.request(ReadLocal(cls, ids, fresh, wait))
                if node == self._node
                else self._call_peer(node, "read_local", timeout, cls=cls, ids=ids, fresh=fresh, wait=wait)
            )
            return response
        except CoveyError as error:
            return error

    async def _annotate_rows(self, cls: str, rows: list[dict[str, Any]]) -> list[str]:
        """Mark the rows that are orphaned or whose class differs between nodes, and return warnings."""
        without_class = set(self.variants.table.reported_nodes) - set(self.variants.nodes(cls))
        suspects = without_class & {row["node"] for row in rows}
        return [*await self.orphans.annotate_rows(cls, rows, suspects), *await self.variants.annotate_rows(cls, rows)]


def _mark_unavailable(rows: Iterable[dict[str, Any]]) -> bool:
    """Mark stored rows that their node has no values for, and return whether there are any."""
    present = [row for row in rows if not row.get("gone")]
    for row in present:
        row |= {"unreadable": True, "reason": "its node or controller is not running"}
    return bool(present)


def _compile_without_class(cls: str, select: str) -> Predicate | None:
    """Compile an expression that needs no class description, such as `unreadable()`. Return None for any other."""
    try:
        return compile_selection(ClassDescription(name=cls, version=0, controller="", key=(), attributes=()), select)
    except BadExpression:
        return None


def _matches(predicate: Predicate | BadExpression, row: dict[str, Any]) -> bool | None:
    if isinstance(predicate, BadExpression):
        return False
    return predicate({**row["key"], **row["attributes"]}, bool(row.get("unreadable")))


def _select_rows(
    rows: list[dict[str, Any]], compiled: Mapping[int, Predicate | BadExpression], warnings: list[str]
) -> list[dict[str, Any]]:
    """Evaluate a selection here, for nodes that cannot do it."""
    results = [(row, _matches(compiled[row["node"]], row)) for row in rows]
    for node in sorted({row["node"] for row, matches in results if matches is None and row.get("unreadable")}):
        warnings.append(f"node {node}: more resources may match, but their dynamic attributes are unavailable")
    return [row for row, matches in results if matches]


def _items_of_defined_nodes(items: Iterable[dict[str, Any]], nodes: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored resources without those whose node is not among the defined ones."""
    items = list(items)
    stale = {item["key"] for item in _items_of_undefined_nodes(items, nodes)}
    return [item for item in items if item["key"] not in stale]


def _items_of_undefined_nodes(items: Iterable[dict[str, Any]], nodes: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored resources whose node is not among the defined ones."""
    defined = {node["key"].removeprefix(NODES_PREFIX) for node in nodes}
    return [item for item in items if isinstance(item["value"], dict) and str(item["value"].get("node")) not in defined]


def _first_line(error: CoveyError) -> str:
    return error.message.partition("\n")[0]


def _distinct_reasons(response: Iterable[dict[str, Any]]) -> list[str]:
    return sorted({row[field] for row in response for field in ("reason", "warning") if row.get(field)})[:MAX_REASONS]


def _to_resource_event(event: dict[str, Any]) -> dict[str, Any]:
    """Convert a registry event to a resource event."""
    value = event.get("value")
    cls, _, identity = event["key"].removeprefix(PREFIX).partition("/")
    if event["type"] == "delete" or not isinstance(value, dict):
        node = identity.partition("-")[0]
        number = int(node) if node.isdigit() else 0
        fields = {"type": "deleted", "class": cls, "id": identity, "key": {}, "node": number, "attributes": {}}
    else:
        fields = {
            "type": "gone" if value.get("gone") else "changed",
            "class": cls,
            "id": identity,
            "key": value["key"],
            "node": value["node"],
            "attributes": value["attributes"],
        }
    return {**fields, "revision": event.get("revision")}
