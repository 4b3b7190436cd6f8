"""Taps: filtered captures of a broker's live traffic or of its flight recorder.

A tap is leased to one reader. Matching messages wait in a bounded buffer, and `matched = fetched + dropped +
sampled_out + waiting` always holds; a slow reader only increases `dropped`. Bodies require the admin role and are
redacted.
"""

from __future__ import annotations

import asyncio
import itertools
import zlib
from collections import deque

import msgspec

from ...config.expressions.predicate import FieldType, compile_predicate
from ...errors import Denied, NotFound, Overloaded, UsageError
from .. import codec
from ..messages import Kind, Role
from .flight_recorder import Past
from .record import CapturedMessage, Key, Record
from .redaction import Redaction

LEASE = 15.0
"""Seconds without a fetch after which a tap is detached."""

RING_RECORDS = 10_000
RING_BYTES = 16 * 1024 * 1024
"""The default buffer."""

RECORD_BYTES = 256
"""A buffer of a requested size holds at most one record for each so many bytes."""

MIN_BUFFER_BYTES = 1000
MAX_BUFFER_BYTES = 1024**3
LOOK_BUFFER = 64 * 1024**2
"""Largest buffer for the read-only role."""

ALL_BUFFERS = 2 * 1024**3
"""Limit on the sum of the requested buffers of one broker."""

MAX_LEASE_SECONDS = 300.0

MOST_BYTES = 4 * 1024 * 1024
"""Body bytes per fetch, so that the response fits into one message."""

MOST_SHOWN = codec.MAX_BODY_BYTES - 64 * 1024
"""Largest body that fits into a response. Of a larger one, only the size is reported."""

BUDGET = 20_000
"""Records per second that one tap may capture, with a burst of one full buffer."""

MAX_TAPS = 16
LOOKERS = 8
"""Number of attached taps at which the read-only role is rejected."""

MAX_VERDICTS = 10_000
"""Size of a tap's cache of filter results."""

MAX_AWAITED_REQUESTS = 10_000
"""Requests whose answers a tap awaits."""

MOST_LOOKED = 500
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

_ANSWERS = (Kind.REPLY, Kind.ERROR)


class TapOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Tap options. An empty `filter` matches everything, and `payload` includes bodies.

    `pairs` selects only calls and their responses. `sample` N keeps one trace in N. `buffer` is a size in bytes
    (0: the default), and `lease` the seconds for which the tap is kept without a fetch (0: the default).
    """

    filter: str = ""
    payload: bool = False
    pairs: bool = False
    sample: int = 1
    buffer: int = 0
    lease: float = 0.0


class Matcher:
    """Apply a tap's filter and sampling, and count the outcomes."""

    def __init__(self, wanted: TapOptions) -> None:
        """Raises BadExpression for an invalid filter, and UsageError for a sample below 1."""
        if wanted.sample < 1:
            raise UsageError(f"invalid sample rate 1/{wanted.sample}", "use 1/N with N at least 1")
        self.wanted = wanted
        self.filter = compile_predicate(wanted.filter, FIELDS) if wanted.filter else None
        self._whole = self.filter is None and not wanted.pairs and wanted.sample == 1
        self.passed = self.matched = self.sampled_out = 0
        self._verdicts: dict[Key, bool | None] = {}
        self._asked: dict[tuple[str, int], None] = {}

    def verdict(self, key: Key | None) -> bool | None:
        """Whether a message matches by its header alone, or None if each item must be checked."""
        if key is None:
            return None
        if self.filter is None:
            return True
        verdict = self._verdicts.get(key, ...)
        if verdict is ...:
            if len(self._verdicts) >= MAX_VERDICTS:
                self._verdicts.clear()
            texts = (key[0].name.lower(), *key[1:])
            verdict = self._verdicts[key] = self.filter(dict(zip(MESSAGE_FIELDS, texts, strict=True)))
        return verdict

    def take(self, message: CapturedMessage) -> list[Record]:
        """Return the items of a message that match and are in the sample."""
        found = self.match(message)
        return self.opened(found) if found else []

    def opened(self, found: CapturedMessage) -> list[Record]:
        """Return the items of a match. A malformed batch counts as one."""
        self.matched += len(found.records) - found.count
        return found.records

    def match(self, message: CapturedMessage) -> CapturedMessage | None:
        """Return the message reduced to its matching, sampled items, or None."""
        self.passed += message.count
        if self._whole:
            self.matched += message.count
            return message
        pairs, kind = self.wanted.pairs, message.header.kind
        if pairs and kind is not Kind.REQUEST:
            return self._answers(message) if kind in _ANSWERS else None
        verdict = self.verdict(message.key)
        if verdict is False or (pairs and not message.header.ids):
            return None
        if verdict and not pairs and self.wanted.sample == 1:
            self.matched += message.count
            return message
        found = []
        for record in message.records:
            if pairs and not record.id:
                continue
            if verdict or self.filter is None or self.filter(msgspec.structs.asdict(record)):
                self.matched += 1
                if self.wanted.sample > 1 and is_sampled_out(record, self.wanted.sample, self.matched):
                    self.sampled_out += 1
                    continue
                if pairs:
                    self._asked[record.source, record.id] = None
                found.append(record)
        while len(self._asked) > MAX_AWAITED_REQUESTS:
            del self._asked[next(iter(self._asked))]
        return message.only(found) if found else None

    def _answers(self, message: CapturedMessage) -> CapturedMessage | None:
        asker, asked = message.header.destination, self._asked
        if not any((asker, number) in asked for number in message.header.ids):
            return None
        found = [record for record in message.records if (asker, record.id) in asked]
        for record in found:
            asked.pop((asker, record.id), None)
        self.matched += len(found)
        return message.only(found) if found else None


