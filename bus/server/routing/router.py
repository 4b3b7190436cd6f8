"""The broker's routing logic, independent of sockets.

Requests and responses go through the `Exchange`, events through the `Fanout`. Each method takes an input and returns
the messages to send, with flow control applied. Invalid envelopes are counted and dropped. A message from a peer is
never forwarded to another peer, so there are no routing loops.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from ....errors import CoveyError, Denied, Malformed, TooLarge, UnknownNode, UsageError, WrongCluster, not_run
from ... import codec
from ...headers import check_received_headers
from ...messages import (
    ALL_NODES,
    BACKLOG,
    CANCEL,
    CLIENT_TOPIC,
    COUNTERS_TOPIC,
    FEATURES,
    GOODBYE,
    HELLO,
    HELLO_WANTED,
    INVITE,
    MAX_NAME_LENGTH,
    MAX_SUBSCRIPTIONS,
    PASS,
    READ,
    RESOLVE,
    SUBSCRIBE,
    SUBSCRIBED,
    SUBSCRIBING,
    TALLY,
    UNSUBSCRIBE,
    WELCOME,
    Envelope,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    Resolve,
    Role,
    Subscribe,
    Subscribed,
    Tally,
    Welcome,
)
from ...peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    LinkKey,
    LocalClient,
    Output,
    add_to_counter,
    broker_message,
    count_malformed,
    node_of,
)
from ...transport.traffic import service_of
from ..events.fanout import MAX_PEER_SUBSCRIPTIONS, Fanout, make_acceptance
from ..grants import Grants
from . import suspension
from .early_lookups import EarlyLookups
from .locator import SEARCH_SECONDS
from .names import Names, check_names
from .requests import MAX_IN_FLIGHT, Exchange

TRAFFIC_COUNTERS = frozenset({"requests", "replies", "events", "events_delivered", "events_told_again"})
"""Counters of normal traffic, in items."""

NO_SUBSCRIBER = "no subscriber"

MAX_OWN_TOPICS = 10_000
"""Topics whose events the broker numbers, mostly replayed ones. The least recently used one begins a new run."""

MAX_BACKLOGS_BYTES = 2 * MAX_SUBSCRIPTIONS * MAX_NAME_LENGTH

REQUEST, REPLY, ERROR, EVENT, CONTROL = Kind  # Looking up an enum member costs as much as a function call.
_subscribe_decoder = msgspec.msgpack.Decoder(Subscribed)
_tallies_decoder = msgspec.msgpack.Decoder(list[Tally])
_backlogs_decoder = msgspec.msgpack.Decoder(dict[str, tuple[int, int, bool]])


class _SubscriptionRequest(msgspec.Struct):
    """A `Subscribe` in which the node may be a name."""

    topic: str
    node: int | str | None = None
    since: float = 0.0
    reader: str = ""
    sent_at: float | msgspec.UnsetType = msgspec.UNSET


class Router:
    """Route messages between clients and peers.

    Invariants: 1. a response reaches only the caller, and only from the callee; 2. both ends of a pending request are
    connected; 3. a service has at most one provider unless it is shared; 4. nothing from a peer goes to another peer,
    and peers send requests only over their own links; 5. each end's count of pending requests is exact.
    """

    def __init__(self, reserved: Iterable[str] = ()) -> None:
        self.node = NodeInfo()
        self.peers: dict[int, Peer] = {}
        self.clients: dict[Hashable, LocalClient] = {}
        self.inbound_peers: dict[Hashable, InboundPeer] = {}  # Brokers that have connected to the peer port.
        self.join_peers: dict[Hashable, InboundPeer] = {}  # Callers on the join port.
        self.uncompressed_clients: set[Hashable] = set()  # Those that have declined compressed bodies.
        self.counters: Counter[str] = Counter()
        self.grants = Grants(self.is_reserved_topic)
        self.exchange = Exchange(self.counters, self.clients.get, self.grants)
        self.fanout = Fanout(self.counters, self.is_reserved_topic)
        self._reserved = frozenset(reserved)
        self._open_links: set[LinkKey] = set()
        self._last_event_at: dict[LinkKey, float] = {}
        # The monotonic times of the last sweeps. An event is dated by the oldest, since it may have waited in a socket
        # while this process was paused.
        self._swept_at = deque([time.monotonic()], maxlen=3)
        # Subscriptions that arrived before this node had its number.
        self._deferred_subscriptions: list[tuple[InboundPeer, Envelope, Any]] = []
        self._early_lookups = EarlyLookups()
        self.names = Names()
        # The run and last sequence number, by name and topic.
        self._sequences: dict[tuple[str, str], tuple[int, int]] = {}
        self._announced_capacities: dict[str, int] = {}
        self._published_counters: Counter[str] = Counter()
        self.on_own_event: Callable[[Envelope, bytes], None] = lambda envelope, body: None
        """Called with each event that the broker itself publishes."""

    # --- clients and peers ----------- ----------------------------------------------------------------------

    def reject_hello(self, key: Hashable, error: CoveyError) -> list[Output]:
        """Answer a client's hello with an error."""
        self.counters["hello_refused"] += 1
        endpoint = self.clients.get(key) or Endpoint(Connection("local", key))
        return broker_message(endpoint, Envelope(Kind.ERROR, topic=HELLO), codec.encode_error(error))

    def hello(self, key: Hashable, hello: Hello, role: Role, uid: int, pid: int, channel: bytes = b"") -> list[Output]:
        """Register or update a client and its services, or reject it."""
        client = self.clients.get(key)
        is_returning = client is None and not hello.name and self.names.verify_proof(hello.before, hello.proof)
        # libzmq can deliver a client's new hello before it reports the end of the previous connection.
        previous = [
            old_key
            for old_key, other in self.clients.items()
            if is_returning and (other.name, other.pid) == (hello.before, pid)
        ]
        outputs = self.remove_client(previous[0], "its connection ended") if previous else []
        try:
            check_names(self.clients.values(), self._reserved, client, hello, role, self.grants, uid)
        except CoveyError as error:
            return outputs + self.reject_hello(key, error)
        if hello.uncompressed:
            self.uncompressed_clients.add(key)
        if client is not None:
            client.cluster_id = hello.cluster or ""
            # The welcome comes last: it tells a draining worker that it has been sent all of its requests.
            return self._set_services(client, hello) + self._make_welcome(client)
        name = hello.name
        if is_returning:
            name = "" if any(other.name == hello.before for other in self.clients.values()) else hello.before
        name = name or self.names.assign()
        client = self.clients[key] = LocalClient(Connection("local", key), name, role, uid, pid, self.node.number)
        client.channel, client.accepts = channel, hello.accepts or ()
        client.read_only = bool(hello.read_only)
        client.cluster_id = hello.cluster or ""
        self.exchange.register_client(client)
        outputs += self._make_welcome(client) + self._set_services(client, hello)
        event = {"party": name, "state": "joined", "reason": "", "pid": pid}
        return outputs + self.publish_own(CLIENT_TOPIC, event)

    def _set_services(self, client: LocalClient, hello: Hello) -> list[Output]:
        if client.is_suspended_on(self.node):
            hello = Hello()
        return self.exchange.set_services(client, hello, self.exchange.clock()) + self._announce_capacities()

    def _announce_capacities(self) -> list[Output]:
        """Tell the nodes that call this one about a change of its balanced workers, ahead of their next survey."""
        capacities = self.exchange.pools.capacities()
        if capacities == self._announced_capacities:
            return []
        self._announced_capacities = capacities
        outputs: list[Output] = []
        body = codec.encode({"capacities": capacities})
        for node in sorted({peer.node.number for peer in self.inbound_peers.values()} & self.peers.keys()):
            ids = (next(self.exchange.locator.ids),)
            envelope = Envelope(REQUEST, ids, "", f"bus@{node}", "bus.set_capacities", budget=SEARCH_SECONDS)
            outputs += self.exchange.send_own(envelope, body, self.exchange.clock(), Role.COMPONENT)
        return outputs

    def remove_client(self, key: Hashable, reason: str) -> list[Output]:
        """Remove a client with its subscriptions, and fail the requests that it was handling."""
        client = self.clients.pop(key, None)
        if client is None:
            return []
        self.uncompressed_clients.discard(key)
        if client.published:
            self.fanout.retained.mark_disconnected(client.name)
        event = {"party": client.name, "state": "gone", "reason": reason, "pid": client.pid}
        return [*self._remove_endpoint(client), *self._announce_capacities(), *self.publish_own(CLIENT_TOPIC, event)]

    def add_inbound_peer(self, key: Hashable, node: NodeInfo, accepts: tuple[str, ...] = ()) -> None:
        """Register the node of an inbound connection."""
        peer = self.inbound_peers.setdefault(key, InboundPeer(Connection("peer", key), node))
        peer.node, peer.suffix, peer.accepts = node, f"@{node.number}", accepts

    def remove_inbound_peer(self, key: Hashable) -> list[Output]:
        """Remove an inbound connection with its requests and subscriptions."""
        peer = self.inbound_peers.pop(key, None)
        return self._remove_endpoint(peer) if peer else []

    def link_up(self, key: LinkKey) -> list[Output]:
        """Renew the subscriptions of a link that has connected."""
        if isinstance(key, str):
            return []
        self._open_links.add(key)
        subscriptions = self._subscriptions_on(key)
        self.fanout.unconfirm(subscriptions, self._last_event_at.pop(key, -math.inf))
        return [output for node, topic in subscriptions for output in self._renew_subscription(node, topic)]

    def link_down(self, key: LinkKey, reason: str, reached: bool = True) -> list[Output]:
        """Fail the requests on a broken link. `reached`: the peer may have received them."""
        self._open_links.discard(key)
        self.fanout.unconfirm(self._subscriptions_on(key), self._last_event_at.pop(key, -math.inf))
        return self.exchange.link_down(key, reason, reached)

    def link_closed(self, key: LinkKey) -> None:
        """Forget a link that was closed for being idle."""
        self._open_links.discard(key)

    def required_links(self) -> set[LinkKey]:
        """Return the links that must stay open because they carry subscriptions."""
        return {self._link_for(node, topic) for node, topic in self.fanout.remote_subscriptions() if node in self.peers}

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> list[Output]:
        """Apply a new node identity and peer table, and notify the clients."""
        previous_links = {key: self._link_for(*key) for key in self.fanout.remote_subscriptions()}
        # A node that moves to another cluster may return, so the peers that it leaves behind are not undefined.
        undefined = self.peers.keys() - peers.keys() if node.cluster_id == self.node.cluster_id else set()
        # `has_other_nodes` means that the set of nodes has changed, which subscribers to all nodes must be told.
        has_other_nodes, self.peers = peers.keys() != self.peers.keys(), peers
        self.exchange.configure(node, peers)
        outputs = self._move_subscriptions(previous_links)
        if node != self.node:
            outputs += self._change_identity(node)
        for client in self.clients.values() if has_other_nodes else ():
            outputs += self._make_resolution(client, ALL_NODES) if client.follows_nodes else []
        for number, topic in self.fanout.remote_subscriptions():
            if number in undefined:
                outputs += self._end_subscription(number, topic, self.exchange.unknown_node_error(number))
        for client, envelope, body in self._early_lookups.release():
            outputs += self.from_client(client.connection.key, envelope, body, self.exchange.clock())
        return outputs

    def _change_identity(self, node: NodeInfo) -> list[Output]:
        outputs: list[Output] = []
        self.node = node
        self.fanout.retained.rename(node.number)
        for client in self.clients.values():
            if client.is_suspended_on(node):
                self.fanout.remove_subscriber(client)
                outputs += suspension.suspend(client, self.exchange, self.fanout.retained)
            client.source = f"{client.name}@{node.number}"
            self.exchange.register_client(client)
            outputs += self._make_welcome(client, unsolicited=True)
        for peer in self.inbound_peers.values():
            if self._is_foreign(peer):
                # The link stays open, so the peer would otherwise go on relying on its subscriptions.
                for _, topic in sorted(peer.subscriptions):
                    outputs += self._make_foreign_rejection(peer, topic)
                self.fanout.remove_subscriber(peer)
        deferred, self._deferred_subscriptions = self._deferred_subscriptions, []
        for endpoint, envelope, body in deferred:
            if self.inbound_peers.get(endpoint.connection.key) is endpoint and not self._is_foreign(endpoint):
                outputs += self._handle_subscription(endpoint, envelope, body)
        return outputs + self._localize_subscriptions()

    def sweep(self, now: float) -> list[Output]:
        """Run once a second: expire requests, retry subscriptions and deliveries, and publish loss counters."""
        self._swept_at.append(time.monotonic())
        outputs = self.exchange.responsiveness.sweep(self.clients.values(), self.node.number)
        outputs += self.exchange.sweep(now)
        for node, topic in self.fanout.subscriptions_to_repeat():
            if self._link_for(node, topic) in self._open_links:
                outputs += self._renew_subscription(node, topic)
        for peer in self.inbound_peers.values():
            outputs += self.fanout.catch_up(peer)
        for client in self.clients.values():
            self._count_unsent(client)
        changed = {
            name: count
            for name, count in self.counters.items()
            if is_loss(name) and count != self._published_counters[name]
        }
        if changed:
            outputs += self.publish_own(COUNTERS_TOPIC, {"changed": changed})
            self._published_counters = Counter(self.counters)  # This includes the losses of that event itself.
        return outputs

    # --- messages -------------------------------------------------------------------------------------------

    def from_client(self, key: Hashable, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Route a client's message. An unknown client is asked for a hello."""
        client = self.clients.get(key)
        if client is None:
            return self._request_hello(Connection("local", key))
        client.last_message_at = now
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
            return []
        if client.cluster_id and client.is_suspended_on(self.node) and suspension.is_withheld(envelope):
            return suspension.refuse(client, self.exchange, envelope)
        kind = envelope.kind
        if kind is REQUEST:
            return self.exchange.request(client, client.source, client.role, client.uid, envelope, body, now)
        if kind is REPLY or kind is ERROR:
            outputs = self.exchange.reply(client.connection, client.source, envelope, body, now)
            if client.shared or client.is_draining:
                outputs += self.exchange.pools.handle_worker_response(client, envelope, now)
            return outputs
        if kind is EVENT:
            return self._publish(client, envelope, body)
        return self._handle_client_control(client, envelope, body)

    def _handle_client_control(self, client: LocalClient, envelope: Envelope, body: Any) -> list[Output]:
        if envelope.topic == READ:
            return self._handle_ack(client, envelope)
        if self._early_lookups.hold(client, envelope, body):
            return []
        if envelope.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self._handle_subscription(client, envelope, body)
        if envelope.topic == RESOLVE:
            return self._resolve_name(client, body)
        if envelope.topic == CANCEL:
            return [output for number in envelope.ids for output in self.exchange.cancel(client.source, number)]
        if envelope.topic == BACKLOG:
            with suppress(*codec.DECODE_ERRORS):
                client.backlogs = _backlogs_decoder.decode(body[:MAX_BACKLOGS_BYTES])
            return []
        if envelope.topic == GOODBYE:
            return self.remove_client(client.connection.key, "goodbye")
        self.counters["unexpected"] += 1
        return []

    def from_inbound_peer(
        self, key: Hashable, envelope: Envelope, body: Any, now: float, public_key: str = ""
    ) -> list[Output]:
        """Route a request or subscription from an inbound peer, authenticated by `public_key`."""
        peer = self.inbound_peers.get(key)
        if peer is None:
            return self._request_hello(Connection("peer", key))
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
        elif envelope.kind is CONTROL and envelope.topic == SUBSCRIBE and self._is_foreign(peer):
            self.counters["wrong_cluster"] += 1
            return self._reject_foreign_subscription(peer, envelope, body)
        elif envelope.kind is REQUEST:
            source = envelope.source
            # Name its cluster, so that the service can reject the request.
            if not envelope.cluster and self._is_foreign(peer):
                envelope = msgspec.structs.replace(envelope, cluster=peer.node.cluster_id)
            # A peer is trusted for its callers' roles, but may speak only for callers on its own node.
            if source.endswith(peer.suffix) and source.count("@") == 1 and len(source) <= MAX_NAME_LENGTH:
                role, uid = envelope.role, envelope.uid
                return self.exchange.request(peer, source, role, uid, envelope, body, now, public_key)
            self.counters["forged_source"] += 1
        elif envelope.kind is Kind.CONTROL and envelope.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self._handle_subscription(peer, envelope, body)
        elif envelope.kind is Kind.CONTROL and envelope.topic == GOODBYE:
            return self.remove_inbound_peer(key)
        elif envelope.kind is Kind.CONTROL and envelope.topic == PASS:
            return self.exchange.pools.handle_pass(envelope.destination, peer, now)
        else:
            self.counters["unexpected"] += 1
        return []

    def _is_foreign(self, peer: InboundPeer) -> bool:
        """Whether a peer belongs to another cluster."""
        return self.node.cluster_id != "" and peer.node.cluster_id not in ("", self.node.cluster_id)

    def from_join_peer(self, key: Hashable, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Route a request from the join port, whose filter has set the source and key."""
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
            return []
        peer = self.join_peers.get(key)
        if peer is None:
            peer = self.join_peers[key] = InboundPeer(Connection("join", key), NodeInfo())
        return self.exchange.request(
            peer, envelope.source, envelope.role, envelope.uid, envelope, body, now, envelope.key
        )

    def remove_join_peer(self, key: Hashable) -> list[Output]:
        """Remove a join port connection and its requests."""
        peer = self.join_peers.pop(key, None)
        return self._remove_endpoint(peer) if peer else []

    def from_link(self, key: LinkKey, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Route a response or event from an outbound link."""
        node = node_of(key)
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
        elif envelope.kind is REPLY or (envelope.kind is ERROR and envelope.ids):
            return self.exchange.reply_from_link(Connection("link", key), envelope, body, now)
        elif node is not None and envelope.kind is Kind.EVENT:
            if not 0 < len(envelope.topic) <= MAX_NAME_LENGTH:
                count_malformed(self.counters, "header")
            elif envelope.source.endswith(f"@{node}"):
                self.counters["events"] += envelope.count
                self._last_event_at[key] = self._swept_at[0]
                try:
                    return self.fanout.publish(node, envelope, body)
                except TooLarge:
                    count_malformed(self.counters, "huge")
            else:
                self.counters["forged_source"] += 1
        elif node is not None and envelope.kind is Kind.CONTROL:
            return self._handle_link_control(key, node, envelope, body, now)
        elif node is not None and envelope.kind is Kind.ERROR and envelope.topic == SUBSCRIBE:
            return self._handle_remote_rejection(node, body)
        else:
            self.counters["unexpected"] += 1
        return []

    def _handle_link_control(self, key: LinkKey, node: int, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Handle a control message that arrived on the link to `node`.

        It answers a subscription, invites a request because a worker there is free (`INVITE`), or has the counts of
        events from which subscribers detect losses (`TALLY`).
        """
        if envelope.topic == SUBSCRIBED:
            return self._handle_remote_confirmation(node, body)
        if envelope.topic == SUBSCRIBING:
            return self._handle_remote_acceptance(node, body)
        if envelope.topic == INVITE:
            return self.exchange.pools.handle_invitation(envelope.destination, node, Connection("link", key), now)
        if envelope.topic == TALLY:
            self._handle_remote_tallies(node, body)
        else:
            self.counters["unexpected"] += 1
        return []

    def handle_undeliverable(self, output: Output, error: CoveyError) -> list[Output]:
        """Handle a failed send: fail a request, hold a reply, record an event as missed, or count the loss."""
        envelope = codec.decode_envelope(output.frame)
        if output.kind is Kind.REQUEST:
            pools = self.exchange.pools
            pools.handle_failed_sends(output.connection, [(envelope.source, number) for number in envelope.ids], False)
            table = self.exchange.pending.get(envelope.source, {})
            requests = [
                (envelope.source, call_id)
                for call_id in envelope.ids
                if call_id in table and table[call_id].target == output.connection
            ]
            one_way_count = envelope.ids.count(0) if envelope.ids else envelope.count
            self.exchange.record_lost_sends(one_way_count, envelope.role, envelope.topic, error.message)
            return self.exchange.fail(requests, lambda _: not_run(error)) + pools.dispatch_all(self.exchange.clock())
        endpoints: dict[str, Any] = {"local": self.clients, "peer": self.inbound_peers, "join": self.join_peers}
        endpoint: Endpoint | None = endpoints.get(output.connection.port, {}).get(output.connection.key)
        if output.kind is Kind.EVENT and endpoint:
            number = int(envelope.source.rpartition("@")[2])
            self.fanout.record_unsent(endpoint, 0 if number == self.node.number else number, envelope)
        elif output.kind is CONTROL and envelope.topic == TALLY and endpoint:
            endpoint.unreported |= endpoint.subscriptions  # The next sweep tries again.
        elif output.kind is Kind.REPLY and endpoint:
            if output.connection.port == "peer":
                return self.exchange.held_responses.hold(endpoint, envelope, bytes(output.body), self.exchange.clock())
            return self.exchange.replace_dropped_reply(endpoint, envelope)
        else:
            self.counters["undeliverable"] += envelope.count
        return []

    def publish_own(self, topic: str, body: dict[str, Any]) -> list[Output]:
        """Publish an event from the broker itself."""
        envelope, data = self.next_event_envelope("bus", topic), msgspec.msgpack.encode(body)
        self.on_own_event(envelope, data)
        return self.fanout.publish(0, envelope, data)

    def next_event_envelope(self, name: str, topic: str, cause: str = "") -> Envelope:
        """Return the envelope of the next event that the broker publishes under `name`."""
        # Events are numbered per name and topic. `run` is the time at which that numbering began, in microseconds.
        # Reinserting the entry moves it to the end, so that the least recently used entry is evicted.
        run, last = self._sequences.pop((name, topic), (int(time.time() * 1e6), 0))
        self._sequences[name, topic] = run, last + 1
        if len(self._sequences) > MAX_OWN_TOPICS:
            del self._sequences[next(iter(self._sequences))]
        self.counters["events"] += 1
        source = f"{name}@{self.node.number}"
        causes = (cause,) if cause else ()
        at = self.fanout.tallies.stamp()
        return Envelope(EVENT, source=source, topic=topic, sequence=last + 1, causes=causes, run=run, at=at)

    def reserve(self, names: Iterable[str]) -> None:
        """Reserve more names, and the topics below them, for components."""
        self._reserved = self._reserved.union(names)

    def is_reserved_topic(self, topic: str) -> bool:
        """Whether a topic is reserved for components, which trust each other's events."""
        service = topic.partition(".")[0]
        return service in self._reserved or service == "controller"

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        endpoints: list[Endpoint] = [*self.clients.values(), *self.inbound_peers.values(), *self.join_peers.values()]
        counted: Counter[Endpoint] = Counter()
        tables = {id(table): table for table in self.exchange.pending.values()}
        for pending in (pending for table in tables.values() for pending in table.values()):
            counted[pending.origin] += 1
            assert pending.origin in endpoints or pending.origin is self.exchange.locator.endpoint, pending.source
            assert pending.target.port == "link" or pending.target.key in self.clients, pending.source
            assert pending.target.port == "local" or not isinstance(pending.origin, InboundPeer), pending.source
        for endpoint in endpoints:
            assert endpoint.in_flight == counted[endpoint] <= MAX_IN_FLIGHT, (endpoint.connection, endpoint.in_flight)
        for service, client in self.exchange.services.items():
            assert service in client.services and self.clients[client.connection.key] is client, service
        for client in self.clients.values():
            assert self.exchange.pending[client.source] is client.pending, client.name
        self.fanout.check_invariants(endpoints)

    # --- helpers --------------------------------------------------------------------------------------------

    def _remove_endpoint(self, endpoint: Endpoint) -> list[Output]:
        self._count_unsent(endpoint)
        unwanted = self.fanout.remove_subscriber(endpoint)
        outputs: list[Output] = []
        for spec in unwanted:
            if self._link_for(spec.node, spec.topic) in self._open_links:
                outputs += self._send_to_link(UNSUBSCRIBE, spec.node, Subscribe(spec.topic))
        return outputs + self.exchange.remove_endpoint(endpoint)

    def _count_unsent(self, endpoint: Endpoint) -> None:
        if endpoint.unsent:
            self.counters["answers_unsent"] += endpoint.unsent
            endpoint.unsent = 0

    def _request_hello(self, connection: Connection) -> list[Output]:
        self.counters["strangers"] += 1
        return broker_message(Endpoint(connection), Envelope(Kind.CONTROL, topic=HELLO_WANTED))

    def _make_welcome(self, client: LocalClient, unsolicited: bool = False) -> list[Output]:
        welcome = Welcome(
            client.name,
            self.node,
            self.names.proof(client.name),
            client.channel or msgspec.UNSET,
            client.read_only or msgspec.UNSET,
            FEATURES,
            self.exchange.pools.awaited_services(client) or msgspec.UNSET,
            unsolicited or msgspec.UNSET,
        )
        body = msgspec.msgpack.encode(welcome)
        return broker_message(client, Envelope(Kind.CONTROL, topic=WELCOME), body)

    def _send_to_link(self, topic: str, node: int, body: Subscribe, key: LinkKey | None = None) -> list[Output]:
        envelope = Envelope(Kind.CONTROL, topic=topic)
        link = self._link_for(node, body.topic) if key is None else key
        return broker_message(Endpoint(Connection("link", link)), envelope, msgspec.msgpack.encode(body))

    def _renew_subscription(self, node: int, topic: str) -> list[Output]:
        """Repeat a remote subscription, and ask for what it may have missed."""
        return self._send_to_link(SUBSCRIBE, node, Subscribe(topic, since=self.fanout.gap_seconds(node, topic)))

    def _link_for(self, node: int, topic: str) -> LinkKey:
        """Return the link that carries a remote topic's events, which is that of the topic's service."""
        return self.exchange.link_for(node, service_of(topic))

    def _subscriptions_on(self, key: LinkKey) -> list[tuple[int, str]]:
        return [
            subscription for subscription in self.fanout.remote_subscriptions() if self._link_for(*subscription) == key
        ]

    def _move_subscriptions(self, previous_links: dict[tuple[int, str], LinkKey]) -> list[Output]:
        """Move each remote subscription whose link has changed to its new link."""
        outputs: list[Output] = []
        for (node, topic), old_link in previous_links.items():
            new_link = self._link_for(node, topic)
            if new_link != old_link and node in self.peers:
                self.fanout.unconfirm([(node, topic)], self._last_event_at.get(old_link, -math.inf))
                outputs += (
                    self._send_to_link(UNSUBSCRIBE, node, Subscribe(topic), old_link)
                    if old_link in self._open_links
                    else []
                )
                outputs += self._renew_subscription(node, topic) if new_link in self._open_links else []
        return outputs

    def _resolve_name(self, client: LocalClient, body: Any) -> list[Output]:
        try:
            name = msgspec.msgpack.decode(body[: codec.MAX_ENVELOPE_BYTES], type=Resolve).name
        except codec.DECODE_ERRORS:
            count_malformed(self.counters, "body")
            return []
        client.follows_nodes |= name == ALL_NODES
        return self._make_resolution(client, name)

    def _make_resolution(self, client: LocalClient, name: str) -> list[Output]:
        peers = tuple(sorted(self.peers)) if name == ALL_NODES else msgspec.UNSET
        resolution = Resolve(name, self.exchange.node_numbers.get(name), peers)
        return broker_message(client, Envelope(CONTROL, topic=RESOLVE), codec.encode(resolution))

    def _handle_ack(self, client: LocalClient, envelope: Envelope) -> list[Output]:
        # The ids carry the totals of messages and bytes read, followed by three loss totals if there were losses.
        if len(envelope.ids) not in (2, 5) or client.window is None or not client.window.acknowledge(*envelope.ids[:2]):
            self.counters["read_refused"] += 1
            return []
        totals = envelope.ids[2:]
        # The client has dropped, missed or failed to decode more events.
        if totals and totals != client.reported_losses:
            unread, missed, undecodable = (
                max(new - old, 0) for new, old in zip(totals, client.reported_losses, strict=True)
            )
            client.reported_losses = totals
            client.dropped += unread
            add_to_counter(self.counters, "events_unread", unread)
            add_to_counter(self.counters, "events_missed", missed)
            if undecodable:
                count_malformed(self.counters, "content", undecodable)
        return self.fanout.catch_up(client) if client.missed or client.unreported else []

    def explain_undelivered(self, client: LocalClient, topic: str) -> str:
        """Return why a client's event will reach no subscriber, or "" if it has one."""
        try:
            self._check_publish(client, topic)
        except CoveyError as error:
            return f"refused: {error.message}"
        return "" if self.fanout.subscribers(0, topic) else NO_SUBSCRIBER

    def _check_publish(self, client: LocalClient, topic: str) -> None:
        if not 0 < len(topic) <= MAX_NAME_LENGTH:
            raise UsageError(f"an event topic must have 1 to {MAX_NAME_LENGTH} characters")
        if client.role is not Role.COMPONENT and self.is_reserved_topic(topic):
            raise Denied(f"publishing '{topic}' needs the role component, you have {client.role.name.lower()}")
        if client.role < Role.OPERATOR:
            self.grants.check_topic(client, topic)

    def _publish(self, client: LocalClient, envelope: Envelope, body: Any) -> list[Output]:
        """Publish a client's event if its role allows it."""
        topic = envelope.topic
        try:
            self._check_publish(client, topic)
            if envelope.headers:
                check_received_headers(envelope.headers)
            self.counters["events"] += envelope.count
            client.published = True
            return self.fanout.publish(
                0,
                Envelope(
                    EVENT,
                    (),
                    client.source,
                    "",
                    topic,
                    envelope.count,
                    "",
                    client.role,
                    client.uid,
                    0.0,
                    envelope.sequence,
                    envelope.compressed,
                    envelope.welcome,
                    envelope.causes,
                    run=envelope.run,
                    earlier=self.fanout.retained.count_earlier_runs((0, client.source, topic), envelope.run),
                    at=envelope.at or self.fanout.tallies.stamp(),
                    headers=envelope.headers,
                ),
                body,
            )
        except (Denied, UsageError, TooLarge) as error:
            self.counters["publish_refused"] += envelope.count
            topic = f"event {topic[:MAX_NAME_LENGTH]}"
            return self.exchange.make_error(client, (), client.source, topic, envelope.causes[:1], error)

    def _localize_subscriptions(self) -> list[Output]:
        """Turn subscriptions to this node by number, made before it knew its number, into local ones."""
        outputs: list[Output] = []
        for client in self.clients.values():
            for key in [key for key in client.subscriptions if key[0] and key[0] == self.node.number]:
                since = self.fanout.gap_seconds(*key)
                self.fanout.unsubscribe(client, Subscribe(key[1], key[0]))
                self.fanout.subscribe(client, Subscribe(key[1]))
                outputs += self._make_confirmation(client, Subscribe(key[1], key[0]))
                outputs += self.fanout.initial_events(client, Subscribe(key[1], since=since))
        return outputs

    def _handle_subscription(self, endpoint: LocalClient | InboundPeer, envelope: Envelope, body: Any) -> list[Output]:
        """Apply a SUBSCRIBE or an UNSUBSCRIBE, and pass it on if it concerns the events of another node.

        Node 0 stands for this node. Peers can subscribe only to events that are published here.
        """
        if isinstance(endpoint, InboundPeer) and not self.node.number:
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
        node = 0 if spec.node == self.node.number or isinstance(endpoint, InboundPeer) else spec.node
        # Only a peer's broker may name a reader, which is the one of its clients that needs the retained events.
        if spec.reader and (isinstance(endpoint, LocalClient) or len(spec.reader) > MAX_NAME_LENGTH):
            spec = msgspec.structs.replace(spec, reader="")
        normalized = Subscribe(spec.topic, node)
        if envelope.topic == UNSUBSCRIBE:
            was_last = self.fanout.unsubscribe(endpoint, normalized)
            is_link_open = was_last and self._link_for(node, spec.topic) in self._open_links
            return self._send_to_link(UNSUBSCRIBE, node, Subscribe(spec.topic)) if is_link_open else []
        is_repeat = (node, spec.topic) in endpoint.subscriptions and not spec.reader
        try:
            # An unconfigured broker knows no peers yet, so it accepts any node.
            if node and node not in self.peers and self.node.number:
                raise self.exchange.unknown_node_error(node)
            is_first = self.fanout.subscribe(
                endpoint, normalized, MAX_PEER_SUBSCRIPTIONS if isinstance(endpoint, InboundPeer) else MAX_SUBSCRIPTIONS
            )
        except CoveyError as rejection:
            self.counters["subscribe_refused"] += 1
            rejection.details = {"topic": spec.topic[: 2 * MAX_NAME_LENGTH], "node": spec.node}
            return self._reject_subscription(endpoint, envelope, rejection)
        if not node:
            local_spec = msgspec.structs.replace(spec, node=0)
            confirmation = self._make_confirmation(endpoint, spec, self.fanout.retained.has_gap(local_spec))
            if is_repeat and isinstance(endpoint, InboundPeer):  # The first confirmation has not arrived.
                confirmation += make_acceptance(endpoint, 0, spec.topic)
            return confirmation + self.fanout.initial_events(endpoint, local_spec)
        return self._subscribe_remotely(endpoint, spec, is_first)

    def _decode_subscription(self, body: Any) -> Subscribe:
        """Return a subscription with the number of its node; raises UsageError, UnknownNode."""
        try:
            request = msgspec.msgpack.decode(bytes(body), type=_SubscriptionRequest)
        except codec.DECODE_ERRORS as error:
            count_malformed(self.counters, "body")
            raise UsageError(f"invalid subscription: {error}") from None
        node = request.node or 0
        if isinstance(node, str):
            if node not in self.exchange.node_numbers:
                self.counters["subscribe_refused"] += 1
                topic, node = request.topic[: 2 * MAX_NAME_LENGTH], node[:MAX_NAME_LENGTH]
                raise UnknownNode(f"unknown node '{node}'", "`covey node ls` lists the nodes", topic=topic, node=node)
            node = self.exchange.node_numbers[node]
        return Subscribe(request.topic, node, request.since, request.reader, request.sent_at)

    def _reject_subscription(self, endpoint: Endpoint, envelope: Envelope, error: CoveyError) -> list[Output]:
        error_envelope = Envelope(Kind.ERROR, envelope.ids, f"bus@{self.node.number}", topic=SUBSCRIBE)
        return broker_message(endpoint, error_envelope, codec.encode_error(error))

    def _subscribe_remotely(self, endpoint: LocalClient | InboundPeer, spec: Subscribe, is_first: bool) -> list[Output]:
        """Forward a subscription to its node. `is_first` means that no other client here has it."""
        node, now = spec.node, time.time()
        since = now - spec.gap_start(now) if spec.since else 0.0
        if since and (node, spec.topic) not in self.fanout.confirmed:
            self.fanout.mark_gap(node, spec.topic, since)
        is_link_open = self._link_for(node, spec.topic) in self._open_links
        if is_first:  # If the link is down, `link_up` sends it.
            return self._send_to_link(SUBSCRIBE, node, Subscribe(spec.topic, since=since)) if is_link_open else []
        if (node, spec.topic) in self.fanout.accepted:
            return make_acceptance(endpoint, node, spec.topic)
        if (node, spec.topic) not in self.fanout.confirmed:
            return []
        # Only the remote broker knows which sources have disconnected, so ask it for the retained events.
        request = Subscribe(
            spec.topic, since=since, reader=endpoint.source if isinstance(endpoint, LocalClient) else ""
        )
        self.fanout.tallies.suspend((node, spec.topic), requests=1)
        return self._make_confirmation(endpoint, spec) + self._send_to_link(SUBSCRIBE, node, request)

    def _handle_remote_confirmation(self, node: int, body: Any) -> list[Output]:
        """Pass another node's confirmation of a subscription to the local subscribers."""
        try:
            confirmation = _subscribe_decoder.decode(bytes(body))
        except codec.DECODE_ERRORS:
            count_malformed(self.counters, "body")
            return []
        topic, tally = confirmation.topic, confirmation.tally or None
        subscribers = self.fanout.exact_subscribers(node, topic)
        if not subscribers or (node, topic) in self.fanout.confirmed:
            self.fanout.tallies.handle_confirmation((node, topic))
            return []
        self.fanout.confirm(node, topic)
        self.fanout.tallies.follow((node, topic), tally)
        spec, has_gap = Subscribe(topic, node), tally is not None and tally.has_gap
        return [output for endpoint in subscribers for output in self._make_confirmation(endpoint, spec, has_gap)]

    def _handle_remote_acceptance(self, node: int, body: Any) -> list[Output]:
        """Tell the local subscribers that `node` has accepted their subscription.

        The node sends this early notice, `SUBSCRIBING`, when its final `SUBSCRIBED` must wait on a congested link.
        """
        try:
            topic = _subscribe_decoder.decode(body).topic
        except codec.DECODE_ERRORS:
            count_malformed(self.counters, "body")
            return []
        return self.fanout.accept(node, topic)

    def _handle_remote_tallies(self, node: int, body: Any) -> None:
        try:
            tallies = _tallies_decoder.decode(body)
        except codec.DECODE_ERRORS:
            count_malformed(self.counters, "body")
            return
        for tally in tallies:
            self.fanout.relay_tally(node, tally)

    def _reject_foreign_subscription(self, peer: InboundPeer, envelope: Envelope, body: Any) -> list[Output]:
        with suppress(*codec.DECODE_ERRORS):
            topic = _subscribe_decoder.decode(bytes(body)).topic[:MAX_NAME_LENGTH]
            return self._make_foreign_rejection(peer, topic, envelope.ids)
        return []

    def _make_foreign_rejection(self, peer: InboundPeer, topic: str, ids: tuple[int, ...] = ()) -> list[Output]:
        message = f"{self.exchange.own_label} is in cluster {self.node.cluster_id} and rejects subscribers from others"
        error = WrongCluster(message, topic=topic)
        return broker_message(peer, Envelope(ERROR, ids, topic=SUBSCRIBE), codec.encode_error(error))

    def _handle_remote_rejection(self, node: int, body: Any) -> list[Output]:
        """Pass another node's rejection of a subscription to the local subscribers."""
        try:
            error = codec.decode_error(body)
        except Malformed as malformed:
            count_malformed(self.counters, malformed)
            return []
        return self._end_subscription(node, str(error.details.get("topic", "")), error)

    def _end_subscription(self, node: int, topic: str, error: CoveyError) -> list[Output]:
        """End a subscription to another node, and send the error to its local subscribers."""
        error.details = {"topic": topic, "node": node}
        outputs: list[Output] = []
        for endpoint in self.fanout.exact_subscribers(node, topic):
            self.fanout.unsubscribe(endpoint, Subscribe(topic, node))
            outputs += broker_message(endpoint, Envelope(ERROR, topic=SUBSCRIBE), codec.encode_error(error))
        return outputs

    def _make_confirmation(self, endpoint: Endpoint, spec: Subscribe, has_gap: bool = False) -> list[Output]:
        confirmed = Subscribed(spec.topic, spec.node)
        is_local = spec.node == self.node.number or isinstance(endpoint, InboundPeer)
        if TALLY in endpoint.accepts and (tally := self.fanout.tallies.begin(0 if is_local else spec.node, spec.topic)):
            confirmed = Subscribed(spec.topic, spec.node, tally=msgspec.structs.replace(tally, has_gap=has_gap))
        return broker_message(endpoint, Envelope(Kind.CONTROL, topic=SUBSCRIBED), msgspec.msgpack.encode(confirmed))


def is_loss(counter: str) -> bool:
    """Whether a counter is of something that a broker lost or refused. Error responses count as normal traffic."""
    is_error_response = counter.startswith("error ") or counter == "wrong_cluster"
    return counter not in TRAFFIC_COUNTERS and not is_error_response
