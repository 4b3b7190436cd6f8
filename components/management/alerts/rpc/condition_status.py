"""The state of the conditions across the cluster: their alerts, and the reasons why they cannot be evaluated.

Expressions are checked here against each node's version of the class.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any

import msgspec
from covey.bus import wall_clock
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.conditions import (
    Alert,
    AlertHistory,
    AlertTransition,
    ConditionDefinition,
    ConditionDetails,
    ConditionState,
    ConditionSummary,
    FailingResponse,
    Failure,
    Problem,
    ResponseDefinition,
    Silence,
)
from covey.components.interfaces.dcm import call_dcm
from covey.components.liveness.departures import read_departures
from covey.components.management.alerts.conditions.definition_watch import decode_response
from covey.components.management.alerts.conditions.evaluation import Rule
from covey.components.management.alerts.definitions import (
    CLUSTER_RECORDS_PREFIX,
    CONDITIONS_PREFIX,
    EVERY_CLASS,
    NODE_DOWN,
    RECORDS_PREFIX,
    RESPONSES_PREFIX,
    UNRESOLVED,
    Condition,
    Record,
    Status,
    Transition,
    built_in_conditions,
    built_in_responses,
)
from covey.components.management.alerts.messages import Undecided, call_alert_peer
from covey.components.management.alerts.silences import is_silenced
from covey.components.resources.host import ResourcesHost
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.components.resources.rpc.class_variants import Variant
from covey.components.resources.rpc.orphans import Orphan, defined_nodes
from covey.components.sections.service import read_stored
from covey.controllers.schema.classes import CLUSTER_SCOPE
from covey.errors import BadExpression, CoveyError
from msgspec import UNSET

from .health_queries import HealthQueries
from .silence_rpc import read_silences

SUSPENDING = ("definition", "expression")
"""Problems under which an alert no longer counts as fired. Under the others it stays, marked as stale."""


class ConditionReport(msgspec.Struct, frozen=True):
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
    silences: list[Silence] = []

    def summary(self) -> ConditionSummary:
        """Return a row of `condition ls`."""
        fields = msgspec.structs.asdict(self._describe())
        return ConditionSummary(**fields, fired=self._alerts_in_state("fired"), gone=self._alerts_in_state("gone"))

    def details(self) -> ConditionDetails:
        """Return the result of `condition show`."""
        fields = msgspec.structs.asdict(self._describe())
        return ConditionDetails(**fields, records=[self._format_record(record) for record in self.records])

    def state(self, record: Record) -> Status:
        """Return the state of an alert."""
        status = record.status(self.condition.rules_digest if self.condition else record.rules_digest)
        return "not_evaluable" if status == "fired" and self._has_problem(record, SUSPENDING) else status

    def failing(self) -> list[FailingResponse]:
        """Return an entry for each response and node whose last attempt failed."""
        groups: dict[tuple[str, int], list[Failure]] = {}
        for record in self.records:
            for name, failure in self._failures(record).items():
                groups.setdefault((name, failure.node), []).append(failure)
        return [
            FailingResponse(name, node, len(failures), first.since, first.reason)
            for (name, node), failures in sorted(groups.items())
            for first in [min(failures, key=lambda failure: failure.since)]
        ]

    def _failures(self, record: Record) -> dict[str, Failure]:
        return record.current_failures(self.condition, wall_clock.now()) if self.condition else {}

    def _describe(self) -> ConditionState:
        return ConditionState(
            **msgspec.structs.asdict(read_definition(self.name, self.definition, ConditionDefinition)),
            # A null value in a resource that was read is not a fault: the attribute may not apply to it.
            evaluable=all(problem.kind == "unknown" for problem in self.problems),
            problems=self.problems,
            pending=sum(len(transition.due) for record in self.records for transition in record.last),
            failing=self.failing(),
        )

    def _alerts_in_state(self, state: Status) -> list[Alert]:
        return [
            Alert(
                record.node,
                record.key,
                record.last[-1].at,
                cls=record.cls if self.definition["class"] == EVERY_CLASS else UNSET,
                orphaned=self._is_orphaned(record) or UNSET,
                stale=self._is_stale(record) or UNSET,
                silenced=is_silenced(self.silences, record, record.last[-1].values) or UNSET,
            )
            for record in self.records
            if self.state(record) == state
        ]

    def _format_record(self, record: Record) -> AlertHistory:
        return AlertHistory(
            record.condition,
            record.rules_digest,
            record.cls,
            record.id,
            record.key,
            record.node,
            state=self.state(record),
            last=[_format_transition(transition) for transition in record.last],
            failures=self._failures(record),
            orphaned=self._is_orphaned(record) or UNSET,
            stale=self._is_stale(record) or UNSET,
        )

    def _is_orphaned(self, record: Record) -> bool:
        return self.state(record) in UNRESOLVED and (record.cls, record.node) in self.orphaned

    def _is_stale(self, record: Record) -> bool:
        is_unevaluated = record.id in self.undecided or self._has_problem(record, ("no_class", "offline"))
        return self._is_orphaned(record) or (is_unevaluated and self.state(record) in UNRESOLVED)

    def _has_problem(self, record: Record, kinds: Collection[str]) -> bool:
        return any(
            problem.kind in kinds and record.node in (problem.nodes or [record.node]) for problem in self.problems
        )


class _NodeReports(msgspec.Struct):
    """What the nodes reported. `undecided` has an entry for each node that responded."""

    nodes: list[int]
    undecided: dict[int, list[Undecided]] = {}
    orphans: list[Orphan] = []
    local_records: list[Record] = []


class ConditionStatus:
    """Collects the state of conditions from the registry and the nodes."""

    def __init__(self, host: ResourcesHost, health: HealthQueries) -> None:
        self._health = health
        self._bus = host.context.bus
        self._variants = host.cluster.variants
        self._orphans = host.cluster.orphans
        self._settings = host.settings

    async def definitions(self) -> dict[str, dict[str, Any]]:
        """Return the stored and the built-in definitions by name."""
        stored = (await read_stored(self._bus, CONDITIONS_PREFIX)).values
        conditions = built_in_conditions(stored.get(NODE_DOWN))
        health_classes = await self._select_health_classes({condition.cls for condition in conditions.values()})
        built_in = {
            name: {**msgspec.to_builtins(condition), "built_in": True}
            for name, condition in conditions.items()
            if condition.cls not in HEALTH_CLASSES or condition.cls in health_classes
        }
        definitions = dict(sorted((built_in | stored).items()))
        stored_responses = (await read_stored(self._bus, RESPONSES_PREFIX)).values
        responses = {name: decode_response(value) for name, value in stored_responses.items()}
        for name, definition in definitions.items():
            if added := built_in_responses(name, definition["class"], responses):
                definition["responses"] = list(dict.fromkeys((*definition.get("responses", ()), *added)))
        return definitions

    async def reports(self, definitions: Mapping[str, dict[str, Any]]) -> list[ConditionReport]:
        """Return a report for each definition. Nodes that are undefined or in another cluster are omitted."""
        defined = await defined_nodes(self._bus, self._variants.table.names)
        departures = await read_departures(self._bus)
        cluster = _NodeReports(await self._without_moved(defined) if departures else defined)
        fetching = asyncio.gather(*(self._fetch_undecided(node, cluster) for node in cluster.nodes))
        fetching_records = asyncio.gather(*(self._fetch_local_records(node, cluster) for node in cluster.nodes))
        plugins, *_ = await asyncio.gather(self._orphans.plugins(cluster.nodes), fetching, fetching_records)
        records = await self._read_records(definitions, cluster.nodes)
        for record in sorted(cluster.local_records, key=lambda record: record.node):
            records.get(record.condition, []).append(record)
        defined_classes = {definition["class"] for definition in definitions.values()}
        recorded_classes = {record.cls for group in records.values() for record in group}
        cluster.orphans = await self._orphans.find((defined_classes | recorded_classes) - {EVERY_CLASS}, plugins)
        orphaned = {(orphan.cls, orphan.node) for orphan in cluster.orphans}
        health_classes = await self._select_health_classes(defined_classes)
        absences = {cls: await self._find_absences(cls, cluster) for cls in defined_classes - health_classes}
        reports, silences = [], await read_silences(self._bus, self._health.monitor.clock)
        for name, definition in definitions.items():
            try:
                condition = msgspec.convert(definition, Condition)
            except msgspec.ValidationError as error:
                problem = Problem("definition", [], f"its definition cannot be decoded: {error}", "upgrade this node")
                reports.append(ConditionReport(name, definition, None, records[name], [problem], orphaned))
                continue
            variants = await self._variants.fetch_variants(condition.cls)
            if condition.cls in health_classes:
                variants = [Variant(self._health.descriptions[condition.cls], [])]
            problems = [
                *find_incompatibilities(condition, variants),
                *absences.get(condition.cls, ()),
                *_undecided_problems(name, cluster),
            ]
            if definition.get("built_in") and not variants:  # The controller of its class is turned off.
                problems = [problem for problem in problems if problem.nodes]
            entries = [entry for group in cluster.undecided.values() for entry in group if entry.condition == name]
            undecided = {identity for entry in entries for identity in entry.ids}
            reports.append(
                ConditionReport(name, definition, condition, records[name], problems, orphaned, undecided, silences)
            )
        return reports

    async def _select_health_classes(self, classes: set[str]) -> set[str]:
        """Look up each class once, and all at the same time, since each lookup is a call of the registry."""
        are_included = await asyncio.gather(*map(self._health.includes, classes))
        return set(compress(classes, are_included))

    async def _without_moved(self, numbers: list[int]) -> list[int]:
        moved = {node.number for node in await call_dcm(self._bus).node_ls() if node.other_cluster}
        return [number for number in numbers if number not in moved]

    async def _read_records(self, conditions: Collection[str], nodes: Collection[int]) -> dict[str, list[Record]]:
        records: dict[str, list[Record]] = {name: [] for name in conditions}
        for item in await read_prefix(self._bus, RECORDS_PREFIX):
            is_current = item.value["node"] in (CLUSTER_SCOPE, *nodes) or item.key.startswith(CLUSTER_RECORDS_PREFIX)
            if is_current and item.value["condition"] in records:
                records[item.value["condition"]].append(msgspec.convert(item.value, Record))
        return records

    async def _fetch_undecided(self, node: int, cluster: _NodeReports) -> None:
        with suppress(CoveyError):  # `_find_absences` reports the node if it has resources of a condition's class.
            peer = call_alert_peer(self._bus, node=node, timeout=self._settings.peer_deadline)
            cluster.undecided[node] = await peer.undecided_local()

    async def _fetch_local_records(self, node: int, cluster: _NodeReports) -> None:
        with suppress(CoveyError):  # `node-down` reports a node that does not respond.
            peer = call_alert_peer(self._bus, node=node, timeout=self._settings.peer_deadline)
            cluster.local_records.extend(await peer.health_alerts_local())

    async def _find_absences(self, cls: str, cluster: _NodeReports) -> list[Problem]:
        """Find the nodes that have resources of a class but do not evaluate it."""
        orphans = [orphan for orphan in cluster.orphans if orphan.cls == cls]
        nodes_with_class = cluster.nodes if cls == EVERY_CLASS else self._variants.nodes(cls)
        offline, missing = [], []
        for node in sorted(set(cluster.nodes) - {orphan.node for orphan in orphans}):
            if node not in cluster.undecided and (node in nodes_with_class or await self._orphans.count(cls, node)):
                offline.append(node)
            elif node in cluster.undecided and node not in nodes_with_class and await self._orphans.count(cls, node):
                missing.append(node)
        hints = {orphan.reason: f"its resources are orphaned; {orphan.hint}" for orphan in orphans}
        problems = [
            Problem("orphaned", [orphan.node for orphan in orphans if orphan.reason == reason], reason, hint)
            for reason, hint in hints.items()
        ]
        if offline:
            problems.append(Problem("offline", offline, "the node is offline or does not respond", "`covey doctor`"))
        if missing:
            reason = f"the controller of {cls} is not running"
            problems.append(Problem("no_class", missing, reason, "see `covey plugin ls` there"))
        if not nodes_with_class and not problems:
            hint = "install or unblock its plugin, or undefine the condition"
            problems.append(Problem("no_class", [], f"no node has a class {cls}", hint))
        return problems


def read_definition[Definition: (ConditionDefinition, ResponseDefinition)](
    name: str, stored: Mapping[str, Any], kind: type[Definition]
) -> Definition:
    """Return a stored condition or response, without the settings that a newer release has given another type."""
    required = {"name": name, "class": str(stored.get("class", ""))}
    readable = {}
    for setting, value in stored.items():
        with suppress(msgspec.ValidationError):
            msgspec.convert(required | {setting: value}, kind)
            readable[setting] = value
    return msgspec.convert(readable | required, kind)


def _format_transition(transition: Transition) -> AlertTransition:
    return AlertTransition(
        transition.number,
        transition.status,
        transition.at,
        values=transition.values or UNSET,
        due=list(transition.due) or UNSET,
        outcomes=transition.outcomes or UNSET,
        tries=transition.tries or UNSET,
        reason=transition.reason or UNSET,
    )


def find_incompatibilities(condition: Condition, variants: Collection[Variant]) -> Iterator[Problem]:
    """Yield a problem for each variant that a condition does not compile for."""
    for description, nodes in variants:
        try:
            Rule(condition, description)
        except BadExpression as error:
            reason = (
                f"{error.details.get('said', error.message)} in version {description.version} of {description.name}"
            )
            yield Problem("expression", nodes, reason, f"correct the condition and define it again: {error.hint}")


def _undecided_problems(name: str, cluster: _NodeReports) -> Iterator[Problem]:
    for node, entries in sorted(cluster.undecided.items()):
        for entry in entries:
            if entry.condition != name:
                continue
            reason = f"no value of {', '.join(entry.names)} for {entry.count} of its resources"
            if entry.unreadable:
                yield Problem("unreadable", [node], f"{reason}: {entry.reason}", "see `covey plugin ls` there")
            else:
                yield Problem("unknown", [node], reason, f"`covey condition test {name}` lists them")
