"""Captured messages and their items, as used by taps and recordings. Batches are split lazily, at most once."""

import copy
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from types import MappingProxyType
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.headers import check_received_headers, decoded_size
from covey.bus.messages import Envelope, Kind, NodeInfo
from covey.bus.previous_release import captured_class_of
from covey.bus.routine import PLAIN, ROUTINE, class_in_trace, is_fault, is_routine_traffic
from covey.bus.streams import START_SUFFIX, is_stream
from covey.bus.transport.priorities import without_user_label
from covey.errors import Malformed, TooLarge

Key = tuple[Kind, str, str, str, str]
"""What all items of a message have in common: kind, topic, source, destination, direction."""

MAX_ERROR_CHARACTERS = 2000


class Record(msgspec.Struct, frozen=True):
    """One captured item. `at` is wall-clock seconds and `size` its bytes on the wire.

    `id` is the request's number (0: none), `cause` the trace id, and `budget` the caller's remaining timeout in seconds
    (0: none). `lost` counts the matching items dropped just before this one.
    `undelivered` says why an event reached nobody. `error` has an error's code, and for an admin its message and hint.
    `headers` are as confidential as the body, and are empty for a reader who does not get bodies.
    `declared_class` is its `class_in_trace`. 0.10.0 leaves it empty, and sets and reads only `declared_routine`.
    `retained` marks the copy of an earlier event, for a new subscriber or a restarted broker.
    """

    at: float
    node: int
    direction: str
    kind: str
    source: str
    destination: str
    topic: str
    id: int
    cause: str
    size: int
    body: Any = None
    compressed: bool = False
    budget: float = 0.0
    lost: int = 0
    undelivered: str = ""
    error: dict[str, str] | None = None
    headers: dict[str, str] = {}
    declared_routine: bool = False
    retained: bool = False
    declared_class: str = ""

    @property
    def traffic_class(self) -> str:
        """The traffic class of its topic in its trace, whichever release has captured it."""
        return self.declared_class or (ROUTINE if self.declared_routine else captured_class_of(self.topic, self.cause))

    @property
    def is_routine(self) -> bool:
        """Whether it belongs to routine traffic, whatever its outcome."""
        return is_routine_traffic(self.traffic_class, self.cause)

    def has_fault(self, built_in: tuple[str, ...]) -> bool:
        """Whether it was refused or dropped, or is an error that normal operation does not have.

        `built_in` has the names of covey's own clients.
        """
        if self.kind == "error":
            code = (self.read_error() or {}).get("code")
            return is_fault(self.topic, self.traffic_class, self.cause, code, built_in)
        return self.undelivered.startswith(("refused", "dropped"))

    @property
    def payload_bytes(self) -> int:
        """The approximate memory of the body and the headers."""
        headers_bytes = decoded_size([self.headers]) if self.headers else 0
        return len(self.body or b"") + headers_bytes

    def read_error(self) -> dict[str, str] | None:
        """Return the code, message and hint of an error, as far as they were captured."""
        if self.kind == "error" and self.body is not None:
            with suppress(Malformed):
                body = codec.decode_error_body(codec.unpack_body(bytes(self.body), self.compressed))
                return {name: getattr(body, name)[:MAX_ERROR_CHARACTERS] for name in ("code", "message", "hint")}
        return self.error


class TapCounters(msgspec.Struct, frozen=True):
    """A tap's counts of items. `past` is the number of recorded messages that are still to be scanned."""

    passed: int = 0
    matched: int = 0
    fetched: int = 0
    dropped: int = 0
    sampled_out: int = 0
    waiting: int = 0
    past: int = 0


class RecordedPeriods(msgspec.Struct, frozen=True):
    """For how many seconds back a flight recorder has users' messages, routine traffic and the faults of that."""

    users: float
    routine: float
    routine_faults: float


class TapState(msgspec.Struct, frozen=True):
    """The context for a recording: the node, its peers' names, the resource classes and the retained events."""

    node: NodeInfo
    nodes: dict[int, str]
    classes: list[dict[str, Any]]
    records: list[Record]


