"""The publisher's side: puts large events into its segment."""

import logging
import mmap
import os
import threading
from collections.abc import Callable
from typing import Any

from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.transport.free_descriptors import require_descriptors
from covey.bus.values.arrays.splicing import Parts
from covey.errors import NoDaemon

from .protocol import OFFER, SEGMENT_BYTES, SHARED_EVENT_ENVELOPE, STAMP_BYTES, Offer, Reference, make_stamp
from .segment import SPARE_DESCRIPTORS, Segment
from .slots import Slot, Slots

log = logging.getLogger(__name__)

MIN_SHARED_BYTES = codec.MAX_BATCH_BYTES // 2
"""The size from which an event goes through shared memory."""

EVENTS_BEFORE_OFFER = 3
"""Large events after which a segment is made. It pays only when its slots are used again."""

_OFFER_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic=OFFER))


class StoredBody:
    """An encoded body in its slot, which is not reused while this object or a view of it exists."""

    __slots__ = ("_size", "offset", "pool", "serial", "slot")

    def __init__(self, pool: _Pool, slot: Slot, size: int) -> None:
        self.pool = pool
        self.slot = slot
        self.serial: int | None = None  # It is set when the body is sent.
        self.offset = slot.start + STAMP_BYTES
        self._size = size

    def __len__(self) -> int:
        return self._size

    def __buffer__(self, flags: int) -> memoryview:
        return memoryview(self.pool.memory)[self.offset : self.offset + self._size]

    def __del__(self) -> None:
        self.pool.slots.retire(self.slot, self.serial)


class SegmentWriter:
    """Sends the large events of one connection to one broker. `put(envelope, body, shared_bytes)` sends."""

    def __init__(self, put: Callable[[bytes, bytes, int], None]) -> None:
        self._put = put
        self._events = 0
        self._pool: _Pool | None = None

    def join(self, parts: Parts) -> StoredBody | bytes:
        """Return a copy of a body: in a slot, unless the broker has not opened the segment or that is full.

        Any thread may call this.
        """
        body = self._pool.store(parts) if self._pool else None
        return b"".join(parts) if body is None else body

    def send(self, envelope: bytes, items: list[Any]) -> None:
        """Send the events of one message, as a reference if possible. An item is bytes or a result of `join`."""
        self._events += 1
        if self._events == EVENTS_BEFORE_OFFER:
            self._offer_segment()
        # An item is in another pool if the client has reconnected since it was encoded.
        is_in_place = len(items) == 1 and type(items[0]) is StoredBody and items[0].pool is self._pool
        body = items[0] if is_in_place else self.join(codec.list_body_parts(items))
        if isinstance(body, StoredBody):
            self._put(SHARED_EVENT_ENVELOPE, body.pool.make_reference(envelope, body).encode(), len(body))
        else:
            self._put(envelope, body, 0)

    def _offer_segment(self) -> None:
        try:
            require_descriptors(SPARE_DESCRIPTORS)
            segment = Segment.create()
            self._pool = _Pool(segment)
        except (OSError, NoDaemon) as error:
            log.debug("large events go through the socket: %s", error)
            return
        self._put(_OFFER_ENVELOPE, codec.encode(Offer(segment.token, segment.file.fileno())), 0)


class _Pool:
    """A segment with its slots; raises OSError. Any thread may store a body, but only the loop's may send one."""

    def __init__(self, segment: Segment) -> None:
        self.memory = segment.map(mmap.ACCESS_WRITE)
        self.slots = Slots(SEGMENT_BYTES)
        self._segment = segment
        self._next_serial = 0
        self._allocated_bytes = 0
        self._is_open_in_broker = False
        self._slots_lock = threading.Lock()

    def store(self, parts: Parts) -> StoredBody | None:
        """Copy a body into a free slot, if there is one and the broker will keep it from being reclaimed."""
        self._is_open_in_broker = self._is_open_in_broker or self._segment.is_held(self._next_serial)
        size = sum(map(len, parts))
        if not self._is_open_in_broker or size > codec.MAX_BODY_BYTES:
            return None
        # Waiting could deadlock, because a signal handler may publish while its own thread has the lock.
        if not self._slots_lock.acquire(blocking=False):
            return None
        try:
            body = self._make_room(size)
        finally:
            self._slots_lock.release()
        if body is not None:
            position = body.offset
            for part in parts:
                self.memory[position : position + len(part)] = part
                position += len(part)
        return body

    def make_reference(self, envelope: bytes, body: StoredBody) -> Reference:
        """Give a body the next serial. The broker releases only serials that it has received, so this must be sent."""
        body.serial = self._next_serial
        self._next_serial += 1
        self.memory[body.slot.start : body.offset] = make_stamp(self._segment.token, body.serial)
        return Reference(self._segment.token, body.serial, body.offset, len(body), envelope)

    def _make_room(self, size: int) -> StoredBody | None:
        self.slots.reclaim(self._try_reclaim)
        slot = self.slots.take(STAMP_BYTES + size)
        if slot is None:
            return None
        body = StoredBody(self, slot, size)
        return body if self._allocate(slot.end) else None

    def _try_reclaim(self, slot: Slot, serial: int) -> bool:
        if not self._segment.reclaim(serial):
            return False
        # The lock ends with this process, but a reference may arrive even later.
        self.memory[slot.start : slot.start + STAMP_BYTES] = bytes(STAMP_BYTES)
        return True

    def _allocate(self, end: int) -> bool:
        """Get memory for the segment up to `end`. Without this, a shortage would be a signal during the copy."""
        if end > self._allocated_bytes:
            try:
                os.posix_fallocate(self._segment.file.fileno(), self._allocated_bytes, end - self._allocated_bytes)
            except OSError:
                return False
            self._allocated_bytes = end
        return True
