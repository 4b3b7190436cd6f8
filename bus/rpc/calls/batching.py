"""Combine what a client sends to one destination in one loop iteration into one message.

A message costs about ten times as much as an item in it. A batch is sent at the end of the iteration or when it is
full, never by a timer. Requests keep their order per destination, and events across all topics.

Waiting for the end of the iteration pays only under load. While recent messages had nothing to combine, the first
request or response after a flush is sent at once, and only those that follow it are batched.
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.codec import MAX_BATCH_BYTES, MAX_BATCH_ITEMS
from covey.bus.headers import decoded_size
from covey.bus.messages import (
    MAX_NAME_LENGTH,
    MAX_RETAINED_BYTES,
    MAX_RETAINED_EVENTS,
    Envelope,
    ItemVariant,
    Kind,
    size_class,
)
from covey.bus.rpc.header_context import NO_HEADERS
from covey.bus.segments.writer import MIN_SHARED_BYTES, SegmentWriter
from covey.bus.transport.inproc import Pipe
from covey.bus.transport.ipc import IpcConnection
from covey.bus.transport.priorities import is_for_user, is_urgent, mixed_topic
from covey.bus.transport.traffic import BULK_TOPIC_SUFFIXES
from covey.bus.values.arrays.splicing import Parts
from covey.errors import Overloaded, TooLarge, UsageError

from .unconfirmed_sends import UnconfirmedSends

log = logging.getLogger(__name__)

MAX_ENVELOPE_TEXT_BYTES = 6000
"""Bytes of names, trace ids, request ids and headers in one envelope."""

MAX_SHARED_BATCH_BYTES = 8 * MAX_BATCH_BYTES
"""Size at which a batch for shared memory is full. There, the message costs much more than its bytes."""

MAX_VALIDATED_NAMES = 1000
"""Size of the cache of validated names."""

MAX_TOPICS = 10_000
"""Topics with a sequence counter. Beyond this, the oldest starts a new run."""

MAX_OPEN_BATCHES = 500
"""Open batches. Beyond this, all are sent at once."""

RETAINED_FILL_AFTER_EVICTION = 0.95
"""The fraction of `MAX_RETAINED_BYTES` that an eviction leaves in use. It sorts all events, so it must be rare."""

IDLE_AFTER_SINGLES = 4
"""Consecutive batches of one item that show that the load has ended. Fewer also occur under load."""

REQUEST, EVENT = Kind.REQUEST, Kind.EVENT  # Looking up an enum member costs as much as a function call.


class OneWay(msgspec.Struct, gc=False):
    """An event or a one-way request whose sender has been told that it is accepted."""

    kind: Kind
    destination: str
    topic: str
    item: bytes
    cause: str
    cluster: str
    headers: dict[str, str]


class Batch:
    """Items for one destination, or events of one topic.

    `variant` is the kind, topic, cluster and timeout of the first item. In a mixed batch, `variants` numbers the
    distinct ones. `size` and `text_size` are the bytes added to the body and to the envelope. An `is_plain` batch has
    no per-item envelope fields except ids, and had room for another item like the last one that `add` got. The fast
    path of `publish` would otherwise encode each large event twice. `headers` are those of the first item, and
    `item_headers` is empty until another item has different ones.
    """

    __slots__ = (
        "causes",
        "destination",
        "headers",
        "ids",
        "is_plain",
        "item_headers",
        "items",
        "key",
        "request_ids",
        "run",
        "sequence",
        "size",
        "text_size",
        "variant",
        "variant_indexes",
        "variants",
    )

    def __init__(self, destination: str, variant: ItemVariant, run: int, sequence: int) -> None:
        self.key = variant[1] if variant[0] is EVENT else destination
        self.destination = destination
        self.variant = variant
        self.sequence = sequence
        self.run = run
        self.size = self.text_size = 0
        self.ids: list[int] = []
        self.items: list[bytes] = []
        self.causes: list[str] = []
        self.request_ids: list[str] = []
        self.headers: dict[str, str] = NO_HEADERS
        self.item_headers: list[dict[str, str]] = []
        self.variants: dict[ItemVariant, int] = {}
        self.variant_indexes = bytearray()
        self.is_plain = True

    def added_headers_size(self, headers: dict[str, str], size: int) -> int:
        """Return the bytes by which the envelope grows for one more item, whose headers have `size` bytes."""
        if self.item_headers:  # Each item already has its own copy of its headers.
            return size
        if headers == self.headers:  # All items share one copy, and the new item can share it too.
            return 0
        # The sharing ends, so each earlier item needs its own copy. One of those copies is already counted.
        return size + (len(self.items) - 1) * len(codec.encode(self.headers))

    def add(
        self, variant: ItemVariant, item: bytes, number: int, cause: str, request_id: str, headers: dict[str, str]
    ) -> None:
        """Append an item, converting the batch to a mixed one if its variant differs."""
        count = len(self.items)
        # A uniform batch has ids for all of its items or for none, so a one-way request among calls also mixes it.
        if self.variants or (count and (variant != self.variant or bool(number) != bool(self.ids))):
            if not self.variants:
                self.variants[self.variant] = 0
                self.variant_indexes += bytes(count)
                self.ids = self.ids or [0] * count
            self.variant_indexes.append(self.variants.setdefault(variant, len(self.variants)))
            self.ids.append(number)
        elif number:
            self.ids.append(number)
        if cause or self.causes:
            self.causes += [""] * (count - len(self.causes)) + [cause]
        if request_id or self.request_ids:
            self.request_ids += [""] * (count - len(self.request_ids)) + [request_id]
        if not count:
            self.headers = headers
        elif self.item_headers:
            self.item_headers.append(headers)
        elif headers != self.headers:
            self.item_headers = [self.headers] * count + [headers]
        self.items.append(item)
        self.size += len(item)
        has_item_fields = self.variants or self.causes or self.request_ids or self.item_headers
        self.is_plain = not has_item_fields and self.size + len(item) < MAX_BATCH_BYTES

    def encode_envelope(self) -> bytes:
        """Return the envelope; raises TooLarge, UsageError."""
        kind, topic, cluster, timeout = self.variant
        variants = tuple(self.variants)
        if variants:
            # ERROR is the higher of the two response kinds, so a batch with any error is marked as one.
            kind = max(variant[0] for variant in variants)
            topic, cluster, timeout = mixed_topic(topic), "", max(variant[3] for variant in variants)
        causes = self.causes
        # On the wire, a single trace id stands for all items.
        if causes and causes.count(causes[0]) == len(causes):
            causes = causes[:1]
        envelope = Envelope(
            kind,
            tuple(self.ids),
            "",
            self.destination,
            topic,
            len(self.items),
            cluster,
            0,
            -1,
            timeout,
            self.sequence,
            False,
            False,
            tuple(causes),
            tuple(self.request_ids),
            "",
            0,
            variants,
            bytes(self.variant_indexes),
            self.run,
            0,
            0,
            tuple(self.item_headers) or ((self.headers,) if self.headers else ()),
        )
        return codec.encode_envelope(envelope)


class ControlMessage:
    """A control message for the broker."""

    __slots__ = ("_message",)

    def __init__(self, envelope: Envelope, body: bytes) -> None:
        self._message = codec.encode_envelope(envelope), body

    def encode(self) -> tuple[bytes, bytes]:
        """Return envelope and body."""
        return self._message


class Outbox:
    """Batches outgoing items. `sequences` has each topic's run and last number, and outlives connections."""

    def __init__(self, connection: IpcConnection | Pipe, sequences: dict[str, tuple[int, int]]) -> None:
        self.connection = connection
        self.unconfirmed_sends = UnconfirmedSends()
        self.segment_writer: SegmentWriter | None = None
        """Set while the client is connected to a broker that takes large events in shared memory."""
        self._sequences = sequences
        self._loop = asyncio.get_running_loop()
        self._request_batches: dict[str, Batch] = {}
        self._response_batches: dict[str, Batch] = {}
        self.event_batches: dict[str, Batch] = {}
        # In sending order, each with the table that holds it.
        self._open_batches: dict[Batch | ControlMessage, dict[str, Batch]] = {}
        self._flush_scheduled = False
        self._singles_in_a_row = IDLE_AFTER_SINGLES
        self._is_idle = False  # Whether there is no load, and nothing was added since the last flush.
        self._validated_names: set[tuple[str, str, str]] = set()
        # The last event of each topic, oldest first, within the broker's limits.
        self._retained: dict[str, tuple[Envelope, bytes]] = {}
        self._retained_bytes = 0

    def add(
        self,
        kind: Kind,
        destination: str,
        topic: str,
        item: bytes,
        number: int = 0,
        cause: str = "",
        request_id: str = "",
        cluster: str = "",
        timeout: float = 0.0,
        headers: dict[str, str] = NO_HEADERS,
        is_accepted: bool = False,
    ) -> None:
        """Add an item; `number` is 0 if no reply is wanted.

        Raises TooLarge, UsageError or Overloaded, unless the item `is_accepted` already.
        """
        if self._is_idle and kind is not EVENT:
            self._is_idle = False
            if kind is REQUEST and not is_accepted:
                self._validate(destination, topic, cluster)
                if cause or request_id:
                    _checked_text_size(topic, cause, request_id)
            try:
                frame = encode_single(kind, destination, topic, number, cause, request_id, cluster, timeout, headers)
            except TooLarge, UsageError:
                pass  # `_send` deals with a response whose envelope cannot be encoded.
            else:
                self.connection.put(frame, item)
                if not number and kind is REQUEST:
                    self.unconfirmed_sends.add(1, topic)
                return
        batches = (
            self._request_batches
            if kind is REQUEST
            else self.event_batches
            if kind is EVENT
            else self._response_batches
        )
        batch = batches.get(topic if kind is EVENT else destination)
        variant = kind, topic, cluster, timeout
        if (
            batch is not None
            and batch.is_plain
            and variant == batch.variant
            and not (cause or request_id)
            and (headers is batch.headers or headers == batch.headers)
        ):
            items, size = batch.items, batch.size + len(item)
            if size < MAX_BATCH_BYTES and len(items) < MAX_BATCH_ITEMS and (not number) is (not batch.ids):
                items.append(item)  # This is the common case, and takes half the time of the general one.
                batch.size = size
                if number:
                    batch.ids.append(number)
                return
        batch, text_size = self._find_batch(
            batch, destination, variant, len(item), cause, request_id, headers, is_accepted
        )
        if batch is None:
            batch = self._open_batch(batches, destination, variant)
        batch.text_size += text_size
        batch.add(variant, item, number, cause, request_id, headers)
        if batch.size >= MAX_BATCH_BYTES and batch.size >= self._capacity_of(batch, len(item)):
            self._send_full_batch(batch)

    def _is_for_segment(self, batch: Batch) -> bool:
        """Whether a batch begins with an event that is large enough for shared memory."""
        return bool(self.segment_writer and batch.sequence and len(batch.items[0]) >= MIN_SHARED_BYTES)

    def _capacity_of(self, batch: Batch, item_size: int) -> int:
        """Return the bytes that a batch may have with such an item. One that fills a plain batch never waits."""
        if item_size < MAX_BATCH_BYTES and self._is_for_segment(batch):
            return MAX_SHARED_BATCH_BYTES
        return MAX_BATCH_BYTES

    def check(self, destination: str, topic: str, cluster: str, cause: str, request_id: str = "") -> None:
        """Raise TooLarge or UsageError if a message's names do not fit into an envelope. Any thread may call this."""
        self._validate_names(destination, topic, cluster)
        if cause or request_id:
            _checked_text_size(topic, cause, request_id)

    def send_in_order(self, messages: Iterable[OneWay]) -> None:
        """Send checked messages now, even if the connection is full. Only neighbours share a batch."""
        destination = None
        for each in messages:
            if each.destination != destination:
                self.flush()
                destination = each.destination
            self.add(
                each.kind, destination, each.topic, each.item, 0, each.cause, "", each.cluster, 0.0, each.headers, True
            )
        self.flush()

    def _find_batch(
        self,
        batch: Batch | None,
        destination: str,
        variant: ItemVariant,
        size: int,
        cause: str,
        request_id: str,
        headers: dict[str, str],
        is_accepted: bool,
    ) -> tuple[Batch | None, int]:
        """Return the open batch if the item fits into it, and the envelope bytes that the item adds.

        A batch that is too full is sent.
        """
        kind, topic, cluster, _ = variant
        is_response = kind is not REQUEST and kind is not EVENT
        text_size = variant_size = 0
        if cause or request_id:
            text_size = _max_encoded_size(cause) if is_response else _checked_text_size(topic, cause, request_id)
        if batch is None or (variant != batch.variant and variant not in batch.variants):
            if not (is_response or is_accepted):
                self._validate(destination, topic, cluster)
            variant_size = _variant_overhead(batch, variant) if batch else 0
        headers_size = len(codec.encode(headers)) if headers else 1
        if batch is None:
            return None, text_size + headers_size
        added_size = text_size + variant_size + batch.added_headers_size(headers, headers_size)
        if (
            batch.size + size > self._capacity_of(batch, size)
            or len(batch.items) >= MAX_BATCH_ITEMS
            or batch.text_size + added_size > MAX_ENVELOPE_TEXT_BYTES
        ):
            self._send_full_batch(batch)
            return None, text_size + headers_size
        return batch, added_size

    def _open_batch(self, batches: dict[str, Batch], destination: str, variant: ItemVariant) -> Batch:
        # Flushing keeps events in order across topics.
        if len(self._open_batches) >= MAX_OPEN_BATCHES or (variant[0] is EVENT and self.event_batches):
            self.flush()
        batch = Batch(destination, variant, *(self._next_sequence(variant[1]) if variant[0] is EVENT else (0, 0)))
        batches[batch.key] = batch
        self._open_batches[batch] = batches
        self._schedule_flush()
        return batch

    def _schedule_flush(self) -> None:
        """Flush at the end of this loop iteration, or of the current run of received messages."""
        self._is_idle = False
        if not (self._flush_scheduled or self.connection.draining):
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send all open batches now."""
        self._flush_scheduled = False
        if self._open_batches:
            for entry in self._take_open_batches():
                if isinstance(entry, Batch):
                    self._send(entry)
                else:
                    self.connection.put(*entry.encode())
        self._is_idle = self._singles_in_a_row >= IDLE_AFTER_SINGLES

    def add_control(self, topic: str, body: bytes, ids: tuple[int, ...] = (), destination: str = "") -> None:
        """Queue a control message after everything queued so far."""
        self._open_batches[ControlMessage(Envelope(Kind.CONTROL, ids, "", destination, topic), body)] = {}
        self._schedule_flush()

    def republish_retained(self) -> None:
        """Repeat the last event of each topic for a restarted broker."""
        for envelope, item in self._retained.values():
            self.connection.put(codec.encode_envelope(envelope), bytes(item))

    def join_event(self, parts: Parts) -> Any:
        """Copy a large event's encoding to where it will be sent from, and return the item. Any thread may call it."""
        writer = self.segment_writer
        return writer.join(parts) if writer else b"".join(parts)

    def close_segment(self) -> None:
        """Let go of the segment, whose connection has ended. The retained events must not keep it open."""
        if self.segment_writer:
            self.segment_writer = None
            self._retained = {topic: (envelope, bytes(item)) for topic, (envelope, item) in self._retained.items()}

    def discard(self) -> None:
        """Drop the open batches after a disconnect, and the segment, which was that connection's."""
        self.segment_writer = None
        for entry in self._take_open_batches():
            if isinstance(entry, Batch):
                self._consume_sequence(entry)  # The gap in the sequence numbers tells subscribers about the loss.
                self._count_sends(entry)

    def _take_open_batches(self) -> list[Batch | ControlMessage]:
        batches = list(self._open_batches)
        self._open_batches.clear()
        self._request_batches.clear()
        self._response_batches.clear()
        self.event_batches.clear()
        return batches

    def _send_full_batch(self, batch: Batch) -> None:
        del self._open_batches.pop(batch)[batch.key]
        self._send(batch)

    def _validate(self, destination: str, topic: str, cluster: str) -> None:
        if self.connection.full and not is_urgent(topic):
            raise Overloaded("the broker is not keeping up with this client", "send more slowly")
        self._validate_names(destination, topic, cluster)

    def _validate_names(self, destination: str, topic: str, cluster: str) -> None:
        names = destination, topic, cluster
        if names not in self._validated_names:
            _checked_text_size(topic, *names)
            if len(self._validated_names) >= MAX_VALIDATED_NAMES:
                self._validated_names.clear()
            self._validated_names.add(names)

    def _next_sequence(self, topic: str) -> tuple[int, int]:
        """Return a topic's run, which is the time when its numbering began, and its next sequence number."""
        position = self._sequences.get(topic)
        if position is None:
            if len(self._sequences) >= MAX_TOPICS:
                del self._sequences[next(iter(self._sequences))]
            position = self._sequences[topic] = int(time.time() * 1e6), 0
        return position[0], position[1] + 1

    def _consume_sequence(self, batch: Batch) -> None:
        """Consume the batch's sequence numbers and retain its last event, whether or not it arrives."""
        if batch.sequence:
            self._sequences.pop(batch.key, None)  # It returns at the end, so an active topic is not evicted.
            self._sequences[batch.key] = batch.run, batch.sequence + len(batch.items) - 1
            self._retain_last_event(batch)

    def _retain_last_event(self, batch: Batch) -> None:
        topic, item = batch.key, batch.items[-1]
        previous = self._retained.pop(topic, None)
        sequence, causes = batch.sequence + len(batch.items) - 1, tuple(batch.causes[-1:])
        headers = batch.item_headers[-1] if batch.item_headers else batch.headers
        envelope = Envelope(
            Kind.EVENT,
            topic=topic,
            sequence=sequence,
            welcome=True,
            causes=causes,
            run=batch.run,
            at=int(time.time() * 1e6),
            headers=(headers,) if headers else (),
        )
        self._retained[topic] = envelope, item
        self._retained_bytes += _retained_size(envelope, item) - (_retained_size(*previous) if previous else 0)
        if len(self._retained) > MAX_RETAINED_EVENTS:
            self._evict_retained(next(iter(self._retained)))
        if self._retained_bytes > MAX_RETAINED_BYTES:
            self._evict_largest_retained()

    def _evict_largest_retained(self) -> None:
        classes = {topic: size_class(_retained_size(*event)) for topic, event in self._retained.items()}
        for topic in sorted(classes, key=classes.__getitem__, reverse=True):
            if self._retained_bytes <= MAX_RETAINED_BYTES * RETAINED_FILL_AFTER_EVICTION:
                break
            self._evict_retained(topic)

    def _evict_retained(self, topic: str) -> None:
        self._retained_bytes -= _retained_size(*self._retained.pop(topic))

    def _send(self, batch: Batch) -> None:
        self._singles_in_a_row = self._singles_in_a_row + 1 if len(batch.items) == 1 else 0
        self._consume_sequence(batch)
        try:
            envelope = batch.encode_envelope()
        except TooLarge, UsageError:  # A response inherits the request's unvalidated trace ids. Send it without them.
            batch.causes = []
            try:
                envelope = batch.encode_envelope()
            except (TooLarge, UsageError) as error:
                log.warning("dropped a reply to '%.40s': %s", batch.variant[1], error)
                return
        if self.segment_writer and self._is_for_segment(batch):
            self.segment_writer.send(envelope, batch.items)
            return
        body = codec.join_items(batch.items)
        # An event is in a slot if it was encoded before a disconnection.
        self.connection.put(envelope, bytes(body) if batch.sequence else body)
        self._count_sends(batch)

    def _count_sends(self, batch: Batch) -> None:
        """Record the one-way requests of a batch as unconfirmed. They have no id, or among calls the id 0."""
        kind, topic, _, _ = batch.variant
        if kind is not REQUEST:
            return
        if not batch.ids:
            self.unconfirmed_sends.add(len(batch.items), topic)
        elif batch.variants and 0 in batch.ids:
            last = len(batch.ids) - 1 - batch.ids[::-1].index(0)
            _, topic, _, _ = list(batch.variants)[batch.variant_indexes[last]]
            self.unconfirmed_sends.add(batch.ids.count(0), topic)


