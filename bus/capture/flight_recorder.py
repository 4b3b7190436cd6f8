"""The flight recorder: an always-on memory of a broker's recent messages, bounded in bytes.

On a quiet node nearly all traffic is routine, and would soon displace what somebody is going to look for. So there are
three stores, which a replay merges by time:

- Users' messages, which here means all that is not routine. Only more of them can displace them.
- Routine traffic, which has a reserve and whatever memory the users' messages leave.
- The faults of routine traffic. A dead node causes them all the time, so they have a small store of their own.

A response has the topic and the trace id of its request, so both go to the same store. Messages are stored without
copying, and only the bodies of routine errors are decoded.

`bus/routine.py` defines routine traffic and its faults.
"""

import heapq
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import cycle
from typing import Any

from covey.bus.codec import MAX_BATCH_ITEMS, is_valid_envelope
from covey.bus.messages import RESPONSE_KINDS, Envelope, Kind
from covey.bus.routine import CHECKS, CORE_CLIENTS, PLAIN, ROUTINE_CAUSES, trace_prefixes
from covey.bus.streams import START_SUFFIX, is_stream
from covey.bus.transport.priorities import SMALL_BYTES, without_user_label

from .message_ring import BLOCK_BYTES, ENTRY_OVERHEAD_BYTES, Block, MessageRing, RingEntry
from .record import CapturedMessage, Record, RecordedPeriods
from .routine_faults import FAULT_BYTES, Call, RoutineFaults
from .traffic_classes import TrafficClasses

CAPACITY_BYTES = 8 * 1024 * 1024
"""Capacity of all three stores before compression, including overhead."""

ROUTINE_RESERVE_BYTES = 1024 * 1024
"""Routine traffic that users' messages do not displace. It shows what led to a failure of covey itself."""

_FULL_BLOCKS_BYTES = CAPACITY_BYTES - FAULT_BYTES - 2 * BLOCK_BYTES
"""What the faults and the newest messages of both rings leave of the capacity."""

MAX_STORED_BODY_BYTES = 64 * 1024
"""Largest body that is stored. Of a larger one, only the size is."""

MAX_STORED_LARGE_EVENTS = 8
"""A batch of events may have this many times that size, as those in shared memory do."""

MAX_UNSORTED_MESSAGES = 64
"""Small messages are sorted into the stores in runs of this many, which is faster and delays few of them."""

MAX_COUNTED_TOPICS = 1000
"""Topics whose routine responses are counted."""

TAP_TOPIC_PREFIX = "bus.tap_"
"""Topic prefix of the taps' own traffic, which is never captured."""


class Replay:
    """A snapshot of recorded messages, oldest first, decoded on demand.

    Until `routine_since`, the only routine traffic in it is that of the `failed` calls.
    """

    def __init__(
        self,
        stores: list[list[Block]],
        node: int,
        routine_since: float,
        failed: set[Call],
        classes: Mapping[str, str],
        built_in: tuple[str, ...],
    ) -> None:
        self._entries = heapq.merge(*map(_read_blocks, stores), key=lambda entry: entry.at)
        self._count = sum(block.count for blocks in stores for block in blocks)
        self._node = node
        self._routine_since = routine_since
        self._failed_calls = failed
        self._classes = classes
        self._built_in = built_in
        self._own_traces = trace_prefixes(built_in)
        self._clock_offset = time.time() - time.monotonic()

    def __len__(self) -> int:
        return self._count

    def pop(self) -> CapturedMessage:
        """Remove and return the oldest message; raises IndexError if there is none."""
        if not self._count:
            raise IndexError("the replay has ended")
        self._count -= 1
        entry = next(self._entries)
        message = entry.decode(self._node, self._clock_offset)
        message.traffic_classes = self._classes
        message.own_traces = self._own_traces
        if entry.at > self._routine_since:
            return message
        # Among the users' messages are routine requests that shared a batch, or came before their method's first reply.
        # Their replies were evicted, so they would look as if they had got none.
        kept = [record for record in message.records if self._outlasts_routine(record)]
        return message if len(kept) == len(message.records) else message.with_records(kept)

    def _outlasts_routine(self, record: Record) -> bool:
        """Whether an item is kept longer than routine traffic: a user's message, a fault or a fault's request."""
        is_failed_request = (record.source, record.id) in self._failed_calls
        return not record.is_routine or record.has_fault(self._built_in) or is_failed_request


