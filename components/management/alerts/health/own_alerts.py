"""Evaluate the conditions on this node's `NodeHealth`, which must work without the registry."""

from datetime import datetime

from covey.components.management.alerts.conditions.evaluation import Evaluator, Reading, Rule
from covey.components.management.alerts.conditions.local_alerts import LocalAlerts
from covey.components.management.alerts.definitions import Condition, StoredStatus
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.queries import Row
from covey.errors import BadExpression


class OwnAlerts:
    """Decides the state of each alert. `LocalAlerts` records and delivers it."""

    def __init__(self, alerts: LocalAlerts, description: ClassDescription) -> None:
        self._alerts = alerts
        self._description = description
        self._evaluators: dict[tuple[str, str], Evaluator] = {}  # By name and digest of the condition.

    def evaluate(self, now: float, row: Row, wall_time: datetime) -> None:
        """Evaluate the conditions on a new sample, which is a row of `resource ls`."""
        reading = Reading(row.attributes, at=wall_time)
        for record in self._alerts.records():
            if record.id != row.id and record.is_unresolved and record.condition in self._alerts.conditions:
                reason = "the node was renamed"
                self._alerts.set_state(record.condition, record.cls, record.id, record.key, "rearmed", reason=reason)
        previous, self._evaluators = self._evaluators, {}
        for name, condition in self._alerts.conditions.items():
            if condition.cls != self._description.name:
                continue
            key = (name, condition.rules_digest)
            try:
                evaluator = self._evaluators[key] = previous.get(key) or Evaluator(Rule(condition, self._description))
            except BadExpression:
                continue  # `covey condition ls` says why.
            selected = evaluator.rule.selects(reading)
            if selected is None:
                continue
            state: StoredStatus | None = "rearmed"
            if selected:
                state = evaluator.evaluate(now, reading, self._recorded_state(name, condition, row.id))
            if state is not None:
                values = {**row.attributes, **evaluator.values}
                self._alerts.set_state(name, condition.cls, row.id, row.key, state, values)

    def end_all(self, reason: str) -> None:
        """End the open alerts, because this node will no longer evaluate them."""
        for record in self._alerts.records():
            if record.is_unresolved and record.condition in self._alerts.conditions:
                self._alerts.set_state(record.condition, record.cls, record.id, record.key, "rearmed", reason=reason)

    def _recorded_state(self, name: str, condition: Condition, identity: str) -> StoredStatus:
        records = [record for record in self._alerts.records() if (record.condition, record.id) == (name, identity)]
        return "fired" if any(record.status(condition.rules_digest) == "fired" for record in records) else "rearmed"
