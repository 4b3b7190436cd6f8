"""Decide when the conditions on cluster-wide classes change state. Pure: no I/O."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from covey.components.management.alerts.conditions.alert_store import Alert
from covey.components.management.alerts.conditions.evaluation import Evaluator, Reading, Rule, evaluate_predicate
from covey.components.management.alerts.conditions.transitions import AlertTracker, CompiledClass
from covey.components.management.alerts.definitions import BUILT_IN_CONDITIONS, Condition, Record, Status
from covey.components.resources.local.registry_cache import Resource
from covey.components.resources.model.health_classes import FAILOVER_SERVICE, FINDING
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import CLUSTER_SCOPE

from .incidents import has_later_incident, has_new_cause
from .table import HealthTable

_BRIEF_EVENTS = {"false", *(each.event for each in BUILT_IN_CONDITIONS.values() if each.cls == FINDING)}

_FIXED_ATTRIBUTES = ("Name", "Code")
"""The attributes that never change while a row keeps its name."""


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

    def _has_new_incident(self, rule: Rule, alert: Alert, reading: Reading) -> bool:
        if rule.condition.cls != FAILOVER_SERVICE:
            return False
        reported, values = alert.reported_values, reading.attributes
        if has_later_incident(rule.event.names, reported[0] if reported else {}, values):
            return True
        # A cause is sent only once, so it waits for the end of a silence.
        is_silenced = self._store.recipients.is_silenced(alert.record, values)
        return not is_silenced and has_new_cause(rule.event.names, reported, values)

    def _can_ever_fire(self, rule: Rule, reading: Reading) -> bool:
        fixed = {name: value for name, value in reading.attributes.items() if name in _FIXED_ATTRIBUTES}
        if rule.previous_value_names or rule.uses_clock:
            return True
        return evaluate_predicate(rule.event, Reading(fixed, unreadable=None)) is not False

    def _node_of(self, resource: Resource) -> int:
        return self._tables[resource.cls].node_of(resource.id)

    def _values_to_report(self, evaluator: Evaluator, reading: Reading) -> Mapping[str, Any]:
        """Report all attributes, because those that explain a problem are seldom the ones that detect it."""
        return {**evaluator.values, **reading.attributes}
