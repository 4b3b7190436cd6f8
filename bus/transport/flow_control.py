"""Flow control in messages and bytes; ZeroMQ's high-water mark counts only messages.

Events are limited first, then requests, then replies, so a slow client loses events while its calls still work.
"""

from covey.bus.messages import Kind

WINDOW_MESSAGES = 10_000
"""Unacknowledged messages allowed on one connection."""

WINDOW_BYTES = 32 * 1024 * 1024
"""Unacknowledged bytes allowed on one connection: two of the largest messages."""

ACK_AFTER_MESSAGES = 500
"""Messages after which a client acknowledges."""

ACK_AFTER_BYTES = 256 * 1024
"""Bytes after which a client acknowledges."""

MODEST_SHARE = 1.25
"""The multiple of the window's bytes up to which a link accepts messages of senders that have not filled it."""

RESERVE_SHARE = 1.5
"""The multiple of the window up to which the cluster's own messages are accepted, after users have filled it."""

MAX_RESERVED_MESSAGE_BYTES = 128 * 1024
"""A larger message cannot exceed the window, not even a component's: components also carry users' data."""

_SHARES = {Kind.EVENT: 0.5, Kind.REQUEST: 0.75, Kind.REPLY: 1.0, Kind.ERROR: 1.0, Kind.CONTROL: 1.0}
_MAX_MESSAGES = {kind: int(WINDOW_MESSAGES * share) for kind, share in _SHARES.items()}
_MAX_BYTES = {kind: int(WINDOW_BYTES * share) for kind, share in _SHARES.items()}


class Window:
    """One connection's unacknowledged `messages`, and their size in `bytes`.

    Below the acknowledgement thresholds any message fits, so a full window always leads to an acknowledgement.
    """

    __slots__ = ("_acked_bytes", "_acked_messages", "bytes", "messages")

    def __init__(self) -> None:
        self.messages = self.bytes = 0
        self._acked_messages = self._acked_bytes = 0

    @property
    def totals(self) -> tuple[int, int]:
        """The numbers of messages and bytes sent so far, whether acknowledged or not."""
        return self._acked_messages + self.messages, self._acked_bytes + self.bytes

    def has_capacity(self, kind: Kind, size: int) -> bool:
        """Whether a message of that kind and size (envelope and body) may be sent now."""
        if self.messages < ACK_AFTER_MESSAGES and self.bytes < ACK_AFTER_BYTES:
            return True
        return self.messages < _MAX_MESSAGES[kind] and self.bytes + size <= _MAX_BYTES[kind]

    def has_modest_share(self, kind: Kind, size: int) -> bool:
        """Whether a message may be sent although others' large ones have used up the window's bytes."""
        if size > MAX_RESERVED_MESSAGE_BYTES:
            return False
        return self.messages < _MAX_MESSAGES[kind] and self.bytes < MODEST_SHARE * WINDOW_BYTES

    def has_reserve(self, size: int) -> bool:
        """Whether one of the cluster's own messages may be sent although there is no capacity."""
        if size > MAX_RESERVED_MESSAGE_BYTES:
            return False
        return self.messages < RESERVE_SHARE * WINDOW_MESSAGES and self.bytes < RESERVE_SHARE * WINDOW_BYTES

    def release(self, size: int) -> None:
        """Stop counting one message."""
        self.messages -= 1
        self.bytes -= size

    def add(self, size: int) -> None:
        """Count a message that was sent."""
        self.messages += 1
        self.bytes += size

    def try_add(self, kind: Kind, size: int) -> bool:
        """Count a message that is about to be sent, or return False if it does not fit."""
        # Below both thresholds the client owes no acknowledgement, so it may have read everything already.
        may_be_empty = self.messages < ACK_AFTER_MESSAGES and self.bytes < ACK_AFTER_BYTES
        if not may_be_empty and not self.has_capacity(kind, size):
            return False
        self.messages += 1
        self.bytes += size
        return True

    def acknowledge(self, messages: int, size: int) -> bool:
        """Apply acknowledged totals. Return False and change nothing if they are impossible."""
        sent_messages, sent_bytes = self.totals
        if not self._acked_messages <= messages <= sent_messages:
            return False
        if not self._acked_bytes <= size <= sent_bytes:
            return False
        self._acked_messages = messages
        self._acked_bytes = size
        self.messages = sent_messages - messages
        self.bytes = sent_bytes - size
        return True
