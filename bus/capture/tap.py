"""Taps: filtered captures of a broker's live traffic or of its flight recorder.

A tap is leased to one reader. Matching messages wait in a bounded buffer, and `matched = fetched + dropped +
sampled_out + waiting` always holds; a slow reader only increases `dropped`. The payload, which is the body and the
headers, requires the admin role and is redacted. Filters cannot refer to it, since any operator can set and read them.
"""

import asyncio
import itertools
import time
import zlib
from collections import deque
from fnmatch import fnmatchcase

import msgspec
from covey.bus import codec
from covey.bus.messages import Kind
from covey.config.expressions.predicate import FieldType, compile_predicate
from covey.errors import NotFound, Overloaded, UsageError

from .fetch_size import MAX_FETCH_BYTES, FetchSize
from .flight_recorder import Replay
from .record import CapturedMessage, Key, Record, TapCounters
from .redaction import Redaction
from .trace_selector import TraceSelector

DEFAULT_LEASE_SECONDS = 15.0
"""Seconds without a fetch after which a tap is detached."""

DEFAULT_BUFFER_RECORDS = 10_000
DEFAULT_BUFFER_BYTES = 16 * 1024 * 1024
"""The default buffer."""

RECORD_BYTES = 256
"""A buffer of a requested size holds at most one record per this many bytes."""

MIN_BUFFER_BYTES = 1000
MAX_BUFFER_BYTES = 1024**3

MAX_TOTAL_BUFFER_BYTES = 2 * 1024**3
"""Limit on the sum of the requested buffers of one broker."""

MAX_LEASE_SECONDS = 300.0

REMOTE_LEASE_SECONDS = 60.0
"""The shortest lease of a reader on another node, whose fetches may wait on a full line."""

MAX_SHOWN_BODY_BYTES = codec.MAX_BODY_BYTES - 64 * 1024
"""Largest body that fits into a response. Of a larger one, only the size is reported."""

MAX_RECORDS_PER_SECOND = 20_000
"""Records per second that one tap may capture, with a burst of one full buffer."""

MAX_TAPS = 16

MAX_CACHED_MATCHES = 10_000
"""Size of a tap's cache of filter results."""

MAX_AWAITED_REQUESTS = 10_000
"""Requests whose responses a tap waits for."""

MAX_SCANNED_PER_FETCH = 500
"""Recorded messages scanned per fetch. The broker is blocked meanwhile."""

MESSAGE_FIELDS = ("kind", "topic", "source", "destination", "direction")
FIELDS = {
    "kind": FieldType("text", choices=("request", "reply", "error", "event", "control")),
    "topic": FieldType("text"),
    "source": FieldType("text"),
    "destination": FieldType("text"),
    "direction": FieldType("text", choices=("in", "out")),
    "cause": FieldType("text"),
    "size": FieldType("number", "By"),
    "id": FieldType("number"),
}
"""The fields available to filters. Those in `MESSAGE_FIELDS` are the same for all items of a message."""

_RESPONSE_KINDS = (Kind.REPLY, Kind.ERROR)


class TapOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Tap options. An empty `filter` matches everything, and `payload` includes bodies and headers.

    `pairs` selects only calls and their responses. `sample` N keeps one trace in N. `buffer` is a size in bytes
    (0: the default), and `lease` the seconds for which the tap is kept without a fetch (0: the default).
    `trace` selects a trace by its cause, and with `payload` also by its OpenTelemetry id.
    `payload_topics` limits `payload` to the messages with these topics. One with a `*` is a shell pattern.
    """

    filter: str = ""
    payload: bool = False
    pairs: bool = False
    sample: int = 1
    buffer: int = 0
    lease: float = 0.0
    trace: str = ""
    payload_topics: frozenset[str] = frozenset()


class Matcher:
    """Apply a tap's filter and sampling, and count the outcomes."""

    def __init__(self, options: TapOptions) -> None:
        """Raises BadExpression for an invalid filter, and UsageError for a sample below 1."""
        if options.sample < 1:
            raise UsageError(f"invalid sample rate 1/{options.sample}", "use 1/N with N at least 1")
        self.options = options
        self.filter = compile_predicate(options.filter, FIELDS) if options.filter else None
        self._trace = TraceSelector(options.trace, may_read_headers=options.payload) if options.trace else None
        self._matches_everything = self.filter is None and not options.pairs and options.sample == 1
        self.passed = self.matched = self.sampled_out = 0
        self._match_cache: dict[Key, bool | None] = {}
        self._awaited: dict[tuple[str, int], None] = {}

    def match_envelope(self, key: Key | None) -> bool | None:
        """Return whether a message matches the filter by its envelope alone, or None if each item must be checked.

        `key` has the envelope fields that all items share. It is None for a batch whose items differ in those fields.
        """
        if key is None:
            return None
        if self.filter is None:
            return True
        # None is a valid result, so `...` marks one that is not cached.
        envelope_matches = self._match_cache.get(key, ...)
        if envelope_matches is ...:
            if len(self._match_cache) >= MAX_CACHED_MATCHES:
                self._match_cache.clear()
            texts = (key[0].name.lower(), *key[1:])  # The first field is the Kind, and the others are text.
            # The filter returns None if its result depends on a field that is not given here.
            envelope_matches = self._match_cache[key] = self.filter(dict(zip(MESSAGE_FIELDS, texts, strict=True)))
        return envelope_matches

    def take(self, message: CapturedMessage) -> list[Record]:
        """Return the items of a message that match and are in the sample."""
        matching = self.match(message)
        return self.unpack(matching) if matching else []

    def unpack(self, matching: CapturedMessage) -> list[Record]:
        """Return the items of a match. A malformed batch counts as one."""
        # `match` counted the items that the envelope declares. This corrects the total if there are fewer.
        self.matched += len(matching.records) - matching.count
        return matching.records

    def match(self, message: CapturedMessage) -> CapturedMessage | None:
        """Return the message reduced to its matching, sampled items, or None."""
        self.passed += message.count
        in_trace = self._trace.select(message) if self._trace else message
        return self._filter_and_sample(in_trace) if in_trace else None

    def _filter_and_sample(self, message: CapturedMessage) -> CapturedMessage | None:
        """Return the message with only the items that pass the filter and the sampling, or None if no item does.

        With the option `pairs`, the tap shows only calls and their responses. A request without an id is one-way, and
        is then left out. The option `sample` N keeps one trace in N.
        """
        if self._matches_everything:
            self.matched += message.count
            return message
        pairs, kind = self.options.pairs, message.envelope.kind
        # The filter and the sample select requests. A response is shown only if its request was.
        if pairs and kind is not Kind.REQUEST:
            return self._match_responses(message) if kind in _RESPONSE_KINDS else None
        envelope_matches = self.match_envelope(message.key)
        if envelope_matches is False or (pairs and not message.envelope.ids):
            return None
        if envelope_matches and not pairs and self.options.sample == 1:
            self.matched += message.count
            return message
        records = []
        for record in message.records:
            if pairs and not record.id:
                continue
            if envelope_matches or self.filter is None or self.filter(msgspec.structs.asdict(record)):
                self.matched += 1
                if self.options.sample > 1 and is_sampled_out(record, self.options.sample, self.matched):
                    self.sampled_out += 1
                    continue
                if pairs:  # Remember the call, so that its response is shown too. The dict is an ordered set.
                    self._awaited[record.source, record.id] = None
                records.append(record)
        while len(self._awaited) > MAX_AWAITED_REQUESTS:
            del self._awaited[next(iter(self._awaited))]
        return message.with_records(records) if records else None

    def _match_responses(self, message: CapturedMessage) -> CapturedMessage | None:
        """Return the message reduced to the responses to requests that this tap has matched, or None."""
        caller, awaited = message.envelope.destination, self._awaited
        if not any((caller, number) in awaited for number in message.envelope.ids):
            return None
        records = [record for record in message.records if (caller, record.id) in awaited]
        for record in records:
            awaited.pop((caller, record.id), None)
        self.matched += len(records)
        return message.with_records(records) if records else None


def is_sampled_out(record: Record, sample: int, matched: int) -> bool:
    """Whether sampling skips a match. Traces are skipped whole and alike on all nodes, other messages by count."""
    return (zlib.crc32(record.cause.encode()) if record.cause else matched) % sample != 0


