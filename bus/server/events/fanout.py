"""Deliver events to subscribers, and track what each has missed.

Subscriptions are indexed by node (0 is this one) and topic. An event that does not fit into a subscriber's window is
dropped and counted. When there is room again, the subscriber gets the retained event of that source and topic,
and then the tallies of its subscriptions, which account for the events that are no longer retained.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    DISCONNECTED,
    MAX_NAME_LENGTH,
    MAX_SUBSCRIPTIONS,
    SUBSCRIBING,
    TALLY,
    Envelope,
    Kind,
    Pull,
    Role,
    Subscribe,
    Tally,
    matching_patterns,
    topic_matches,
)
from covey.bus.peers.endpoints import Endpoint, LocalClient, Output, broker_message
from covey.bus.peers.session import PEER_TIMEOUT_SECONDS
from covey.bus.segments.relay import read_if_shared
from covey.bus.transport.compression import compress
from covey.errors import Overloaded, TooLarge, UsageError

from .held import HeldEvents
from .retained import RetainedEvent, RetainedEvents
from .retained_shares import Key
from .tallies import Tallies

MAX_PEER_SUBSCRIPTIONS = 10_000
"""Subscriptions per peer, for all its clients together."""

MAX_MISSED = 10_000
"""Sources and topics tracked as missed per subscriber. Beyond this, the oldest gets no catch-up."""

MAX_EVENT_ENVELOPE_BYTES = codec.MAX_ENVELOPE_BYTES - 1024
"""Bytes in an event's envelope. A redelivery adds fields."""

CONFIRMATION_TRANSIT_SECONDS = 0.5
"""Seconds that a subscription's confirmation may have been in transit."""

MAX_CACHED_TOPICS = 10_000
"""Topics whose subscribers are cached."""


EVENT = Kind.EVENT


