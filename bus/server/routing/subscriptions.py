"""The protocol of subscriptions: between a client and its broker, and between that broker and the publishing node.

The `Fanout` knows who has subscribed to what. A *remote* subscription is one to the events of another node. The broker
makes it once for all its clients, over its own link to that node, and renews it whenever that link has been down.

A node that is rejoining does not know the grants, so it can neither deliver events under a grant nor tell that it
must not. It *pauses* such a subscription, whether open or new: it renews it later as a client does after a
reconnection, which reveals the losses.
"""

import math
import time
from collections import Counter, deque
from collections.abc import Collection, Container, Iterable
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    MAX_NAME_LENGTH,
    MAX_SUBSCRIPTIONS,
    PULL,
    SUBSCRIBE,
    SUBSCRIBED,
    TALLY,
    UNSUBSCRIBE,
    Envelope,
    Kind,
    PeerSubscribe,
    Pull,
    Subscribe,
    Subscribed,
    Tally,
)
from covey.bus.peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    LinkKey,
    LocalClient,
    Output,
    broker_message,
    count_malformed,
)
from covey.bus.peers.session import PEER_TIMEOUT_SECONDS
from covey.bus.server.events.fanout import MAX_PEER_SUBSCRIPTIONS, Fanout, check_topic, make_acceptance
from covey.bus.server.grants import Grants
from covey.bus.transport.traffic import service_of
from covey.errors import CoveyError, Malformed, UnknownNode, UsageError, WrongCluster

from .directory import Directory

PAUSE_MARGIN_SECONDS = 0.001
"""How far a paused subscription looks back. `Subscribe.since` must be positive, or the subscription counts as new."""

MAX_LATEST_LIST_BYTES = MAX_SUBSCRIPTIONS * (4 * MAX_NAME_LENGTH + 100)
"""The size of a `LATEST` message that lists the most subscriptions, with the longest topics."""

_subscribe_decoder = msgspec.msgpack.Decoder(Subscribe)
_confirmation_decoder = msgspec.msgpack.Decoder(Subscribed)
_tallies_decoder = msgspec.msgpack.Decoder(list[Tally])
_latest_decoder = msgspec.msgpack.Decoder(list[Subscribe])
_pull_decoder = msgspec.msgpack.Decoder(Pull)


class _SubscriptionRequest(msgspec.Struct):
    """A `Subscribe` in which the node may be a name."""

    topic: str
    node: int | str | None = None
    since: float = 0.0
    reader: str = ""
    sent_at: float | msgspec.UnsetType = msgspec.UNSET
    clock: float = 0.0


def _make_confirmation(endpoint: Endpoint, confirmation: Subscribe) -> list[Output]:
    return broker_message(endpoint, Envelope(Kind.CONTROL, topic=SUBSCRIBED), msgspec.msgpack.encode(confirmation))


def _is_waiting_for(endpoint: Endpoint, confirmation: Subscribed) -> bool:
    """Whether a confirmation has a lookback for this client."""
    is_reader = isinstance(endpoint, LocalClient) and endpoint.source == confirmation.reader
    return is_reader and TALLY in endpoint.accepts and confirmation.lookback is not None