class Tap:
    """The filter, buffer and counters of one reader."""

    def __init__(
        self,
        options: TapOptions,
        now: float,
        owner: str = "",
        redact: Redaction | None = None,
        replay: Replay | None = None,
    ) -> None:
        self.owner = owner
        self.payload = options.payload
        self._payload_topics = options.payload_topics
        self._payload_patterns = [topic for topic in options.payload_topics if "*" in topic]
        self._keeps_all_payloads = options.payload and not options.payload_topics
        self.is_admin = False
        """Whether the reader may see the messages of errors, which are part of their bodies."""
        self.last_fetch_at = now
        self.buffer = options.buffer
        self.lease = min(max(options.lease, DEFAULT_LEASE_SECONDS), MAX_LEASE_SECONDS)
        self._max_records = options.buffer // RECORD_BYTES or DEFAULT_BUFFER_RECORDS
        self._max_bytes = options.buffer or DEFAULT_BUFFER_BYTES
        self.dropped = self.fetched = 0
        self._matcher = Matcher(options)
        self._redact = redact or Redaction()
        self._replay = replay
        # Each message has the number of records dropped just before it.
        self._ring: deque[tuple[CapturedMessage, int]] = deque()
        self._unpacked: deque[Record] = deque()  # The unfetched records of the oldest message.
        self._buffered_records = self._buffered_bytes = 0
        self._gap = 0  # Records dropped since the newest message in the ring.
        self._tokens, self._tokens_updated_at = float(self._max_records), 0.0
        self._readable = asyncio.Event()
        self._fetch_size: FetchSize | None = None  # A local reader gets the largest responses.

    def expect_remote_reader(self) -> None:
        """Allow for a slow line to the reader."""
        self.lease = max(self.lease, REMOTE_LEASE_SECONDS)
        self._fetch_size = FetchSize()

    def offer(self, message: CapturedMessage) -> None:
        """Buffer the matching items of a live message, or count them as dropped."""
        # A tap on the flight recorder shows only the past, which it scans when its reader fetches.
        if self._replay is not None:
            return
        matching = self._matcher.match(message)
        if matching is None:
            return
        if self._buffered_records + matching.count > self._max_records or not self._within_rate_limit(matching):
            self._drop(matching.count)
            return
        # Removing bodies means splitting the batch, which is normally left until the fetch. It is done now if that may
        # make the message fit, or if the matcher has returned a subset: that is split already, and its items would
        # keep the whole batch in memory while counting only their own bytes.
        if not self._keeps_all_payloads and (
            matching is not message or self._buffered_bytes + matching.memory_bytes > self._max_bytes
        ):
            matching = matching.with_records(list(map(self._without_unused_payload, matching.records)))
        if self._buffered_bytes + matching.memory_bytes > self._max_bytes:
            self._drop(matching.count)
            return
        self._tokens -= matching.count
        self._buffered_records += matching.count
        self._buffered_bytes += matching.memory_bytes
        self._ring.append((matching, self._gap))
        self._gap = 0
        self._readable.set()

    def _shows_payload(self, record: Record) -> bool:
        return self._keeps_all_payloads or (self.payload and self._is_payload_topic(record.topic))

    def _is_payload_topic(self, topic: str) -> bool:
        return topic in self._payload_topics or any(fnmatchcase(topic, pattern) for pattern in self._payload_patterns)

    def _without_unused_payload(self, record: Record) -> Record:
        return record if self._shows_payload(record) or _is_short_error(record) else _without_payload(record)

    def _within_rate_limit(self, message: CapturedMessage) -> bool:
        self._tokens = min(
            self._max_records, self._tokens + max(message.at - self._tokens_updated_at, 0.0) * MAX_RECORDS_PER_SECOND
        )
        self._tokens_updated_at = message.at
        return message.count <= self._tokens

    def _drop(self, count: int) -> None:
        self.dropped += count
        self._gap += count

    def _unpack_oldest(self) -> None:
        """Split the oldest message of the ring into records."""
        message, lost = self._ring.popleft()
        self._buffered_bytes -= message.memory_bytes
        records = [self._prepare_record(record) for record in self._matcher.unpack(message)]
        if lost:
            records[0] = msgspec.structs.replace(records[0], lost=lost)
        self._unpacked.extend(records)
        # A malformed batch yields one record, but was counted with the items that its envelope declares.
        self._buffered_records += len(records) - message.count

    def _prepare_record(self, record: Record) -> Record:
        """Return a record with its payload redacted, or without it if it was not requested."""
        if self._shows_payload(record):
            if len(record.body or b"") > MAX_SHOWN_BODY_BYTES:
                record = msgspec.structs.replace(record, body=None)
            return _redact_record(record, self._redact)
        if _is_short_error(record) and (error := _redact_record(record, self._redact).read_error()):
            error = error if self.is_admin else {**error, "message": "", "hint": ""}
            return msgspec.structs.replace(_without_payload(record), error=error)
        return _without_payload(record)

    async def take(self, limit: int, wait: float, now: float) -> list[Record]:
        """Return up to `limit` records. A live tap waits up to `wait` seconds for the first."""
        # The lease runs from the latest end of the wait, so that it cannot expire during this fetch.
        self.last_fetch_at = now + wait
        if self._fetch_size is not None:
            self._fetch_size.record_fetch(now)
        started_at = time.monotonic()
        if not self._buffered_records and self._replay is None:
            self._readable.clear()
            try:
                await asyncio.wait_for(self._readable.wait(), wait)
            except TimeoutError:
                return []
        records = self.take_now(limit)
        if self._fetch_size is not None:
            waited = time.monotonic() - started_at
            self._fetch_size.record_response(now + waited, sum(map(_fetched_size, records)))
        return records

    def take_now(self, limit: int) -> list[Record]:
        """Return up to `limit` buffered records that fit into a response, but at least one."""
        max_bytes = MAX_FETCH_BYTES if self._fetch_size is None else self._fetch_size.limit
        if self._replay is not None:
            return self._scan_replay(self._replay, limit, max_bytes)
        records: list[Record] = []
        total_bytes = 0
        while self._buffered_records and len(records) < limit:
            if not self._unpacked:
                self._unpack_oldest()
            size = _fetched_size(self._unpacked[0])
            if records and total_bytes + size > max_bytes:
                break
            total_bytes += size
            records.append(self._unpacked.popleft())
            self._buffered_records -= 1
        self.fetched += len(records)
        return records

    def _scan_replay(self, replay: Replay, limit: int, max_bytes: int) -> list[Record]:
        """Scan recorded messages until a limit of one fetch is reached. Messages are never split."""
        records: list[Record] = []
        total_bytes = scanned = 0
        while replay and len(records) < limit and total_bytes < max_bytes and scanned < MAX_SCANNED_PER_FETCH:
            matching = [self._prepare_record(record) for record in self._matcher.take(replay.pop())]
            scanned += 1
            total_bytes += sum(map(_fetched_size, matching))
            records += matching
        self.fetched += len(records)
        return records

    def counters(self) -> TapCounters:
        return TapCounters(
            passed=self._matcher.passed,
            matched=self._matcher.matched,
            fetched=self.fetched,
            dropped=self.dropped,
            sampled_out=self._matcher.sampled_out,
            waiting=self._buffered_records,
            past=len(self._replay or ()),
        )


