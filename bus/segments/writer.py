"""The publisher's side: puts large events into its segment."""

import logging
import mmap
import os
from collections.abc import Callable

from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.transport.free_descriptors import require_descriptors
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


class SegmentWriter:
    """Sends the large events of one connection to one broker. `put(envelope, body, shared_bytes)` sends."""

    def __init__(self, put: Callable[[bytes, bytes, int], None]) -> None:
        self._put = put
        self._events = 0
        self._pool: _Pool | None = None

    def send(self, envelope: bytes, body: bytes) -> None:
        """Send an event as a reference, or as bytes if the broker has not opened the segment or that is full."""
        self._events += 1
        if self._events == EVENTS_BEFORE_OFFER:
            self._offer_segment()
        if self._pool and (reference := self._pool.store(envelope, body)):
            self._put(SHARED_EVENT_ENVELOPE, reference.encode(), len(body))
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
    """A segment with its slots; raises OSError."""

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self._memory = segment.map(mmap.ACCESS_WRITE)
        self._slots = Slots(SEGMENT_BYTES)
        self._allocated_bytes = 0

    def store(self, envelope: bytes, body: bytes) -> Reference | None:
        """Copy a body into a free slot, if there is one and the broker will keep it from being reclaimed."""
        if not self._segment.is_held(self._slots.next_serial):
            return None
        self._slots.reclaim(self._try_reclaim)
        slot = self._slots.find_room(STAMP_BYTES + len(body))
        if slot is None or not self._allocate(slot.end):
            return None
        self._slots.occupy(slot)
        offset = slot.start + STAMP_BYTES
        self._memory[slot.start : offset] = make_stamp(self._segment.token, slot.serial)
        self._memory[offset : offset + len(body)] = body
        return Reference(self._segment.token, slot.serial, offset, len(body), envelope)

    def _try_reclaim(self, slot: Slot) -> bool:
        if not self._segment.reclaim(slot.serial):
            return False
        # The lock ends with this process, but a reference may arrive even later.
        self._memory[slot.start : slot.start + STAMP_BYTES] = bytes(STAMP_BYTES)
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