class Fanout:
    """Selects each event's subscribers.

    Invariants: 1. the indexes match the subscriptions; 2. retained events are counted exactly and bounded.
    """

    def __init__(self, counters: Counter[str], is_reserved_topic: Callable[[str], bool] = lambda topic: False) -> None:
        self.counters = counters
        self.on_local: Callable[[Envelope, Any], None] = lambda envelope, body: None
        """Called with each event that is published on this node."""
        self.retained = RetainedEvents(is_reserved_topic)
        self.remote_retained = RetainedEvents(is_reserved_topic)
        """The retained events of other nodes."""
        self.confirmed: dict[tuple[int, str], float] = {}  # When each remote subscription was confirmed.
        self.accepted: dict[tuple[int, str], float] = {}  # When `SUBSCRIBING` arrived, for the unconfirmed ones.
        # For formerly confirmed ones, the time from which events may be missing.
        self._gap_starts: dict[tuple[int, str], float] = {}
        self._unconfirmed_seconds: dict[tuple[int, str], int] = {}
        self._subscribers: dict[tuple[int, str], dict[Endpoint, None]] = {}
        self._wildcard_counts: dict[int, int] = {}  # By node. Without any, no pattern is looked up.
        self._cache: dict[tuple[int, str], tuple[Endpoint, ...]] = {}
        self.tallies = Tallies(self._subscribers)
        self.tallies_due: dict[Endpoint, None] = {}
        """The subscribers for `report_tallies`."""
        self.held: dict[Endpoint, HeldEvents] = {}
        """The events that wait for a pull, by the clients that have had `latest` subscriptions."""

    # --- subscriptions --------------------------------------------------------------------------------------

    def subscribe(self, endpoint: Endpoint, spec: Subscribe, limit: int = MAX_SUBSCRIPTIONS) -> bool:
        """Add a subscription, and return whether it is the first to that node and topic.

        Raises UsageError, Overloaded.
        """
        key = (spec.node, check_topic(spec.topic))
        if key in endpoint.subscriptions:
            return False
        if len(endpoint.subscriptions) >= limit:
            raise Overloaded(f"{limit} subscriptions are open already", "subscribe to `name.*`, or end some")
        endpoint.subscriptions.add(key)
        subscribers = self._subscribers.setdefault(key, {})
        subscribers[endpoint] = None
        if key[1].endswith("*"):
            self._wildcard_counts[key[0]] = self._wildcard_counts.get(key[0], 0) + 1
        self._cache.clear()
        return len(subscribers) == 1

    def unsubscribe(self, endpoint: Endpoint, spec: Subscribe) -> bool:
        """End a subscription, and return whether it was the last to that node and topic."""
        key = (spec.node, spec.topic)
        if key not in endpoint.subscriptions:
            return False
        endpoint.subscriptions.discard(key)
        endpoint.unreported.discard(key)
        subscribers = self._subscribers[key]
        del subscribers[endpoint]
        if key[1].endswith("*"):
            self._wildcard_counts[key[0]] -= 1
        self._cache.clear()
        for missed in [missed for missed in endpoint.missed if not self._is_subscribed(endpoint, missed[0], missed[2])]:
            del endpoint.missed[missed]
        if held := self.held.get(endpoint):
            held.drop_unsubscribed(partial(self._is_subscribed, endpoint))
        if subscribers:
            return False
        del self._subscribers[key]
        self.confirmed.pop(key, None)
        self.accepted.pop(key, None)
        self._gap_starts.pop(key, None)
        if key[0]:
            self.tallies.remove(key)
            self.remote_retained.drop_unsubscribed(key[0], self.subscribers)
        return True

    def remove_subscriber(self, endpoint: Endpoint) -> list[Subscribe]:
        """End all subscriptions of a closed connection, and return those that have no subscriber left."""
        specs = [Subscribe(topic, node) for node, topic in sorted(endpoint.subscriptions)]
        endpoint.missed.clear()
        self.tallies_due.pop(endpoint, None)
        self.held.pop(endpoint, None)
        return [spec for spec in specs if self.unsubscribe(endpoint, spec)]

    def set_latest(self, client: LocalClient, patterns: set[tuple[int, str]]) -> None:
        """Replace the set of a client's subscriptions whose events are held until it pulls them."""
        self.held.setdefault(client, HeldEvents(client)).patterns = patterns

    def subscriptions_to_repeat(self) -> list[tuple[int, str]]:
        """Return the unconfirmed remote subscriptions that are due for another attempt. Call this once a second.

        The intervals double. On a full line the confirmation waits behind events, and each attempt would have the
        retained events sent once more.
        """
        unconfirmed = [key for key in self.remote_subscriptions() if key not in self.confirmed]
        self._unconfirmed_seconds = {key: self._unconfirmed_seconds.get(key, 0) + 1 for key in unconfirmed}
        return [key for key, seconds in self._unconfirmed_seconds.items() if seconds.bit_count() == 1]

    def remote_subscriptions(self) -> list[tuple[int, str]]:
        """Return the remote subscriptions as (node, topic)."""
        return sorted(key for key in self._subscribers if key[0])

    def unconfirm(self, subscriptions: Iterable[tuple[int, str]], last_event_at: float = -math.inf) -> None:
        """Mark remote subscriptions as unconfirmed after their link has failed.

        The link may have been broken long before that was noticed, so anything published after the last event that it
        delivered may be lost. That event arrived at the monotonic time `last_event_at`, and may have been in transit
        for as long as a link may be silent. The gap starts then, but not before the subscription was confirmed.
        """
        for key in subscriptions:
            self.tallies.suspend(key)
            self._unconfirmed_seconds.pop(key, None)
            if accepted_at := self.accepted.pop(key, None):  # All of its events have waited behind the confirmation.
                self.mark_gap(*key, time.monotonic() - accepted_at + CONFIRMATION_TRANSIT_SECONDS)
            confirmed_at = self.confirmed.pop(key, None)
            if confirmed_at is not None:
                started_at = max(last_event_at - PEER_TIMEOUT_SECONDS, confirmed_at - CONFIRMATION_TRANSIT_SECONDS)
                self.mark_gap(*key, time.monotonic() - started_at)

    def mark_gap(self, node: int, topic: str, seconds: float) -> None:
        """Record that remote events of the last `seconds` may be missing."""
        key = (node, topic)
        self._gap_starts[key] = min(self._gap_starts.get(key, math.inf), time.monotonic() - seconds)

    def gap_seconds(self, node: int, topic: str) -> float:
        """Return for how many seconds remote events may have been missed, or 0 for a new subscription."""
        started_at = self._gap_starts.get((node, topic))
        return time.monotonic() - started_at if started_at else 0.0

    def accept(self, node: int, topic: str) -> list[Output]:
        """Record that `node` has accepted a subscription to `topic`, and return notices for the local subscribers.

        A node answers a subscription with a confirmation (`SUBSCRIBED`), which must wait behind earlier events on a
        congested link. The node then sends an acceptance (`SUBSCRIBING`) ahead, to say that a confirmation will follow.
        """
        key = (node, topic)
        if key in self.confirmed or key not in self._subscribers:
            return []
        self.accepted.setdefault(key, time.monotonic())
        return [output for endpoint in self._subscribers[key] for output in make_acceptance(endpoint, node, topic)]

    def confirm(self, node: int, topic: str) -> None:
        """Record a remote subscription's confirmation."""
        self.confirmed[node, topic] = time.monotonic()
        self.accepted.pop((node, topic), None)
        self._gap_starts.pop((node, topic), None)

    def subscribers(self, node: int, topic: str) -> tuple[Endpoint, ...]:
        """Return a topic's subscribers, each once."""
        key = (node, topic)
        subscribers = self._cache.get(key)
        if subscribers is None:
            if len(self._cache) >= MAX_CACHED_TOPICS:
                self._cache.clear()
            merged: dict[Endpoint, None] = {}
            for pattern in matching_patterns(topic) if self._wildcard_counts.get(node) else (topic,):
                merged |= self._subscribers.get((node, pattern), {})
            subscribers = self._cache[key] = tuple(merged)
        return subscribers

    def exact_subscribers(self, node: int, topic: str) -> tuple[Endpoint, ...]:
        """Return the subscribers with exactly this pattern."""
        return tuple(self._subscribers.get((node, topic), ()))

    # --- events ---------------------------------------------------------------------------------------------

    def publish(self, node: int, envelope: Envelope, body: Any) -> list[Output]:
        """Retain an event and return its deliveries."""
        topic = envelope.topic
        key = (node, envelope.source, topic)
        retained = self.remote_retained if node else self.retained
        frame = _encode_event_envelope(envelope)
        size = len(frame) + len(body)
        # The source has published to a previous broker, so subscribers may have missed those events.
        predates_broker = envelope.sequence > 1 and not node and retained.is_new_source(key, envelope.run)
        event = retained.retain(key, envelope, body, size)
        self.tallies.count(node, envelope)
        outputs: list[Output] = []
        if not node:
            self.on_local(envelope, body)
        peer_frames: tuple[bytes, Any] | None = None
        for endpoint in (
            self.subscribers(node, topic) if not envelope.destination else self._addressed_subscribers(node, envelope)
        ):
            lost = endpoint.missed.pop(key, 0) if endpoint.missed else 0
            if self.held and (held := self.held.get(endpoint)) and held.hold(node, envelope, body, size):
                outputs += held.serve_waiting(topic)
                continue
            if predates_broker:
                lost += event.missed_since(endpoint.missing_since) - (0 if envelope.welcome else envelope.count - 1)
            window = endpoint.window
            if endpoint.missed and any(source == envelope.source for _, source, _ in endpoint.missed):
                self.record_drop(
                    endpoint, node, envelope, lost
                )  # It must not overtake this publisher's earlier events.
            elif lost:
                output = self._make_output(
                    endpoint, copy_event_envelope(envelope, lost=min(lost + envelope.lost, codec.MAX_COUNTER)), body
                )
                if output:
                    outputs.append(output)
                else:
                    self.record_drop(endpoint, node, envelope, lost)
            elif window is None:
                peer_frames = peer_frames or _compress_for_peer(envelope, frame, body)
                outputs.append(Output(endpoint.connection, EVENT, *peer_frames, topic))
            elif window.try_add(EVENT, size):
                outputs.append(Output(endpoint.connection, EVENT, frame, body, "", not envelope.welcome))
            else:
                self.record_drop(endpoint, node, envelope)
        if outputs:
            self.counters["events_delivered"] += envelope.count * len(outputs)
        return outputs

    def show_to_programs(self, envelope: Envelope, body: Any) -> list[Output]:
        """Return an event's deliveries to the local subscribers that are no components. It is not retained."""
        clients = [each for each in self.subscribers(0, envelope.topic) if isinstance(each, LocalClient)]
        outputs = [self._make_output(client, envelope, body) for client in clients if client.role < Role.COMPONENT]
        return [output for output in outputs if output]

    def pull(self, client: LocalClient, pull: Pull) -> tuple[list[Output], str]:
        """Return the held event that a reader asks for, if there is one, and the `turn` for the echo."""
        held = self.held.get(client)
        if held is None:
            return [], pull.turn
        pull = held.assign_turn(pull)
        return self._count_pulled(held.pull(pull)), pull.turn

    def _count_pulled(self, outputs: list[Output]) -> list[Output]:
        self.counters["events_delivered"] += len(outputs)
        return outputs

    def record_drop(self, endpoint: Endpoint, node: int, envelope: Envelope, earlier_losses: int = 0) -> None:
        """Record a dropped event. `earlier_losses` is the number of earlier losses that were already counted."""
        endpoint.dropped += envelope.count
        self.counters["events_dropped"] += envelope.count
        self._record_missed(endpoint, node, envelope, earlier_losses + envelope.lost + envelope.count)

    def record_unsent(self, endpoint: Endpoint, node: int, envelope: Envelope) -> None:
        """Record an event that was routed, but that its link has refused."""
        if envelope.welcome:
            # It stands for one event, which is tried again. Whatever was dropped before it has been counted already.
            self._record_missed(endpoint, node, envelope, envelope.lost + 1)
        else:
            self.counters["events_delivered"] -= envelope.count
            self.record_drop(endpoint, node, envelope)

    def _record_missed(self, endpoint: Endpoint, node: int, envelope: Envelope, count: int) -> None:
        key = (node, envelope.source, envelope.topic)
        endpoint.missed[key] = min(endpoint.missed.pop(key, 0) + count, codec.MAX_COUNTER)
        if len(endpoint.missed) > MAX_MISSED:
            del endpoint.missed[next(iter(endpoint.missed))]
        if TALLY in endpoint.accepts:
            patterns = {(node, pattern) for pattern in matching_patterns(envelope.topic)}
            endpoint.unreported |= patterns & endpoint.subscriptions

    def initial_events(self, endpoint: Endpoint, spec: Subscribe) -> list[Output]:
        """Return the retained events for a new subscription. Those that do not fit are sent later."""
        outputs: list[Output] = []
        endpoint.missing_since = min(endpoint.missing_since, spec.gap_start(time.time()))
        # `lost` excludes the retained event itself, whereas `_redeliver` and `missed` include it.
        for key, lost in self.retained.initial_events(spec):
            if endpoint.missed or not self._redeliver(endpoint, key, outputs, lost + 1, spec.reader):
                endpoint.missed.setdefault(key, lost + 1 if lost else 0)
        self._schedule_tally(endpoint, (0, spec.topic))
        return outputs

    def catch_up(self, endpoint: Endpoint) -> list[Output]:
        """Return as much of a subscriber's catch-up as fits into its window."""
        outputs: list[Output] = []
        if endpoint.missed and self._retained_event(next(iter(endpoint.missed))) is None:
            self._reassign_evicted(endpoint)
        while endpoint.missed:
            key = next(iter(endpoint.missed))
            if not self._redeliver(endpoint, key, outputs, endpoint.missed[key]):
                break
            del endpoint.missed[key]
        if held := self.held.get(endpoint):
            outputs += self._count_pulled(held.serve_waiting())
        if endpoint.unreported:
            self.tallies_due[endpoint] = None
        return outputs

    def report_tallies(self) -> list[Output]:
        """Return the tallies that are due. All events that were routed must have been sent, or recorded as dropped."""
        outputs: list[Output] = []
        due, self.tallies_due = self.tallies_due, {}
        for endpoint in due:
            reports = [self.tallies.report(key, len(endpoint.missed)) for key in sorted(endpoint.unreported)]
            tallies = [tally for tally in reports if tally]
            # On a full line, a message with several tallies would make each subscription wait for the others' events.
            groups = [tallies] if isinstance(endpoint, LocalClient) else [[tally] for tally in tallies]
            envelope = Envelope(Kind.CONTROL, topic=TALLY)
            messages = [broker_message(endpoint, envelope, codec.encode(group)) for group in groups if group]
            outputs += chain.from_iterable(messages)
            if all(messages) and not endpoint.missed:
                endpoint.unreported.clear()
        return outputs

    def relay_tally(self, node: int, tally: Tally) -> None:
        """Apply another node's tally, and schedule it for the local subscribers."""
        key = (node, tally.topic)
        if key in self.confirmed:
            self.tallies.update(key, tally)
            for endpoint in self._subscribers[key]:
                self._schedule_tally(endpoint, key)

    def check_invariants(self, endpoints: Iterable[Endpoint]) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        subscriptions = {(key, endpoint) for endpoint in endpoints for key in endpoint.subscriptions}
        assert subscriptions == {
            (key, endpoint) for key, subscribers in self._subscribers.items() for endpoint in subscribers
        }
        assert all(self._subscribers.values())
        for node, count in self._wildcard_counts.items():
            assert count == sum(key[0] == node and key[1].endswith("*") for key, _ in subscriptions)
        for (node, topic), cached in self._cache.items():
            expected = {
                endpoint for (number, name), endpoint in subscriptions if number == node and topic_matches(name, topic)
            }
            assert set(cached) == expected and len(cached) == len(expected)
        assert self.confirmed.keys() <= self._subscribers.keys()
        self.retained.check_invariants()
        self.remote_retained.check_invariants()

    # --- helpers --------------------------------------------------------------------------------------------

    def _schedule_tally(self, endpoint: Endpoint, key: tuple[int, str]) -> None:
        if TALLY in endpoint.accepts:
            endpoint.unreported.add(key)
            self.tallies_due[endpoint] = None

    def _retained_event(self, key: Key) -> RetainedEvent | None:
        return (self.remote_retained if key[0] else self.retained).events.get(key)

    def _reassign_evicted(self, endpoint: Endpoint) -> None:
        """Count a subscriber's missed events that were evicted towards the latest of their topic that was not."""
        latest = {(key[0], key[2]): key for key in endpoint.missed if self._retained_event(key)}
        for key in [key for key in endpoint.missed if self._retained_event(key) is None]:
            count = endpoint.missed.pop(key)
            if count and (heir := latest.get((key[0], key[2]))):
                endpoint.missed[heir] = min(max(endpoint.missed[heir], 1) + count, codec.MAX_COUNTER)

    def _redeliver(self, endpoint: Endpoint, key: Key, outputs: list[Output], lost: int, reader: str = "") -> bool:
        """Redeliver a retained event, the last of `lost` missed ones. Return False if it does not fit."""
        event = self._retained_event(key)
        if event is None:
            return True  # It was evicted. The tally reveals the gap.
        envelope = copy_event_envelope(event.envelope, welcome=True, lost=max(lost - 1, 0), destination=reader)
        if self.retained.is_disconnected(key):
            envelope = msgspec.structs.replace(envelope, key=DISCONNECTED)
        output = self._make_output(endpoint, envelope, event.body)
        if output is None:
            return False
        outputs.append(output)
        self.counters["events_told_again"] += 1
        return True

    def _addressed_subscribers(self, node: int, envelope: Envelope) -> list[Endpoint]:
        """Return the one subscriber that an event is addressed to, if it is still subscribed."""
        subscribers = self.subscribers(node, envelope.topic)
        return [
            endpoint
            for endpoint in subscribers
            if isinstance(endpoint, LocalClient) and endpoint.source == envelope.destination
        ]

    @staticmethod
    def _make_output(endpoint: Endpoint, envelope: Envelope, body: Any) -> Output | None:
        """Return an event for one subscriber, or None if its window is full."""
        frame = codec.encode_envelope(envelope)
        if endpoint.window is None:
            return Output(endpoint.connection, EVENT, *_compress_for_peer(envelope, frame, body), envelope.topic)
        return (
            Output(endpoint.connection, EVENT, frame, body)
            if endpoint.window.try_add(EVENT, len(frame) + len(body))
            else None
        )

    @staticmethod
    def _is_subscribed(endpoint: Endpoint, node: int, topic: str) -> bool:
        return any((node, pattern) in endpoint.subscriptions for pattern in matching_patterns(topic))


