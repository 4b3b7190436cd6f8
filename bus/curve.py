"""What two nodes say over a connection: ZeroMQ's protocol (ZMTP 3.0, RFC 23) with CURVE (RFC 25 and 26), or without.

So a node can talk with any ZeroMQ that proves the right key; covey's own ends speak it without libzmq, which has a
thread at each end that every message wakes. The end that dials is the client of CURVE and knows whose key it wants to
hear; the other end learns a proved key, and asks whether that may come in before it says yes.

Pure but for the random numbers of a handshake: bytes go in, messages come out, each a list of frames, and `answer` is
what is to be said back. A message that has one frame too many comes out as it is, one that has more breaks the
connection: nothing is opened for whoever does not say anything.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar

from nacl.bindings import (
    crypto_box,
    crypto_box_beforenm,
    crypto_box_easy_afternm,
    crypto_box_keypair,
    crypto_box_open,
    crypto_box_open_easy_afternm,
)
from nacl.exceptions import CryptoError

from . import boxes
from .buffers import READ
from .security import Keys
from .zmtp import COMMAND, LARGE, LONG, MORE, NONE, Broken, Later, Splitter, greeting

MOST_FRAMES = 3
"""Of a message: what its session needs, header and body."""

VERSIONED = 12
"""Bytes of a greeting with which the other end knows that this one speaks ZMTP 3."""

MESSAGE = b"\x07MESSAGE"
"""What a frame in its box begins with; a number of eight bytes follows."""

SEALED = len(MESSAGE) + 8 + boxes.MAC + 1
"""Bytes that a frame is larger in its box."""

BEFORE = 9 + len(MESSAGE) + 8
"""Bytes that go before a piece's box."""

PIECE = 64 * 1024
"""Bytes of a body that go in one frame. A read brings all of it."""

SHAKING = 1024
"""Bytes of a frame before both ends are ready."""

Judge = Callable[[str], str]
"""Gets a proved key in hex and returns why it may not come in, "" when it may."""

LATER = ("join_rate", "not_ready")
"""Reasons that pass by themselves: the other end is told to come again, not that it is refused for good."""

NO_ANSWER = "the handshake failed: is another program listening there?"
NO_SENSE = "connection closed: what came makes no sense"
OTHER_WORDS = "the handshake failed: it speaks another protocol, or has another key"
NOT_TRUSTED = "the handshake failed: it does not trust the key of this node"
NOT_NOW = "the handshake failed: it is not ready for this node, or is asked too often"