class Subscriptions:
    """Makes, confirms, renews and ends subscriptions."""

    def __init__(self, counters: Counter[str], directory: Directory, fanout: Fanout, grants: Grants) -> None:
        self._grants = grants
        self._counters = counters
        self._directory = directory
        self._fanout = fanout
        self._open_links: set[LinkKey] = set()
        self._last_event_at: dict[LinkKey, float] = {}
        # The monotonic times of the last sweeps. An event is dated by the oldest, since it may have waited in a socket
        # while this process was paused.
        self._swept_at = deque([time.monotonic()], maxlen=3)
        # Subscriptions that arrived before this node had its number.
        self._deferred_subscriptions: list[tuple[InboundPeer, Envelope, Any]] = []

    def link_up(self, key: LinkKey) -> list[Output]:
        """Renew the subscriptions of a link that has connected."""
        if isinstance(key, str):
            return []
        self._open_links.add(key)
        subscriptions = self._subscriptions_on(key)
        self._fanout.unconfirm(subscriptions, self._last_event_at.pop(key, -math.inf))
        return [output for node, topic in subscriptions for output in self._renew_subscription(node, topic)]

    def link_down(self, key: LinkKey) -> None:
        """Note that the subscriptions of a broken link may miss events."""
        self._open_links.discard(key)
        self._fanout.unconfirm(self._subscriptions_on(key), self._last_event_at.pop(key, -math.inf))

    def link_closed(self, key: LinkKey) -> None:
        """Forget a link that was closed for being idle."""
        self._open_links.discard(key)

    def required_links(self) -> set[LinkKey]:
        """Return the links that must stay open because they carry subscriptions."""
        return {
            self._link_for(node, topic)
            for node, topic in self._fanout.remote_subscriptions()
            if node in self._directory.peers
        }

    def note_event(self, key: LinkKey) -> None:
        """Note that an event has arrived on a link, so that a later gap begins no earlier."""
        self._last_event_at[key] = self._swept_at[0]

    def sweep(self) -> list[Output]:
        """Repeat the subscriptions that other nodes have not confirmed. Call this once a second."""
        self._swept_at.append(time.monotonic())
        outputs: list[Output] = []
        for node, topic in self._fanout.subscriptions_to_repeat():
            if self._link_for(node, topic) in self._open_links:
                outputs += self._renew_subscription(node, topic)
        return outputs

    def remove_endpoint(self, endpoint: Endpoint) -> list[Output]:
        """End the subscriptions of a closed connection, also on the nodes where no other client here has them."""
        outputs: list[Output] = []
        for spec in self._fanout.remove_subscriber(endpoint):
            if self._link_for(spec.node, spec.topic) in self._open_links:
                outputs += self._send_to_link(UNSUBSCRIBE, spec.node, Subscribe(spec.topic))
        return outputs

    def follow_permissions(self, client: LocalClient) -> list[Output]:
        """Pause or end the subscriptions that a client's role and grant no longer cover, and renew the paused ones."""
        outputs: list[Output] = []
        for node, topic in sorted(client.subscriptions):
            if self._grants.subscription_refusal(client, topic):
                outputs += self._unsubscribe(client, node, topic)
                # The client may know this node by its number, and then expects that in an error.
                for alias in {node, node or self._directory.node.number}:
                    client.paused[alias, topic] = Subscribe(topic, alias, PAUSE_MARGIN_SECONDS, sent_at=time.time())
        paused, client.paused = client.paused, {}
        envelope = Envelope(Kind.CONTROL, topic=SUBSCRIBE)
        for spec in paused.values():
            outputs += self.handle_subscription(client, envelope, codec.encode(spec))
        return outputs

    # --- changes of the cluster -----------------------------------------------------------------------------

    def list_links(self) -> dict[tuple[int, str], LinkKey]:
        """Return the link of each remote subscription, for `move` after a change of the peers."""
        return {key: self._link_for(*key) for key in self._fanout.remote_subscriptions()}

    def move(self, previous_links: dict[tuple[int, str], LinkKey]) -> list[Output]:
        """Move each remote subscription whose link has changed to its new link."""
        outputs: list[Output] = []
        for (node, topic), old_link in previous_links.items():
            new_link = self._link_for(node, topic)
            if new_link != old_link and node in self._directory.peers:
                self._fanout.unconfirm([(node, topic)], self._last_event_at.get(old_link, -math.inf))
                outputs += (
                    self._send_to_link(UNSUBSCRIBE, node, Subscribe(topic), old_link)
                    if old_link in self._open_links
                    else []
                )
                outputs += self._renew_subscription(node, topic) if new_link in self._open_links else []
        return outputs

    def end_on_nodes(self, undefined: Container[int]) -> list[Output]:
        """End the subscriptions to nodes that have been undefined."""
        outputs: list[Output] = []
        for number, topic in self._fanout.remote_subscriptions():
            if number in undefined:
                outputs += self._end_subscription(number, topic, self._directory.unknown_node_error(number))
        return outputs

    def follow_identity(self, clients: Iterable[LocalClient], peers: Collection[InboundPeer]) -> list[Output]:
        """Adapt the subscriptions to this node's new number or cluster."""
        outputs: list[Output] = []
        for peer in peers:
            if self._directory.is_foreign(peer):
                # The link stays open, so the peer would otherwise go on relying on its subscriptions.
                for _, topic in sorted(peer.subscriptions):
                    outputs += self._make_foreign_rejection(peer, topic)
                self._fanout.remove_subscriber(peer)
        deferred, self._deferred_subscriptions = self._deferred_subscriptions, []
        for endpoint, envelope, body in deferred:
            if not endpoint.is_closed and not self._directory.is_foreign(endpoint):
                outputs += self.handle_subscription(endpoint, envelope, body)
        return outputs + self._localize_subscriptions(clients)

    def _localize_subscriptions(self, clients: Iterable[LocalClient]) -> list[Output]:
        """Turn subscriptions to this node by number, made before it knew its number, into local ones."""
        outputs: list[Output] = []
        for client in clients:
            for key in [key for key in client.subscriptions if key[0] and key[0] == self._directory.node.number]:
                since = self._fanout.gap_seconds(*key)
                self._fanout.unsubscribe(client, Subscribe(key[1], key[0]))
                self._fanout.subscribe(client, Subscribe(key[1]))
                outputs += self._confirm_local(client, Subscribe(key[1], key[0], since))
        return outputs

    # --- messages from subscribers --------------------------------------------------------------------------

    def handle_subscription(self, endpoint: LocalClient | InboundPeer, envelope: Envelope, body: Any) -> list[Output]:
        """Apply a SUBSCRIBE or an UNSUBSCRIBE, and pass it on if it concerns the events of another node.

        Node 0 stands for this node. Peers can subscribe only to events that are published here.
        """
        if isinstance(endpoint, InboundPeer) and not self._directory.node.number:
            # The peer repeats an unconfirmed subscription.
            if len(self._deferred_subscriptions) < MAX_PEER_SUBSCRIPTIONS:
                # Events would carry node number 0, which the peer rejects.
                self._deferred_subscriptions.append((endpoint, envelope, body))
            return []
        try:
            spec = self._decode_subscription(body)
        except CoveyError as error:
            is_answered = isinstance(endpoint, LocalClient) and envelope.topic == SUBSCRIBE
            return self._reject_subscription(endpoint, envelope, error) if is_answered else []
        node = 0 if spec.node == self._directory.node.number or isinstance(endpoint, InboundPeer) else spec.node
        # Only a peer's broker may name a reader, which is the one of its clients that needs the retained events.
        if spec.reader and (isinstance(endpoint, LocalClient) or len(spec.reader) > MAX_NAME_LENGTH):
            spec = msgspec.structs.replace(spec, reader="")
        normalized = Subscribe(spec.topic, node)
        if envelope.topic == UNSUBSCRIBE:
            return self._unsubscribe(endpoint, node, spec.topic)
        is_repeat = (node, spec.topic) in endpoint.subscriptions and not spec.reader
        try:
            if isinstance(endpoint, LocalClient) and not self._admit(endpoint, spec):
                return []
            # An unconfigured broker knows no peers yet, so it accepts any node.
            if node and node not in self._directory.peers and self._directory.node.number:
                raise self._directory.unknown_node_error(node)
            is_first = self._fanout.subscribe(
                endpoint, normalized, MAX_PEER_SUBSCRIPTIONS if isinstance(endpoint, InboundPeer) else MAX_SUBSCRIPTIONS
            )
        except CoveyError as rejection:
            self._counters["subscribe_refused"] += 1
            rejection.details = {"topic": spec.topic[: 2 * MAX_NAME_LENGTH], "node": spec.node}
            return self._reject_subscription(endpoint, envelope, rejection)
        if node:
            return self._subscribe_remotely(endpoint, spec, is_first)
        outputs = self._confirm_local(endpoint, spec)
        if is_repeat and isinstance(endpoint, InboundPeer):  # The first confirmation has not arrived.
            outputs += make_acceptance(endpoint, 0, spec.topic)
        return outputs

    def handle_latest(self, client: LocalClient, body: Any) -> list[Output]:
        """Apply a client's list of the subscriptions that need only the newest events."""
        try:
            specs = _latest_decoder.decode(body[:MAX_LATEST_LIST_BYTES])
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return []
        patterns = {(self._normalize_node(spec.node), spec.topic) for spec in specs[:MAX_SUBSCRIPTIONS]}
        self._fanout.set_latest(client, patterns)
        return []

    def handle_pull(self, client: LocalClient, body: Any) -> list[Output]:
        """Return the held event that a reader asks for, and then the echo of its request."""
        try:
            pull = _pull_decoder.decode(body)
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return []
        node = None if pull.node is None else self._normalize_node(pull.node)
        outputs, turn = self._fanout.pull(client, msgspec.structs.replace(pull, node=node))
        echo = msgspec.structs.replace(pull, turn=turn)
        return outputs + broker_message(client, Envelope(Kind.CONTROL, topic=PULL), codec.encode(echo))

    def _normalize_node(self, node: int) -> int:
        return 0 if node == self._directory.node.number else node

    def _confirm_local(self, endpoint: Endpoint, spec: Subscribe) -> list[Output]:
        """Confirm a subscription to this node's events, and return its retained events after the confirmation."""
        local_spec = msgspec.structs.replace(spec, node=0)
        confirmation = Subscribe(spec.topic, spec.node)
        if TALLY in endpoint.accepts:
            tallies, has_gap = self._fanout.tallies, self._fanout.retained.has_gap(local_spec)
            tally = msgspec.structs.replace(tallies.begin(0, spec.topic), has_gap=has_gap)
            lookback = tallies.look_back(spec.topic, spec.gap_start(time.time())) if spec.since > 0 else None
            confirmation = Subscribed(spec.topic, spec.node, reader=spec.reader, tally=tally, lookback=lookback)
        return _make_confirmation(endpoint, confirmation) + self._fanout.initial_events(endpoint, local_spec)

    def _admit(self, client: LocalClient, spec: Subscribe) -> bool:
        """Return whether a subscription can begin now, or else pause it. Raises Denied, UsageError."""
        refusal = self._grants.subscription_refusal(client, check_topic(spec.topic))
        if refusal is None:
            return True
        has_room = len(client.paused) < 2 * MAX_SUBSCRIPTIONS  # A local one has two entries.
        if not (refusal.details.get("grants_unknown") and has_room):
            raise refusal
        since, sent_at = spec.since or PAUSE_MARGIN_SECONDS, spec.sent_at or time.time()
        client.paused.setdefault((spec.node, spec.topic), msgspec.structs.replace(spec, since=since, sent_at=sent_at))
        return False

    def _unsubscribe(self, endpoint: Endpoint, node: int, topic: str) -> list[Output]:
        """End a subscription, also on its node if no other client here has it."""
        if isinstance(endpoint, LocalClient):
            for alias in (node, node or self._directory.node.number):
                endpoint.paused.pop((alias, topic), None)
        was_last = self._fanout.unsubscribe(endpoint, Subscribe(topic, node))
        is_link_open = was_last and self._link_for(node, topic) in self._open_links
        return self._send_to_link(UNSUBSCRIBE, node, Subscribe(topic)) if is_link_open else []

    def _decode_subscription(self, body: Any) -> Subscribe:
        """Return a subscription with the number of its node; raises UsageError, UnknownNode."""
        try:
            request = msgspec.msgpack.decode(bytes(body), type=_SubscriptionRequest)
        except codec.DECODE_ERRORS as error:
            count_malformed(self._counters, "body")
            raise UsageError(f"invalid subscription: {error}") from None
        node = request.node or 0
        if isinstance(node, str):
            if node not in self._directory.node_numbers:
                self._counters["subscribe_refused"] += 1
                topic, node = request.topic[: 2 * MAX_NAME_LENGTH], node[:MAX_NAME_LENGTH]
                raise UnknownNode(f"unknown node '{node}'", "`covey node ls` lists the nodes", topic=topic, node=node)
            node = self._directory.node_numbers[node]
        # A peer's clock shows how long its request was in transit, unless the result proves that the clocks differ.
        is_clock_plausible = 0 <= time.time() - request.clock <= PEER_TIMEOUT_SECONDS
        sent_at = request.clock if is_clock_plausible else request.sent_at
        return Subscribe(request.topic, node, request.since, request.reader, sent_at)

    def _reject_subscription(self, endpoint: Endpoint, envelope: Envelope, error: CoveyError) -> list[Output]:
        error_envelope = Envelope(Kind.ERROR, envelope.ids, f"bus@{self._directory.node.number}", topic=SUBSCRIBE)
        return broker_message(endpoint, error_envelope, codec.encode_error(error))

    def _subscribe_remotely(self, endpoint: LocalClient | InboundPeer, spec: Subscribe, is_first: bool) -> list[Output]:
        """Forward a subscription to its node. `is_first` means that no other client here has it."""
        node, now = spec.node, time.time()
        since = now - spec.gap_start(now) if spec.since else 0.0
        if since and (node, spec.topic) not in self._fanout.confirmed:
            self._fanout.mark_gap(node, spec.topic, since)
        is_link_open = self._link_for(node, spec.topic) in self._open_links
        request = PeerSubscribe(spec.topic, since=since, clock=now)
        if is_first:  # If the link is down, `link_up` sends it.
            return self._send_to_link(SUBSCRIBE, node, request) if is_link_open else []
        if (node, spec.topic) in self._fanout.accepted:
            return make_acceptance(endpoint, node, spec.topic)
        if (node, spec.topic) not in self._fanout.confirmed:
            return []
        # Only the remote broker knows which sources have disconnected, so ask it for the retained events.
        request = msgspec.structs.replace(request, reader=endpoint.source if isinstance(endpoint, LocalClient) else "")
        self._fanout.tallies.suspend((node, spec.topic), requests=1)
        return self._confirm_remote(endpoint, node, spec.topic) + self._send_to_link(SUBSCRIBE, node, request)

    def reject_foreign_subscription(self, peer: InboundPeer, envelope: Envelope, body: Any) -> list[Output]:
        """Refuse the subscription of a peer that is in another cluster."""
        with suppress(*codec.DECODE_ERRORS):
            topic = _subscribe_decoder.decode(bytes(body)).topic[:MAX_NAME_LENGTH]
            return self._make_foreign_rejection(peer, topic, envelope.ids)
        return []

    def _make_foreign_rejection(self, peer: InboundPeer, topic: str, ids: tuple[int, ...] = ()) -> list[Output]:
        cluster_id = self._directory.node.cluster_id
        message = f"{self._directory.own_label} is in cluster {cluster_id} and rejects subscribers from others"
        error = WrongCluster(message, topic=topic)
        return broker_message(peer, Envelope(Kind.ERROR, ids, topic=SUBSCRIBE), codec.encode_error(error))

    def _confirm_remote(
        self, endpoint: Endpoint, node: int, topic: str, original: Subscribed | None = None
    ) -> list[Output]:
        """Confirm a subscription that another node has confirmed to this broker: with `original` now, or earlier."""
        if TALLY not in endpoint.accepts:
            return _make_confirmation(endpoint, Subscribe(topic, node))
        tally = self._fanout.tallies.begin(node, topic)
        if original is None:
            return _make_confirmation(endpoint, Subscribed(topic, node, tally=tally))
        tally = msgspec.structs.replace(tally, has_gap=original.tally.has_gap)
        confirmation = Subscribed(topic, node, tally=tally, lookback=original.lookback, clock=original.tally.at)
        return _make_confirmation(endpoint, confirmation)

    # --- messages from the nodes that publish ---------------------------------------------------------------

    def handle_remote_confirmation(self, node: int, body: Any) -> list[Output]:
        """Pass another node's confirmation of a subscription to the local subscribers."""
        try:
            confirmation = _confirmation_decoder.decode(bytes(body))
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return []
        topic, tally = confirmation.topic, confirmation.tally
        subscribers: Collection[Endpoint] = self._fanout.exact_subscribers(node, topic)
        if subscribers and (node, topic) not in self._fanout.confirmed:
            self._fanout.confirm(node, topic)
            self._fanout.tallies.follow((node, topic), tally)
        else:
            self._fanout.tallies.handle_confirmation((node, topic))
            # A client that has joined a confirmed subscription gets a second confirmation, for its lookback.
            subscribers = [each for each in subscribers if _is_waiting_for(each, confirmation)]
        outputs: list[Output] = []
        for endpoint in subscribers:
            outputs += self._confirm_remote(endpoint, node, topic, confirmation)
        return outputs

    def handle_remote_acceptance(self, node: int, body: Any) -> list[Output]:
        """Tell the local subscribers that `node` has accepted their subscription.

        The node sends this early notice, `SUBSCRIBING`, when its final `SUBSCRIBED` must wait on a congested link.
        """
        try:
            topic = _subscribe_decoder.decode(body).topic
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return []
        return self._fanout.accept(node, topic)

    def handle_remote_tallies(self, node: int, body: Any) -> None:
        """Pass on the counts of events from which subscribers detect losses."""
        try:
            tallies = _tallies_decoder.decode(body)
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return
        for tally in tallies:
            self._fanout.relay_tally(node, tally)

    def handle_remote_rejection(self, node: int, body: Any) -> list[Output]:
        """Pass another node's rejection of a subscription to the local subscribers."""
        try:
            error = codec.decode_error(body)
        except Malformed as malformed:
            count_malformed(self._counters, malformed)
            return []
        return self._end_subscription(node, str(error.details.get("topic", "")), error)

    def _end_subscription(self, node: int, topic: str, error: CoveyError) -> list[Output]:
        """End a subscription to another node, and send the error to its local subscribers."""
        error.details = {"topic": topic, "node": node}
        outputs: list[Output] = []
        for endpoint in self._fanout.exact_subscribers(node, topic):
            self._fanout.unsubscribe(endpoint, Subscribe(topic, node))
            outputs += broker_message(endpoint, Envelope(Kind.ERROR, topic=SUBSCRIBE), codec.encode_error(error))
        return outputs

    # --- links ----------------------------------------------------------------------------------------------

    def _send_to_link(self, topic: str, node: int, body: Subscribe, key: LinkKey | None = None) -> list[Output]:
        envelope = Envelope(Kind.CONTROL, topic=topic)
        link = self._link_for(node, body.topic) if key is None else key
        return broker_message(Endpoint(Connection("link", link)), envelope, msgspec.msgpack.encode(body))

    def _renew_subscription(self, node: int, topic: str) -> list[Output]:
        """Repeat a remote subscription, and ask for what it may have missed."""
        request = PeerSubscribe(topic, clock=time.time(), since=self._fanout.gap_seconds(node, topic))
        return self._send_to_link(SUBSCRIBE, node, request)

    def _link_for(self, node: int, topic: str) -> LinkKey:
        """Return the link that carries a remote topic's events, which is that of the topic's service."""
        return self._directory.link_for(node, service_of(topic))

    def _subscriptions_on(self, key: LinkKey) -> list[tuple[int, str]]:
        return [
            subscription for subscription in self._fanout.remote_subscriptions() if self._link_for(*subscription) == key
        ]
