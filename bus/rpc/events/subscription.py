"""Subscriptions as async iterators.

The broker sends the retained event of each source and topic when a subscription starts, and again after a loss.
Each subscription's queue is bounded in events and bytes; on overflow, the last event of each source and topic is kept
and delivered after the rest. Losses are counted when a message arrives, and events are decoded when they are read.
"""

import asyncio
import logging
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, repeat
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.headers import decoded_size
from covey.bus.messages import (
    ALL_NODES,
    BACKLOG,
    LATEST,
    MAX_NAME_LENGTH,
    PULL,
    RESOLVE,
    SUBSCRIBE,
    SUBSCRIBED,
    SUBSCRIBING,
    TALLY,
    UNSUBSCRIBE,
    Envelope,
    Pull,
    Resolve,
    Subscribe,
    Subscribed,
    Tally,
    topic_matches,
)
from covey.bus.rpc.header_context import NO_HEADERS, FrozenHeaders
from covey.bus.rpc.middleware import Message, Middleware, Wrapping
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.values import models, unset_fields
from covey.bus.values.arrays.packing import unpack_extension
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import CoveyError, Malformed, Timeout, UnknownNode, UsageError, WrongCluster

from .losses import NodeLosses
from .retained_order import RetainedOrder

log = logging.getLogger(__name__)


MAX_QUEUED_EVENTS = 10_000
"""Maximum number of queued events per subscription."""

MAX_QUEUED_BYTES = 48 * 1024 * 1024
"""Maximum queued bytes per subscription. It is less than a segment, so a full queue leaves the publisher some slots."""

READ_AHEAD_EVENTS, READ_AHEAD_BYTES = 500, 256 * 1024
"""The amounts after which `take_arrived` decodes no further message."""

MAX_SOURCES = 20_000
"""Sequence numbers tracked per subscription. The next gap of an evicted source and topic goes undetected."""

CONFIRM_TIMEOUT_SECONDS = 5.0
"""Seconds a broker may take to confirm a subscription."""

PEERS_CONFIRM_SECONDS = 2.0
"""Seconds for which a subscription to all nodes waits for the other nodes, some of which may be down."""

ABSENT_PEER_RETRY_SECONDS = 10.0
"""Seconds until a subscription to all nodes tries again to cover a node that is in another cluster."""

FOREIGN_WILDCARDS = frozenset({">", "#", "+"})
"""The wildcards of NATS, AMQP and MQTT, which are ordinary characters here."""

UNIX_EPOCH = datetime.fromtimestamp(0, UTC)

_USUAL_FIELDS = (repeat(0), repeat(""), repeat(False), repeat(NO_HEADERS))
"""The defaults of an event's `missed`, `cause`, `welcome` and `headers`."""

_CONTAINERS = frozenset({dict, list})
"""The types of bodies that can hold a model."""

_any_decoder = msgspec.msgpack.Decoder(ext_hook=unpack_extension)
_list_decoder = msgspec.msgpack.Decoder(list[Any], ext_hook=unpack_extension)


class Event(msgspec.Struct, frozen=True, gc=False):
    """An event. `missed` counts the events of its publisher and topic that were lost just before it.

    It also counts those of publishers that have disconnected, if none of their events is left to report them.
    `Subscription.missed` is the total, with the losses that no event follows.

    `welcome` marks a retained event, published before the subscription began. `headers` are the publisher's claim,
    which nothing has verified. `at` is `published_at` in Unix microseconds. `encoded_body` is empty unless the body
    may have a model with unset fields, which only its encoding tells, or the subscription `keeps_encoding`.
    """

    topic: str
    body: Any
    source: str
    sequence: int
    missed: int = 0
    cause: str = ""
    welcome: bool = False
    headers: Mapping[str, str] = NO_HEADERS
    at: int = 0
    encoded_body: bytes = b""

    @property
    def published_at(self) -> datetime:
        """When the event was published, in UTC by its node's clock. A retained or late event keeps that time."""
        return UNIX_EPOCH + timedelta(microseconds=self.at)

    def body_as[T](self, annotation: type[T]) -> T:
        """Return the body as a type such as `int`, `list[str]` or a model; raises Malformed if it does not fit."""
        body = models.convert(self.body, annotation, f"the body of '{self.topic}'")
        unset_fields.restore(body, self.encoded_body)
        return body

    @property
    def node(self) -> int:
        """The number of the node that it was published on."""
        return int(self.source.rpartition("@")[2])


def wildcard_hint(pattern: str) -> str:
    """Return a hint if a pattern seems to use the wildcards of another system, or else an empty string."""
    segments = pattern.replace("/", ".").split(".")
    for position, segment in enumerate(segments):
        if segment in FOREIGN_WILDCARDS:
            suggestion = ".".join([*segments[:position], "*"])
            return f"'{segment}' is not a wildcard, so '{pattern}' matches only itself; did you mean '{suggestion}'?"
    return ""


