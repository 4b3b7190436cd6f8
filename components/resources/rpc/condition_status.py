"""The state of the conditions across the cluster: their alerts, and the reasons why they cannot be evaluated.

Expressions are checked here against each node's class, so the result also covers nodes of older releases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal

import msgspec

from ....bus.rpc.client import Client
from ....errors import BadExpression, CoveyError, NoVerb
from ...registry.client import read_all
from ..conditions.evaluation import Rule
from ..messages import SERVICE
from ..model.condition_definitions import (
    BUILT_IN,
    CONDITIONS,
    EVERY_CLASS,
    FIRINGS,
    UNRESOLVED,
    Condition,
    Record,
    Status,
)
from ..settings import Settings
from .class_variants import ClassVariants, Variant
from .orphans import Orphan, Orphans, defined_nodes

Kind = Literal["definition", "expression", "old_release", "no_class", "orphaned", "offline", "unreadable", "unknown"]

SUSPENDING: tuple[Kind, ...] = ("definition", "expression", "old_release")
"""Problems under which an alert no longer counts as fired. Under the others it stays, marked as stale."""


class Problem(msgspec.Struct, frozen=True):
    """Why a condition is not evaluated on some nodes, or on none if `nodes` is empty."""

    kind: Kind
    nodes: list[int]
    reason: str
    hint: str = ""


class Standing(msgspec.Struct, frozen=True):
    """A condition with its records and problems. `condition` is None if this release cannot decode `definition`."""

    name: str
    definition: dict[str, Any]
    condition: Condition | None
    records: list[Record]
    problems: list[Problem]
    orphaned: set[tuple[str, int]]
    """The orphaned classes, each with its node."""
    undecided: set[str] = set()
    """The ids of the resources that lack the values to be evaluated."""

    def summary(self) -> dict[str, Any]:
        """Return a row of `condition ls`."""
        return {**self._head(), "fired": self._alerts("fired"), "gone": self._alerts("gone")}

    def details(self) -> dict[str, Any]:
        """Return the result of `condition show`."""
        return {**self._head(), "records": [self._record(record) for record in self.records]}

    def state(self, record: Record) -> Status:
        """Return the state of an alert."""
        status = record.status(self.condition.judged if self.condition else record.judged)
        return "not_evaluable" if status == "fired" and self._has(record, SUSPENDING) else status

    def _head(self) -> dict[str, Any]:
        # A null value in a resource that was read is not a fault: the attribute may not apply to it.
        evaluable = all(problem.kind == "unknown" for problem in self.problems)
        problems = msgspec.to_builtins(self.problems)
        return {"name": self.name, **self.definition, "evaluable": evaluable, "problems": problems}

    def _alerts(self, state: Status) -> list[dict[str, Any]]:
        return [
            {"node": record.node, "key": record.key, "since": record.last[-1].at}
            | ({"class": record.cls} if self.definition["class"] == EVERY_CLASS else {})
            | self._marks(record)
            for record in self.records
            if self.state(record) == state
        ]

    def _record(self, record: Record) -> dict[str, Any]:
        last = [msgspec.to_builtins(msgspec.structs.replace(one, why="")) | {"what": one.status} for one in record.last]
        return {**msgspec.to_builtins(record), "state": self.state(record), "last": last, **self._marks(record)}

    def _marks(self, record: Record) -> dict[str, bool]:
        if self.state(record) not in UNRESOLVED:
            return {}
        if (record.cls, record.node) in self.orphaned:
            return {"orphaned": True, "stale": True}
        return {"stale": True} if record.id in self.undecided or self._has(record, ("no_class", "offline")) else {}

    def _has(self, record: Record, kinds: Collection[Kind]) -> bool:
        return any(one.kind in kinds and record.node in (one.nodes or [record.node]) for one in self.problems)


class _Cluster(msgspec.Struct):
    """What the nodes reported. `undecided` has an entry for each node that evaluates conditions and responded."""

    nodes: list[int]
    undecided: dict[int, list[dict[str, Any]]] = {}
    old: set[int] = set()
    orphans: list[Orphan] = []


class ConditionStatus:
    """Collects the standing of conditions from the registry and the nodes."""

    def __init__(self, bus: Client, variants: ClassVariants, orphans: Orphans, settings: Settings) -> None:
        self._bus = bus
        self._variants = variants
        self._orphans = orphans
        self._settings = settings

    async def definitions(self) -> dict[str, dict[str, Any]]:
        """Return the stored and the built-in definitions by name."""
        found = {name: {**msgspec.to_builtins(one), "built_in": True} for name, one in BUILT_IN.items()}
        found |= {item["key"].removeprefix(CONDITIONS): item["value"] for item in await read_all(self._bus, CONDITIONS)}
        return dict(sorted(found.items()))

    async def standings(self, definitions: Mapping[str, dict[str, Any]]) -> list[Standing]:
        """Return the standing of each definition. Alerts of undefined nodes are omitted."""
        cluster = _Cluster(await defined_nodes(self._bus))
        asked = asyncio.gather(*(self._ask(node, cluster) for node in cluster.nodes))
        plugins, _ = await asyncio.gather(self._orphans.plugins(cluster.nodes), asked)
        records: dict[str, list[Record]] = {name: [] for name in definitions}
        for item in await read_all(self._bus, FIRINGS):
            if item["value"]["condition"] in records and item["value"]["node"] in cluster.nodes:
                records[item["value"]["condition"]].append(msgspec.convert(item["value"], Record))
        classes = {one["class"] for one in definitions.values()} | {
            one.cls for each in records.values() for one in each
        }
        cluster.orphans = await self._orphans.of(classes - {EVERY_CLASS}, plugins)
        orphaned = {(one.cls, one.node) for one in cluster.orphans}
        absences = {cls: await self._absences(cls, cluster) for cls in {one["class"] for one in definitions.values()}}
        found = []
        for name, definition in definitions.items():
            try:
                condition = msgspec.convert(definition, Condition)
            except msgspec.ValidationError as why:
                problems = [Problem("definition", [], f"its definition cannot be decoded: {why}", "upgrade this node")]
                found.append(Standing(name, definition, None, records[name], problems, orphaned))
                continue
            variants = await self._variants.of(condition.cls)
            problems = [*_misfits(condition, variants, cluster), *absences[condition.cls], *_undecided(name, cluster)]
            entries = [one for each in cluster.undecided.values() for one in each if one["condition"] == name]
            undecided = {identity for one in entries for identity in one["ids"]}
            found.append(Standing(name, definition, condition, records[name], problems, orphaned, undecided))
        return found

    async def _ask(self, node: int, cluster: _Cluster) -> None:
        try:
            timeout = self._settings.peer_deadline
            cluster.undecided[node] = await self._bus.call(SERVICE, "undecided_local", node=node, timeout=timeout)
        except NoVerb:
            cluster.undecided[node] = []
            cluster.old.add(node)
        except CoveyError:
            pass  # reported by `_absences` if it matters

    async def _absences(self, cls: str, cluster: _Cluster) -> list[Problem]:
        """Find the nodes that have resources of a class but do not evaluate it."""
        orphans = [one for one in cluster.orphans if one.cls == cls]
        having = cluster.nodes if cls == EVERY_CLASS else self._variants.nodes(cls)
        offline, missing = [], []
        for node in sorted(set(cluster.nodes) - {one.node for one in orphans}):
            if node not in cluster.undecided and (node in having or await self._orphans.count(cls, node)):
                offline.append(node)
            elif node in cluster.undecided and node not in having and await self._orphans.count(cls, node):
                missing.append(node)
        problems = [
            Problem("orphaned", [one.node for one in orphans if one.reason == reason], reason, hint)
            for reason, hint in {one.reason: f"its resources are orphaned; {one.hint}" for one in orphans}.items()
        ]
        if offline:
            problems.append(Problem("offline", offline, "the node is offline or does not respond", "`covey doctor`"))
        if missing:
            reason = f"the controller of {cls} is not running"
            problems.append(Problem("no_class", missing, reason, "see `covey plugin ls` there"))
        if not having and not problems:
            hint = "install or unblock its plugin, or undefine the condition"
            problems.append(Problem("no_class", [], f"no node has a class {cls}", hint))
        return problems


def misfits(condition: Condition, variants: Collection[Variant]) -> Iterator[Problem]:
    """Yield a problem for each variant of its class that a condition does not compile for."""
    return _misfits(condition, variants, _Cluster([]))


def _misfits(condition: Condition, variants: Collection[Variant], cluster: _Cluster) -> Iterator[Problem]:
    old = sorted(cluster.old) if condition.cls == EVERY_CLASS else []
    for description, nodes in variants:
        try:
            rule = Rule(condition, description)
        except BadExpression as why:
            reason = f"{why.details.get('said', why.message)} in version {description.version} of {description.name}"
            yield Problem("expression", nodes, reason, f"correct the condition and define it again: {why.hint}")
        else:
            old += [node for node in nodes if rule.features and node in cluster.old]
    if old:
        yield Problem("old_release", old, "it uses features that the node's covey release lacks", "upgrade the node")


def _undecided(name: str, cluster: _Cluster) -> Iterator[Problem]:
    for node, entries in sorted(cluster.undecided.items()):
        for entry in entries:
            if entry["condition"] != name:
                continue
            reason = f"no value of {', '.join(entry['names'])} for {entry['count']} of its resources"
            if entry["unreadable"]:
                yield Problem("unreadable", [node], f"{reason}: {entry['reason']}", "see `covey plugin ls` there")
            else:
                yield Problem("unknown", [node], reason, f"`covey condition test {name}` lists them")