def make_acceptance(endpoint: Endpoint, node: int, topic: str) -> list[Output]:
    """Return the message `SUBSCRIBING`, which tells a subscriber that `node` has accepted its subscription.

    A subscriber that has not asked for this message gets none, and waits for `SUBSCRIBED`.
    """
    if SUBSCRIBING not in endpoint.accepts:
        return []
    return broker_message(endpoint, Envelope(Kind.CONTROL, topic=SUBSCRIBING), codec.encode(Subscribe(topic, node)))


def _encode_event_envelope(envelope: Envelope) -> bytes:
    """Return the frame of a new event; raises TooLarge."""
    frame = codec.encode_envelope(envelope)
    if len(frame) > MAX_EVENT_ENVELOPE_BYTES:
        limit = f"at most {MAX_EVENT_ENVELOPE_BYTES} are allowed"
        raise TooLarge(f"'{envelope.topic}': an event's envelope of {len(frame)} bytes, {limit}")
    return frame


def _compress_for_peer(envelope: Envelope, frame: bytes, body: Any) -> tuple[bytes, Any]:
    """Return an event's envelope frame and body for another node, compressed if that makes it smaller."""
    body = read_if_shared(body)
    if not envelope.compressed:
        body, is_compressed = compress(body)
        if is_compressed:
            frame = codec.encode_envelope(
                copy_event_envelope(envelope, compressed=True, lost=envelope.lost, destination=envelope.destination)
            )
    return frame, body


