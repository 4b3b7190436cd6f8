"""Estimates how much a request adds to a commit. Pure: no I/O.

Everybody waits for a commit, so no queue may make it long. Requests therefore have *lanes*, one for each method and
queue. While a lane has `LANE_BYTES` in flight, its further requests wait in their order, and the other lanes go ahead.
The size is estimated in advance, so that a request reads nothing from the registry before it has its turn.
"""

from collections.abc import Iterator, Sequence

import msgspec
from covey.components.interfaces.queue import MAX_JOBS_PER_CALL, Outcome

from .jobs import OVERHEAD_BYTES
from .machine import MIN_SHARED_BYTES
from .records import Publication
from .subscriptions import Subscriptions

LANE_BYTES = 512 * 1024
BULK_CHANGE_BYTES = MAX_JOBS_PER_CALL * OVERHEAD_BYTES
"""The size of a `retry` or a `remove` that names no job."""

Lane = tuple[str, str]
"""The names of a method and a queue or topic. A queue's workers thus do not wait behind its producers."""


def estimate_exchange(outcomes: Sequence[Outcome], new_jobs: int) -> int:
    """Return the size of the states that a worker's exchange writes."""
    return len(msgspec.msgpack.encode(outcomes)) + (len(outcomes) + new_jobs) * OVERHEAD_BYTES


def estimate_event(event: Publication, subscriptions: Subscriptions) -> int:
    """Return the size of an event's body and of its jobs. Each job has a copy of a body that is too small to share."""
    job_bytes = OVERHEAD_BYTES + min(len(event.data), MIN_SHARED_BYTES)
    return len(event.data) + len(subscriptions.find_queues(event.topic)) * job_bytes


def split_events(
    events: Sequence[Publication], subscriptions: Subscriptions
) -> Iterator[tuple[list[Publication], int]]:
    """Yield the events in parts, with the size of each. A part ends with the event that reaches `LANE_BYTES`."""
    part = []
    size = 0
    for event in events:
        part.append(event)
        size += estimate_event(event, subscriptions)
        if size >= LANE_BYTES:
            yield part, size
            part = []
            size = 0
    if part:
        yield part, size
