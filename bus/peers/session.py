"""A session between two brokers: each message arrives once and in order, or its loss is reported. Pure: no I/O.

ZeroMQ silently loses messages in flight when a connection breaks. So each side numbers its messages, keeps them until
they are acknowledged, and resends them on the next connection. An acknowledgement means that the other broker has the
message, not that a client has read it. docs/reference/wire.md has the format.

A session is *slow*, which means that it has a longer heartbeat interval, while liveness vouches for the peer and
nothing is unacknowledged. A path can fail in one direction, so the connecting side counts only responses as signs of
life.
"""

from __future__ import annotations

import struct
from collections import deque
from operator import itemgetter
from typing import Any

import msgspec

from ...errors import Malformed, Overloaded
from ..counters import Counters
from ..messages import Kind
from ..transport.flow_control import ACK_AFTER_BYTES, WINDOW_MESSAGES, Window
from .endpoints import LinkKey

VERSION = 1
"""First byte of every session frame."""

# The types of session frames, with the meaning of `sequence` and `extra` in each.
OPEN = 1  # The dialer starts a session: the attempt number, and the session that it replaces (0: none).
RESUME = 2  # The dialer continues a session on a new connection: the attempt number.
ACCEPT = 3  # The acceptor agrees: the attempt number, and the session's token.
DATA = 4  # A header and a body follow: the message's number from 1, and the session's token.
ACK = 5  # Only an acknowledgement: the last number sent.
PING = 6  # A request for a PONG: the last number sent, and the sender's clock in microseconds.
PONG = 7  # The response to a PING: the last number sent, and the same clock reading.
RESEND = 8  # A request to resend everything after `ack`.
END = 9  # The session has ended, for the reason in `extra`.
SLOW_PING = 10  # Like PING, but the sender uses the slow heartbeat interval until its next PING.

IN_SESSION_TYPES = frozenset((DATA, ACK, PING, PONG, RESEND, SLOW_PING))
"""The frame types within an open session. All others open or end one."""

END_IDLE, END_SHUTDOWN, END_UNKNOWN_SESSION, END_TIMEOUT, END_FULL, END_MISMATCH, END_REJECTED = range(1, 8)
END_REASONS = {
    END_IDLE: "the link was idle",
    END_SHUTDOWN: "the peer shut down",
    END_UNKNOWN_SESSION: "the peer restarted or ended the session",
    END_TIMEOUT: "the peer timed out waiting for this node",
    END_FULL: "the peer has too many connections",
    END_MISMATCH: "session state mismatch",
    END_REJECTED: "the peer no longer accepts this node",
}

HEARTBEAT_SECONDS = 1.0
"""Seconds of idleness after which a side sends a heartbeat."""

PEER_TIMEOUT_SECONDS = 4.0
"""Seconds of silence after which the peer is down."""

SLOW_HEARTBEAT_SECONDS = 15.0
"""The heartbeat interval of a slow session. It is also added to `PEER_TIMEOUT_SECONDS`."""

TIMEOUT_AFTER_SEND_SECONDS = 3.5
"""Seconds of silence still allowed after a slow session sends a message."""

TIMEOUT_AFTER_SUSPICION_SECONDS = 1.5
"""Seconds of silence still allowed after liveness stops vouching for the peer."""

ACK_MESSAGES = 64
"""Received messages after which an acknowledgement is sent at once."""

ACK_BYTES = ACK_AFTER_BYTES
"""Received bytes after which an acknowledgement is sent at once. Below this, the peer's window admits any message."""

ACK_DELAY_SECONDS = 0.3
"""Seconds for which an acknowledgement waits for a message to carry it. Raft's next heartbeat comes sooner."""

RESEND_INTERVAL_SECONDS = 1.0
"""Seconds between two requests to resend the same missing message."""

_FRAME = struct.Struct("!BBQQQQ")
FRAME_SIZE = _FRAME.size
_MICROSECONDS = 1e6


class Transmit(msgspec.Struct, frozen=True, gc=False):
    """Send these frames; an acceptor's begin with the connection's name. `service` is for traffic accounting."""

    frames: list[Any]
    service: str = ""


class Deliver(msgspec.Struct, frozen=True, gc=False):
    """Pass this message (header, body) to the broker. Messages are delivered in order and never twice."""

    key: LinkKey | bytes
    frames: list[Any]


class Up(msgspec.Struct, frozen=True):
    """A new session is open."""

    key: LinkKey | bytes


