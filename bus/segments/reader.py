"""The subscriber's side: maps the segments that the broker offers, and finds the bodies of references in them."""

import logging
import mmap
import os
from collections.abc import Callable
from typing import Any

from covey.bus.transport.free_descriptors import require_descriptors
from covey.errors import NoDaemon

from .protocol import MAPPED, OFFER, STAMP_BYTES, Offer, Reference, make_stamp
from .segment import SPARE_DESCRIPTORS, Segment

log = logging.getLogger(__name__)

MAX_MAPPED_SEGMENTS = 32
"""Segments for each connection. The events of further publishers come through the socket."""


class MappedBody:
    """An event's body in its slot, which is not reused while this object or a view of it exists."""

    __slots__ = ("_memory", "_reference", "_segment")

    def __init__(self, segment: Segment, memory: mmap.mmap, reference: Reference) -> None:
        self._segment = segment
        self._memory = memory
        self._reference = reference

    def __len__(self) -> int:
        return self._reference.size

    def __buffer__(self, flags: int) -> memoryview:
        """Return a read-only view. Raises ValueError in a forked child, for which nobody holds the slot."""
        offset = self._reference.offset
        return memoryview(self._memory)[offset : offset + self._reference.size]

    def __getitem__(self, index: Any) -> Any:
        return memoryview(self)[index]

    def __del__(self) -> None:
        self._segment.release(self._reference.serial)


class SegmentReader:
    """The segments that one connection has mapped. `send_control(topic, body)` sends to the broker."""

    def __init__(self, send_control: Callable[[str, bytes], None]) -> None:
        self._send_control = send_control
        self._mapped: dict[bytes, tuple[Segment, mmap.mmap]] = {}

    def handle_control(self, topic: str, body: bytes | memoryview) -> None:
        """Handle `OFFER` or `CLOSED`; raises Malformed. A closed segment lasts until its queued events are read."""
        if topic == OFFER:
            self.map(Offer.decode(body))
        else:
            self._mapped.pop(bytes(body), None)

    def map(self, offer: Offer) -> None:
        """Map a segment and tell the broker. If that fails, the broker just keeps sending bytes."""
        if len(self._mapped) >= MAX_MAPPED_SEGMENTS:
            return
        try:
            require_descriptors(SPARE_DESCRIPTORS)
            segment = Segment.open(offer, os.geteuid())
            self._mapped[offer.token] = segment, segment.map(mmap.ACCESS_READ)
        except (OSError, NoDaemon) as error:
            log.debug("the large events of process %d come through the socket: %s", offer.pid, error)
            return
        self._send_control(MAPPED, offer.token)

    def forget_all(self) -> None:
        """Treat every segment as closed, because the connection has ended."""
        self._mapped.clear()

    def find_body(self, reference: Reference) -> MappedBody | None:
        """Return the body of an event, or None if its slot has been reclaimed."""
        if reference.token not in self._mapped:
            return None
        segment, memory = self._mapped[reference.token]
        if not segment.hold(reference.serial):
            return None
        body = MappedBody(segment, memory, reference)
        stamp = memory[reference.offset - STAMP_BYTES : reference.offset]
        return body if stamp == make_stamp(reference.token, reference.serial) else None
