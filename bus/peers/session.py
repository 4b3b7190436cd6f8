"""A session between two brokers: each message arrives once, or its loss is reported. Pure: no I/O.

ZeroMQ silently loses messages in flight when a connection breaks. So each side numbers its messages, keeps them until
they are acknowledged, and resends them on the next connection. An acknowledgement means that the other broker has the
message, not that a client has read it. Each message begins with a *session frame* of 34 bytes, big-endian: the version
and the type (1 byte each), and the session id, sequence, acknowledgement and extra (8 each). The acknowledgement is the
number of the last message received in order.

A session is *paced* if both sides support that. It then numbers and sends only as much as its `Pacer` allows, and cuts
large messages into pieces. The rest waits in its `Backlog`, which decides the order. Acknowledgements make room, so
the sender asks for them with extra heartbeats. An unpaced session, as on the join port, sends everything at once.

A session is *slow*, which means that it has a longer heartbeat interval, while liveness vouches for the peer and
nothing is unacknowledged. A path can fail in one direction, so the connecting side counts only responses as signs of
life.
"""

import struct
import sys
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec
from covey.bus.counters import Counters
from covey.bus.messages import Envelope, Kind
from covey.bus.transport.flow_control import ACK_AFTER_BYTES, WINDOW_MESSAGES, Window
from covey.bus.transport.priorities import SMALL_BYTES, Priority
from covey.errors import Malformed, Overloaded

from .backlog import Backlog
from .endpoints import LinkKey
from .pacing import Pacer
from .pieces import MIN_PIECE_BYTES, Assembler, envelope_in, make_piece, make_withdrawal
from .waiting import Waiting

VERSION = 1
"""First byte of every session frame."""

# The types of session frames, with the meaning of `sequence` and `extra` in each.
OPEN = 1  # The dialer starts a session: the attempt number, and the session that it replaces (0: none).
RESUME = 2  # The dialer continues a session on a new connection: the attempt number.
ACCEPT = 3  # The acceptor agrees: the attempt number, and the session's token.
DATA = 4  # An envelope and a body follow: the message's number from 1, and the session's token.
ACK = 5  # Only an acknowledgement: the last number sent.
PING = 6  # A request for a PONG: the last number sent, and the sender's clock in microseconds.
PONG = 7  # The response to a PING: the last number sent, and the same clock reading.
RESEND = 8  # A request to resend everything after `ack`.
END = 9  # The session has ended, for the reason in `extra`.
SLOW_PING = 10  # Like PING, but the sender uses the slow heartbeat interval until its next PING.
PIECE = 11  # Like DATA, but a piece of a message follows. Only a paced session has these.

PACING_OFFER = 1 << 63
"""The dialer adds this to its attempt number. An acceptor agrees by removing it, and declines by repeating it."""

NUMBERED_TYPES = frozenset((DATA, PIECE))
"""The frame types that are followed by two more frames, and are resent until they are acknowledged."""

IN_SESSION_TYPES = frozenset((DATA, PIECE, ACK, PING, PONG, RESEND, SLOW_PING))
"""The frame types within an open session. All others open or end one."""

_UNANSWERED_TYPES = frozenset((ACK, PONG, RESEND))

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

ACKS_PER_LIMIT = 4
"""Acknowledgements that a paced sender asks for while it sends its limit once. This also sets the size of a piece."""

SMALL_CALL_EXTRA_BYTES = 2 * SMALL_BYTES
"""Bytes by which small calls may exceed the pacer's limit, so that they need not wait for an acknowledgement."""

FRAMING_BYTES = 80
"""Bytes that the session, ZMTP and CURVE add to a small message."""

_FRAME = struct.Struct("!BBQQQQ")
FRAME_SIZE = _FRAME.size
_PACKED = struct.Struct(_FRAME.format + "H")  # How `framing.pack` begins a small message. The envelope's size is last.
_PACKED_SIZE = _PACKED.size
_MICROSECONDS = 1e6


