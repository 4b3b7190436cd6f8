"""Roll call: the leader probes members directly when their observers may be dead too. Pure: no I/O.

Used when the leader's own node is not in the last view, and when the observers of a suspect do not report.
"""

from collections.abc import Iterable, Set

from .settings import Settings


class RollCall:
    """The members that are being probed (`awaited`) or have timed out (`silent`)."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.awaited: set[int] = set()
        self.silent: frozenset[int] = frozenset()
        self._expires_at = self._probe_at = 0.0
        self._cooldown_until: dict[int, float] = {}  # Per node, when it may be included in a roll call again.

    def start(self, numbers: Iterable[int], now: float) -> None:
        """Start a roll call unless one is running, skipping recently probed nodes."""
        if self.awaited:
            return
        self.awaited = {number for number in numbers if now >= self._cooldown_until.get(number, now)}
        self._cooldown_until |= dict.fromkeys(self.awaited, now + self.settings.dispute_timeout)
        self._restart_timers(now)

    def _restart_timers(self, now: float) -> None:
        """Probe at once, and allow as long as the failure detector takes to suspect a silent peer."""
        self._expires_at = (
            now + self.settings.silent_intervals * self.settings.interval + self.settings.fast_probe_timeout
        )
        self._probe_at = now

    def record_response(self, number: int) -> None:
        """Record a node's response. A late one still shows that the node is alive, so it is no longer `silent`."""
        self.awaited.discard(number)
        if number in self.silent:
            self.silent -= {number}

    def forget(self, departed: Set[int]) -> None:
        """Drop the members that have departed."""
        self.awaited -= departed
        self.silent -= departed
        self._cooldown_until = {n: until for n, until in self._cooldown_until.items() if n not in departed}

    def tick(self, now: float) -> list[int]:
        """Return the nodes to probe now."""
        if self.deadline is not None and now > self.deadline + self.settings.pause_threshold:
            self._restart_timers(now)  # This node was paused, so the silence of the others proves nothing.
        if self.awaited and now >= self._expires_at:
            self.silent, self.awaited = self.silent | self.awaited, set()
        if not self.awaited or now < self._probe_at:
            return []
        self._probe_at = now + max(self.settings.retry_interval, self.settings.interval / 2)
        return sorted(self.awaited)

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        return min(self._probe_at, self._expires_at) if self.awaited else None