class QueuedMessage(msgspec.Struct, gc=False):
    """A queued message. `missed` counts the events of its source and topic that were lost just before it."""

    envelope: Envelope
    body: bytes | memoryview
    size: int  # Of the body and the headers.
    missed: int
    is_retained: bool

    @property
    def count(self) -> int:
        """The number of events to deliver. Of a retained batch, that is only the last."""
        return 1 if self.envelope.welcome else self.envelope.count


class _Position(msgspec.Struct, gc=False):
    """The last event of a source and topic: its publisher's run, its number including earlier runs, its time, and the
    epoch of the tally when it last arrived."""

    run: int
    sequence: int
    at: int
    epoch: int

    def gap_before(self, envelope: Envelope) -> int | None:
        """Return the number of events between this one and a message, or None if the message is a repeat."""
        first_sequence = envelope.sequence + envelope.count - 1 if envelope.welcome else envelope.sequence
        gap = envelope.earlier + first_sequence - self.sequence - 1
        if envelope.run != self.run:  # The publisher has started a new run, which counts from 1.
            # `earlier` gives the exact gap, unless it is below the position: then the broker has forgotten events of
            # earlier runs, and only a lower bound is known.
            return max(gap, 0) if envelope.earlier >= self.sequence else max(envelope.lost, first_sequence - 1)
        if gap >= 0:
            return gap
        if envelope.welcome and first_sequence:
            return None  # It was sent for another subscription of this client, or after a reconnection.
        return envelope.lost


class Subscription:
    """An async iterator over events. It ends with `aclose`, the end of an `async with` block, or garbage collection.

    Each event that is published after the subscription began is delivered, or counted in `missed`. It begins with the
    call of `subscribe`, or, in `async with`, at the latest when the block is entered. With `latest=True`, an
    event that is skipped for a newer one is not counted.
    """

    def __init__(self, receiver: Receiver) -> None:
        self.topic = receiver.spec.topic
        self._receiver = receiver
        weakref.finalize(self, receiver.close_soon, asyncio.get_running_loop()).atexit = False

    @property
    def middleware(self) -> tuple[Middleware, ...]:
        """The middleware that sees each event as it is read."""
        return self._receiver.middleware

    @middleware.setter
    def middleware(self, middleware: tuple[Middleware, ...]) -> None:
        self._receiver.middleware = middleware

    @property
    def keeps_encoding(self) -> bool:
        """Set this for every event to have its `encoded_body`, which alone tells what was sent as a secret."""
        return self._receiver.keeps_encoding

    @keeps_encoding.setter
    def keeps_encoding(self, value: bool) -> None:
        self._receiver.keeps_encoding = value

    def skip_decoding(self) -> None:
        """Give each event only its `encoded_body`, which is not validated, and None as its `body`."""
        self._receiver.keeps_encoding = True
        self._receiver.decodes_bodies = False

    @property
    def missed(self) -> int:
        """The number of events that this subscription has lost so far, on any topic."""
        return self._receiver.missed

    @property
    def backlog(self) -> int:
        """The number of events that have arrived and wait to be read."""
        return self._receiver.backlog

    @property
    def missed_is_exact(self) -> bool:
        """False once `missed` is only an estimate, as after a restart of the publishers' broker."""
        return self._receiver.missed_is_exact

    async def ready(self) -> None:
        """Wait until the broker confirms the subscription; raises Timeout or the broker's error."""
        await self._receiver.ready()

    async def aclose(self) -> None:
        """Unsubscribe and end the iteration."""
        self._receiver.close()

    async def __aenter__(self) -> Subscription:
        await self._receiver.enter()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __aiter__(self) -> Subscription:
        return self

    async def __anext__(self) -> Event:
        for event in self._receiver._events:
            return event
        return await self._receiver.read_next_message()

    async def get(self, timeout: DurationLike | None = None) -> Event:
        """Return the next event; raises Timeout after `timeout` seconds, and StopAsyncIteration at the end."""
        timeout = None if timeout is None else to_seconds(timeout)
        try:
            async with asyncio.timeout(timeout):
                return await anext(self)
        except TimeoutError:
            if event := await self._receiver.read_after_timeout():
                return event
            raise Timeout(f"no event within {timeout:g} s") from None