class Transmit(msgspec.Struct, frozen=True, gc=False):
    """Send these frames; an acceptor's begin with the connection's name. `service` is for traffic accounting."""

    frames: list[Any]
    service: str = ""


class Deliver(msgspec.Struct, frozen=True, gc=False):
    """Pass this message (envelope, body) to the broker. No message is delivered twice."""

    key: LinkKey | bytes
    frames: list[Any]


class Up(msgspec.Struct, frozen=True):
    """A new session is open."""

    key: LinkKey | bytes


class Down(msgspec.Struct, frozen=True):
    """The session failed with `lost` messages unacknowledged. If `reached`, the peer may have received them.

    A dialer adds their encoded `envelopes`, and again in `unsent` those that the peer can never deliver.
    """

    key: LinkKey | bytes
    reason: str
    reached: bool = True
    lost: int = 0
    envelopes: tuple[bytes, ...] = ()
    unsent: tuple[bytes, ...] = ()


class Closed(msgspec.Struct, frozen=True):
    """The session was closed gracefully because it was idle."""

    key: LinkKey | bytes
    lost: int = 0


Effect = Transmit | Deliver | Up | Down | Closed


class _Numbered(msgspec.Struct, gc=False):
    """An unacknowledged message or piece. `completes` is the size of the message that ends with it, if one does."""

    type: int
    frames: list[Any]
    service: str
    wire_size: int
    completes: int | None


def encode_frame(type: int, session: int, sequence: int = 0, ack: int = 0, extra: int = 0) -> bytes:
    return _FRAME.pack(VERSION, type, session, sequence, ack, extra)


def parse_frame(data: bytes, count: int) -> tuple[int, int, int, int, int]:
    """Return type, session, sequence, ack and extra of a message with `count` frames; raises Malformed."""
    try:
        version, type, session, sequence, ack, extra = _FRAME.unpack(data)
    except struct.error:
        raise Malformed(f"a session frame of {len(data)} bytes, expected {_FRAME.size}") from None
    if version != VERSION or not OPEN <= type <= PIECE or count != (3 if type in NUMBERED_TYPES else 1):
        raise Malformed(f"a session frame of version {version}, type {type}, with {count - 1} further frames")
    return type, session, sequence, ack, extra


