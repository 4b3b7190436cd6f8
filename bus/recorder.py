"""The flight recorder of a broker: the last messages that passed, in memory, always on.

It is a ring bounded in bytes, so it holds an hour of an idle node and a moment of a busy one. Keeping a message costs
the broker a tuple and no copy; nothing is opened before somebody asks for the past (`Taps.attach(past=…)`).
What stays for long is packed, a block at a time: an idle node says the same again and again.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any

import lz4.block
import msgspec

from . import codec
from .record import Passing

BYTES = 8 * 1024 * 1024
"""Of headers, bodies and what Python needs beside them, counted as if nothing were packed."""

BLOCK = 128 * 1024
"""Bytes that are packed at a time: a fraction of a millisecond, in which the broker serves nobody."""

LARGEST = 64 * 1024
"""Bytes of a body that is kept; of a larger one only its size: one answer would put out minutes of others."""

BESIDE = 250
"""Bytes that a message costs beside its header and body."""

OWN = "bus.tap_"
"""Topics of those who look: neither kept nor shown, or looking would show nothing but itself."""


class Kept(msgspec.Struct, gc=False, array_like=True):
    """A message: `at` on the monotonic clock, `head` its header frame, `body` its body or only its size.

    The garbage collector does not look at the thousands of them: they lead to nothing that could lead back.
    """

    at: float
    direction: str
    head: bytes
    source: str
    body: Any


class Block(msgspec.Struct, frozen=True, gc=False):
    """Messages packed together: when the `first` and the `last` passed, how many they are, what they count in bytes."""

    first: float
    last: float
    count: int
    size: int
    data: bytes

    def opened(self) -> list[Kept]:
        """Return its messages."""
        return msgspec.msgpack.decode(lz4.block.decompress(self.data), type=list[Kept])


class Past:
    """Messages that passed, the oldest first; each is opened when it is taken."""

    def __init__(self, kept: Iterable[Kept | Block], node: int) -> None:
        self._kept = deque(kept)
        self._count = sum(one.count if isinstance(one, Block) else 1 for one in self._kept)
        self._node = node
        self._since = time.time() - time.monotonic()

    def __len__(self) -> int:
        return self._count

    def pop(self) -> Passing:
        """Take the oldest."""
        kept = self._kept.popleft()
        if isinstance(kept, Block):
            kept, *others = kept.opened()
            self._kept.extendleft(reversed(others))
        self._count -= 1
        body, size = (None, kept.body) if type(kept.body) is int else (kept.body, len(kept.body))
        header = codec.decode_header(kept.head)
        return Passing(self._since + kept.at, self._node, kept.direction, header, kept.source, body, size)


class Recorder:
    """Keep the newest messages."""

    def __init__(self) -> None:
        self._blocks: deque[Block] = deque()  # all older than those of the ring
        self._ring: deque[Kept] = deque()
        self._bytes = 0  # of both
        self._packed = 0  # of the blocks

    def keep(self, at: float, direction: str, head: bytes, source: str, body: Any) -> None:
        """Keep a message, and let go of the oldest when there is no room."""
        size = len(body)
        if size > LARGEST:
            body, size = size, 0
        self._ring.append(Kept(at, direction, head, source, body))
        self._bytes += len(head) + size + BESIDE
        while self._bytes > BYTES:
            if self._blocks:
                freed = self._blocks.popleft().size
                self._packed -= freed
            else:
                freed = _size(self._ring.popleft())
            self._bytes -= freed

    def pack(self) -> None:
        """Pack the oldest messages that are not, if they fill a block; to be called now and then."""
        if self._bytes - self._packed < BLOCK:
            return
        taken, size = [], 0
        while size < BLOCK:
            taken.append(self._ring.popleft())
            size += _size(taken[-1])
        data = lz4.block.compress(msgspec.msgpack.encode(taken))
        self._blocks.append(Block(taken[0].at, taken[-1].at, len(taken), size, data))
        self._packed += size

    def past(self, seconds: float, node: int) -> Past:
        """Return what passed in the last `seconds`, as far as it is still there."""
        since = time.monotonic() - seconds
        found: list[Kept | Block] = []
        for block in self._blocks:
            if block.first >= since:
                found.append(block)
            elif block.last >= since:
                found += (kept for kept in block.opened() if kept.at >= since)
        found += (kept for kept in self._ring if kept.at >= since)
        return Past(found, node)


def _size(kept: Kept) -> int:
    return len(kept.head) + (0 if type(kept.body) is int else len(kept.body)) + BESIDE
