"""Sizes the responses to a tap's reader on another node, so that none times out on a slow line.

A reader fetches again as soon as it has a response. The time between the two therefore shows the rate that it gets.
"""

MIN_FETCH_BYTES = 16 * 1024
MAX_FETCH_BYTES = 4 * 1024 * 1024
"""Bytes per fetch, so that the response fits into one message."""

TARGET_SECONDS = 1.5
"""How long a response should take: several round trips of a long line, and a fraction of the reader's timeout."""

MAX_GROWTH = 4
"""The limit grows to at most this many times a response, since a line may pass a short burst above its rate."""


class FetchSize:
    """`limit` is the size in bytes of the next response."""

    def __init__(self) -> None:
        self.limit = MAX_GROWTH * MIN_FETCH_BYTES
        self._sent_bytes = 0
        self._sent_at = 0.0

    def record_response(self, now: float, size: int) -> None:
        self._sent_bytes = size
        self._sent_at = now

    def record_fetch(self, now: float) -> None:
        """Adjust the limit to the time that the last response took."""
        if not self._sent_bytes:
            return
        seconds = now - self._sent_at
        fitting = int(self._sent_bytes * TARGET_SECONDS / max(seconds, TARGET_SECONDS / MAX_GROWTH))
        if seconds > TARGET_SECONDS:
            self.limit = max(min(fitting, self.limit), MIN_FETCH_BYTES)
        else:
            self.limit = min(max(fitting, self.limit), MAX_FETCH_BYTES)
        self._sent_bytes = 0
