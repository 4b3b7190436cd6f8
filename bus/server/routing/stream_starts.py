"""Passes on a provider's confirmation that a stream has started. Pure: no I/O.

The request stays pending until the stream ends. So it keeps its worker's slot, and its response closes it in the tap.
"""

from typing import Any

import msgspec
from covey.bus.messages import Envelope, Kind
from covey.bus.peers.endpoints import Connection, LocalClient, Output, broker_message
from covey.bus.streams import START_SUFFIX, STARTED, is_stream

from .latencies import Latencies
from .pending import PendingRequests

MAX_STREAM_SECONDS = 1e9
"""Takes the place of the request's timeout, which limits only the start."""

MAX_CONFIRMATION_BYTES = 1024


def forward_start(
    requests: PendingRequests, latencies: Latencies, sender: Connection, envelope: Envelope, body: Any, now: float
) -> list[Output]:
    """Forward the control message `STARTED` towards the caller, which gets it as a first reply."""
    caller, ids = envelope.destination, envelope.ids[:1]
    pending = requests.find(caller, ids[0]) if ids else None
    if pending is None or pending.target != sender or not is_stream(pending.topic):
        return []
    if len(body) > MAX_CONFIRMATION_BYTES:
        return []
    # The requests of a batch share an entry, so this one gets its own.
    requests.by_source[caller][ids[0]] = msgspec.structs.replace(pending, expires_at=now + MAX_STREAM_SECONDS)
    latencies.record_response(pending.topic.removesuffix(START_SUFFIX), now - pending.sent_at, 1, False, pending.route)
    if isinstance(pending.origin, LocalClient):
        forwarded = Envelope(Kind.REPLY, ids, pending.destination, caller, pending.topic)
    else:
        forwarded = Envelope(Kind.CONTROL, ids, destination=caller, topic=STARTED)
    return broker_message(pending.origin, forwarded, bytes(body))
