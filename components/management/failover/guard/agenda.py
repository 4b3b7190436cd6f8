"""The probes and starts of one service, which run one at a time. Pure: no I/O.

Stops and recurring checks can overlap, and so have schedules of their own: see `stopping.py` and `monitoring.py`.
"""

from collections.abc import Iterable

from covey.components.management.failover.model.steps import Step
from covey.components.records.failover import Definition, ResourceRef

STANDBY_PROBE_SECONDS = 30.0
"""The time between probes of a stopped service."""

MISSING_PROBE_SECONDS = 5.0
"""The time between probes while a resource is missing."""


class Agenda:
    """The step in progress, and the probes that follow it. A *round* probes each resource once."""

    def __init__(self, probes: Iterable[ResourceRef]) -> None:
        self.pending: Step | None = None
        """The probe or start whose result is awaited."""
        self.next_round_at = 0.0
        """When a stopped service is probed again."""
        self._probes = list(probes)
        """The resources that have yet to be probed in this round."""
        self._start_began_at: float | None = None
        """When the first action of the service's start in progress began."""

    @property
    def is_idle(self) -> bool:
        return self.pending is None and not self._probes

    def reset(self, probes: Iterable[ResourceRef] = ()) -> None:
        """Begin again with these probes. The result of the step in progress no longer matters."""
        self.pending = None
        self._probes = list(probes)
        self._start_began_at = None

    def begin(self, now: float, step: Step) -> None:
        """Await the result of a step."""
        self.pending = step
        if step.operation == "start" and self._start_began_at is None:
            self._start_began_at = now

    def finish(self, step: Step) -> bool:
        """Note that a step has ended, and return whether its result was awaited."""
        if step is not self.pending:
            return False
        self.pending = None
        return True

    # --- probes -----------------------------------------------------------------------------------------------

    def take_probe(self) -> Step | None:
        """Remove the next probe from the round, and return it."""
        return Step("probe", self._probes.pop(0)) if self._probes else None

    def repeat_probe(self, ref: ResourceRef) -> None:
        """Make this resource the next to be probed."""
        self._probes.insert(0, ref)

    def schedule_round(self, now: float, *, has_missing: bool) -> None:
        """Set the time of the next round of probes, which comes sooner if a resource is missing."""
        self.next_round_at = now + (MISSING_PROBE_SECONDS if has_missing else STANDBY_PROBE_SECONDS)

    def begin_round_if_due(self, now: float, resources: Iterable[ResourceRef], *, has_missing: bool) -> None:
        """Queue a probe of each resource, if the next round is due and no step is in progress or queued."""
        if self.is_idle and now >= self.next_round_at:
            self._probes = list(resources)
            self.schedule_round(now, has_missing=has_missing)

    # --- starts -----------------------------------------------------------------------------------------------

    @property
    def pending_start(self) -> Step | None:
        """The step in progress if it starts a resource, and otherwise None."""
        is_start = self.pending is not None and self.pending.operation == "start"
        return self.pending if is_start else None

    def start_deadline(self, definition: Definition) -> float | None:
        """Return when the service's start times out, or None if it is not starting or has no `start_timeout`."""
        if self._start_began_at is None or definition.start_timeout is None:
            return None
        return self._start_began_at + definition.start_timeout

    def overdue_step(self, now: float, definition: Definition) -> Step | None:
        """Return the step in progress if the service's start has exceeded its `start_timeout`, and otherwise None."""
        deadline = self.start_deadline(definition)
        if deadline is None or now < deadline:
            return None
        return self.pending

    def discount_standstill(self, seconds: float) -> None:
        """Extend the `start_timeout` of the start in progress, because the host was frozen for the last `seconds`."""
        if self._start_began_at is not None:
            self._start_began_at += seconds
