"""Exponential rejoin back-off for flapping nodes. Pure: no I/O.

Only a node that was removed while running is delayed; it is recognized by its removed boot id. Removals and delays
(`Waited`) are written to the log, so the back-off survives a leader change.
"""

from __future__ import annotations

from ...bus.backoff import backoff
from .messages import Waited
from .settings import Settings

REMEMBERED = 10_000
"""Maximum nodes tracked. The oldest are evicted and may then rejoin early."""


class Backoff:
    """Per node: how often it was removed while running, and when it may rejoin."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._accused: dict[int, str] = {}  # of each node the last boot id that was, unless it has shown itself
        self._nodes: dict[int, tuple[int, float]] = {}  # consecutive removals, and the end of the delay

    def removed(self, number: int, boot_id: str) -> None:
        """Record that a boot id was declared failed."""
        self._accused[number] = boot_id
        if len(self._accused) > REMEMBERED:
            del self._accused[next(iter(self._accused))]

    def ran(self, number: int, boot_id: str, now: float, date: float = 0.0) -> Waited | None:
        """Handle a message from a removed boot id and return the new delay, if any. `date` is wall time or 0."""
        if self._accused.get(number) != boot_id:
            return None
        del self._accused[number]
        times, until = self._nodes.pop(number, (0, now))
        if now > until + self.settings.forgiven:
            times = 0
        self._wait(number, times + 1, now)
        return Waited(number, boot_id, times + 1, round(date, 3))

    def restore(self, waited: Waited, now: float, date: float) -> None:
        """Resume a delay set by an earlier leader. It restarts if the wall time is unknown or went backwards."""
        if self._accused.get(waited.number) == waited.boot_id:
            del self._accused[waited.number]
        self._wait(waited.number, waited.times, now - max(0.0, date - waited.at if date and waited.at else 0.0))

    def _wait(self, number: int, times: int, since: float) -> None:
        wait = backoff(self.settings.first_wait, self.settings.longest_wait, times - 1)
        self._nodes[number] = (times, since + wait)
        if len(self._nodes) > REMEMBERED:
            del self._nodes[next(iter(self._nodes))]

    def until(self, number: int) -> float:
        """Return the earliest time at which a node may rejoin."""
        return self._nodes[number][1] if number in self._nodes else 0.0
