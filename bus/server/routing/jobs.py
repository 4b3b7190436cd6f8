"""Single requests that a broker holds until a worker can take them. Pure: no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
from covey.bus import codec
from covey.bus.headers import decoded_size
from covey.bus.messages import MAX_TIMEOUT_SECONDS, Envelope
from covey.bus.peers.endpoints import Endpoint

OVERHEAD_BYTES = 1024
"""The memory that a job takes besides its body and the caller's strings."""

JobKey = tuple[str, int]
"""The source and the id of a request."""


@dataclass(eq=False, slots=True)
class PoolJob:
    """A request with its sender's verified identity, or a batch, which is never held. Times are monotonic."""

    origin: Endpoint
    source: str
    role: int
    uid: int
    public_key: str
    envelope: Envelope
    body: bytes | memoryview
    arrived_at: float
    expires_at: float
    is_cancelled: bool = False
    failed_sends: int = 0
    is_offer: bool = False
    """Whether it was last sent to another node as an offer."""

    @property
    def size(self) -> int:
        """The memory that holding this request takes."""
        texts = (*self.envelope.causes, *self.envelope.request_ids, self.envelope.cluster)
        return len(self.body) + OVERHEAD_BYTES + sum(map(len, texts)) + decoded_size(self.envelope.headers)

    @property
    def is_abandoned(self) -> bool:
        """Whether its caller has cancelled it or disconnected. A one-way request outlives its sender."""
        return self.is_cancelled or (self.origin.is_closed and bool(self.envelope.ids))

    def is_wanted(self, now: float) -> bool:
        """Whether it is still worth starting."""
        return now < self.expires_at and not self.is_abandoned

    def envelope_at(self, now: float) -> Envelope:
        """Return the request's envelope, with the timeout that remains at `now`."""
        return with_remaining_timeout(self.envelope, self.expires_at, now)

    def split(self, sizes: Sequence[int] = ()) -> list[PoolJob]:
        """Return batches of `sizes` requests, and then each remaining request by itself; raises Malformed."""
        if self.envelope.count == 1 or self.envelope.count in sizes:
            return [self]
        sender, now = (self.origin, self.source, self.role, self.uid, self.public_key), self.arrived_at
        parts = codec.split_message(self.envelope, self.body, sizes)
        return [PoolJob(*sender, envelope, bytes(body), now, expiry_of(envelope, now)) for envelope, body in parts]


def clamp_timeout(timeout: float) -> float:
    """Return the seconds for which a request with this timeout is tracked."""
    return min(timeout, MAX_TIMEOUT_SECONDS) if timeout > 0 else 0.0


def expiry_of(envelope: Envelope, now: float) -> float:
    """Return the time after which a request that arrives now is no longer worth starting."""
    return now + (clamp_timeout(envelope.budget) or MAX_TIMEOUT_SECONDS)


def with_remaining_timeout(envelope: Envelope, expires_at: float, now: float) -> Envelope:
    """Return a request's envelope without the time that it has waited in this broker."""
    if envelope.budget > 0 and not envelope.abouts:
        return msgspec.structs.replace(envelope, budget=min(envelope.budget, expires_at - now))
    return envelope