class Session:
    """One side of a session. The accepting side has a `route`, which is put before every message it sends.

    Invariants: 1. the queue and the backlog hold exactly the unacknowledged messages; 2. nothing is acknowledged that
    was not sent; 3. numbered frames are handled in sequence; 4. messages wait only behind unacknowledged ones.
    """

    __slots__ = (
        "_acked",
        "_assembler",
        "_bytes_since_ping",
        "_in_flight_bytes",
        "_last_resend",
        "_last_resend_request",
        "_last_sent_at",
        "_peer_wants_slow",
        "_ping_timestamp",
        "_pong_timestamp",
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
        "backlog",
        "counters",
        "is_paced",
        "key",
        "last_heard_at",
        "number",
        "pacer",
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
        self.is_paced = True  # Until the peer turns out not to support it.
        self.pacer = Pacer()
        self.backlog = Backlog()
        self._assembler = Assembler()
        self._queue: deque[_Numbered] = deque()
        self._in_flight_bytes = 0  # The size of `_queue` on the wire.
        self._bytes_since_ping = 0
        # The numbers of the last message that was queued, sent and acknowledged.
        self._queued = self._sent = self._acked = 0
        self._received = 0
        self._unacked_messages = self._unacked_bytes = 0  # Received, but not yet acknowledged by this side.
        self._last_resend_request: tuple[int, float] | None = None  # The position and time of this side's last RESEND.
        self._last_resend: tuple[int, float] | None = None  # The position and time of the peer's last RESEND.
        # Several PINGs can be outstanding. These are the clock readings of the last one sent and the last one answered.
        self._ping_timestamp = 0
        self._pong_timestamp = int(now * _MICROSECONDS)

    @property
    def unacknowledged(self) -> int:
        """The number of unacknowledged messages."""
        return self._window.messages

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

    def unacknowledged_envelopes(self) -> tuple[bytes, ...]:
        """Return the encoded envelopes of the messages that the peer is not known to have received."""
        return self._envelopes_after(self._acked)

    def unsent_envelopes(self) -> tuple[bytes, ...]:
        """Return the encoded envelopes of the messages whose end was never written to any connection."""
        return self._envelopes_after(self._sent)

    def _envelopes_after(self, number: int) -> tuple[bytes, ...]:
        """Return the encoded envelopes of the messages that end after the frame with this number."""
        # `_queue` has numbered messages (DATA) and pieces of messages. Only a message's last piece has its envelope.
        # `completes` is None for the earlier pieces. `backlog` has the messages that are not yet completely sent.
        entries = islice(self._queue, number - self._acked, None)
        message_ends = [entry for entry in entries if entry.completes is not None]
        numbered = [entry.frames[0] if entry.type == DATA else envelope_in(entry.frames) for entry in message_ends]
        return (*numbered, *(message.frames[0] for message in self.backlog))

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
        """Send a message, or keep it for later; raises Overloaded."""
        size = len(frames[0]) + len(frames[1])
        is_light = self._in_flight_bytes + size <= SMALL_CALL_EXTRA_BYTES  # Whatever the pacer's limit is, this fits.
        may_leave = not self.backlog.messages and (is_light or self._is_within_limit(now, size))
        if may_leave and self._window.try_add(kind, size):
            self._record_accepted(now, size)
            effects = self._send_numbered(now, DATA, frames, service, size)
            if not is_light:
                effects += self._request_ack_if_due(now)
            return effects
        message = Waiting.create(now, kind, frames, service)
        if not self._has_room_for(now, kind, message):
            self.counters.refused += 1
            raise Overloaded(
                f"{self._window.messages} messages ({self._window.bytes} bytes) to that node are unacknowledged",
                "the node or the network is slow; try again later",
            )
        self._window.add(size)
        self._record_accepted(now, size)
        self.backlog.add(message)
        return self._send_backlog(now)

    # These four methods are the short path of a small message on an idle link. They do what `send`, `handle_frame` and
    # `framing` do together, but keep the books after the message has gone on. A property test compares both paths.

    def pack_next(self, envelope: bytes, body: bytes | memoryview) -> bytes | None:
        """Return the one frame in which a call or a response may leave now, or None if it needs `send`.

        This changes nothing. The caller writes the frame, and then calls `record_sent`.
        """
        envelope_size = len(envelope)
        # This also rules out a full window.
        is_light = self._in_flight_bytes + envelope_size + len(body) <= SMALL_CALL_EXTRA_BYTES
        if not is_light or not self.attached or self.backlog.messages:
            return None
        prefix = _PACKED.pack(VERSION, DATA, self.number, self._queued + 1, self._received, self.token, envelope_size)
        return prefix + envelope + body

    def record_sent(self, now: float, frames: list[Any], service: str) -> None:
        """Note that a message has left as the result of `pack_next`."""
        size = len(frames[0]) + len(frames[1])
        self._window.add(size)
        self._record_accepted(now, size)
        self._keep_numbered(DATA, frames, service, size)
        self._sent = self._queued
        self._record_frame(now, DATA)

    def take_packed(self, data: bytes, token: int) -> tuple[list[Any], int] | None:
        """Return the message and the ack in a lone frame, if it is the next DATA and nothing waits to be sent.

        The caller delivers the message, which may send others, and then calls `record_taken`. After None, the frame is
        for `handle_frame`. `token` is what the peer's messages must carry.
        """
        if len(data) <= _PACKED_SIZE or self.backlog.messages:
            return None
        version, type, number, sequence, ack, extra, envelope_size = _PACKED.unpack_from(data)
        is_ours = version == VERSION and type == DATA and number == self.number and extra == token
        if not is_ours or sequence != self._received + 1 or ack > self._sent:
            return None
        self._received = sequence
        body_start = _PACKED_SIZE + envelope_size
        return [data[_PACKED_SIZE:body_start], data[body_start:]], ack

    def record_taken(self, now: float, ack: int, frames: list[Any]) -> list[Effect]:
        """Handle the acknowledgement in the frame that `take_packed` has taken, and count its message."""
        if self.route or ack > self._acked:  # See `handle_frame`.
            self.last_heard_at = now
        if ack > self._acked:
            self._handle_ack(now, ack)
        size = len(frames[0]) + len(frames[1])
        self._schedule_ack(now, size)
        self.counters.messages_in += 1
        self.counters.bytes_in += size
        effects = self._send_backlog(now) if self.backlog.messages else []
        if self._unacked_messages >= ACK_MESSAGES or self._unacked_bytes >= ACK_BYTES:
            effects.append(self._make_frame(now, ACK, self._sent))
        return effects

    def has_capacity(self, kind: Kind, size: int) -> bool:
        """Whether the window has room for a message."""
        return self._window.has_capacity(kind, size)

    def cancel(self, now: float, caller: str, number: int) -> tuple[Envelope | None, list[Effect]]:
        """Give up a call. If that withdraws its message, which the peer then never delivers, return its envelope."""
        message = self.backlog.cancel(caller, number)
        if message is None:
            return None, []
        # The backlog continues with the next acknowledgement, since its next message may be about to be cancelled too.
        return message.envelope, self._withdraw(now, message)

    def attach(self, now: float, ack: int) -> bool:
        """Use a new connection whose peer has received up to `ack`. Return False if that is impossible."""
        if not self._acked <= ack <= self._sent:
            return False
        self._handle_ack(now, ack)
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
        """Resend all unacknowledged messages, and continue with the backlog."""
        first_sequence = self._acked + 1
        self.counters.resent += max(0, self._sent - self._acked)
        self._sent = self._queued
        self._bytes_since_ping = self._in_flight_bytes
        effects: list[Effect] = [
            self._make_frame(now, entry.type, number, self.token, entry.frames, entry.service)
            for number, entry in enumerate(self._queue, first_sequence)
        ]
        return effects + self._send_backlog(now)

    def handle_frame(
        self, now: float, type: int, sequence: int, ack: int, extra: int, frames: list[Any]
    ) -> list[Effect]:
        """Handle a frame of one of the `IN_SESSION_TYPES`. `frames` has those that follow a numbered one."""
        # The acceptor, which has a route, counts any frame. The dialer needs proof that its own frames arrive too.
        if self.route or type == PONG or ack > self._acked:
            self.last_heard_at = now
        if ack > self._acked:
            if ack > self._sent:
                self.counters.malformed += 1
                return []
            self._handle_ack(now, ack)
        # The backlog goes first: whoever handles a delivery may send at once, and the numbers must leave in order.
        effects = self._send_backlog(now) if self.backlog.messages else []
        if type in NUMBERED_TYPES:
            return effects + self._handle_data(now, type, sequence, frames)
        if type == RESEND:
            effects += self._handle_resend_request(now, ack)
        elif type in (PING, SLOW_PING):
            self._peer_wants_slow = type == SLOW_PING
            effects.append(self._make_frame(now, PONG, self._sent, extra))
        elif type == PONG and self._pong_timestamp <= extra <= self._ping_timestamp:
            self._pong_timestamp = extra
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
        sizes = [entry.completes for entry in self._queue if entry.completes is not None]
        sizes += [message.size for message in self.backlog]
        assert (len(sizes), sum(sizes)) == (self._window.messages, self._window.bytes), "1"
        assert len(self._queue) == self._queued - self._acked, "1"
        assert sum(entry.wire_size for entry in self._queue) == self._in_flight_bytes, "1"
        assert self._acked <= self._sent <= self._queued, "2"
        assert not self.attached or self._sent == self._queued, "2"
        assert self._queue or not (self.attached and self.backlog.messages), "4"

    # --- sending ------------------------------------------------------------------------------------------------

    def _is_within_limit(self, now: float, size: int) -> bool:
        """Whether the pacer allows `size` more bytes in flight. A session that is not paced has no such limit."""
        return not self.is_paced or self._in_flight_bytes + size <= self.pacer.limit(now)

    def _has_room_for(self, now: float, kind: Kind, message: Waiting) -> bool:
        """One program can fill the window, so the messages that matter more or cost little may exceed it."""
        if self._window.has_capacity(kind, message.size):
            if kind is Kind.EVENT:
                return self.backlog.has_room_for_event(now, message, self.pacer.rate(now))
            return True
        if self._window.messages >= 2 * WINDOW_MESSAGES:
            return False
        if kind in (Kind.ERROR, Kind.CONTROL):
            return True
        if message.flow.priority <= Priority.COMPONENT:
            return self._window.has_reserve(message.size)
        if self.is_paced and self.backlog.is_modest(message):
            return self._window.has_modest_share(kind, message.size)
        return False

    def _record_accepted(self, now: float, size: int) -> None:
        if self.is_slow:
            # This message ends the slow state, in which a long silence was normal. The timeout is therefore moved so
            # that it expires no sooner than `TIMEOUT_AFTER_SEND_SECONDS` from now.
            self._timeout_base = now - PEER_TIMEOUT_SECONDS + TIMEOUT_AFTER_SEND_SECONDS
            self._slow_until = now
        self.counters.messages_out += 1
        self.counters.bytes_out += size

    def _send_backlog(self, now: float) -> list[Effect]:
        """Send waiting messages up to the pacer's limit."""
        if not self.attached:
            return []
        limit = sys.maxsize
        if self.is_paced:
            limit = self.pacer.limit(now)
            self.backlog.detect_congestion(now)
        effects: list[Effect] = []
        while self.backlog.messages:
            message = self.backlog.next_message()
            if self._in_flight_bytes >= limit + (SMALL_CALL_EXTRA_BYTES if message.is_small_call else 0):
                break
            if now > message.expires_at:
                effects += self._withdraw(now, message)
            else:
                effects += self._send_turn(now, message, max(limit // ACKS_PER_LIMIT, MIN_PIECE_BYTES))
                effects += self._request_ack_if_due(now)
        # The limit may have fallen since the last request.
        return effects + self._request_ack_if_due(now)

    def _send_turn(self, now: float, message: Waiting, piece_size: int) -> list[Effect]:
        """Send a waiting message, or its next piece."""
        is_last = message.offset + piece_size >= len(message.frames[1])
        if is_last and not message.offset:
            self.backlog.record_sent(message, message.size)
            return self._send_numbered(now, DATA, message.frames, message.service, message.size)
        if not message.offset:
            message.number = self._queued + 1
        piece = make_piece(message.number, message.frames, message.offset, piece_size)
        if is_last:
            self.backlog.record_sent(message, message.remaining)
            return self._send_numbered(now, PIECE, piece, message.service, message.size)
        self.backlog.record_sent(message, piece_size)
        return self._send_numbered(now, PIECE, piece, message.service, None)

    def _withdraw(self, now: float, message: Waiting) -> list[Effect]:
        """Drop a request or response whose caller has given up. Sending it would only make the next one late too."""
        self.backlog.remove(message)
        self._window.release(message.size)
        if not message.offset:
            return []
        return self._send_numbered(now, PIECE, make_withdrawal(message.number), message.service, None)

    def _send_numbered(
        self, now: float, type: int, frames: list[Any], service: str, completes: int | None
    ) -> list[Effect]:
        self._keep_numbered(type, frames, service, completes)
        if not self.attached:
            return []
        self._sent = self._queued
        return [self._make_frame(now, type, self._sent, self.token, frames, service)]

    def _keep_numbered(self, type: int, frames: list[Any], service: str, completes: int | None) -> None:
        """Give a message or a piece the next number, and keep it until it is acknowledged."""
        wire_size = len(frames[0]) + len(frames[1]) + FRAMING_BYTES
        self._queued += 1
        self._queue.append(_Numbered(type, frames, service, wire_size, completes))
        self._in_flight_bytes += wire_size
        self._bytes_since_ping += wire_size

    def _request_ack_if_due(self, now: float) -> list[Effect]:
        """The peer does not know this side's limit, and would delay its acknowledgement. It answers a PING at once."""
        if not (self.is_paced and self.attached):
            return []
        if min(self._bytes_since_ping, self._in_flight_bytes) < self.pacer.limit(now) // ACKS_PER_LIMIT:
            return []
        return [self._make_heartbeat(now)]

    def _make_heartbeat(self, now: float) -> Transmit:
        self._bytes_since_ping = 0
        self._ping_timestamp = int(now * _MICROSECONDS)
        return self._make_frame(now, SLOW_PING if self.wants_slow else PING, self._sent, self._ping_timestamp)

    # --- receiving ----------------------------------------------------------------------------------------------

    def _handle_data(self, now: float, type: int, sequence: int, frames: list[Any]) -> list[Effect]:
        if sequence != self._received + 1:
            if sequence > self._received:
                return self._request_resend(now)
            self.counters.duplicates += 1
            self._schedule_ack(now, 0)
            return []
        self._received = sequence
        self._schedule_ack(now, len(frames[0]) + len(frames[1]))
        effects: list[Effect] = []
        if message := frames if type == DATA else self._assemble(frames):
            self.counters.messages_in += 1
            self.counters.bytes_in += len(message[0]) + len(message[1])
            effects.append(Deliver(self.key, message))
        if self._unacked_messages >= ACK_MESSAGES or self._unacked_bytes >= ACK_BYTES:
            effects.append(self._make_frame(now, ACK, self._sent))
        return effects

    def _assemble(self, piece: list[Any]) -> list[Any] | None:
        """Return the message that a piece completes, if any."""
        if self.is_paced:
            with suppress(Malformed):
                return self._assembler.add(piece)
        self.counters.malformed += 1
        return None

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

    def _handle_ack(self, now: float, ack: int) -> None:
        in_flight_before = self._in_flight_bytes
        while self._acked < ack:
            entry = self._queue.popleft()
            self._acked += 1
            self._in_flight_bytes -= entry.wire_size
            if entry.completes is not None:
                self._window.release(entry.completes)
        if in_flight_before > SMALL_BYTES:  # A link that was nearly idle says nothing about the line's rate.
            self.pacer.record_acknowledged(now, in_flight_before - self._in_flight_bytes)

    def _make_frame(
        self, now: float, type: int, sequence: int, extra: int = 0, frames: list[Any] | None = None, service: str = ""
    ) -> Transmit:
        self._record_frame(now, type)
        session_frame = _FRAME.pack(VERSION, type, self.number, sequence, self._received, extra)
        return Transmit([*self.route, session_frame, *frames] if frames else [*self.route, session_frame], service)

    def _record_frame(self, now: float, type: int) -> None:
        """Note that a frame is sent, which acknowledges all that has been received."""
        # These frames get no response, so they do not postpone a dialer's heartbeat.
        if self.route or type not in _UNANSWERED_TYPES:
            self._last_sent_at = now
        self.ack_deadline = None
        self._unacked_messages = self._unacked_bytes = 0
