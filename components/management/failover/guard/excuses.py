"""Decides which failed steps a standstill of the host excuses. Pure: no I/O.

The clocks of controllers, of their commands and of systemd may run on while the host does not. A step that is in
progress then times out without having had its time.
"""

from collections.abc import Iterable

from covey.components.management.failover.model.steps import Operation, Outcome, Step
from covey.components.records.failover import ResourceRef


class Excuses:
    """The repetition of an excused step always counts, so that a host which keeps stalling cannot hide a fault."""

    def __init__(self) -> None:
        self._interrupted: list[Step] = []
        self._excused: set[tuple[Operation, ResourceRef]] = set()

    def note_interrupted(self, pending: Iterable[Step]) -> None:
        """Note the steps that were in progress while the host was frozen, so that `grant` can excuse their failures."""
        self._interrupted = list(pending)

    def grant(self, step: Step, outcome: Outcome) -> bool:
        """Take the result of a step, and return whether it is a failure that does not count."""
        kind = step.operation, step.ref
        if kind in self._excused:
            self._excused.remove(kind)
            return False
        was_interrupted = any(step is each for each in self._interrupted)
        if not was_interrupted or outcome not in ("failed", "unreadable"):
            return False
        self._excused.add(kind)
        return True
