"""How many unacknowledged bytes a session hands to its connection. Pure: no I/O.

Too few leave the line idle. Too many form a queue in libzmq, the kernel, a router or the receiver, which no heartbeat
can overtake. The limit is the lower of two bounds:

- What TCP can have in flight, which is its congestion window. Following it lets a link compete for a line like any
  other TCP connection.
- What the peer has recently acknowledged in a fraction of a second. This covers the queues that TCP does not avoid: a
  router's oversized buffer, a tunnel that acknowledges on the peer's behalf, and a peer that reads slowly.
"""

import math
from typing import NamedTuple

INITIAL_BYTES = 32 * 1024
"""The limit of an idle link. A line of 1 Mbit/s sends this in a quarter of a second."""

MAX_QUEUE_SECONDS = 0.2
"""The delay that the second bound allows beyond the line's own."""

RATE_SECONDS = 0.25
"""The time over which the rate is averaged, unless two round trips take longer."""

PROCESSING_SECONDS = 0.01
"""The time that both processes add to TCP's round trip."""

WINDOW_FACTOR = 1.25
RECOVERY_BYTES = 16 * 1024
"""The margins above the congestion window. TCP widens only a window that is full, and needs new data while it repairs a
loss, during which the peer's process acknowledges nothing."""


class TcpPath(NamedTuple):
    """What the kernel knows of a connection: its congestion window in bytes, and its shortest round trip in seconds."""

    window: float = math.inf
    min_rtt: float = 0.0


class Pacer:
    """The limit of one session. Its owner updates `path` whenever a heartbeat returns."""

    __slots__ = ("_measured_at", "_rate", "path")

    def __init__(self) -> None:
        self.path = TcpPath()
        self._rate = 0.0
        self._measured_at = -math.inf

    def record_acknowledged(self, now: float, size: int) -> None:
        """Count bytes that have reached the peer."""
        self._rate = self.rate(now) + size / self._averaging_seconds
        self._measured_at = now

    def rate(self, now: float) -> float:
        """Return the bytes per second that the peer has acknowledged, as an exponential moving average."""
        return self._rate * math.exp(min(self._measured_at - now, 0.0) / self._averaging_seconds)

    def limit(self, now: float) -> int:
        """Return the bytes that may be unacknowledged."""
        rate = self.rate(now)
        by_window = WINDOW_FACTOR * self.path.window + RECOVERY_BYTES + rate * PROCESSING_SECONDS
        # Two round trips let the rate grow while the line has room.
        by_rate = INITIAL_BYTES + rate * (2 * self.path.min_rtt + MAX_QUEUE_SECONDS)
        return int(min(by_window, by_rate))

    @property
    def _averaging_seconds(self) -> float:
        return max(RATE_SECONDS, 2 * self.path.min_rtt)