class Talk(Splitter):
    """One end of a connection without encryption, from the greeting on. `on_ready` is called when both are.

    `reason` says after the end what went wrong before that: of an end that dials for people, of one that was dialled
    the name under which it is counted.
    """

    kind: ClassVar[bytes] = b"DEALER"
    mechanism: ClassVar[bytes] = b"NULL"

    def __init__(self, largest: int, on_ready: Callable[[], None] = lambda: None) -> None:
        """`largest`: bytes of a body; a larger one breaks the connection."""
        super().__init__(largest, self._opening())
        self._small = SHAKING
        self.ready = False
        self.reason = ""
        self._on_ready = on_ready
        self._frames: list[Any] = []

    def filled(self, count: int) -> list[tuple[list[Any]]]:
        """Take the next bytes, which are in `room`; return the messages that are complete. Raises Broken."""
        try:
            return super().filled(count)
        except Broken:
            if self.ready:
                self.reason = NO_SENSE if self.kind == b"DEALER" else "broken"
            self.reason = self.reason or "handshake"
            raise

    def pack(self, frames: Sequence[Any]) -> tuple[bytes] | tuple[bytes, Later]:
        """Return a message as it goes over the connection, for `Stream.say`: a large body is not copied."""
        size = len(frames[-1])
        if size < LARGE:
            return (self._framed(frames, 0),)
        return self._framed(frames[:-1], MORE) + _head(0, size), Later(size, iter((memoryview(frames[-1]),)))

    @property
    def begun(self) -> bool:
        """Whether a part of something has come, and not all of it."""
        return self.ready and (bool(self._frames) or super().begun)

    def forget(self) -> None:
        """Nothing more comes: let go of what is not complete."""
        super().forget()
        self._frames.clear()

    # --- inside -----------------------------------------------------------------------------------------------

    def _framed(self, frames: Sequence[Any], more: int) -> bytes:
        """Return small frames as they go over the connection. `more`: others follow the last."""
        last = len(frames) - 1
        if not last:
            return b"".join(self._sealed(more, frames[0]))
        parts: list[Any] = []
        for index, frame in enumerate(frames):
            parts += self._sealed(MORE if index < last else more, frame)
        return b"".join(parts)

    def _sealed(self, more: int, frame: Any) -> tuple[Any, Any]:
        """Return what goes before the content of a frame, and that."""
        return _head(more, len(frame)), frame

    def _opening(self) -> bytes:
        """Return what is said before anything was heard."""
        return greeting(self.mechanism) + _command(b"READY", self._about())

    def _about(self) -> bytes:
        return b"\x0bSocket-Type" + len(self.kind).to_bytes(4, "big") + self.kind + b"\x08Identity" + bytes(4)

    def _greet(self, mechanism: bytes) -> None:
        if mechanism != self.mechanism:
            self._break("null" if mechanism in (b"NULL", b"PLAIN") else "handshake", OTHER_WORDS)

    def _shake(self, said: bytes) -> None:
        """Take a step of the handshake."""
        if said[:6] != b"\x05READY":
            self._break("handshake", OTHER_WORDS)
        self._stand()

    def _stand(self) -> None:
        self.ready = True
        self._small = min(self.largest, PIECE) + SEALED
        self._on_ready()

    def _break(self, reason: str, words: str) -> None:
        self.reason = words if self.kind == b"DEALER" else reason
        raise Broken(self.reason, "")  # it is counted as what was refused

    def _most(self, flags: int) -> int:
        return self.largest if self.ready and not flags & (MORE | COMMAND) else 0

    def _take(self, flags: int, frame: memoryview, found: list[tuple[list[Any]]]) -> None:
        if not self.ready:
            self._shake(frame.tobytes())
        elif flags & COMMAND:
            raise Broken("a command where there is none")
        else:
            self._add(flags & MORE, frame if len(frame) >= LARGE else frame.tobytes(), found)

    def _add(self, more: int, frame: Any, found: list[tuple[list[Any]]]) -> None:
        """Take a frame of a message."""
        self._frames.append(frame)
        if not more:
            frames, self._frames = self._frames, []
            found.append((frames,))
        elif len(self._frames) > MOST_FRAMES:
            raise Broken("a message without an end", "huge")


class Called(Talk):
    """The end that was dialled, without encryption."""

    kind = b"ROUTER"


