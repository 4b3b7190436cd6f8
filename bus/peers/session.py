"""A session between two brokers: each message arrives once and in order, or its loss is reported. Pure: no I/O.

ZeroMQ silently loses messages in flight when a connection breaks. So each side numbers its messages, keeps them until
they are acknowledged, and resends them on the next connection. An acknowledgement means that the other broker has the
message, not that a client has read it. docs/wire.md has the format.

A session is *calm*, with slow heartbeats, while liveness vouches for the peer and nothing is unacknowledged. A path can
fail in one direction, so the connecting side counts only responses as signs of life.
"""

from __future__ import annotations

import struct
from collections import deque
from operator import itemgetter
from typing import Any

import msgspec

from ...errors import Malformed, Overloaded
from ..messages import Kind
from ..transport.flow_control import MESSAGES, Window
from .endpoints import LinkKey

VERSION = 1
"""First byte of every session frame."""

# types of a session frame, and what `sequence` and `extra` mean in it
OPEN = 1  # dialer: begin; the number of the attempt, the session it replaces (0: none)
RESUME = 2  # dialer: go on, on this new connection; the number of the attempt
ACCEPT = 3  # listener: so be it; the number of the attempt, the session's token
DATA = 4  # header and body follow; the message's number from 1, the token that the listener gave
ACK = 5  # nothing but the ack; the number last sent
PING = 6  # answer at once; the number last sent, the sender's clock in microseconds
PONG = 7  # the answer; the number last sent, the same clock reading
RESEND = 8  # what follows `ack` did not arrive, send it again
END = 9  # the session is over; `extra` says why
CALM = 10  # as PING; this side says so little from now on that silence proves nothing, until its next PING

SAID = frozenset((DATA, ACK, PING, PONG, RESEND, CALM))
"""The frame types within an open session. All others open or end one."""

IDLE, LEAVING, UNKNOWN, SILENT_END, FULL, MISMATCH, CUT = range(1, 8)
REASONS = {
    IDLE: "the link was idle",
    LEAVING: "the peer shut down",
    UNKNOWN: "the peer restarted or ended the session",
    SILENT_END: "the peer timed out waiting for this node",
    FULL: "the peer has too many connections",
    MISMATCH: "session state mismatch",
    CUT: "the peer no longer accepts this node",
}

HEARTBEAT = 1.0
"""Seconds of idleness after which a side sends a heartbeat."""

PEER_TIMEOUT_SECONDS = 4.0
"""Seconds of silence after which the peer is down."""

TOLD = 5.0
"""Seconds within which both sides report a dead path."""

LULL = 15.0
"""The heartbeat interval of a calm session. It is also added to `PEER_TIMEOUT_SECONDS`."""

ASKED = 3.5
"""Seconds of silence still allowed after a calm session sends a message."""

WORRY = 1.5
"""Seconds of silence still allowed after liveness stops vouching for the peer."""

ACK_MESSAGES = 64
"""Received messages after which an acknowledgement is sent at once."""

ACK_BYTES = 1024 * 1024
"""Received bytes after which an acknowledgement is sent at once."""

ACK_DELAY = 0.02
"""Seconds for which an acknowledgement waits for a message to carry it."""

ASK_AGAIN = 1.0
"""Seconds between two requests to send the same missing message again."""

_FRAME = struct.Struct("!BBQQQQ")
FRAME_SIZE = _FRAME.size
_CLOCK = 1e6


class Transmit(msgspec.Struct, frozen=True, gc=False):
    """Send these frames; an acceptor's begin with the connection's name. `service` is for traffic accounting."""

    frames: list[Any]
    service: str = ""


class Deliver(msgspec.Struct, frozen=True, gc=False):
    """Give this message (header, body) to the broker: the next in order, never the same twice."""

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


class Counters(msgspec.Struct):
    """A link's counters over all its sessions. `rtt` is the last heartbeat's round trip in seconds, or 0."""

    messages_out: int = 0
    bytes_out: int = 0
    messages_in: int = 0
    bytes_in: int = 0
    resent: int = 0
    duplicates: int = 0
    gaps: int = 0
    refused: int = 0
    lost: int = 0
    resumed: int = 0
    downs: int = 0
    malformed: int = 0
    last_reason: str = ""
    rtt: float = 0.0


def frame(type: int, session: int, sequence: int = 0, ack: int = 0, extra: int = 0) -> bytes:
    """Return the bytes of a session frame."""
    return _FRAME.pack(VERSION, type, session, sequence, ack, extra)


def parse(data: bytes, count: int) -> tuple[int, int, int, int, int]:
    """Return type, session, sequence, ack and extra of a message with `count` frames; raises Malformed."""
    try:
        version, type, session, sequence, ack, extra = _FRAME.unpack(data)
    except struct.error:
        raise Malformed(f"a session frame of {len(data)} bytes, expected {_FRAME.size}") from None
    if version != VERSION or not OPEN <= type <= CALM or count != (3 if type == DATA else 1):
        raise Malformed(f"a session frame of version {version}, type {type}, with {count - 1} further frames")
    return type, session, sequence, ack, extra