class Receiver:
    """The queue and the state of a subscription. The client refers only to this, so a `Subscription` can be dropped."""

    is_latest = False
    """Whether the reader wants only the newest event of each topic: see `latest.py`."""

    def __init__(self, owner: Subscriptions, spec: Subscribe) -> None:
        self.spec = spec
        self.middleware: tuple[Middleware, ...] = ()
        self.keeps_encoding = False
        self.decodes_bodies = True
        self.peers: set[int] | None = None
        """For a subscription to all nodes, the nodes that it covers besides the local one."""
        self._unconfirmed_peers: set[int] = set()
        self._peers_confirmed = asyncio.Event()
        self._order = RetainedOrder()
        self._awaits_retained = False  # Whether the first read must wait for the retained events of several nodes.
        self._owner = owner
        self._events: Iterator[Event] = iter(())  # The events of the current message, built lazily.
        self._unchecked: deque[Event] = deque()  # With middleware, they wait here instead.
        self._queue: deque[QueuedMessage] = deque()
        # The last message of each source and topic that did not fit into the queue.
        self._overflow: dict[tuple[str, str], QueuedMessage] = {}
        # The losses that the next message of a source and topic reports: the next to arrive, and the next to be read.
        self._dropped: dict[tuple[str, str], int] = {}
        self._undelivered: dict[tuple[str, str], int] = {}
        self._discarded = 0  # The total of both kinds.
        self.losses: defaultdict[str, NodeLosses] = defaultdict(partial(NodeLosses, time.time()))
        """The losses before the queue, by the number of the node, which is empty for the local one."""
        self._queued_events = self._queued_bytes = 0
        self._readable = asyncio.Event()
        self._confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # The run and sequence number that arrived last, by source and topic.
        self._positions: dict[tuple[str, str], _Position] = {}
        # The positions of publishers that may come back under another name, by topic and run.
        self._positions_by_run: dict[tuple[str, int], _Position] = {}
        self._is_entering = False
        self._closed = False
        self._error: CoveyError | None = None
        self.started_at = asyncio.get_running_loop().time()
        self.missing_since = float("inf")
        """The time from which events may be missing that no broker has redelivered yet."""

    @property
    def missed(self) -> int:
        """The number of events that this subscription has lost so far, on any topic."""
        # The blocking client reads this from another thread, so the values are copied first.
        return self._discarded + sum(losses.total for losses in list(self.losses.values()))

    @property
    def backlog(self) -> int:
        """The number of events that have arrived and wait to be read."""
        return self._queued_events

    @property
    def missed_is_exact(self) -> bool:
        """False once `missed` is only an estimate, as after a restart of the publishers' broker."""
        return all(losses.is_exact for losses in list(self.losses.values()))

    async def ready(self) -> None:
        """Wait until the broker confirms the subscription; raises Timeout or the broker's error."""
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_SECONDS):
                await asyncio.shield(self._confirmed)
        except TimeoutError:
            message = f"the broker did not confirm the subscription within {CONFIRM_TIMEOUT_SECONDS:g} s"
            raise Timeout(message, "this node or the publishing one may be offline; see `covey node ls`") from None
        if self._unconfirmed_peers:  # A node that confirms later also reports what was published meanwhile.
            await wait_for_event(self._peers_confirmed, until=self.started_at + PEERS_CONFIRM_SECONDS)
        # Another node may have rejected the subscription after the local broker confirmed it.
        if self._error and self.peers is not None:
            raise self._error

    def close(self) -> None:
        """Unsubscribe and end the iteration."""
        if not self._closed:
            self._end()
            self._owner.remove(self)

    def close_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Have the loop call `close`. The garbage collector calls this, on any thread and at any point."""
        if not self._closed:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(self.close)

    async def enter(self) -> None:
        """Wait like `ready`, and close if that fails."""
        self._is_entering = True
        try:
            await self.ready()
        except BaseException:
            self.close()
            raise
        self._is_entering = False

    async def read_next_message(self) -> Event:
        """Return the next event, once those of the current message have been read."""
        if self._is_starting:
            await self._wait_for_start()
        while True:
            while self._unchecked or self._queue or self._overflow:
                if self._unchecked:
                    if accepted := await self._pass_middleware():
                        return accepted
                    continue
                self._decode_next_message()
                for event in self._events:
                    return event
            if self._error:
                raise self._error
            if self._closed:
                raise StopAsyncIteration
            self._readable.clear()
            await self._readable.wait()

    @property
    def _is_starting(self) -> bool:
        return self._awaits_retained or not self._confirmed.done()

    async def _wait_for_start(self) -> None:
        """Wait for the confirmation, and for the retained events of all covered nodes."""
        if not self._confirmed.done() and not self._closed:
            await self.ready()
        if self._awaits_retained:
            deadline = self.started_at + PEERS_CONFIRM_SECONDS
            if asyncio.get_running_loop().time() < deadline:  # Even an expired wait would outlast a timeout of 0.
                await wait_for_event(self._order.is_complete, until=deadline)
            self._sort_retained()

    async def read_after_timeout(self) -> Event | None:
        """Return an event that was published before a read reached its timeout. Only a `latest` read leaves one."""
        return None

    def _handle_echo(self, pull: Pull) -> None:
        """Handle the broker's echo of a pull, which only a `latest` subscription sends."""

    def _note_reconnection(self) -> None:
        """Note that the subscription has been renewed on a new connection."""

    def _sort_retained(self) -> None:
        """Move the retained events to the front of the queue, oldest first, and leave out the outdated ones."""
        self._awaits_retained = False
        for key in [key for key, message in self._overflow.items() if message.is_retained]:
            self._enqueue(self._overflow.pop(key))
        retained = [message for message in self._queue if message.is_retained]
        retained.sort(key=lambda message: self._order.published_at(message.envelope))
        self._queue = deque(message for message in self._queue if not message.is_retained)
        for message in reversed(retained):
            if self._order.is_outdated(message.envelope):
                self._queued_events -= message.envelope.count
                self._queued_bytes -= message.size
            else:
                self._queue.appendleft(message)

    def _cover_all_nodes(self) -> None:
        self.peers = set()
        self._order.expect(0)
        self._awaits_retained = True

    def _add_peer(self, node: int) -> None:
        """Cover one more node."""
        assert self.peers is not None
        self.peers.add(node)
        self._unconfirmed_peers.add(node)
        self._order.expect(node)

    def _stop_waiting_for(self, node: int) -> None:
        """Note that another node has confirmed this subscription, or never will."""
        self._unconfirmed_peers.discard(node)
        if not self._unconfirmed_peers:
            self._peers_confirmed.set()

    def _deliver(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Queue a message. If the queue is full, keep only the latest message of its source and topic."""
        message = self._record_arrival(envelope, body)
        if message is None:
            return
        if self.peers is not None:
            if message.is_retained and self._order.is_outdated(envelope):
                return
            self._order.record(envelope)
        key = (envelope.source, envelope.topic)
        superseded = self._overflow.pop(key, None)
        if superseded is not None:
            self._drop(key, superseded)
        if self._dropped and (dropped := self._dropped.pop(key, 0)):
            message.missed += dropped
            message.is_retained = False
        while self._overflow and self._has_capacity(next(iter(self._overflow.values())).envelope.count, 0):
            self._enqueue(self._overflow.pop(next(iter(self._overflow))))
        # A message must not overtake one in the overflow.
        if self._overflow or not self._has_capacity(envelope.count, message.size):
            self._overflow[key] = message
            while len(self._overflow) > MAX_QUEUED_EVENTS or (
                self._queued_bytes + message.size > 2 * MAX_QUEUED_BYTES and len(self._overflow) > 1
            ):
                oldest = next(iter(self._overflow))
                self._drop(oldest, self._overflow.pop(oldest))
        else:
            self._enqueue(message)
        self._queued_bytes += message.size
        self._readable.set()

    def _record_arrival(self, envelope: Envelope, body: bytes | memoryview) -> QueuedMessage | None:
        """Advance the position of a message's source and topic, and count the gap. Return None for a repeat."""
        source = self._owner.canonical_source(envelope.source)
        node = source.partition("@")[2]
        losses = self.losses[node]
        key = (source, envelope.topic)
        position = self._positions.pop(key, None)  # It returns at the end, so an active source is not evicted.
        if position is None or position.run != envelope.run:
            position = self._positions_by_run.pop((envelope.topic, envelope.run), position)
        if len(self._positions) >= MAX_SOURCES:
            self._forget_oldest_position()
        # A retained event that is newer than the subscription is merely late, like any other that follows an outage.
        is_retained = envelope.welcome and position is None and envelope.at <= losses.began_at
        if position is None:
            missed = 0 if is_retained else losses.gap_before_first(envelope)
        elif (gap := position.gap_before(envelope)) is not None:
            missed = gap
        else:
            self._positions[key] = _Position(position.run, position.sequence, position.at, losses.epoch)
            return None
        losses.record_arrival(envelope, missed, position.epoch if position else None)
        last_sequence = envelope.earlier + envelope.sequence + envelope.count - 1
        self._positions[key] = _Position(envelope.run, last_sequence, envelope.at, losses.epoch)
        return QueuedMessage(envelope, body, len(body) + decoded_size(envelope.headers), missed, is_retained)

    def _forget_oldest_position(self) -> None:
        """Make room for a position. If the forgotten event is sent again, it must not pass for a new one."""
        source, topic = next(iter(self._positions))
        losses = self.losses[source.partition("@")[2]]
        losses.began_at = max(losses.began_at, self._positions.pop((source, topic)).at)

    def _has_capacity(self, count: int, size: int) -> bool:
        return not self._queue or (
            self._queued_events + count <= MAX_QUEUED_EVENTS and self._queued_bytes + size <= MAX_QUEUED_BYTES
        )

    def _enqueue(self, message: QueuedMessage) -> None:
        self._queue.append(message)
        self._queued_events += message.envelope.count

    def _drop(self, key: tuple[str, str], message: QueuedMessage) -> None:
        self._queued_bytes -= message.size
        self._discarded += message.count
        self._owner.count_losses(dropped=message.count)
        _add_bounded(self._dropped, key, message.count + message.missed)

    def _note_restart(self, node: str) -> None:
        """Remember a node's publishers by their runs, because a broker that has lost its state renames its clients."""
        self._remember_runs(key for key in self._positions if key[0].partition("@")[2] == node)

    def _note_move(self) -> None:
        """Know all publishers only by their runs, because the nodes of another cluster have other numbers."""
        self._remember_runs(self._positions)
        self._positions.clear()

    def _remember_runs(self, keys: Iterable[tuple[str, str]]) -> None:
        # A run that was renamed before has several positions, of which the last counts.
        for source, topic in sorted(keys, key=lambda key: self._positions[key].sequence):
            position = self._positions[source, topic]
            if position.run:  # Unnumbered events do not identify their publisher.
                self._positions_by_run[topic, position.run] = position
        for oldest in list(self._positions_by_run)[:-MAX_SOURCES]:
            del self._positions_by_run[oldest]

    def _confirm(self, error: CoveyError | None = None) -> None:
        """Handle the broker's confirmation or rejection."""
        self.missing_since = float("inf")
        if self._confirmed.done():
            if error:  # A restarted broker has rejected the renewed subscription.
                self._error = error
                self._end()
            return
        if error:
            self._error = error
            self._confirmed.set_exception(error)
            self._confirmed.exception()  # This marks the exception as retrieved, since there may be no waiter.
            self._end()
        else:
            self._confirmed.set_result(None)

    def _end(self, error: CoveyError | None = None) -> None:
        """End the iteration, which raises `error` after the queued events."""
        self._error = self._error or error
        self._closed = True
        self._order.is_complete.set()
        self._readable.set()

    def _decode_next_message(self) -> None:
        """Decode the next message from the queue, or else from the overflow."""
        if self._queue:
            message = self._queue.popleft()
            self._queued_events -= message.envelope.count
            count = message.count
        else:
            message = self._overflow.pop(next(iter(self._overflow)))
            # Of a batch in the overflow only the last event is delivered, so the others count as lost.
            count = 1
            self._discarded += message.count - 1
            self._owner.count_losses(dropped=message.count - 1)
        self._queued_bytes -= message.size
        envelope = message.envelope
        missed = message.missed + message.count - count
        if self._undelivered:
            missed += self._undelivered.pop((envelope.source, envelope.topic), 0)
        try:
            self._decode(message, count, missed)
        except Malformed as error:
            log.warning("dropped %d events of %s: %s", envelope.count, envelope.topic, error)
            self._discarded += count
            self._owner.count_losses(undecodable=envelope.count)
            _add_bounded(self._undelivered, (envelope.source, envelope.topic), missed + count)
        if self.middleware:
            self._unchecked.extend(self._events)

    async def _pass_middleware(self) -> Event | None:
        """Run the incoming middleware on the next event, and return the event with the resulting headers.

        If a middleware raises, count the event as missed and return None. The middleware exits before the reader gets
        the event, because there is no way to know when the reader has finished with an event.
        """
        event = self._unchecked.popleft()
        key = (event.source, event.topic)
        missed = event.missed + self._undelivered.pop(key, 0)
        message = Message("event", event.topic, dict(event.headers), event.body, event.source, welcome=event.welcome)
        try:
            async with Wrapping(self.middleware, "incoming", message):
                return msgspec.structs.replace(event, missed=missed, headers=FrozenHeaders(message.headers))
        except asyncio.CancelledError:  # A reader that gives up, as `get` does at its timeout, must not lose the event.
            self._unchecked.appendleft(msgspec.structs.replace(event, missed=missed))
            raise
        except CoveyError as error:
            # Only the first discarded event is a warning, so that a publisher cannot fill the log.
            level = logging.INFO if self._discarded else logging.WARNING
            log.log(level, "dropped an event of %s: %s", event.topic, error)
            self._discarded += 1
            # The next event of this source and topic reports the loss in its `missed`.
            _add_bounded(self._undelivered, key, missed + 1)
            return None

    def _decode(self, message: QueuedMessage, wanted: int, missed: int) -> None:
        """Make the last `wanted` events of a message the next to be read; raises Malformed."""
        envelope = message.envelope
        data, count = codec.unpack_body(message.body, envelope.compressed), envelope.count
        bodies = _decode_bodies(data, count) if self.decodes_bodies else [None] * count
        source, topic, skipped = envelope.source, envelope.topic, count - wanted
        first_sequence = envelope.sequence + skipped
        if skipped:
            bodies = bodies[skipped:]
        is_retained = message.is_retained and not missed
        if missed:
            self._owner.count_losses(missed=missed)
        has_marks = not _CONTAINERS.isdisjoint(map(type, bodies)) and unset_fields.may_have_marks(data)
        items = codec.split_items(data, count) if has_marks or self.keeps_encoding else ()
        # In the usual case every optional field has its default, so the events are built lazily without a loop.
        if not (envelope.causes or envelope.headers or missed or is_retained or items):
            sequences = range(first_sequence, first_sequence + len(bodies))
            self._events = map(
                Event, repeat(topic), bodies, repeat(source), sequences, *_USUAL_FIELDS, repeat(envelope.at)
            )
            return
        self._events = iter(
            [
                Event(
                    topic,
                    body,
                    source,
                    first_sequence + index,
                    0 if index else missed,
                    envelope.cause(skipped + index),
                    is_retained,
                    FrozenHeaders(envelope.item_headers(skipped + index)) if envelope.headers else NO_HEADERS,
                    envelope.at,
                    bytes(items[skipped + index]) if items else b"",
                )
                for index, body in enumerate(bodies)
            ]
        )


def take_arrived(subscription: Subscription) -> list[Event]:
    """Return some of the next events without waiting. With middleware there are none: it sees each as it is read."""
    receiver = subscription._receiver
    events = list(receiver._events)
    bytes_to_leave = receiver._queued_bytes - READ_AHEAD_BYTES
    while receiver._queue and not receiver.middleware:
        has_enough = len(events) >= READ_AHEAD_EVENTS or receiver._queued_bytes <= bytes_to_leave
        if has_enough or receiver._queue[0].envelope.compressed:  # A small compressed message may decode to a lot.
            break
        receiver._decode_next_message()
        events += receiver._events
    return events


def _add_bounded(counts: dict[tuple[str, str], int], key: tuple[str, str], count: int) -> None:
    if len(counts) >= MAX_SOURCES:
        del counts[next(iter(counts))]
    counts[key] = counts.get(key, 0) + count


def _with_gap(spec: Subscribe, missing_since: float) -> Subscribe:
    """Return a subscription that also asks for what was missed since a loop time."""
    sent_at = time.time()  # This is read first, so that a pause between the two clocks can only widen the gap.
    return msgspec.structs.replace(spec, since=asyncio.get_running_loop().time() - missing_since, sent_at=sent_at)


class Subscriptions:
    """The subscriptions of one client. `send_control` sends to the broker, and `on_loss` is called for each gap."""

    def __init__(self, send_control: Callable[[str, bytes], None], on_loss: Callable[[], None] = lambda: None) -> None:
        self._send_control = send_control
        self._on_loss = on_loss
        self._by_spec: dict[Subscribe, list[Receiver]] = {}
        self._unresolved: dict[Receiver, str] = {}  # The name of the node that each is waiting for.
        self._local_node = 0
        self._cluster_id = ""
        self.can_pull = False
        """Whether the broker holds events for `latest` subscriptions. One of 0.10.0 sends them all."""
        self._declared_latest: set[Subscribe] = set()
        self._latest: weakref.WeakSet[Receiver] = weakref.WeakSet()
        self._peers_retry: asyncio.TimerHandle | None = None
        self.loss_totals = (0, 0, 0)
        """Totals of events dropped on overflow, events reported as missed, and undecodable events or responses."""
        self._subscriber_cache: dict[tuple[str, str], tuple[Receiver, ...]] = {}  # By topic and source.

    def count_losses(self, dropped: int = 0, missed: int = 0, undecodable: int = 0) -> None:
        """Count events that a subscriber did not get."""
        pairs = zip(self.loss_totals, (dropped, missed, undecodable), strict=True)
        self.loss_totals = tuple(min(old + new, codec.MAX_COUNTER) for old, new in pairs)  # type: ignore[assignment]
        if missed or undecodable:  # Dropped events alone are reported with the next acknowledgement.
            self._on_loss()

    def add(self, topic: str, node: int | str = 0, receiver_type: type[Receiver] = Receiver) -> Subscription:
        """Return a subscription to `name` exactly, or with `name.*` to all topics that begin with `name.`."""
        subscription = receiver_type(self, Subscribe(topic))
        if subscription.is_latest:
            self._latest.add(subscription)
        if len(topic) > MAX_NAME_LENGTH:
            # The broker's rejection would shorten the pattern, and so match no subscription here.
            hint = f"a topic has at most {MAX_NAME_LENGTH} characters"
            subscription._confirm(UsageError(f"cannot subscribe to '{topic[:40]}'", hint))
        elif isinstance(node, int) or node.isdecimal():
            self._start(subscription, int(node))
        else:
            self._send_control(RESOLVE, codec.encode_item(Resolve(node)))
            self._unresolved[subscription] = node
        return Subscription(subscription)

    def handle_control(self, topic: str, body: bytes | memoryview) -> None:
        """Handle the broker's control message, if it is about subscriptions."""
        if topic == RESOLVE:
            self.handle_resolved(msgspec.msgpack.decode(body, type=Resolve))
        elif topic == SUBSCRIBED:
            self.handle_confirmation(msgspec.msgpack.decode(body, type=Subscribed))
        elif topic == SUBSCRIBING:
            self.confirm(msgspec.msgpack.decode(body, type=Subscribe))
        elif topic == TALLY:
            self.handle_tallies(msgspec.msgpack.decode(body, type=list[Tally]))
        elif topic == BACKLOG:
            self._report_backlogs()
        elif topic == PULL:
            pull = msgspec.msgpack.decode(body, type=Pull)
            for subscription in self._latest:
                subscription._handle_echo(pull)

    def send_pull(self, pull: Pull) -> None:
        """Ask the broker for an event that it holds."""
        self._send_control(PULL, codec.encode(pull))

    def _declare_latest(self) -> None:
        """Tell the broker of a change of the subscriptions that have only `latest` readers."""
        if not (self.can_pull and (self._latest or self._declared_latest)):
            return
        latest, others = set(), set()
        for spec, subscriptions in self._by_spec.items():
            normalized = Subscribe(spec.topic, 0 if spec.node == self._local_node else spec.node)
            if all(subscription.is_latest for subscription in subscriptions):
                latest.add(normalized)
            else:
                others.add(normalized)
        if latest - others != self._declared_latest:
            self._declared_latest = latest - others
            self._send_control(LATEST, codec.encode(list(self._declared_latest)))

    def handle_resolved(self, node: Resolve) -> None:
        """Start the subscriptions that were waiting for a node's number, and update those to all nodes."""
        for subscription in [subscription for subscription, name in self._unresolved.items() if name == node.name]:
            del self._unresolved[subscription]
            if node.number is not None:
                self._start(subscription, node.number)
            elif node.peers is not msgspec.UNSET:
                subscription._cover_all_nodes()
                self._start(subscription, 0)
            else:
                subscription._confirm(UnknownNode(f"unknown node '{node.name}'", "`covey node ls` lists the nodes"))
        if node.peers is not msgspec.UNSET:
            for subscription in self._iterate():
                self._set_peers(subscription, set(node.peers))

    def _start(self, subscription: Receiver, node: int) -> None:
        subscription.spec = Subscribe(subscription.spec.topic, node)
        self._attach(subscription, subscription.spec)

    def _set_peers(self, subscription: Receiver, peers: set[int]) -> None:
        """Make a subscription to all nodes cover these."""
        if subscription.peers is None:
            return
        for node in subscription.peers - peers:
            self._remove_peer(subscription, node)
        for node in sorted(peers - subscription.peers):
            subscription._add_peer(node)
            self._attach(subscription, Subscribe(subscription.spec.topic, node))

    def _remove_peer(self, subscription: Receiver, node: int) -> None:
        assert subscription.peers is not None
        subscription.peers.remove(node)
        subscription._stop_waiting_for(node)
        subscription._order.stop_expecting(node)
        self._detach(subscription, Subscribe(subscription.spec.topic, node))

    def _retry_peers_later(self) -> None:
        """A node that is in another cluster stays defined here, so the broker does not report its return."""
        if self._peers_retry is None:
            self._peers_retry = asyncio.get_running_loop().call_later(ABSENT_PEER_RETRY_SECONDS, self._retry_peers)

    def _retry_peers(self) -> None:
        self._peers_retry = None
        if any(subscription.peers is not None for subscription in self._iterate()):
            self._send_control(RESOLVE, codec.encode_item(Resolve(ALL_NODES)))

    def _attach(self, subscription: Receiver, spec: Subscribe) -> None:
        body = codec.encode_item(_with_gap(spec, subscription.started_at))
        self._by_spec.setdefault(spec, []).append(subscription)
        self._subscriber_cache.clear()
        self._declare_latest()
        self._send_control(SUBSCRIBE, body)

    def _detach(self, subscription: Receiver, spec: Subscribe) -> None:
        """Stop delivering one node's events to a subscription, and unsubscribe if it was the last of its kind."""
        siblings = self._by_spec.get(spec, [])
        if subscription not in siblings:
            return
        siblings.remove(subscription)
        self._subscriber_cache.clear()
        if not siblings:
            del self._by_spec[spec]
            local = (0, self._local_node)  # To the broker, these are one subscription.
            if not (spec.node in local and any(Subscribe(spec.topic, node) in self._by_spec for node in local)):
                self._send_control(UNSUBSCRIBE, msgspec.msgpack.encode(spec))
        self._declare_latest()

    def remove(self, subscription: Receiver) -> None:
        """Remove a subscription."""
        self._unresolved.pop(subscription, None)
        self._set_peers(subscription, set())
        self._detach(subscription, subscription.spec)

    def resubscribe(self, since: float) -> None:
        """Resubscribe on a new connection, `since` seconds after the last message on the previous one."""
        now = asyncio.get_running_loop().time()
        self._declared_latest = set()
        self._declare_latest()
        for subscription in self._iterate():
            subscription._note_reconnection()
        names = set(self._unresolved.values())
        if any(subscription.peers is not None for subscription in self._iterate()):
            names.add(ALL_NODES)
        for spec, subscriptions in self._by_spec.items():
            # A remote subscription looks back to its start, because the old broker's knowledge of the link is gone.
            missing_since = min(subscription.started_at for subscription in subscriptions)
            if spec.node in (0, self._local_node):
                for subscription in subscriptions:
                    gap_start = max(subscription.started_at, now - since)
                    subscription.missing_since = min(subscription.missing_since, gap_start)
                missing_since = min(subscription.missing_since for subscription in subscriptions)
            self._send_control(SUBSCRIBE, codec.encode(_with_gap(spec, missing_since)))
        for name in sorted(names):
            self._send_control(RESOLVE, codec.encode(Resolve(name)))

    def configure(self, local_node: int, cluster_id: str = "") -> None:
        """Set this node's number and cluster."""
        if local_node != self._local_node:
            self._local_node = local_node
            self._subscriber_cache.clear()
        if cluster_id and cluster_id != self._cluster_id:  # A restarted broker has no cluster id at first.
            for subscription in self._iterate() if self._cluster_id else ():
                subscription._note_move()
            self._cluster_id = cluster_id

    def close(self, error: CoveyError | None = None) -> None:
        """End all subscriptions."""
        for subscription in (*self._iterate(), *self._unresolved):
            subscription._end(error)
        self._unresolved.clear()
        self._by_spec.clear()
        self._subscriber_cache.clear()

    def reject_all(self, error: CoveyError) -> None:
        """End all subscriptions with an error, also those that wait for their confirmation."""
        for subscription in (*self._iterate(), *self._unresolved):
            subscription._confirm(error)
        self.close(error)

    def handle_confirmation(self, confirmation: Subscribed) -> None:
        """Start to count a subscription's losses from the broker's tally, and confirm it."""
        spec = Subscribe(confirmation.topic, confirmation.node)
        now, node = asyncio.get_running_loop().time(), self._node_key(spec.node)
        for subscription in self._by_spec.get(spec, ()):
            age = 0.0 if subscription._is_entering else now - subscription.started_at
            if confirmation.clock:
                subscription._order.compare_clock(spec.node, confirmation.clock)
            losses = subscription.losses[node]
            previous_epoch = losses.epoch
            if losses.confirm(confirmation, age):
                self._send_control(SUBSCRIBE, codec.encode(_with_gap(spec, subscription.started_at)))
            if previous_epoch not in (0, losses.epoch):
                subscription._note_restart(node)
        self.confirm(spec)

    def handle_tallies(self, tallies: list[Tally]) -> None:
        """Count the events that the broker has counted, but that have not arrived."""
        for tally in tallies:
            for node in {tally.node, tally.node or self._local_node}:
                for subscription in self._by_spec.get(Subscribe(tally.topic, node), ()):
                    subscription.losses[self._node_key(node)].compare(tally)
                    subscription._order.stop_expecting(node)

    def _report_backlogs(self) -> None:
        totals: dict[str, tuple[int, int, bool]] = {}
        for subscription in self._iterate():
            queued, lost, is_exact = totals.get(subscription.spec.topic, (0, 0, True))
            is_exact &= subscription.missed_is_exact
            totals[subscription.spec.topic] = queued + subscription.backlog, lost + subscription.missed, is_exact
        self._send_control(BACKLOG, codec.encode(totals))

    def _node_key(self, node: int) -> str:
        return "" if node in (0, self._local_node) else str(node)

    def confirm(self, spec: Subscribe, error: CoveyError | None = None) -> None:
        """Handle the broker's confirmation or rejection of a subscription."""
        subscriptions = list(self._by_spec.get(spec, ()))
        if error and self._by_spec.pop(spec, None):
            self._subscriber_cache.clear()
        for subscription in subscriptions:
            is_peer = spec != subscription.spec
            if is_peer and isinstance(error, UnknownNode | WrongCluster):  # The node has left the cluster.
                self._remove_peer(subscription, spec.node)
                self._retry_peers_later()
            elif is_peer and not error:
                subscription._stop_waiting_for(spec.node)
            else:
                subscription._confirm(error)
                if error:
                    self.remove(subscription)

    def deliver(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Pass a message of events to the matching subscriptions."""
        key = (envelope.topic, envelope.source)
        subscribers = self._subscriber_cache.get(key)
        if subscribers is None:
            if len(self._subscriber_cache) >= MAX_SOURCES:
                self._subscriber_cache.clear()
            subscribers = self._subscriber_cache[key] = self._find_subscribers(*key)
        for subscription in subscribers:
            subscription._deliver(envelope, body)

    def _iterate(self) -> Iterator[Receiver]:
        return iter(dict.fromkeys(chain.from_iterable(self._by_spec.values())))

    def canonical_source(self, source: str) -> str:
        """Return a source without this node's number, because a restarted broker has no number at first."""
        name, _, number = source.rpartition("@")
        return name if number in ("0", str(self._local_node)) else source

    def _find_subscribers(self, topic: str, source: str) -> tuple[Receiver, ...]:
        number = source.rpartition("@")[2]
        # Events published before the node had a number are local too.
        is_local = number in ("0", str(self._local_node))
        matching = (
            subscriptions
            for spec, subscriptions in self._by_spec.items()
            if topic_matches(spec.topic, topic)
            and (is_local if spec.node in (0, self._local_node) else number == str(spec.node))
        )
        return tuple(dict.fromkeys(chain.from_iterable(matching)))


def _decode_bodies(data: bytes | memoryview, count: int) -> list[Any]:
    """Return the bodies of the `count` events of a message; raises Malformed."""
    try:
        bodies = [_any_decoder.decode(data)] if count == 1 else _list_decoder.decode(data)
    except codec.DECODE_ERRORS as error:
        raise Malformed(f"a body that does not decode: {error}") from None
    if len(bodies) != count:
        raise Malformed(f"a batch of {len(bodies)} events, its envelope says {count}")
    return bodies