class Curve(Talk):
    """What both ends of an encrypted connection do alike: every frame is in a box, with a number that only grows.

    A large body goes as its size and then in pieces. Each is made when there is room for it, from where the body lies,
    and opened to where it belongs."""

    mechanism = b"CURVE"
    _own: ClassVar[bytes] = b"CurveZMQMESSAGEC"
    _others: ClassVar[bytes] = b"CurveZMQMESSAGES"

    def __init__(self, largest: int, keys: Keys, on_ready: Callable[[], None] = lambda: None) -> None:
        self._public, self._secret = bytes.fromhex(keys.public), bytes.fromhex(keys.secret)
        self._short_public, self._short_secret = crypto_box_keypair()  # of this connection alone
        self._shared = b""
        self._sent = self._heard = 0  # numbers of frames
        self._body = self._left = NONE  # of a body that comes in pieces, and what of it is to come
        super().__init__(largest, on_ready)

    def pack(self, frames: Sequence[Any]) -> tuple[bytes] | tuple[bytes, Later]:
        """Return a message as it goes over the connection, for `Stream.say`: a large body in pieces, made later."""
        size = len(frames[-1])
        if size <= PIECE:
            return (self._framed(frames, 0),)
        begun = self._framed((*frames[:-1], size.to_bytes(8, "big")), MORE)
        first = self._sent + 1
        self._sent += -(-size // PIECE)
        return begun, Later(size, self._pieces(memoryview(frames[-1]), first))

    def forget(self) -> None:
        """Nothing more comes: let go of what is not complete."""
        super().forget()
        self._body = self._left = NONE

    def _pieces(self, body: memoryview, number: int) -> Iterator[memoryview]:
        """Make the pieces of a body, one after the other in the same place; `number`: of the first's frame."""
        made = memoryview(bytearray(READ))
        for at in range(0, len(body), PIECE):
            piece = body[at : at + PIECE]
            size = len(piece) + SEALED
            nonce = number.to_bytes(8, "big")
            made[:BEFORE] = _long(0, size) + MESSAGE + nonce
            box = made[BEFORE : BEFORE + size - len(MESSAGE + nonce)]
            boxes.seal(box, MORE if at + PIECE < len(body) else 0, piece, self._own + nonce, self._shared)
            yield made[: BEFORE + len(box)]
            number += 1

    def _sealed(self, more: int, frame: Any) -> tuple[Any, Any]:
        nonce = self._next()
        plain = b"".join((b"\1" if more else b"\0", frame))
        box = crypto_box_easy_afternm(plain, self._own + nonce, self._shared)
        return _head(0, 16 + len(box)) + MESSAGE + nonce, box

    def _most(self, flags: int) -> int:
        return 0

    def _take(self, flags: int, frame: memoryview, found: list[tuple[list[Any]]]) -> None:
        if not self.ready:
            self._shake(frame.tobytes())
            return
        if frame[:8] != MESSAGE:
            raise Broken("a frame that is in no box")
        nonce = frame[8:16].tobytes()
        if self._left:
            self._put(nonce, frame[16:], found)
            return
        plain = self._open(nonce, frame[16:].tobytes(), self._others)
        more = plain[0]
        if more & ~MORE:
            raise Broken("a command where there is none")
        if more and len(plain) == 9 and len(self._frames) == MOST_FRAMES - 1:
            size = int.from_bytes(plain[1:], "big")
            if PIECE < size <= self.largest:
                self._body = self._left = self._buffers.fresh(size)[:size]
                self._in_place = 0
                return
        self._add(more, plain[1:], found)

    def _put(self, nonce: bytes, box: memoryview, found: list[tuple[list[Any]]]) -> None:
        """Put a piece of a body where it belongs."""
        size = len(box) - boxes.MAC - 1
        if not 0 < size <= len(self._left):
            raise Broken("a body that is not as large as was said")
        more = boxes.unseal(box, self._left[:size], self._others + self._new(nonce), self._shared)
        if more is None:
            raise Broken("a box that does not open")
        self._left = self._left[size:]
        if more != (MORE if self._left else 0):
            raise Broken("a body that is not as large as was said")
        if not more:
            body, self._body, self._left = self._body, NONE, NONE
            self._in_place = LARGE
            self._add(0, body, found)

    def _next(self) -> bytes:
        self._sent += 1
        return self._sent.to_bytes(8, "big")

    def _new(self, nonce: bytes) -> bytes:
        """Return the number of a box that came, and take none that is as small from now on."""
        number = int.from_bytes(nonce, "big")
        if number <= self._heard:
            raise Broken("a box that came before", "replayed")
        self._heard = number
        return nonce

    def _open(self, nonce: bytes, box: bytes, purpose: bytes) -> bytes:
        """Open a box that the key of this connection closes; one that came before opens no second time."""
        try:
            if len(box) < 17:
                raise CryptoError
            return crypto_box_open_easy_afternm(box, purpose + self._new(nonce), self._shared)
        except CryptoError:
            raise Broken("a box that does not open") from None


class CurveClient(Curve):
    """The end that dials: it speaks with the holder of `server` alone, a public key in hex."""

    def __init__(self, largest: int, keys: Keys, server: str, on_ready: Callable[[], None] = lambda: None) -> None:
        self._server = bytes.fromhex(server)
        super().__init__(largest, keys, on_ready)
        self.reason = NO_ANSWER

    def _opening(self) -> bytes:
        nonce = self._next()
        proof = crypto_box(bytes(64), b"CurveZMQHELLO---" + nonce, self._server, self._short_secret)
        return greeting(self.mechanism) + _command(b"HELLO", b"\1\0" + bytes(72) + self._short_public + nonce + proof)

    def _greet(self, mechanism: bytes) -> None:
        super()._greet(mechanism)
        self.reason = OTHER_WORDS  # who cannot open our box says no more

    def _shake(self, said: bytes) -> None:
        try:
            if said[:8] == b"\x07WELCOME" and not self._shared:
                self._welcomed(said[8:24], said[24:])
            elif said[:6] == b"\x05READY" and self._shared:
                self._open(said[6:14], said[14:], b"CurveZMQREADY---")
                self.reason = ""
                self._stand()
            elif said[:6] == b"\x05ERROR":
                self._break("", NOT_NOW if said[7:8] == b"3" else NOT_TRUSTED)
            else:
                self._break("", OTHER_WORDS)
        except (CryptoError, ValueError, TypeError):
            self._break("", OTHER_WORDS)

    def _welcomed(self, nonce: bytes, box: bytes) -> None:
        """The other end has proved its key; prove ours, and say what only this connection's key can read."""
        plain = crypto_box_open(box, b"WELCOME-" + nonce, self._server, self._short_secret)
        theirs, cookie = plain[:32], plain[32:]
        self._shared = crypto_box_beforenm(theirs, self._short_secret)
        once = os.urandom(16)
        vouch = once + crypto_box(self._short_public + self._server, b"VOUCH---" + once, theirs, self._secret)
        number = self._next()
        box = crypto_box_easy_afternm(self._public + vouch + self._about(), b"CurveZMQINITIATE" + number, self._shared)
        self.answer += _command(b"INITIATE", cookie + number + box)


class CurveServer(Curve):
    """The end that was dialled: `judge` says whether a proved key may come in; then it is `user`, in hex."""

    kind = b"ROUTER"
    _own = b"CurveZMQMESSAGES"
    _others = b"CurveZMQMESSAGEC"

    def __init__(self, largest: int, keys: Keys, judge: Judge) -> None:
        self.user = ""
        self._judge = judge
        self._cookie = os.urandom(96)
        self._caller = b""
        super().__init__(largest, keys)

    def _opening(self) -> bytes:
        """Say the version alone: who speaks without encryption shall say so, and not hang up when it hears of
        CURVE."""
        return greeting(self.mechanism, server=True)[:VERSIONED]

    def _greet(self, mechanism: bytes) -> None:
        self.answer += greeting(self.mechanism, server=True)[VERSIONED:]
        super()._greet(mechanism)

    def _shake(self, said: bytes) -> None:
        try:
            if said[:6] == b"\x05HELLO" and len(said) == 200 and not self._caller:
                self._hello(said[80:112], said[112:120], said[120:])
            elif said[:9] == b"\x08INITIATE" and self._caller and said[9:105] == self._cookie:
                self._initiate(said[105:113], said[113:])
            else:
                self._break("handshake", "")
        except (CryptoError, ValueError, TypeError):
            self._break("handshake" if self._caller else "wrong_key", "")

    def _hello(self, caller: bytes, nonce: bytes, proof: bytes) -> None:
        crypto_box_open(proof, b"CurveZMQHELLO---" + nonce, caller, self._secret)
        self._caller, self._heard = caller, int.from_bytes(nonce, "big")
        self._shared = crypto_box_beforenm(caller, self._short_secret)
        once = os.urandom(16)
        box = crypto_box(self._short_public + self._cookie, b"WELCOME-" + once, caller, self._secret)
        self.answer += _command(b"WELCOME", once + box)

    def _initiate(self, nonce: bytes, box: bytes) -> None:
        plain = self._open(nonce, box, b"CurveZMQINITIATE")
        key, vouch = plain[:32], plain[32:128]
        vouched = crypto_box_open(vouch[16:], b"VOUCH---" + vouch[:16], key, self._short_secret)
        if vouched != self._caller + self._public:
            self._break("handshake", "")
        self.user = key.hex()
        reason = self._judge(self.user)
        if reason:
            self.answer += _command(b"ERROR", b"\x03300" if reason in LATER else b"\x03400")
            self._break(reason, "")
        number = self._next()
        box = crypto_box_easy_afternm(self._about(), b"CurveZMQREADY---" + number, self._shared)
        self.answer += _command(b"READY", number + box)
        self._stand()


def _head(flags: int, size: int) -> bytes:
    """Return what goes before a frame."""
    return bytes((flags, size)) if size < 256 else _long(flags, size)


def _long(flags: int, size: int) -> bytes:
    return bytes((flags | LONG,)) + size.to_bytes(8, "big")


def _command(name: bytes, content: bytes) -> bytes:
    size = 1 + len(name) + len(content)
    return _head(COMMAND, size) + bytes((len(name),)) + name + content
