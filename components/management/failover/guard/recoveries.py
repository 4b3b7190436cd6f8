"""Notices the faults that a guard repairs by itself, which would otherwise raise no alert. Pure: no I/O.

A *recovery* is a restart under the same lock after an unplanned stop, the stop of a second copy, or the return of a
requirement or a check before the service has moved. Once the order to run has ended, the cause of a stop is in the
service's state instead, and the next node to claim the service reports it.
"""

from covey.components.management.failover.model.messages import FOUND_ACTIVE, NO_RENEWAL, Order, Recovery, Status

from .runner import FOUND_FAILED, UNAVAILABLE

UNPLANNED_STOP_CAUSES = (NO_RENEWAL, FOUND_FAILED, UNAVAILABLE)
"""The causes of the unplanned stops that do not count as failures."""

GUARD_ENDED = "it was found stopped after a restart of its host or its guard"
DAEMON_DOWN = "it was stopped while covey's daemon was down"


class Recoveries:
    """Follows the statuses of one service. `last` is the latest recovery.

    `interruption` says why the service needs a restart. It outlasts an order to stop, so that a planned hand-over that
    cuts the restart short can record it.
    """

    def __init__(self, *, should_be_active: bool, has_record: bool) -> None:
        """`should_be_active` means that the service ran under a previous guard.

        If that guard left no record, it has stopped the service itself, and has exited because no daemon was connected.
        """
        self.last: Recovery | None = None
        self.interruption = ""
        self._expects_running = should_be_active
        self._cause_if_stopped = GUARD_ENDED if has_record else DAEMON_DOWN
        self._phase = "probing"
        self._failed_at: float | None = None
        self._is_stopping_copy = False

    def observe(self, wall_time: float, order: Order, status: Status, failed_at: float | None) -> None:
        """Take the status after each step of the runner. `failed_at` is the time of its last counted failure."""
        if order.mode == "run" and (cause := self._new_interruption(status, failed_at)):
            self.interruption = cause
        if status.phase == "stopping" and self._phase != "stopping":
            self._is_stopping_copy = _is_second_copy(order, status)
        self._phase = status.phase
        self._failed_at = failed_at or self._failed_at
        if status.phase not in ("probing", "found") or order.mode == "leave":
            self._expects_running = False

        if order.mode not in ("run", "stop"):
            self.interruption = ""
        if self.interruption and status.phase == "running":
            self.last = Recovery(wall_time, f"it was restarted, because {self.interruption}")
            self.interruption = ""
        if self._is_stopping_copy and status.phase == "stopped":
            self.last = Recovery(wall_time, "a second copy was found active, and was stopped")
            self._is_stopping_copy = False

    def note_lapse(self, wall_time: float, cause: str) -> None:
        """Note that something on which the running service relies has failed for a while."""
        self.last = Recovery(wall_time, f"it has stayed, although {cause}")

    def _new_interruption(self, status: Status, failed_at: float | None) -> str:
        if failed_at is not None and failed_at > (self._failed_at or 0.0):
            return f"it failed ({status.problem})"
        if status.phase == "stopping" and status.stop_cause in UNPLANNED_STOP_CAUSES:
            return status.stop_cause
        if self._expects_running and status.phase in ("stopped", "starting"):
            return self._cause_if_stopped
        return ""


def _is_second_copy(order: Order, status: Status) -> bool:
    """Resources that an edit has just added may be active anywhere, and their stops are part of that edit."""
    return status.stop_cause == FOUND_ACTIVE and order.has_other_owner and order.fingerprint == status.fingerprint
