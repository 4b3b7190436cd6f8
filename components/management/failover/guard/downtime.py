"""Records for how long a service has been starting or stopping, and why. Pure: no I/O.

Each move has a stop and a start, which should raise no alert. One that takes too long, or a stop that follows a
failure, is *stalled*: the service then counts as down.
"""

from covey.components.records.failover import Definition

from .checks import STALLED_START_SECONDS
from .stopping import StopSequence

STALLED_STOP_SECONDS = 20.0
"""How long a planned stop may take before the service counts as down, unless its `stop_timeout` is longer."""

STALLED_PRIMARY_SECONDS = 10.0
"""How long a replicated service may fail to serve on its node before it counts as down."""

PROMOTION_SECONDS = 30.0
"""How long the owner may take to promote its instance, while another copy could serve."""


class Outage:
    """The time for which the service should have been running on this node, and was not.

    The argument `serves` means that all resources are running, except for *additions*: those that were appended to
    the service and have never worked yet.
    """

    def __init__(self) -> None:
        self._began_at: float | None = None

    def observe(self, now: float, *, is_down: bool) -> None:
        """Begin, continue or end the outage."""
        if not is_down:
            self._began_at = None
        elif self._began_at is None:
            self._began_at = now

    def count_from(self, now: float) -> None:
        """Restart the outage's clock, so that the next attempt to start the service gets its full time."""
        self._began_at = now

    def discount_standstill(self, seconds: float) -> None:
        """Do not count the last `seconds`, in which the host was frozen, as part of the outage."""
        if self._began_at is not None:
            self._began_at += seconds

    def has_lasted(self, now: float, seconds: float) -> bool:
        return self._began_at is not None and now >= self._began_at + seconds

    def describe_stall(self, now: float, definition: Definition, *, serves: bool) -> str:
        """Return why the start counts as stalled, or ""."""
        seconds = _tolerated_seconds(definition, serves)
        if not self.has_lasted(now, seconds):
            return ""
        if serves:  # Only additions are left to start.
            return f"an addition has been starting for more than {seconds:g} s"
        return f"it has not served for more than {seconds:g} s"

    def wake_times(self, definition: Definition, *, serves: bool) -> list[float]:
        """Return when the start becomes stalled, and when a promotion is overdue."""
        if self._began_at is None:
            return []
        return [self._began_at + _tolerated_seconds(definition, serves), self._began_at + PROMOTION_SECONDS]


def _tolerated_seconds(definition: Definition, serves: bool) -> float:
    """Return how long a start may take before it counts as stalled.

    `serves` means that all resources are running, except for newly appended ones that have never worked.
    A replicated service gets less time while it does not serve.
    """
    if definition.replicated and not serves:
        return STALLED_PRIMARY_SECONDS
    return STALLED_START_SECONDS


class StopRecord:
    """What is reported about the latest stop, during its `StopSequence` and afterwards."""

    def __init__(self) -> None:
        self.cause = ""
        """Why the stop began. The text completes "because"."""
        self.failure = ""
        """The failure that has led to the stop, or "" for a planned one."""
        self.seconds = 0.0
        """How long the last stop of the whole service took."""
        self.kill_reason = ""
        """Why the last finished stop needed a kill, or "". The next start of the whole service clears it."""
        self.has_survivors = False
        """Whether the last finished stop has left processes that cannot be killed."""
        self._began_at = 0.0

    def begin(self, now: float, cause: str) -> None:
        self.cause = cause
        self.failure = ""
        self._began_at = now

    def finish(self, now: float, stop: StopSequence) -> None:
        self.kill_reason = stop.kill_reason
        self.has_survivors = None in stop.errors  # The error of a kill belongs to no resource.
        if not stop.partial:
            self.seconds = round(now - self._began_at, 1)

    def stalls_at(self, definition: Definition) -> float:
        """Return the time from which the stop in progress counts as stalled."""
        return self._began_at + max(STALLED_STOP_SECONDS, definition.stop_timeout)

    def describe_stall(self, now: float, definition: Definition) -> str:
        """Return why the stop in progress counts as stalled, or ""."""
        if self.failure:
            return f"it is being stopped after {self.failure}"
        stalls_at = self.stalls_at(definition)
        if now >= stalls_at:
            return f"its stop has been running for more than {stalls_at - self._began_at:.0f} s"
        return ""
