"""A message that waits for its turn on a link. Pure: no I/O."""

import math
from dataclasses import dataclass
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import FIRST_RECEIPT_ID, Envelope, Kind
from covey.bus.transport.priorities import SMALL_BYTES, Priority
from covey.errors import Malformed

from .flows import Flow, flow_of


@dataclass(eq=False, slots=True)
class Waiting:
    """A message in the backlog. The first `offset` bytes of its body have left, in pieces that carry `number`."""

    envelope: Envelope
    frames: list[Any]
    service: str
    size: int
    flow: Flow
    queued_at: float
    offset: int = 0
    number: int = 0
    cancelled_calls: int = 0

    @classmethod
    def create(cls, now: float, kind: Kind, frames: list[Any], service: str) -> Waiting:
        """Classify an envelope and a body."""
        try:
            envelope = codec.decode_envelope(frames[0])
        except Malformed:  # Rejecting it is the receiver's job.
            envelope = Envelope(kind)
        if envelope.headers:  # The frame has them. A decoded copy would take memory that `size` does not count.
            envelope = msgspec.structs.replace(envelope, headers=())
        size = len(frames[0]) + len(frames[1])
        return cls(envelope, frames, service, size, flow_of(envelope, size), now)

    @property
    def remaining(self) -> int:
        """The bytes that have not left."""
        return self.size - self.offset

    @property
    def is_small_call(self) -> bool:
        """Whether somebody waits for this message, and sending it delays no other noticeably."""
        return self.size <= SMALL_BYTES and self.flow.priority <= Priority.CALL

    @property
    def caller(self) -> str:
        """The address of the calling client: the source of a request, or the destination of a response.

        It is "" if any item is not part of a call, such as an event or a one-way request.
        """
        envelope = self.envelope
        if not envelope.ids or self.flow.has_events:
            return ""
        # A one-way request has the id 0, or an id that a broker chose. Those begin at `FIRST_RECEIPT_ID`.
        if min(envelope.ids) <= 0 or max(envelope.ids) >= FIRST_RECEIPT_ID:
            return ""
        return envelope.source if envelope.kind is Kind.REQUEST else envelope.destination

    @property
    def expires_at(self) -> float:
        """When its caller stops waiting."""
        if self.envelope.budget > 0 and self.caller:
            return self.queued_at + self.envelope.budget
        return math.inf
