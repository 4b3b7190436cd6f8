"""Decide when the conditions on cluster-wide classes change state. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ....controllers.schema.classes import CLUSTER_SCOPE
from ...resources.local.registry_cache import Resource
from ...resources.model.health_classes import FAILOVER_SERVICE, FINDING
from ...resources.settings import Settings
from ..conditions.evaluation import Evaluator, Reading, Rule
from ..conditions.transitions import AlertTracker, CompiledClass
from ..definitions import BUILT_IN_CONDITIONS, Condition, Record, Status
from .table import HealthTable

_BRIEF_EVENTS = {"false", *(each.event for each in BUILT_IN_CONDITIONS.values() if each.cls == FINDING)}

_TIME_BY_INCIDENT = {"Moved": "MovedAt", "Recovered": "RecoveredAt"}
"""The attributes of a service that describe the last incident of a kind, and those that have its time."""


def needs_all_findings(condition: Condition) -> bool:
    """Whether a condition may fire on a finding that a brief listing lacks."""
    return condition.cls == FINDING and condition.event not in _BRIEF_EVENTS


class ClusterAlertTracker(AlertTracker):
    """Tracks the alerts that belong to no node. Their records pass from one evaluating node to the next."""

    def __init__(self, settings: Settings, next_id: Callable[[], str], format_time: Callable[[float], str]) -> None:
        super().__init__(CLUSTER_SCOPE, settings, next_id, {}, lambda controller: [], format_time)
        self._tables: Mapping[str, HealthTable] = {}

    def set_tables(self, tables: Mapping[str, HealthTable]) -> None:
        """Choose the classes to evaluate."""
        if tables != self._tables:
            self._tables, self._compiled_for = dict(tables), None

    def _follow_terms(self, now: float) -> None:
        """The health classes have no actor."""

    def _local_classes(self) -> Iterator[CompiledClass]:
        return (CompiledClass(table, table.description, {}) for table in self._tables.values())

    def _status_when_absent(self, record: Record) -> Status | None:
        """A finding that was fixed or a node that was undefined is no longer a problem."""
        table = self._tables.get(record.cls)
        if table is None or table.listing.why_unknown(record.key["Name"]):
            return None
        if table.listing.is_brief and needs_all_findings(self._store.definition(record)[0]):
            return None
        return "rearmed"

    def _has_new_incident(self, rule: Rule, reported: Mapping[str, Any], reading: Reading) -> bool:
        if rule.condition.cls != FAILOVER_SERVICE:
            return False
        for text, time in _TIME_BY_INCIDENT.items():
            if text not in rule.event.names or not reading.attributes.get(text):
                continue
            # An older release lists and records no time. Then only the text tells two incidents apart.
            name = time if reported.get(time) and reading.attributes.get(time) else text
            if reading.attributes[name] != reported.get(name):
                return True
        return False

    def _node_of(self, resource: Resource) -> int:
        return self._tables[resource.cls].node_of(resource.id)

    def _values_to_report(self, evaluator: Evaluator, reading: Reading) -> Mapping[str, Any]:
        """Report all attributes, because those that explain a problem are seldom the ones that detect it."""
        return {**reading.attributes, **evaluator.values}
