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
from ....config.expressions.predicate import Predicate
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.selection import compile_selection
from ....errors import BadExpression, CoveyError, NoQuorum, NoVerb, ResourceNotFound
from ...registry.client import NODES_PREFIX, read_all
from ...registry.messages import Consistency
from ..effects import EffectRunner
from ..local.pending_requests import MOST_REASONS
from ..local.registry_cache import MOST_PUTS
from ..messages import PREFIX, SERVICE, ListClasses, LocalDeadline, ReadLocal, SelectLocal
from ..model.class_table import VersionTable
from ..model.condition_definitions import FIRINGS
from ..model.rows import add_values, ordered, pick, stored_rows
from ..settings import Settings
from .class_variants import ClassVariants
from .key_lookup import candidates
from .large_results import whole
from .orphans import Orphans

WHY = "`covey plugin ls`"
"""The command that lists stopped controllers."""

STALE = "the list may be stale: {}"
"""The warning about a read without quorum."""

LONGEST_WAIT = 30.0
"""Long poll duration in seconds."""

PER_ROW = 0.0001
"""Seconds that a node gets for each row of a listing, on top of its timeout."""


class ClusterQueries:
    """Combines data from the registry and the nodes."""

    def __init__(self, bus: Client, node: int, orders: EffectRunner, table: VersionTable, settings: Settings) -> None:
        self.variants = ClassVariants(bus, node, orders, table, settings)
        self.orphans = Orphans(bus, settings)
        self._bus = bus
        self._node = node
        self._orders = orders
        self._settings = settings

    async def classes(self) -> dict[str, Any]:
        """Return `{items: [{class, version, controller, nodes}], warnings, told}`. `told` lists reporting nodes."""
        found: dict[str, Any] = await self._orders.ask(ListClasses())
        return found

    async def ls(self, cls: str, of_node: int | None, fresh: bool, gone: bool) -> dict[str, Any]:
        """Return `{items: rows, warnings}` of a class."""
        items, warnings = await self._stored(cls)
        rows = stored_rows(items, of_node, gone)
        if not items:
            self.variants.required(cls)
        warnings += await self._add_dynamic(cls, rows, fresh, ())
        warnings += await self._annotate(cls, rows)
        return {"items": [row for row in rows if gone or not row.get("gone")], "warnings": warnings}

    async def select(self, cls: str, select: str, of_node: int | None, fresh: bool) -> dict[str, Any]:
        """Return `{items, warnings}` for the resources that match an expression. Raises BadExpression."""
        try:
            compiled = await self.variants.selections(cls, select, of_node)
        except CoveyError as problem:  # unless the expression is wrong, no node can describe the class
            if isinstance(problem, BadExpression) or (chosen := _without_attributes(cls, select)) is None:
                raise
            listed = await self.ls(cls, of_node, fresh, gone=False)
            return listed | {"items": [row for row in listed["items"] if _verdict(chosen, row)]}
        default = next(one for one in compiled.values() if isinstance(one, Predicate))
        defined, warnings = await self.nodes()
        without = set(self.variants.table.tellers) - set(self.variants.nodes(cls))
        asked = [node for node in defined if node not in without and of_node in (None, node)]
        answers = await asyncio.gather(*(self._selected(node, cls, select, fresh) for node in asked))
        rows: list[dict[str, Any]] = []
        silent = {node for node in defined if node not in asked and of_node in (None, node)}
        older = set()
        for node, found in zip(asked, answers, strict=True):
            if isinstance(found, BadExpression) and isinstance(compiled.get(node), Predicate):
                older.add(node)  # it fits the node's class, so its release lacks the syntax
            elif isinstance(found, BadExpression):
                warnings.append(f"node {node} skipped, its {cls} class differs: {_first_line(found)}")
            elif isinstance(found, ResourceNotFound):
                silent.add(node)
            elif isinstance(found, CoveyError):
                warnings.append(f"node {node}: persistent attributes only: {found.message}")
                silent.add(node)
            else:
                rows += found["items"]
                warnings += [f"node {node}: {reason}" for reason in found["reasons"]]
                if found.get("undiscovered"):  # only the registry knows its resources
                    silent.add(node)
        if silent or older:
            stored = [row for row in stored_rows((await self._stored(cls))[0]) if row["node"] in silent | older]
            warnings += await self._add_dynamic(cls, [row for row in stored if row["node"] in older], fresh, ())
            _mark_unavailable(row for row in stored if row["node"] in silent)
            rows += _matching(stored, {node: compiled.get(node, default) for node in silent | older}, warnings)
        return {"items": ordered(rows), "warnings": warnings + await self._annotate(cls, rows)}

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> dict[str, Any]:
        """Return the one row that `key` names, with `warnings`."""
        row, warnings = await self._current_row(cls, key, of_node)
        warnings += await self._add_dynamic(cls, [row], fresh, (row["id"],))
        warnings += await self._annotate(cls, [row])
        return {**row, "warnings": warnings}

    async def nodes(self) -> tuple[list[int], list[str]]:
        """Return the numbers of the defined nodes, and warnings."""
        (listed,), warnings = await self._current(NODES_PREFIX)
        return sorted(int(node["key"].removeprefix(NODES_PREFIX)) for node in listed), warnings

    async def owner(self, cls: str, key: str, of_node: int | None) -> dict[str, Any]:
        """Return the stored row of an existing resource, using a linearizable read. Raises NoQuorum."""
        row = await self._row(cls, key, of_node, "linear")
        if row.get("gone"):
            raise ResourceNotFound(f"{cls} '{key}' has been gone since {row.get('since')}", "nothing was done")
        return row

    async def deadline(self, cls: str, key: str, of_node: int | None, action: str) -> float:
        """Return the longest time that an action or fresh reads may take, for one resource or a class."""
        ids: tuple[str, ...] = ()
        if key:
            row, _ = await self._current_row(cls, key, of_node)
            nodes, ids = [row["node"]], (row["id"],)
        else:
            nodes = self.variants.required(cls) if of_node is None else [of_node]
        found = await asyncio.gather(
            *(self._deadline(node, cls, ids, action) for node in nodes), return_exceptions=True
        )
        return max((each for each in found if isinstance(each, float)), default=self._settings.read_deadline)

    async def watch(
        self, cls: str, from_revision: int | None, wait: float, select: str = "", of_node: int | None = None
    ) -> dict[str, Any]:
        """Return one batch of changes of a class's resources, or of all; raises Compacted, and BadExpression."""
        compiled = await self.variants.selections(cls, select, of_node) if select else {}
        default = next((one for one in compiled.values() if isinstance(one, Predicate)), None)
        if from_revision is None:
            now = await self._bus.call("registry", "watch", prefix=PREFIX, from_revision=0)
            from_revision = now["to"] + 1
        wait = min(max(wait, 0.0), LONGEST_WAIT)
        prefix = f"{PREFIX}{cls}/" if cls else PREFIX
        batch = await self._bus.call(
            "registry", "watch", timeout=wait + 5.0, prefix=prefix, from_revision=from_revision, wait=wait
        )
        events = [_event(event) for event in batch["events"]]
        events = [event for event in events if of_node in (None, event["node"])]
        if default is not None:
            events = [event for event in events if _verdict(compiled.get(event["node"], default), event)]
        return {"from": batch["from"], "to": batch["to"], "events": events}

    async def sweep(self) -> int:
        """Delete the resources and alerts of undefined nodes and return their count.

        Resources are read before nodes, so a newly defined node is safe. Revision checks guard against other writers.
        """
        listed = [*await read_all(self._bus, PREFIX), *await read_all(self._bus, FIRINGS)]
        stale = _of_undefined(listed, await read_all(self._bus, NODES_PREFIX))
        for start in range(0, len(stale), MOST_PUTS):
            some = stale[start : start + MOST_PUTS]
            compare = [{"key": item["key"], "mod_revision": item["mod_revision"]} for item in some]
            then = [{"op": "delete", "key": item["key"]} for item in some]
            await self._bus.call("registry", "txn", compare=compare, then=then)
        return len(stale)

    # --- inside ---------------------------------------------------------------------------------------------

    async def _peer(self, node: int, verb: str, timeout: float, **arguments: Any) -> Any:
        """Call another node's Resource Manager, whose result may be large."""
        call = partial(self._bus.call, SERVICE, node=node)
        return await whole(call(verb, timeout=timeout, **arguments), call)

    async def _deadline(self, node: int, cls: str, ids: tuple[str, ...], action: str = "") -> float:
        if node == self._node:
            return float(await self._orders.ask(LocalDeadline(cls, ids, action)))
        try:
            timeout = self._settings.peer_deadline
            return float(await self._peer(node, "deadline_local", timeout, cls=cls, ids=ids, action=action))
        except NoVerb:  # an older release, whose resources have no timeouts of their own
            return self._settings.read_deadline

    async def _selected(self, node: int, cls: str, select: str, fresh: bool) -> dict[str, Any] | CoveyError:
        try:
            wait = await self._deadline(node, cls, ()) if fresh else 0.0
            timeout = wait + self._settings.peer_deadline
            found: dict[str, Any] = await (
                self._orders.ask(SelectLocal(cls, select, fresh, wait))
                if node == self._node
                else self._peer(node, "select_local", timeout, cls=cls, select=select, fresh=fresh, wait=wait)
            )
            return found
        except CoveyError as problem:
            return problem

    async def _stored(self, cls: str) -> tuple[list[dict[str, Any]], list[str]]:
        """Return the stored resources of a class on defined nodes, and a warning if they may be old."""
        (listed, nodes), warnings = await self._current(f"{PREFIX}{cls}/", NODES_PREFIX)
        return _of_defined(listed, nodes), warnings

    async def _row(self, cls: str, key: str, of_node: int | None, consistency: Consistency) -> dict[str, Any]:
        """Return the stored row that `key` names. Raises ResourceNotFound or Ambiguous."""
        defined = await read_all(self._bus, NODES_PREFIX, consistency)
        numbers = [int(node["key"].removeprefix(NODES_PREFIX)) for node in defined]
        nodes = [node for node in numbers if of_node in (None, node)]
        items = _of_defined(await candidates(self._bus, self.variants, cls, key, nodes, consistency), defined)
        if not items:
            self.variants.required(cls)
        return pick(stored_rows(items, of_node, gone=True), cls, key)

    async def _current_row(self, cls: str, key: str, of_node: int | None) -> tuple[dict[str, Any], list[str]]:
        """Return the stored row that `key` names, and a warning if it may be old."""
        try:
            return await self._row(cls, key, of_node, "linear"), []
        except NoQuorum as problem:
            return await self._row(cls, key, of_node, "stale"), [STALE.format(problem.message)]

    async def _current(self, *prefixes: str) -> tuple[list[list[dict[str, Any]]], list[str]]:
        """Return what is stored below prefixes, and a warning if it may be old."""
        try:
            return await self._read("linear", *prefixes), []
        except NoQuorum as problem:
            return await self._read("stale", *prefixes), [STALE.format(problem.message)]

    async def _read(self, consistency: Consistency, *prefixes: str) -> list[list[dict[str, Any]]]:
        return await asyncio.gather(*(read_all(self._bus, prefix, consistency) for prefix in prefixes))

    async def _add_dynamic(self, cls: str, rows: list[dict[str, Any]], fresh: bool, ids: tuple[str, ...]) -> list[str]:
        """Put the dynamic attributes into the rows; return a warning for each node that gave none."""
        nodes = sorted({row["node"] for row in rows if not row.get("gone")})
        answers = await asyncio.gather(*(self._values(node, cls, fresh, ids, len(rows)) for node in nodes))
        warnings = []
        for node, answer in zip(nodes, answers, strict=True):
            if isinstance(answer, CoveyError):
                warnings.append(f"node {node}: persistent attributes only: {answer.message}")
                _mark_unavailable(row for row in rows if row["node"] == node)
            else:
                add_values(rows, node, answer)
                warnings += [f"node {node}: {reason}" for reason in _reasons(answer)]
                known = {one["id"] for one in answer}
                if _mark_unavailable(row for row in rows if row["node"] == node and row["id"] not in known):
                    warnings.append(f"node {node}: last known values, its controller is not running; run {WHY} there")
        return warnings

    async def _values(
        self, node: int, cls: str, fresh: bool, ids: tuple[str, ...], count: int
    ) -> list[dict[str, Any]] | CoveyError:
        try:
            wait = await self._deadline(node, cls, ids) if fresh else 0.0
            timeout = wait + self._settings.peer_deadline + count * PER_ROW
            answer: list[dict[str, Any]] = await (
                self._orders.ask(ReadLocal(cls, ids, fresh, wait))
                if node == self._node
                else self._peer(node, "read_local", timeout, cls=cls, ids=ids, fresh=fresh, wait=wait)
            )
            return answer
        except CoveyError as problem:
            return problem

    async def _annotate(self, cls: str, rows: list[dict[str, Any]]) -> list[str]:
        """Mark the rows that are orphaned or whose class differs between nodes, and return warnings."""
        without = set(self.variants.table.tellers) - set(self.variants.nodes(cls))
        suspects = without & {row["node"] for row in rows}
        return [*await self.orphans.mark(cls, rows, suspects), *await self.variants.mark(cls, rows)]