class Session:
    """One side of a session. The accepting side has a `route`, which is put before every message it sends.

    Invariants: 1. the queue holds exactly the unacknowledged messages; 2. nothing is acknowledged that was not sent; 3.
    messages are delivered in sequence.
    """

    __slots__ = (
        "_acked",
        "_again",
        "_asked",
        "_given",
        "_lulled",
        "_owed",
        "_owed_bytes",
        "_ping",
        "_queue",
        "_read_bytes",
        "_received",
        "_roused",
        "_sent",
        "_since",
        "_spoke",
        "_window",
        "ack_by",
        "attached",
        "counters",
        "heard_at",
        "hushed",
        "key",
        "number",
        "route",
        "token",
    )

    def __init__(self, number: int, key: LinkKey | bytes, now: float, counters: Counters) -> None:
        self.number = number
        self.key = key
        self.counters = counters
        self.attached = False
        self.heard_at = now
        self.hushed = False  # this side said that it is calm
        self._lulled = False  # the other side said so
        self._since = now  # from when silence counts, at the latest
        self._roused = now  # when it was calm last: until then nobody asked for an answer
        self.route: tuple[bytes, ...] = ()
        self.token = 0
        self.ack_by: float | None = None  # when a confirmation must go, alone if need be
        self._spoke = now
        self._window = Window()
        self._queue: deque[tuple[int, list[Any], str]] = deque()  # size, frames, service of what is not confirmed
        self._given = self._sent = self._acked = self._read_bytes = 0
        self._received = self._owed = self._owed_bytes = 0
        self._asked: tuple[int, float] | None = None  # which message was asked for again, and when
        self._again: tuple[int, float] | None = None  # the same, asked for by the other side
        self._ping = 0

    @property
    def waiting(self) -> int:
        """The number of unacknowledged messages."""
        return len(self._queue)

    @property
    def received(self) -> int:
        """The number of the last delivered message."""
        return self._received

    @property
    def untouched(self) -> bool:
        """Nothing was exchanged yet."""
        return not self._received and not self._acked

    @property
    def calm(self) -> bool:
        """Whether heartbeats are slow: either side asked for it, and nothing is unacknowledged."""
        return (self.hushed or self._lulled) and not self._queue

    @property
    def deadline(self) -> float:
        """When `due` must be called."""
        at = self._silent_at
        if self.attached:
            at = min(at, self._beat_at)
            if self.ack_by is not None:
                at = min(at, self.ack_by)
        return at

    def silent(self, now: float) -> bool:
        """Whether the peer has timed out."""
        return now >= self._silent_at

    def unheard(self, now: float) -> float:
        """Return the seconds for which a response has been outstanding."""
        return now - max(self.heard_at, self._roused)

    @property
    def silent_since(self) -> float:
        """The time from which the timeout runs."""
        return max(self.heard_at, self._since) + (LULL if self.calm else 0.0)

    @property
    def _silent_at(self) -> float:
        return self.silent_since + PEER_TIMEOUT_SECONDS

    @property
    def _beat_at(self) -> float:
        return self._spoke + (LULL if self.calm else HEARTBEAT)

    def excuse(self, now: float) -> None:
        """Allow one more heartbeat interval, because this process was stalled."""
        self._since = max(self._since, now - PEER_TIMEOUT_SECONDS + HEARTBEAT)

    def send(self, now: float, kind: Kind, frames: list[Any], service: str = "") -> list[Effect]:
        """Queue a message; raises Overloaded. Errors and control messages may fill twice the window."""
        size = len(frames[0]) + len(frames[1])
        if not self._window.take(kind, size):
            if kind not in (Kind.ERROR, Kind.CONTROL) or self._window.messages >= 2 * MESSAGES:
                self.counters.refused += 1
                raise Overloaded(
                    f"{self._window.messages} messages ({self._window.bytes} bytes) to that node are unacknowledged",
                    "the node or the network is slow; try again later",
                )
            self._window.sent(size)
        if self.calm:
            self._since, self._roused = now - PEER_TIMEOUT_SECONDS + ASKED, now
        self._given += 1
        self._queue.append((size, frames, service))
        self.counters.messages_out += 1
        self.counters.bytes_out += size
        if not self.attached:
            return []
        self._sent = number = self._given
        self._spoke = now
        self.ack_by = None
        self._owed = self._owed_bytes = 0
        first = _FRAME.pack(VERSION, DATA, self.number, number, self._received, self.token)
        return [Transmit([*self.route, first, *frames], service)]

    def attach(self, now: float, ack: int) -> bool:
        """Use a new connection whose peer has received up to `ack`. Return False if that is impossible."""
        if not self._acked <= ack <= self._sent:
            return False
        self._confirm(ack)
        self.attached = True
        self.hushed = self._lulled = False
        self.heard_at = now
        self._asked = None
        return True

    def detach(self, now: float) -> None:
        """The connection is gone."""
        if self.calm:
            self._since = now
        self.hushed = self._lulled = False
        self.attached = False
        self.ack_by = None

    def hush(self, now: float, wanted: bool) -> list[Effect]:
        """Switch slow heartbeats on or off, and notify the peer."""
        if not self.attached or wanted == self.hushed:
            return []
        if self.calm:
            self._since, self._roused = now - PEER_TIMEOUT_SECONDS + WORRY, now
        elif not wanted:  # something was said just now, and is not confirmed
            self._since = min(self._since, now - PEER_TIMEOUT_SECONDS + WORRY)
        self.hushed = wanted
        self._lulled = self._lulled and wanted  # who is asked every second answers every second
        return [self._beat(now)]

    def rest(self, now: float) -> list[Effect]:
        """Resend all unacknowledged messages."""
        first = self._acked + 1
        self.counters.resent += max(0, self._sent - self._acked)
        self._sent = self._given
        return [
            self._out(now, DATA, number, self.token, each, service)
            for number, (_, each, service) in enumerate(self._queue, first)
        ]

    def heard(self, now: float, type: int, sequence: int, ack: int, extra: int, frames: list[Any]) -> list[Effect]:
        """Handle a frame of one of the `SAID` types. `frames` has the header and body of a DATA message."""
        if self.route or type == PONG or ack > self._acked:
            self.heard_at = now
        if ack > self._acked:
            if ack > self._sent:
                self.counters.malformed += 1
                return []
            self._confirm(ack)
        if type == DATA:
            return self._data(now, sequence, frames)
        effects: list[Effect] = []
        if type == RESEND:
            effects = self._repeat(now, ack)
        elif type in (PING, CALM):
            self._lulled = type == CALM
            effects = [self._out(now, PONG, self._sent, extra)]
        elif type == PONG and extra == self._ping:
            self.counters.rtt = now - extra / _CLOCK
        if type != RESEND and sequence > self._received:  # the last message was lost, and none came after it
            effects += self._missing(now)
        return effects

    def due(self, now: float) -> list[Effect]:
        """Send a due acknowledgement or heartbeat."""
        if not self.attached:
            return []
        if now >= self._beat_at:  # as `deadline` reckons, or rounding would make it turn in circles
            return [self._beat(now)]
        if self.ack_by is not None and now >= self.ack_by:
            return [self._out(now, ACK, self._sent)]
        return []

    def opening(self, now: float, type: int, attempt: int, extra: int = 0) -> Transmit:
        """Return the frame that opens, resumes or accepts on a new connection."""
        return self._out(now, type, attempt, extra)

    def ending(self, now: float, reason: int) -> Transmit:
        """Return the frame that says the session is over."""
        return self._out(now, END, self._sent, reason)

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        assert len(self._queue) == self._given - self._acked == self._window.messages, "1"
        assert sum(map(itemgetter(0), self._queue)) == self._window.bytes, "1"
        assert self._acked <= self._sent <= self._given, "2"
        assert not self.attached or self._sent == self._given, "2"

    def _beat(self, now: float) -> Transmit:
        self._ping = int(now * _CLOCK)
        return self._out(now, CALM if self.hushed else PING, self._sent, self._ping)

    def _data(self, now: float, sequence: int, frames: list[Any]) -> list[Effect]:
        if sequence != self._received + 1:
            if sequence > self._received:
                return self._missing(now)
            self.counters.duplicates += 1
            self._owe(now, 0)
            return []
        self._received = sequence
        size = len(frames[0]) + len(frames[1])
        self.counters.messages_in += 1
        self.counters.bytes_in += size
        self._owe(now, size)
        if self._owed >= ACK_MESSAGES or self._owed_bytes >= ACK_BYTES:
            return [Deliver(self.key, frames), self._out(now, ACK, self._sent)]
        return [Deliver(self.key, frames)]

    def _owe(self, now: float, size: int) -> None:
        self._owed += 1
        self._owed_bytes += size
        if self.ack_by is None:
            self.ack_by = now + ACK_DELAY

    def _repeat(self, now: float, ack: int) -> list[Effect]:
        # an honest side asks for one message once a second; one that asks more often would make us send without end
        if self._again and ack <= self._again[0] and now - self._again[1] < ASK_AGAIN / 2:
            return []
        self._again = (ack, now)
        return self.rest(now)

    def _missing(self, now: float) -> list[Effect]:
        if self._asked and self._asked[0] == self._received and now - self._asked[1] < ASK_AGAIN:
            return []
        self._asked = (self._received, now)
        self.counters.gaps += 1
        return [self._out(now, RESEND, 0)]

    def _confirm(self, ack: int) -> None:
        for _ in range(ack - self._acked):
            self._read_bytes += self._queue.popleft()[0]
        self._acked = ack
        self._window.read(ack, self._read_bytes)

    def _out(
        self, now: float, type: int, sequence: int, extra: int = 0, frames: list[Any] | None = None, service: str = ""
    ) -> Transmit:
        if self.route or type not in (ACK, PONG, RESEND):  # a side that dialled must say what is answered
            self._spoke = now
        self.ack_by = None
        self._owed = self._owed_bytes = 0
        first = _FRAME.pack(VERSION, type, self.number, sequence, self._received, extra)
        return Transmit([*self.route, first, *frames] if frames else [*self.route, first], service)