class Taps:
    """All taps of a broker."""

    def __init__(self, redact: Redaction | None = None) -> None:
        self.redact = redact or Redaction()
        self._taps: dict[int, Tap] = {}
        self._numbers = itertools.count(1)

    def __bool__(self) -> bool:
        return bool(self._taps)

    def attach(self, options: TapOptions, now: float, owner: str = "", replay: Replay | None = None) -> int:
        """Add a tap on live traffic, or on `replay`, and return its number; raises BadExpression, Overloaded."""
        self.sweep(now)
        if len(self._taps) >= MAX_TAPS:
            raise Overloaded(f"{MAX_TAPS} taps are already attached to this broker", "stop one of them")
        self._check_buffer(options.buffer)
        number = next(self._numbers)
        self._taps[number] = Tap(options, now, owner, self.redact, replay)
        return number

    def _check_buffer(self, size: int) -> None:
        if size and not MIN_BUFFER_BYTES <= size <= MAX_BUFFER_BYTES:
            raise UsageError(
                f"invalid tap buffer size {size}", f"use {MIN_BUFFER_BYTES} bytes to {MAX_BUFFER_BYTES >> 30} GiB"
            )
        if size + sum(tap.buffer for tap in self._taps.values()) > MAX_TOTAL_BUFFER_BYTES:
            message = f"the tap buffers of this broker would exceed {MAX_TOTAL_BUFFER_BYTES >> 30} GiB"
            raise Overloaded(message, "use a smaller buffer, or stop another tap")

    def get(self, number: int, owner: str = "") -> Tap:
        """Return a tap; raises NotFound if it has expired or belongs to another client."""
        if number not in self._taps or self._taps[number].owner != owner:
            raise NotFound(f"no tap {number} is attached to this broker", "its lease expired; attach again")
        return self._taps[number]

    def detach(self, number: int, owner: str = "") -> TapCounters:
        """Remove a tap and return its final counters."""
        counters = self.get(number, owner).counters()
        del self._taps[number]
        return counters

    def sweep(self, now: float) -> None:
        """Remove the taps whose lease has expired."""
        for number in [number for number, tap in self._taps.items() if tap.last_fetch_at + tap.lease < now]:
            del self._taps[number]

    def redacted_records(self, message: CapturedMessage) -> list[Record]:
        """Return the items of a message with redacted payloads."""
        return [_redact_record(record, self.redact) for record in message.records]

    def offer(self, message: CapturedMessage) -> None:
        """Show a message to every tap."""
        for tap in self._taps.values():
            tap.offer(message)


def _fetched_size(record: Record) -> int:
    return RECORD_BYTES + record.payload_bytes


def _is_short_error(record: Record) -> bool:
    return record.kind == "error" and codec.uncompressed_size(bytes(record.body or b""), record.compressed) < 8192


def _without_payload(record: Record) -> Record:
    return msgspec.structs.replace(record, body=None, headers={})


def _redact_record(record: Record, redact: Redaction) -> Record:
    if record.headers:
        record = msgspec.structs.replace(record, headers=redact.redact_headers(record.headers, record.topic))
    if record.body is None:
        return record
    body, compressed = redact(record.body, record.compressed, record.topic)
    return msgspec.structs.replace(record, body=body, compressed=compressed)