def is_sampled_out(record: Record, sample: int, matched: int) -> bool:
    """Whether sampling skips a match. Traces are skipped whole and alike on all nodes, other messages by count."""
    return (zlib.crc32(record.cause.encode()) if record.cause else matched) % sample != 0


class Tap:
    """The filter, buffer and counters of one reader."""

    def __init__(
        self, wanted: TapOptions, now: float, owner: str = "", redact: Redaction | None = None, past: Past | None = None
    ) -> None:
        self.owner = owner
        self.payload = wanted.payload
        self.polled = now
        self.buffer = wanted.buffer
        self.lease = min(max(wanted.lease, LEASE), MAX_LEASE_SECONDS)
        self._most_records = wanted.buffer // RECORD_BYTES or RING_RECORDS
        self._most_bytes = wanted.buffer or RING_BYTES
        self.dropped = self.fetched = 0
        self._matcher = Matcher(wanted)
        self._redact = redact or Redaction()
        self._past = past
        self._ring: deque[tuple[CapturedMessage, int]] = deque()  # each with how many were dropped right before it
        self._opened: deque[Record] = deque()  # the first message of the ring, as far as it was not fetched
        self._waiting = self._bytes = 0
        self._gap = 0  # dropped since the last one in the ring
        self._allowed, self._counted = float(self._most_records), 0.0
        self._filled = asyncio.Event()

    def offer(self, message: CapturedMessage) -> None:
        """Buffer the matching items of a message, or count them as dropped."""
        if self._past is not None:
            return
        found = self._matcher.match(message)
        if found is None:
            return
        if self._waiting + found.count > self._most_records or not self._may_take(found):
            self._drop(found.count)
            return
        if not self._matcher.wanted.payload and (found is not message or self._bytes + found.held > self._most_bytes):
            found = found.only([_bodiless(record) for record in found.records])
        if self._bytes + found.held > self._most_bytes:
            self._drop(found.count)
            return
        self._allowed -= found.count
        self._waiting += found.count
        self._bytes += found.held
        self._ring.append((found, self._gap))
        self._gap = 0
        self._filled.set()

    def _may_take(self, message: CapturedMessage) -> bool:
        """Say whether the budget allows a message now."""
        self._allowed = min(self._most_records, self._allowed + max(message.at - self._counted, 0.0) * BUDGET)
        self._counted = message.at
        return message.count <= self._allowed

    def _drop(self, count: int) -> None:
        self.dropped += count
        self._gap += count

    def _open(self) -> None:
        """Open the first message of the ring."""
        message, lost = self._ring.popleft()
        self._bytes -= message.held
        records = [self._shown(record) for record in self._matcher.opened(message)]
        if lost:
            records[0] = msgspec.structs.replace(records[0], lost=lost)
        self._opened.extend(records)
        self._waiting += len(records) - message.count

    def _shown(self, record: Record) -> Record:
        """Return a record as its reader may see it, and as it fits into an answer."""
        if not self._matcher.wanted.payload or len(record.body or b"") > MOST_SHOWN:
            return _bodiless(record)
        return _redacted(record, self._redact)

    async def take(self, most: int, wait: float, now: float) -> list[Record]:
        """Return up to `most` records. A live tap waits up to `wait` seconds for the first."""
        self.polled = now + wait
        if not self._waiting and self._past is None:
            self._filled.clear()
            try:
                await asyncio.wait_for(self._filled.wait(), wait)
            except TimeoutError:
                return []
        return self.take_now(most)

    def take_now(self, most: int) -> list[Record]:
        """Return up to `most` records that are there, and no more than `MOST_BYTES` of bodies (but at least one)."""
        if self._past is not None:
            return self._look_back(self._past, most)
        taken: list[Record] = []
        bodies = 0
        while self._waiting and len(taken) < most:
            if not self._opened:
                self._open()
            size = len(self._opened[0].body or b"")
            if taken and bodies + size > MOST_BYTES:
                break
            bodies += size
            taken.append(self._opened.popleft())
            self._waiting -= 1
        self.fetched += len(taken)
        return taken

    def _look_back(self, past: Past, most: int) -> list[Record]:
        """Look through a part of the past: whole messages, until there are enough records."""
        taken: list[Record] = []
        bodies = looked = 0
        while past and len(taken) < most and bodies < MOST_BYTES and looked < MOST_LOOKED:
            found = [self._shown(record) for record in self._matcher.take(past.pop())]
            looked += 1
            bodies += sum(len(record.body or b"") for record in found)
            taken += found
        self.fetched += len(taken)
        return taken

    def counters(self) -> dict[str, int]:
        """Return the counters. `past` is the number of recorded messages still to be scanned."""
        return {
            "passed": self._matcher.passed,
            "matched": self._matcher.matched,
            "fetched": self.fetched,
            "dropped": self.dropped,
            "sampled_out": self._matcher.sampled_out,
            "waiting": self._waiting,
            "past": len(self._past or ()),
        }


