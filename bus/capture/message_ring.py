"""A sequence of recorded messages, which are compressed and evicted in blocks."""

import math
from collections import deque
from typing import Any

import lz4.block
import msgspec
from covey.bus import codec

from .record import CapturedMessage

ENTRY_OVERHEAD_BYTES = 250
"""Memory overhead per message, in bytes."""

BLOCK_BYTES = 128 * 1024
"""Bytes compressed at a time. The broker is blocked meanwhile."""


class RingEntry(msgspec.Struct, gc=False, array_like=True):
    """A stored message. `at` is monotonic, `envelope_frame` is the envelope, and `body` is the body or its size."""

    at: float
    direction: str
    envelope_frame: bytes
    source: str
    body: Any
    undelivered: str = ""

    @property
    def size(self) -> int:
        """The memory that it takes before compression."""
        return len(self.envelope_frame) + (0 if type(self.body) is int else len(self.body)) + ENTRY_OVERHEAD_BYTES

    def decode(self, node: int = 0, clock_offset: float = 0.0) -> CapturedMessage:
        """Return the message. `clock_offset` is the wall clock's lead over the monotonic one."""
        body, size = (None, self.body) if type(self.body) is int else (self.body, len(self.body))
        envelope = codec.decode_envelope(self.envelope_frame)
        at = self.at + clock_offset
        return CapturedMessage(at, node, self.direction, envelope, self.source, body, size, self.undelivered)


class Block(msgspec.Struct, gc=False):
    """Consecutive messages, with their time range, count and uncompressed size."""

    first_at: float
    last_at: float
    count: int
    size: int
    contents: list[RingEntry] | bytes

    @classmethod
    def of(cls, entries: list[RingEntry], size: int = 0) -> Block:
        return cls(entries[0].at, entries[-1].at, len(entries), size, entries)

    def entries(self) -> list[RingEntry]:
        """Return the block's messages."""
        if isinstance(self.contents, list):
            return self.contents
        return msgspec.msgpack.decode(lz4.block.decompress(self.contents), type=list[RingEntry])


class MessageRing:
    """Full blocks, followed by the `newest` messages. To save a call, the recorder appends to those itself."""

    def __init__(self) -> None:
        self.newest: list[RingEntry] = []
        self.newest_bytes = 0
        self.block_bytes = 0
        """The size of the full blocks before compression."""
        self.evicted_until = -math.inf
        """The time of the latest message that was evicted."""
        self._blocks: deque[Block] = deque()

    def close_block(self) -> None:
        """Make a block of the newest messages."""
        self._blocks.append(Block.of(self.newest, self.newest_bytes))
        self.block_bytes += self.newest_bytes
        self.newest = []
        self.newest_bytes = 0

    def evict_block(self) -> None:
        """Forget the oldest block."""
        block = self._blocks.popleft()
        self.block_bytes -= block.size
        self.evicted_until = block.last_at

    def compress_block(self) -> None:
        """Compress the oldest block that is not yet compressed, if there is one."""
        for block in self._blocks:
            if isinstance(block.contents, list):
                block.contents = lz4.block.compress(msgspec.msgpack.encode(block.contents))
                return

    def blocks_after(self, at: float) -> list[Block]:
        """Return a snapshot of the messages after a time."""
        blocks = []
        for block in self._blocks:
            if block.first_at > at:
                blocks.append(block)
            elif block.last_at > at:
                blocks.append(Block.of([entry for entry in block.entries() if entry.at > at]))
        if newest := [entry for entry in self.newest if entry.at > at]:
            blocks.append(Block.of(newest))
        return blocks