def encode_single(
    kind: Kind,
    destination: str,
    topic: str,
    number: int,
    cause: str,
    request_id: str,
    cluster: str,
    timeout: float,
    headers: dict[str, str],
) -> bytes:
    """Return the envelope of a request or a response that is sent alone; raises TooLarge, UsageError."""
    envelope = Envelope(
        kind,
        (number,) if number else (),
        "",
        destination,
        topic,
        cluster=cluster,
        budget=timeout,
        causes=(cause,) if cause else (),
        request_ids=(request_id,) if request_id else (),
        headers=(headers,) if headers else (),
    )
    return codec.encode_envelope(envelope)


def _retained_size(envelope: Envelope, item: bytes) -> int:
    """Return the approximate memory that a retained event takes: its body and its headers."""
    return len(item) + decoded_size(envelope.headers)


def _checked_text_size(topic: str, *names: str) -> int:
    """Return the encoded size of these names; raises if they cannot be put into an envelope."""
    try:
        size = len("".join(names).encode())
    except UnicodeEncodeError as error:
        invalid = next(name for name in names if error.object[error.start] in name)
        raise UsageError(f"{invalid!a} is not valid Unicode") from None
    if size > MAX_ENVELOPE_TEXT_BYTES:
        raise TooLarge(
            f"'{topic[:40]}': {size} bytes of names, at most {MAX_ENVELOPE_TEXT_BYTES} are allowed",
            "shorten the service, method, topic, cause or request id",
        )
    return size


def _max_encoded_size(text: str) -> int:
    """Return an upper bound of a text's size in UTF-8."""
    return len(text) if text.isascii() else 4 * len(text)


def _variant_overhead(batch: Batch, variant: ItemVariant) -> int:
    """Return the envelope bytes that a new variant adds. A topic with a priority of its own shares no batch."""
    if is_for_user(variant[1]) != is_for_user(batch.variant[1]):
        return MAX_ENVELOPE_TEXT_BYTES + 1
    size = 0
    for _, topic, cluster, _ in (variant,) if batch.variants else (batch.variant, variant):
        has_own_priority = topic.endswith(BULK_TOPIC_SUFFIXES) or is_urgent(topic)
        if has_own_priority or len(topic) > MAX_NAME_LENGTH:
            return MAX_ENVELOPE_TEXT_BYTES + 1  # No batch has room for this, so the caller starts a new one.
        # The 16 bytes allow for the variant's kind and timeout, and for MessagePack's type and length markers.
        size += 16 + _max_encoded_size(topic) + _max_encoded_size(cluster)
    return size