class CapturedMessage:
    """A message captured on `node`. If it was too large to keep, `body` is None and only `size` is known."""

    traffic_classes: Mapping[str, str] = MappingProxyType({})
    """The classes of the topics that are not plain."""
    own_traces: tuple[str, ...] = ()
    """How the ids of the traces of covey's own clients begin. A recorded class already takes account of them."""

    def __init__(
        self,
        at: float,
        node: int,
        direction: str,
        envelope: Envelope,
        source: str,
        body: Any,
        size: int = 0,
        undelivered: str = "",
    ) -> None:
        self.at = at
        self.node = node
        self.direction = direction
        self.envelope = envelope
        self.source = source
        self.body = body
        self.size = size
        self.undelivered = undelivered
        self.is_retained = envelope.welcome
        self.memory_bytes = decoded_size(envelope.headers) + (0 if body is None else len(body))
        self.count = envelope.count if 0 < envelope.count <= codec.MAX_BATCH_ITEMS else 1

    @property
    def is_mixed_batch(self) -> bool:
        """Whether the envelope is valid and gives each item its own kind, topic and timeout."""
        return bool(self.envelope.abouts) and codec.is_valid_envelope(self.envelope)

    @property
    def key(self) -> Key | None:
        """The fields common to all items, or None for a mixed batch."""
        if self.is_mixed_batch:
            return None
        topic = without_user_label(self.envelope.topic)
        return self.envelope.kind, topic, self.source, self.envelope.destination, self.direction

    @cached_property
    def records(self) -> list[Record]:
        """One record for each item of the message. A malformed batch becomes a single record."""
        envelope, body = self.envelope, self.body
        items, compressed = [body], envelope.compressed
        if envelope.count > 1 and body is not None:
            with suppress(Malformed):
                items = codec.split_items(codec.unpack_body(bytes(body), compressed), envelope.count)
                compressed = False
        has_item_variants = self.is_mixed_batch and len(items) != 1
        if body is None:  # It was too large to keep, so the items are recorded without bodies.
            items = [None] * self.count
        kind, topic, timeout = envelope.kind, envelope.topic, envelope.budget
        caller = envelope.destination if envelope.kind in (Kind.REPLY, Kind.ERROR) else self.source
        has_headers = _has_valid_headers(envelope)
        records = []
        for index, item in enumerate(items):
            if has_item_variants:
                kind, topic, _cluster, timeout = envelope.item_variant(index)
            if is_stream(topic):
                timeout = 0.0  # It limits only the start, whereas the response comes at the end of the stream.
            request_id = envelope.ids[index] if index < len(envelope.ids) else 0
            trace_id = f"{caller}#{request_id}" if request_id else ""
            if envelope.causes:  # There is one for each item, or one for all.
                trace_id = envelope.causes[min(index, len(envelope.causes) - 1)] or trace_id
            size = self.size // self.count if item is None else len(bytes(item) if type(item) is msgspec.Raw else item)
            traffic_class = self.traffic_classes.get(topic.removesuffix(START_SUFFIX), PLAIN)
            records.append(
                Record(
                    at=self.at,
                    node=self.node,
                    direction=self.direction,
                    kind=kind.name.lower(),
                    source=self.source,
                    destination=envelope.destination,
                    topic=without_user_label(topic),
                    id=request_id,
                    cause=trace_id,
                    size=size,
                    body=item,
                    compressed=compressed,
                    budget=timeout if 0 < timeout < float("inf") else 0.0,
                    undelivered=self.undelivered,
                    headers=envelope.item_headers(index) if has_headers else {},
                    declared_routine=traffic_class == ROUTINE,
                    retained=kind is Kind.EVENT and self.is_retained,
                    declared_class=class_in_trace(traffic_class, trace_id, self.own_traces),
                )
            )
        return records

    def with_records(self, records: list[Record]) -> CapturedMessage:
        """Return a copy that has only these items."""
        subset = copy.copy(self)
        subset.records, subset.count, subset.body = records, len(records), None
        if self.envelope.headers:  # Those of the other items would stay in memory without being counted.
            subset.envelope = msgspec.structs.replace(self.envelope, headers=())
        subset.memory_bytes = sum(record.payload_bytes for record in records)
        return subset


def _has_valid_headers(envelope: Envelope) -> bool:
    """Whether an envelope has headers, and a broker would accept them.

    The check is needed because messages that the broker rejects are captured too.
    """
    # There must be one mapping of headers for all items, or one for each item.
    if not envelope.headers or len(envelope.headers) not in (1, envelope.count):
        return False
    try:
        check_received_headers(envelope.headers)
    except TooLarge:
        return False
    return True