def _mark_unavailable(rows: Iterable[dict[str, Any]]) -> bool:
    """Mark stored rows that their node has no values for, and return whether there are any."""
    present = [row for row in rows if not row.get("gone")]
    for row in present:
        row |= {"unreadable": True, "reason": "its node or controller is not running"}
    return bool(present)


def _without_attributes(cls: str, select: str) -> Predicate | None:
    """Compile an expression that needs no class description, such as `unreadable()`. Return None for any other."""
    try:
        return compile_selection(ClassDescription(name=cls, version=0, controller="", key=(), attributes=()), select)
    except BadExpression:
        return None


def _verdict(chosen: Predicate | BadExpression, row: dict[str, Any]) -> bool | None:
    if isinstance(chosen, BadExpression):
        return False
    return chosen({**row["key"], **row["attributes"]}, bool(row.get("unreadable")))


def _matching(
    rows: list[dict[str, Any]], compiled: Mapping[int, Predicate | BadExpression], warnings: list[str]
) -> list[dict[str, Any]]:
    """Evaluate a selection here, for nodes that cannot do it."""
    verdicts = [(row, _verdict(compiled[row["node"]], row)) for row in rows]
    for node in sorted({row["node"] for row, verdict in verdicts if verdict is None and row.get("unreadable")}):
        warnings.append(f"node {node}: more resources may match, but their dynamic attributes are unavailable")
    return [row for row, verdict in verdicts if verdict]


