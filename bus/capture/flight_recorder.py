"""The flight recorder: an always-on ring buffer of a broker's recent messages, bounded in bytes.

Messages are stored without copying or decoding. Older ones are compressed in blocks.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterable
from typing import Any

import lz4.block
import msgspec

from .. import codec
from .record import CapturedMessage

CAPACITY_BYTES = 8 * 1024 * 1024
"""Capacity before compression, including overhead."""

BLOCK_BYTES = 128 * 1024
"""Bytes compressed at a time. The broker is blocked meanwhile."""

MAX_STORED_BODY_BYTES = 64 * 1024
"""Largest body that is stored. Of a larger one, only the size is."""

ENTRY_OVERHEAD_BYTES = 250
"""Memory overhead per message, in bytes."""

TAP_TOPIC_PREFIX = "bus.tap_"
"""Topic prefix of the taps' own traffic, which is never captured."""


class Entry(msgspec.Struct, gc=False, array_like=True):
    """A stored message. `at` is monotonic, `header_frame` is the header frame, and `body` is the body or its size."""

    at: float
    direction: str
    header_frame: bytes
    source: str
    body: Any
    undelivered: str = ""


class Block(msgspec.Struct, frozen=True, gc=False):
    """Compressed messages, with their time range, count and uncompressed size."""

    first_at: float
    last_at: float
    count: int
    size: int
    data: bytes

    def decompress(self) -> list[Entry]:
        """Return the block's messages."""
        return msgspec.msgpack.decode(lz4.block.decompress(self.data), type=list[Entry])


class Replay:
    """A snapshot of recorded messages, oldest first, decoded on demand."""

    def __init__(self, entries: Iterable[Entry | Block], node: int) -> None:
        self._entries = deque(entries)
        self._count = sum(entry.count if isinstance(entry, Block) else 1 for entry in self._entries)
        self._node = node
        self._clock_offset = time.time() - time.monotonic()

    def __len__(self) -> int:
        return self._count

    def pop(self) -> CapturedMessage:
        """Remove and return the oldest message."""
        entry = self._entries.popleft()
        if isinstance(entry, Block):
            entry, *others = entry.decompress()
            self._entries.extendleft(reversed(others))
        self._count -= 1
        body, size = (None, entry.body) if type(entry.body) is int else (entry.body, len(entry.body))
        header = codec.decode_header(entry.header_frame)
        return CapturedMessage(
            self._clock_offset + entry.at,
            self._node,
            entry.direction,
            header,
            entry.source,
            body,
            size,
            entry.undelivered,
        )


class Recorder:
    """Keep the newest messages."""

    def __init__(self) -> None:
        self._blocks: deque[Block] = deque()  # These are all older than the messages in the ring.
        self._ring: deque[Entry] = deque()
        self._bytes = 0  # The size of the blocks and the ring, before compression.
        self._compressed_bytes = 0  # The part of that which is in blocks.
        self._has_evicted = False

    def record(
        self, at: float, direction: str, header_frame: bytes, source: str, body: Any, undelivered: str = ""
    ) -> None:
        """Store a message, evicting the oldest if necessary."""
        size = len(body)
        if size > MAX_STORED_BODY_BYTES:
            body, size = size, 0
        self._ring.append(Entry(at, direction, header_frame, source, body, undelivered))
        self._bytes += len(header_frame) + size + ENTRY_OVERHEAD_BYTES
        while self._bytes > CAPACITY_BYTES:
            if self._blocks:
                freed = self._blocks.popleft().size
                self._compressed_bytes -= freed
            else:
                freed = _entry_size(self._ring.popleft())
            self._bytes -= freed
            self._has_evicted = True

    def compress_block(self) -> None:
        """Compress one block of the oldest uncompressed messages. Call periodically."""
        if self._bytes - self._compressed_bytes < BLOCK_BYTES:
            return
        entries, size = [], 0
        while size < BLOCK_BYTES:
            entries.append(self._ring.popleft())
            size += _entry_size(entries[-1])
        data = lz4.block.compress(msgspec.msgpack.encode(entries))
        self._blocks.append(Block(entries[0].at, entries[-1].at, len(entries), size, data))
        self._compressed_bytes += size

    def reach(self) -> float:
        """Return the age in seconds of the oldest message, or infinity if none has been evicted."""
        if not self._has_evicted:
            return math.inf
        return time.monotonic() - (self._blocks[0].first_at if self._blocks else self._ring[0].at)

    def replay(self, seconds: float, node: int) -> Replay:
        """Return the stored messages of the last `seconds`."""
        since = time.monotonic() - seconds
        entries: list[Entry | Block] = []
        for block in self._blocks:
            if block.first_at >= since:
                entries.append(block)
            elif block.last_at >= since:
                entries += (entry for entry in block.decompress() if entry.at >= since)
        entries += (entry for entry in self._ring if entry.at >= since)
        return Replay(entries, node)


def _entry_size(entry: Entry) -> int:
    return len(entry.header_frame) + (0 if type(entry.body) is int else len(entry.body)) + ENTRY_OVERHEAD_BYTES