def check_topic(topic: str) -> str:
    """Return a topic that can be subscribed to; raises UsageError."""
    if not topic or len(topic) > MAX_NAME_LENGTH or "*" in (topic.removesuffix(".*") if topic != "*" else ""):
        raise UsageError(f"cannot subscribe to '{topic[:40]}'", "a topic is a name, or `name.*` for all below it")
    return topic


def copy_event_envelope(
    envelope: Envelope, *, welcome: bool = False, compressed: bool = False, lost: int = 0, destination: str = ""
) -> Envelope:
    """Return a copy of an event's envelope for redelivery or compression.

    `welcome` marks the event as a retained one. That flag and `compressed` stay set if the original has them.
    `lost` is the number of events that the subscriber has just missed, and `destination` restricts the event to one
    client. These two always replace the original's values.
    """
    return Envelope(
        envelope.kind,
        (),
        envelope.source,
        destination,
        envelope.topic,
        envelope.count,
        envelope.cluster,
        envelope.role,
        envelope.uid,
        envelope.budget,
        envelope.sequence,
        envelope.compressed or compressed,
        envelope.welcome or welcome,
        envelope.causes,
        envelope.request_ids,
        envelope.key,
        lost,
        run=envelope.run,
        earlier=envelope.earlier,
        at=envelope.at,
        headers=envelope.headers,
    )