def _of_defined(items: Iterable[dict[str, Any]], nodes: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored resources without those whose node is not among the defined ones."""
    items = list(items)
    stale = {item["key"] for item in _of_undefined(items, nodes)}
    return [item for item in items if item["key"] not in stale]


def _of_undefined(items: Iterable[dict[str, Any]], nodes: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored resources whose node is not among the defined ones."""
    defined = {node["key"].removeprefix(NODES_PREFIX) for node in nodes}
    return [item for item in items if isinstance(item["value"], dict) and str(item["value"].get("node")) not in defined]


def _first_line(problem: CoveyError) -> str:
    return problem.message.partition("\n")[0]


def _reasons(answer: Iterable[dict[str, Any]]) -> list[str]:
    return sorted({row["reason"] for row in answer if row.get("reason")})[:MOST_REASONS]


def _event(event: dict[str, Any]) -> dict[str, Any]:
    """Turn a change of the registry into one of a resource."""
    value = event.get("value")
    cls, _, identity = event["key"].removeprefix(PREFIX).partition("/")
    if event["type"] == "delete" or not isinstance(value, dict):
        node = identity.partition("-")[0]
        number = int(node) if node.isdigit() else 0
        found = {"type": "deleted", "class": cls, "id": identity, "key": {}, "node": number, "attributes": {}}
    else:
        found = {
            "type": "gone" if value.get("gone") else "changed",
            "class": cls,
            "id": identity,
            "key": value["key"],
            "node": value["node"],
            "attributes": value["attributes"],
        }
    return {**found, "revision": event.get("revision")}
