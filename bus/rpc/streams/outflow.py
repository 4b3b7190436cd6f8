"""The provider's state of one stream: its unread items, the waiting pull, and how it has ended. Pure: no I/O."""

import msgspec
from covey.bus.streams import SILENCE_SECONDS
from covey.errors import CoveyError, UsageError

FULL_BYTES = 1024 * 1024
FULL_ITEMS = 4096
"""The generator pauses when this much is unread. Small items take far more memory than their encoded size."""

MAX_BATCH_BYTES = 4 * FULL_BYTES
"""If more is unread, the items are sent one by one, so that a large one still fits into a message."""

POLL_SECONDS = 5.0
"""A pull gets an empty batch after this time, so that a reader with a single socket keeps the stream by pulling."""


class Batch(msgspec.Struct, frozen=True):
    """The result of a pull. Only `end` shows that a stream is complete."""

    items: list[msgspec.Raw]
    end: bool = False


class Outflow[Pull]:
    """Hands each item to exactly one pull, and the outcome only to a reader that has confirmed all of them."""

    def __init__(self, now: float) -> None:
        self.sent = 0
        self.is_over = False
        """Whether the outcome has been sent."""
        self._items: list[msgspec.Raw] = []
        self._bytes = 0
        self._pull: Pull | None = None
        self._pulled_at = now
        self._heard_at = now
        self._outcome: Batch | CoveyError | None = None

    @property
    def is_full(self) -> bool:
        """Whether the generator must pause."""
        return self._bytes >= FULL_BYTES or len(self._items) >= FULL_ITEMS

    @property
    def is_awaited(self) -> bool:
        """Whether a pull waits. Once `respond` has returned None, this means that the reader has every item."""
        return self._pull is not None

    def is_abandoned(self, now: float) -> bool:
        """Whether the reader has been silent for too long."""
        return now - self._heard_at >= SILENCE_SECONDS

    def put(self, item: bytes) -> None:
        """Add an encoded item."""
        self._items.append(msgspec.Raw(item))
        self._bytes += len(item)

    def finish(self, error: CoveyError | None) -> None:
        """Record how the stream has ended. The first outcome stands."""
        if self._outcome is None:
            self._outcome = Batch([], end=True) if error is None else error

    def discard(self) -> None:
        """Drop the unread items of a stream that has failed, when its reader has left."""
        if isinstance(self._outcome, CoveyError):
            self._items = []
            self._bytes = 0

    def renew(self, now: float) -> None:
        """Record a sign of life from the reader."""
        self._heard_at = now

    def pull(self, pull: Pull, position: int, now: float) -> None:
        """Accept a pull; raises UsageError if it would skip items, as it does after a lost response."""
        if self._pull is not None:
            raise UsageError("another pull of this stream is waiting", "pull one batch at a time")
        if position != self.sent:
            message = f"the reader has {position} items of the stream, but {self.sent} were sent"
            raise UsageError(message, "a stream cannot be resumed; start another")
        self._pull = pull
        self._pulled_at = now
        self.renew(now)

    def respond(self, now: float) -> tuple[Pull, Batch | CoveyError] | None:
        """Return the waiting pull and its response, if one is due. Call this after each change, and regularly."""
        if self._pull is None:
            return None
        response: Batch | CoveyError
        if self._items:
            response = self._take_batch()
        elif self._outcome is not None:
            response = self._outcome
            self.is_over = True
        elif now - self._pulled_at >= POLL_SECONDS:
            response = Batch([])
        else:
            return None
        pull = self._pull
        self._pull = None
        return pull, response

    def _take_batch(self) -> Batch:
        count = len(self._items) if self._bytes <= MAX_BATCH_BYTES else 1
        items = self._items[:count]
        del self._items[:count]
        self._bytes = sum(map(len, self._items))
        self.sent += count
        return Batch(items)
