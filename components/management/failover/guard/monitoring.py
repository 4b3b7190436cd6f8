"""The recurring checks of one service, and what they say together. Pure: no I/O.

A *monitor* reads a resource of a running service, and its failure leads to a restart. A *requirement* is evaluated on
a standby node too, and its failure rules the node out. `Check` decides how many failures are tolerated.
"""

from collections.abc import Collection, Iterable

from covey.components.management.failover.model.steps import Operation, Outcome, Step
from covey.components.records.failover import Definition, ResourceRef

from .checks import Check


class Monitoring:
    """A `Check` for each monitor and each requirement."""

    def __init__(self) -> None:
        self.passed: set[ResourceRef] = set()
        """The resources whose monitor has succeeded at least once."""
        self._monitors: dict[ResourceRef, Check] = {}
        self._requirements: dict[tuple[Operation, ResourceRef], Check] = {}

    @property
    def _checks(self) -> list[Check]:
        return [*self._monitors.values(), *self._requirements.values()]

    def update(self, now: float, definition: Definition, monitored: Iterable[ResourceRef]) -> None:
        """Check these resources and the definition's requirements from now on. Checks that remain keep their state."""
        first_at = now + definition.monitor
        self._monitors = {ref: self._monitors.get(ref) or Check("monitor", ref, first_at) for ref in monitored}
        required: list[tuple[Operation, ResourceRef]] = [("require", ref) for ref in definition.requires]
        # The resources that are only checked are never probed, but they too must exist on a standby node.
        required += [("locate", ref) for ref in definition.checks]
        self._requirements = {key: self._requirements.get(key) or Check(*key, now) for key in required}

    def begin_due(self, now: float) -> list[Step]:
        """Begin the reads that are due, and return them."""
        return [step for check in self._checks for step in check.begin_if_due(now)]

    def wake_times(self) -> list[float]:
        return [check.wake_at for check in self._checks]

    def done(self, now: float, step: Step, outcome: Outcome, problem: str, definition: Definition) -> None:
        """Take the result of a step, if a check is waiting for it."""
        check = next((check for check in self._checks if check.pending is step), None)
        if check is None or check.discard_if_spoiled(now, outcome):
            return
        check.record(now, outcome, problem, definition)
        if step.operation == "monitor" and not check.problem:
            self.passed.add(step.ref)

    def discount_standstill(self, seconds: float) -> None:
        """Tell each check that the host was frozen for the last `seconds`."""
        for check in self._checks:
            check.discount_standstill(seconds)

    def health_problem(self, now: float) -> str:
        """Describe the first check that has failed or is overdue, or return ""."""
        problems = (check.health_problem(now) for check in self._checks)
        return next(filter(None, problems), "")

    def take_recoveries(self) -> list[str]:
        """Return the interruptions that the checks have seen end since the last call."""
        recoveries = [check.recovery for check in self._checks if check.recovery]
        for check in self._checks:
            check.recovery = ""
        return recoveries

    # --- monitors ---------------------------------------------------------------------------------------------

    def recheck(self, ref: ResourceRef) -> None:
        """Make a resource's monitor due at once, if it has one."""
        if ref in self._monitors:
            self._monitors[ref].due_at = 0.0

    def tripped(self, *, ignoring: Collection[ResourceRef]) -> tuple[ResourceRef, str] | None:
        """Return the first resource whose monitor calls for a restart, and its problem."""
        for ref, check in self._monitors.items():
            if check.tripped and ref not in ignoring:
                return ref, check.problem
        return None

    # --- requirements -----------------------------------------------------------------------------------------

    @property
    def has_evaluated_requirements(self) -> bool:
        return all(check.has_result for check in self._requirements.values())

    def unmet(self, *, is_active: bool) -> str:
        """Return why a requirement keeps the service from running on this node, or "".

        If the service `is_active` here, only a check that has used up its tolerance (`tripped`) counts. Otherwise any
        problem counts, and so does a required unit that is starting or stopping.
        """
        checks = self._requirements.values()
        if is_active:
            return next((check.problem for check in checks if check.tripped), "")
        problems = (check.problem or check.transition for check in checks)
        return next(filter(None, problems), "")

    def requirement_crashed(self, now: float, ref: ResourceRef, definition: Definition) -> None:
        if check := self._requirements.get(("require", ref)):
            check.record_crash(now, definition)

    def abandon_requirements(self) -> None:
        """Ignore the evaluations in progress, because a kill of the service may hit their commands."""
        for check in self._requirements.values():
            check.pending = None  # A result counts only if its step is still `pending`.