class Down(msgspec.Struct, frozen=True):
    """The session failed with `lost` messages unacknowledged. If `reached`, the peer may have received them."""

    key: LinkKey | bytes
    reason: str
    reached: bool = True
    lost: int = 0


class Closed(msgspec.Struct, frozen=True):
    """The session was closed gracefully because it was idle."""

    key: LinkKey | bytes
    lost: int = 0


Effect = Transmit | Deliver | Up | Down | Closed


def encode_frame(type: int, session: int, sequence: int = 0, ack: int = 0, extra: int = 0) -> bytes:
    return _FRAME.pack(VERSION, type, session, sequence, ack, extra)


def parse_frame(data: bytes, count: int) -> tuple[int, int, int, int, int]:
    """Return type, session, sequence, ack and extra of a message with `count` frames; raises Malformed."""
    try:
        version, type, session, sequence, ack, extra = _FRAME.unpack(data)
    except struct.error:
        raise Malformed(f"a session frame of {len(data)} bytes, expected {_FRAME.size}") from None
    if version != VERSION or not OPEN <= type <= SLOW_PING or count != (3 if type == DATA else 1):
        raise Malformed(f"a session frame of version {version}, type {type}, with {count - 1} further frames")
    return type, session, sequence, ack, extra


class Session:
    """One side of a session. The accepting side has a `route`, which is put before every message it sends.

    Invariants: 1. the queue holds exactly the unacknowledged messages; 2. nothing is acknowledged that was not sent; 3.
    messages are delivered in sequence.
    """

    __slots__ = (
        "_acked",
        "_acked_bytes",
        "_last_resend",
        "_last_resend_request",
        "_last_sent_at",
        "_peer_wants_slow",
        "_ping_timestamp",
        "_queue",
        "_queued",
        "_received",
        "_sent",
        "_slow_until",
        "_timeout_base",
        "_unacked_bytes",
        "_unacked_messages",
        "_window",
        "ack_deadline",
        "attached",
        "counters",
        "key",
        "last_heard_at",
        "number",
        "route",
        "token",
        "wants_slow",
    )

    def __init__(self, number: int, key: LinkKey | bytes, now: float, counters: Counters) -> None:
        self.number = number
        self.key = key
        self.counters = counters
        self.attached = False
        self.last_heard_at = now
        self.wants_slow = False  # This side has announced slow heartbeats.
        self._peer_wants_slow = False  # The peer has announced slow heartbeats.
        self._timeout_base = now  # The timeout runs from this time or from the last response, whichever is later.
        self._slow_until = now  # When the session stopped being slow. No response was expected before that.
        self.route: tuple[bytes, ...] = ()
        self.token = 0
        # When an acknowledgement must be sent, even without a message to carry it.
        self.ack_deadline: float | None = None
        self._last_sent_at = now
        self._window = Window()
        # The size, frames and service of each unacknowledged message.
        self._queue: deque[tuple[int, list[Any], str]] = deque()
        # The numbers of the last message that was queued, sent and acknowledged.
        self._queued = self._sent = self._acked = 0
        self._acked_bytes = 0
        self._received = 0
        self._unacked_messages = self._unacked_bytes = 0  # Received, but not yet acknowledged by this side.
        self._last_resend_request: tuple[int, float] | None = None  # The position and time of this side's last RESEND.
        self._last_resend: tuple[int, float] | None = None  # The position and time of the peer's last RESEND.
        self._ping_timestamp = 0

    @property
    def unacknowledged(self) -> int:
        """The number of unacknowledged messages."""
        return len(self._queue)

    @property
    def received(self) -> int:
        """The number of the last delivered message."""
        return self._received

    @property
    def is_unused(self) -> bool:
        """Whether no message has been received or acknowledged yet."""
        return not self._received and not self._acked

    @property
    def is_slow(self) -> bool:
        """Whether heartbeats are slow: either side asked for it, and nothing is unacknowledged."""
        return (self.wants_slow or self._peer_wants_slow) and not self._queue

    @property
    def deadline(self) -> float:
        """When `handle_deadline` must be called."""
        deadline = self._timeout_at
        if self.attached:
            deadline = min(deadline, self._heartbeat_at)
            if self.ack_deadline is not None:
                deadline = min(deadline, self.ack_deadline)
        return deadline

    def has_timed_out(self, now: float) -> bool:
        """Whether the peer has timed out."""
        return now >= self._timeout_at

    def silence_seconds(self, now: float) -> float:
        """Return the seconds for which a response has been outstanding."""
        return now - max(self.last_heard_at, self._slow_until)

    @property
    def timeout_start(self) -> float:
        """The time from which the timeout runs."""
        return max(self.last_heard_at, self._timeout_base) + (SLOW_HEARTBEAT_SECONDS if self.is_slow else 0.0)

    @property
    def _timeout_at(self) -> float:
        return self.timeout_start + PEER_TIMEOUT_SECONDS

    @property
    def _heartbeat_at(self) -> float:
        return self._last_sent_at + (SLOW_HEARTBEAT_SECONDS if self.is_slow else HEARTBEAT_SECONDS)

    def extend_after_stall(self, now: float) -> None:
        """Allow one more heartbeat interval, because this process was stalled."""
        self._timeout_base = max(self._timeout_base, now - PEER_TIMEOUT_SECONDS + HEARTBEAT_SECONDS)

    def send(self, now: float, kind: Kind, frames: list[Any], service: str = "") -> list[Effect]:
        """Queue a message; raises Overloaded. Errors and control messages may fill twice the window."""
        size = len(frames[0]) + len(frames[1])
        if not self._window.try_add(kind, size):
            if kind not in (Kind.ERROR, Kind.CONTROL) or self._window.messages >= 2 * WINDOW_MESSAGES:
                self.counters.refused += 1
                raise Overloaded(
                    f"{self._window.messages} messages ({self._window.bytes} bytes) to that node are unacknowledged",
                    "the node or the network is slow; try again later",
                )
            self._window.add(size)
        if self.is_slow:
            # This message ends the slow state, in which a long silence was normal. The timeout is therefore moved so
            # that it expires no sooner than `TIMEOUT_AFTER_SEND_SECONDS` from now.
            self._timeout_base, self._slow_until = now - PEER_TIMEOUT_SECONDS + TIMEOUT_AFTER_SEND_SECONDS, now
        self._queued += 1
        self._queue.append((size, frames, service))
        self.counters.messages_out += 1
        self.counters.bytes_out += size
        if not self.attached:
            return []
        self._sent = number = self._queued
        self._last_sent_at = now
        self.ack_deadline = None
        self._unacked_messages = self._unacked_bytes = 0
        session_frame = _FRAME.pack(VERSION, DATA, self.number, number, self._received, self.token)
        return [Transmit([*self.route, session_frame, *frames], service)]

    def attach(self, now: float, ack: int) -> bool:
        """Use a new connection whose peer has received up to `ack`. Return False if that is impossible."""
        if not self._acked <= ack <= self._sent:
            return False
        self._handle_ack(ack)
        self.attached = True
        self.wants_slow = self._peer_wants_slow = False
        self.last_heard_at = now
        self._last_resend_request = None
        return True

    def detach(self, now: float) -> None:
        """Record that the connection has closed."""
        if self.is_slow:
            self._timeout_base = now
        self.wants_slow = self._peer_wants_slow = False
        self.attached = False
        self.ack_deadline = None

    def set_slow(self, now: float, slow: bool) -> list[Effect]:
        """Switch slow heartbeats on or off, and notify the peer."""
        if not self.attached or slow == self.wants_slow:
            return []
        if self.is_slow:
            self._timeout_base, self._slow_until = now - PEER_TIMEOUT_SECONDS + TIMEOUT_AFTER_SUSPICION_SECONDS, now
        elif not slow:  # A message is unacknowledged, so the normal timeout is already running. Shorten it.
            self._timeout_base = min(self._timeout_base, now - PEER_TIMEOUT_SECONDS + TIMEOUT_AFTER_SUSPICION_SECONDS)
        self.wants_slow = slow
        # A peer that is pinged every second also responds every second.
        self._peer_wants_slow = self._peer_wants_slow and slow
        return [self._make_heartbeat(now)]

    def resend_unacknowledged(self, now: float) -> list[Effect]:
        """Resend all unacknowledged messages."""
        first_sequence = self._acked + 1
        self.counters.resent += max(0, self._sent - self._acked)
        self._sent = self._queued
        return [
            self._make_frame(now, DATA, number, self.token, frames, service)
            for number, (_, frames, service) in enumerate(self._queue, first_sequence)
        ]

    def handle_frame(
        self, now: float, type: int, sequence: int, ack: int, extra: int, frames: list[Any]
    ) -> list[Effect]:
        """Handle a frame of one of the `IN_SESSION_TYPES`. `frames` has the header and body of a DATA message."""
        # The acceptor, which has a route, counts any frame. The dialer needs proof that its own frames arrive too.
        if self.route or type == PONG or ack > self._acked:
            self.last_heard_at = now
        if ack > self._acked:
            if ack > self._sent:
                self.counters.malformed += 1
                return []
            self._handle_ack(ack)
        if type == DATA:
            return self._handle_data(now, sequence, frames)
        effects: list[Effect] = []
        if type == RESEND:
            effects = self._handle_resend_request(now, ack)
        elif type in (PING, SLOW_PING):
            self._peer_wants_slow = type == SLOW_PING
            effects = [self._make_frame(now, PONG, self._sent, extra)]
        elif type == PONG and extra == self._ping_timestamp:
            self.counters.rtt = now - extra / _MICROSECONDS
        # The last message was lost, and no later one has revealed the gap.
        if type != RESEND and sequence > self._received:
            effects += self._request_resend(now)
        return effects

    def handle_deadline(self, now: float) -> list[Effect]:
        """Send a due acknowledgement or heartbeat."""
        if not self.attached:
            return []
        # This must be the same expression as in `deadline`, or rounding could cause a busy loop.
        if now >= self._heartbeat_at:
            return [self._make_heartbeat(now)]
        if self.ack_deadline is not None and now >= self.ack_deadline:
            return [self._make_frame(now, ACK, self._sent)]
        return []

    def make_opening_frame(self, now: float, type: int, attempt: int, extra: int = 0) -> Transmit:
        """Return the frame that opens, resumes or accepts on a new connection."""
        return self._make_frame(now, type, attempt, extra)

    def make_end_frame(self, now: float, reason: int) -> Transmit:
        return self._make_frame(now, END, self._sent, reason)

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        assert len(self._queue) == self._queued - self._acked == self._window.messages, "1"
        assert sum(map(itemgetter(0), self._queue)) == self._window.bytes, "1"
        assert self._acked <= self._sent <= self._queued, "2"
        assert not self.attached or self._sent == self._queued, "2"

    def _make_heartbeat(self, now: float) -> Transmit:
        self._ping_timestamp = int(now * _MICROSECONDS)
        return self._make_frame(now, SLOW_PING if self.wants_slow else PING, self._sent, self._ping_timestamp)

    def _handle_data(self, now: float, sequence: int, frames: list[Any]) -> list[Effect]:
        if sequence != self._received + 1:
            if sequence > self._received:
                return self._request_resend(now)
            self.counters.duplicates += 1
            self._schedule_ack(now, 0)
            return []
        self._received = sequence
        size = len(frames[0]) + len(frames[1])
        self.counters.messages_in += 1
        self.counters.bytes_in += size
        self._schedule_ack(now, size)
        if self._unacked_messages >= ACK_MESSAGES or self._unacked_bytes >= ACK_BYTES:
            return [Deliver(self.key, frames), self._make_frame(now, ACK, self._sent)]
        return [Deliver(self.key, frames)]

    def _schedule_ack(self, now: float, size: int) -> None:
        self._unacked_messages += 1
        self._unacked_bytes += size
        if self.ack_deadline is None:
            self.ack_deadline = now + ACK_DELAY_SECONDS

    def _handle_resend_request(self, now: float, ack: int) -> list[Effect]:
        # A correct peer requests a message once a second. Ignore more frequent requests, which could cause endless
        # resending.
        previous = self._last_resend
        if previous and ack <= previous[0] and now - previous[1] < RESEND_INTERVAL_SECONDS / 2:
            return []
        self._last_resend = (ack, now)
        return self.resend_unacknowledged(now)

    def _request_resend(self, now: float) -> list[Effect]:
        previous = self._last_resend_request
        if previous and previous[0] == self._received and now - previous[1] < RESEND_INTERVAL_SECONDS:
            return []
        self._last_resend_request = (self._received, now)
        self.counters.gaps += 1
        return [self._make_frame(now, RESEND, 0)]

    def _handle_ack(self, ack: int) -> None:
        for _ in range(ack - self._acked):
            self._acked_bytes += self._queue.popleft()[0]
        self._acked = ack
        self._window.acknowledge(ack, self._acked_bytes)

    def _make_frame(
        self, now: float, type: int, sequence: int, extra: int = 0, frames: list[Any] | None = None, service: str = ""
    ) -> Transmit:
        # These frames get no response, so they do not postpone a dialer's heartbeat.
        if self.route or type not in (ACK, PONG, RESEND):
            self._last_sent_at = now
        self.ack_deadline = None
        self._unacked_messages = self._unacked_bytes = 0
        session_frame = _FRAME.pack(VERSION, type, self.number, sequence, self._received, extra)
        return Transmit([*self.route, session_frame, *frames] if frames else [*self.route, session_frame], service)