class Recorder:
    """Keep the newest messages of each store. `built_in` has the names of covey's own clients."""

    def __init__(self, traffic_classes: TrafficClasses | None = None, built_in: tuple[str, ...] = CORE_CLIENTS) -> None:
        self._classes = (traffic_classes or TrafficClasses()).by_topic
        self._built_in = built_in
        self._routine_causes = ROUTINE_CAUSES | {CHECKS: ROUTINE_CAUSES[CHECKS] + trace_prefixes(built_in)}
        self._routine_responses: Counter[str] = Counter()
        self._users = MessageRing()
        self._routine = MessageRing()
        self._faults = RoutineFaults(self._classes, built_in)
        self._unsorted: list[tuple[Envelope, RingEntry, int]] = []
        self._started_at = time.monotonic()

    def record(
        self,
        at: float,
        direction: str,
        envelope: Envelope,
        envelope_frame: bytes,
        source: str,
        body: Any,
        undelivered: str = "",
    ) -> None:
        """Store a message, evicting old ones if necessary."""
        size = len(body)
        if size > MAX_STORED_BODY_BYTES and size > max_stored_bytes(envelope):
            body, size = size, 0
        self._unsorted.append((envelope, RingEntry(at, direction, envelope_frame, source, body, undelivered), size))
        if size > SMALL_BYTES or len(self._unsorted) >= MAX_UNSORTED_MESSAGES:
            self._sort_into_stores()

    def _sort_into_stores(self) -> None:
        unsorted, self._unsorted = self._unsorted, []
        for envelope, entry, body_size in unsorted:
            self._store(envelope, entry, body_size)

    def _store(self, envelope: Envelope, entry: RingEntry, body_size: int) -> None:
        source = entry.source
        # This runs for every message, so the usual cases avoid calling Python functions.
        causes = envelope.causes
        if envelope.abouts or len(causes) > 1:
            is_routine = self._is_routine_batch(envelope, source)
        else:  # A missing trace id would begin with the caller's address.
            caller = envelope.destination if envelope.kind in RESPONSE_KINDS else source
            cause = causes[0] if causes else caller
            traffic_class = self._classes.get(envelope.topic.removesuffix(START_SUFFIX), PLAIN)
            is_routine = cause.startswith(self._routine_causes[traffic_class])
        ring = self._users
        if is_routine:
            ring = self._routine
            if envelope.ids or envelope.kind in RESPONSE_KINDS:  # Heartbeats and replication have no response.
                self._faults.observe(envelope, entry)
                self._add_to_counts(envelope)
        ring.newest.append(entry)
        ring.newest_bytes += len(entry.envelope_frame) + body_size + ENTRY_OVERHEAD_BYTES
        if ring.newest_bytes >= BLOCK_BYTES:
            ring.close_block()
            self._evict()

    def _is_routine_batch(self, envelope: Envelope, source: str) -> bool:
        """Whether every item of a batch is routine. An item without a trace id is judged by its caller's address."""
        if not is_valid_envelope(envelope):  # Messages that the broker rejects are captured too.
            return False
        caller = envelope.destination if envelope.kind in RESPONSE_KINDS else source
        topics = [topic.removesuffix(START_SUFFIX) for topic in _list_item_topics(envelope)]
        items = zip(topics, cycle(envelope.causes or ("",)))
        prefixes = self._routine_causes
        return all((cause or caller).startswith(prefixes[self._classes.get(topic, PLAIN)]) for topic, cause in items)

    def _add_to_counts(self, envelope: Envelope) -> None:
        """Count calls when the latency histograms do: a stream at its start, and any other call at its response."""
        topics = _list_item_topics(envelope)
        if envelope.kind in RESPONSE_KINDS:
            counted = [topic for topic in topics if not is_stream(topic)]
        else:
            counted = [topic.removesuffix(START_SUFFIX) for topic in topics if is_stream(topic)]
        counts = self._routine_responses
        for topic in map(without_user_label, counted):
            if topic in counts or len(counts) < MAX_COUNTED_TOPICS:
                counts[topic] += 1

    def count_routine_responses(self) -> Counter[str]:
        """Return how many responses it has stored as routine, by topic. A stream's start counts as its response."""
        self._sort_into_stores()
        return self._routine_responses

    def _evict(self) -> None:
        while self._users.block_bytes > _FULL_BLOCKS_BYTES - ROUTINE_RESERVE_BYTES:
            self._users.evict_block()
        while self._routine.block_bytes > _FULL_BLOCKS_BYTES - self._users.block_bytes:
            self._routine.evict_block()

    def compress_block(self) -> None:
        """Compress one block of each ring. Call periodically."""
        self._sort_into_stores()
        self._users.compress_block()
        self._routine.compress_block()

    def reach(self) -> float:
        """Return for how many seconds back it has every message, or infinity if none has been evicted."""
        self._sort_into_stores()
        return time.monotonic() - max(self._users.evicted_until, self._routine.evicted_until)

    def periods(self, limit: float) -> RecordedPeriods:
        """Return how many seconds of history the recorder has for each kind of message, at most `limit`."""
        self._sort_into_stores()
        now = time.monotonic()
        limit = min(limit, now - self._started_at)
        # A fault is in both of these stores, so it is available until both have evicted it.
        faults_since = min(self._faults.evicted_until, self._routine.evicted_until)
        return RecordedPeriods(
            users=min(now - self._users.evicted_until, limit),
            routine=min(now - self._routine.evicted_until, limit),
            routine_faults=min(now - faults_since, limit),
        )

    def replay(self, seconds: float, node: int) -> Replay:
        """Return the stored messages of the last `seconds`."""
        self._sort_into_stores()
        since = time.monotonic() - seconds
        routine_since = max(since, self._routine.evicted_until)
        stores = [self._users.blocks_after(since), self._routine.blocks_after(routine_since)]
        # Later faults are still among the routine traffic.
        if faults := [entry for entry in self._faults.entries() if since < entry.at <= routine_since]:
            stores.append([Block.of(faults)])
        return Replay(stores, node, routine_since, self._faults.calls(), self._classes, self._built_in)


def max_stored_bytes(envelope: Envelope) -> int:
    """Return the size up to which the body of a message is stored."""
    if envelope.kind is Kind.EVENT and envelope.count > 1:
        return MAX_STORED_BODY_BYTES * min(envelope.count, MAX_STORED_LARGE_EVENTS)
    return MAX_STORED_BODY_BYTES


def _list_item_topics(envelope: Envelope) -> list[str]:
    if envelope.abouts:  # The batch is mixed. A variant is (kind, topic, cluster, timeout).
        return [envelope.abouts[index][1] for index in envelope.which]
    return [envelope.topic] * min(envelope.count, MAX_BATCH_ITEMS)


def _read_blocks(blocks: list[Block]) -> Iterator[RingEntry]:
    for block in blocks:
        yield from block.entries()