class Taps:
    """All taps of a broker."""

    def __init__(self, redact: Redaction | None = None) -> None:
        self.redact = redact or Redaction()
        self._taps: dict[int, Tap] = {}
        self._numbers = itertools.count(1)

    def __bool__(self) -> bool:
        return bool(self._taps)

    def attach(
        self, wanted: TapOptions, now: float, owner: str = "", past: Past | None = None, role: Role = Role.COMPONENT
    ) -> int:
        """Add a tap on live traffic, or on `past`, and return its number; raises BadExpression, Overloaded."""
        self.sweep(now)
        most = LOOKERS if role is Role.LOOK else MAX_TAPS
        if len(self._taps) >= most:
            raise Overloaded(f"{most} taps are already attached to this broker", "stop one of them")
        self._check_buffer(wanted.buffer, role)
        number = next(self._numbers)
        self._taps[number] = Tap(wanted, now, owner, self.redact, past)
        return number

    def _check_buffer(self, size: int, role: Role) -> None:
        if size and not MIN_BUFFER_BYTES <= size <= MAX_BUFFER_BYTES:
            raise UsageError(
                f"invalid tap buffer size {size}", f"use {MIN_BUFFER_BYTES} bytes to {MAX_BUFFER_BYTES >> 30} GiB"
            )
        if role is Role.LOOK and size > LOOK_BUFFER:
            raise Denied(f"a tap buffer over {LOOK_BUFFER >> 20} MiB requires the operator role")
        if size + sum(tap.buffer for tap in self._taps.values()) > ALL_BUFFERS:
            text = f"the tap buffers of this broker would exceed {ALL_BUFFERS >> 30} GiB"
            raise Overloaded(text, "use a smaller buffer, or stop another tap")

    def get(self, number: int, owner: str = "") -> Tap:
        """Return a tap; raises NotFound if it has expired or belongs to another client."""
        if number not in self._taps or self._taps[number].owner != owner:
            raise NotFound(f"no tap {number} is attached to this broker", "its lease expired; attach again")
        return self._taps[number]

    def detach(self, number: int, owner: str = "") -> dict[str, int]:
        """Remove a tap and return its final counters."""
        counters = self.get(number, owner).counters()
        del self._taps[number]
        return counters

    def sweep(self, now: float) -> None:
        """Remove the taps whose lease has expired."""
        for number in [number for number, tap in self._taps.items() if tap.polled + tap.lease < now]:
            del self._taps[number]

    def shown(self, message: CapturedMessage) -> list[Record]:
        """Return the items of a message with redacted bodies."""
        return [_redacted(record, self.redact) for record in message.records]

    def offer(self, message: CapturedMessage) -> None:
        """Show a message to every tap."""
        for tap in self._taps.values():
            tap.offer(message)


def _bodiless(record: Record) -> Record:
    return msgspec.structs.replace(record, body=None)


def _redacted(record: Record, redact: Redaction) -> Record:
    if record.body is None:
        return record
    body, compressed = redact(record.body, record.compressed, record.topic)
    return msgspec.structs.replace(record, body=body, compressed=compressed)
