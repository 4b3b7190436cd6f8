"""Exponential rejoin back-off for flapping nodes. Pure: no I/O.

Only a node that was removed while running is delayed; it is recognized by its removed boot id. Removals and delays
(`RejoinDelay`) are written to the log, so the back-off survives a leader change.
"""

from covey.bus.backoff import backoff

from .messages import RejoinDelay
from .settings import Settings

MAX_TRACKED_NODES = 10_000
"""Maximum nodes tracked. The oldest are evicted and may then rejoin early."""


class RejoinBackoff:
    """Per node: how often it was removed while running, and when it may rejoin."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        # Each node's last boot id that was declared failed, until it turns out to be running.
        self._failed_boot_ids: dict[int, str] = {}
        # Each node's number of consecutive removals, and the end of its delay.
        self._delays: dict[int, tuple[int, float]] = {}

    def record_failure(self, number: int, boot_id: str) -> None:
        """Record that a boot id was declared failed."""
        self._failed_boot_ids[number] = boot_id
        if len(self._failed_boot_ids) > MAX_TRACKED_NODES:
            del self._failed_boot_ids[next(iter(self._failed_boot_ids))]

    def record_still_running(self, number: int, boot_id: str, now: float, wall_time: float = 0.0) -> RejoinDelay | None:
        """Handle a message from a removed boot id and return the new delay, if any.

        Only a boot id that was declared failed is delayed, and only at its first message. `wall_time` is 0 if it is
        unknown.
        """
        if self._failed_boot_ids.get(number) != boot_id:
            return None
        del self._failed_boot_ids[number]
        removals, rejoin_at = self._delays.pop(number, (0, now))
        if now > rejoin_at + self.settings.rejoin_delay_reset:
            removals = 0
        self._start_delay(number, removals + 1, now)
        return RejoinDelay(number, boot_id, removals + 1, round(wall_time, 3))

    def restore(self, delay: RejoinDelay, now: float, wall_time: float) -> None:
        """Resume a delay set by an earlier leader. It restarts if the wall time is unknown or went backwards."""
        # The earlier leader has counted this removal, so another message from that boot id must not count it again.
        if self._failed_boot_ids.get(delay.number) == delay.boot_id:
            del self._failed_boot_ids[delay.number]
        elapsed = max(0.0, wall_time - delay.at) if wall_time and delay.at else 0.0
        self._start_delay(delay.number, delay.removals, now - elapsed)

    def _start_delay(self, number: int, removals: int, started_at: float) -> None:
        seconds = backoff(self.settings.min_rejoin_delay, self.settings.max_rejoin_delay, removals - 1)
        self._delays[number] = (removals, started_at + seconds)
        if len(self._delays) > MAX_TRACKED_NODES:
            del self._delays[next(iter(self._delays))]

    def rejoin_at(self, number: int) -> float:
        """Return the earliest time at which a node may rejoin."""
        return self._delays[number][1] if number in self._delays else 0.0
