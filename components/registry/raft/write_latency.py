"""Estimates how long this server's disk takes to make a write durable. Pure: no I/O."""

from collections import deque
from math import inf

SAMPLE_COUNT = 3
"""The estimate is the median of this many writes, so one write that is merely late does not change it."""

STALL_SECONDS = 1.0
"""A write that takes this long is the estimate by itself, even before it completes."""

SAMPLE_EXPIRY_SECONDS = 300.0
"""After this long without a write the latency is unknown, because the disk may have recovered."""


class WriteLatency:
    """`seconds` is the estimate as of the last `update`, or None if it is unknown."""

    def __init__(self) -> None:
        self.seconds: float | None = None
        self._samples: deque[float] = deque(maxlen=SAMPLE_COUNT)
        self._expires_at = inf
        self._writing_since = inf

    def record(self, now: float, seconds: float) -> None:
        """Record a completed write. `seconds` is 0 if its duration says nothing about the disk."""
        self._writing_since = inf
        if not seconds:
            return
        self._samples.append(seconds)
        self._expires_at = now + SAMPLE_EXPIRY_SECONDS
        median = sorted(self._samples)[(len(self._samples) - 1) // 2]
        self.seconds = seconds if seconds >= STALL_SECONDS else median

    def update(self, now: float, is_writing: bool) -> None:
        """Account for the passing of time."""
        if not is_writing:
            self._writing_since = inf
        elif now < self._writing_since:
            self._writing_since = now
        if now >= self._writing_since + STALL_SECONDS:
            self.seconds = max(now - self._writing_since, self.seconds or 0.0)
            self._expires_at = now + SAMPLE_EXPIRY_SECONDS
        elif now >= self._expires_at:
            self._samples.clear()
            self.seconds, self._expires_at = None, inf
