"""The broker's routing logic, independent of sockets.

The router validates each message and hands it to the part that is responsible: calls to the `Exchange`, events to
`Publishing` and the `Fanout`, and control messages to `Subscriptions` and `Connections`. Each method takes an input and
returns the messages to send, with flow control applied; `requests.py` explains the exception, `try_send`. Invalid
envelopes are counted and dropped. A message from a peer is never forwarded to another peer, so there are no loops.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    BACKLOG,
    CANCEL,
    COUNTERS_TOPIC,
    GOODBYE,
    INVITE,
    LATEST,
    MAX_NAME_LENGTH,
    MAX_SUBSCRIPTIONS,
    PASS,
    PULL,
    READ,
    RESOLVE,
    SUBSCRIBE,
    SUBSCRIBED,
    SUBSCRIBING,
    TALLY,
    UNSUBSCRIBE,
    Envelope,
    Kind,
    NodeInfo,
    Peer,
    count_one_way,
)
from covey.bus.peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    LinkKey,
    LocalClient,
    Output,
    TrySend,
    add_to_counter,
    count_malformed,
    link_connection,
    node_of,
)
from covey.bus.server.events.fanout import Fanout
from covey.bus.server.grants import Grants
from covey.bus.streams import STARTED
from covey.errors import CoveyError, Malformed, TooLarge, not_run

from . import suspension
from .connections import Connections
from .directory import Directory
from .early_lookups import EarlyLookups
from .exchange import Exchange
from .jobs import JobKey
from .publishing import Publishing
from .requests import MAX_IN_FLIGHT
from .stream_starts import forward_start
from .subscriptions import Subscriptions

TRAFFIC_COUNTERS = frozenset({"requests", "replies", "events", "events_delivered", "events_told_again"})
"""Counters of normal traffic, in items."""

MAX_BACKLOGS_BYTES = 2 * MAX_SUBSCRIPTIONS * MAX_NAME_LENGTH

REQUEST, REPLY, ERROR, EVENT, CONTROL = Kind  # Looking up an enum member costs as much as a function call.
_backlogs_decoder = msgspec.msgpack.Decoder(dict[str, tuple[int, int, bool]])


class Router:
    """Route messages between clients and peers.

    Invariants: 1. a response reaches only the caller, and only from the callee; 2. both ends of a pending request are
    connected; 3. a service has at most one provider unless it is shared; 4. nothing from a peer goes to another peer,
    and peers send requests only over their own links; 5. each end's count of pending requests is exact.
    """

    def __init__(self, reserved: Iterable[str] = ()) -> None:
        self.counters: Counter[str] = Counter()
        self.directory = directory = Directory(reserved)
        self.grants = Grants(directory.is_reserved_topic)
        self.exchange = Exchange(self.counters, directory, self.grants)
        self.fanout = Fanout(self.counters, directory.is_reserved_topic)
        self.subscriptions = Subscriptions(self.counters, directory, self.fanout, self.grants)
        self.publishing = Publishing(self.counters, directory, self.fanout, self.exchange.failures, self.grants)
        self.connections = Connections(
            self.counters, directory, self.grants, self.exchange, self.fanout, self.subscriptions, self.publishing
        )
        self.clients = directory.clients
        self.inbound_peers = self.connections.inbound_peers
        self._forward_request = self.exchange.requests.forward
        self._responses = self.exchange.responses
        self._early_lookups = EarlyLookups()
        self._published_counters: Counter[str] = Counter()

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> list[Output]:
        """Apply a new node identity and peer table, and notify the clients."""
        previous_node = self.directory.node
        previous_numbers = set(self.directory.peers)
        previous_links = self.subscriptions.list_links()
        self.exchange.configure(node, peers)
        outputs = self.subscriptions.move(previous_links)
        if node != previous_node:
            self.fanout.retained.rename(node.number)
            outputs += self.connections.follow_identity()
            outputs += self.subscriptions.follow_identity(self.clients.values(), self.inbound_peers.values())
        if peers.keys() != previous_numbers:
            outputs += self.connections.announce_nodes()
        # A node that moves to another cluster may return, so the peers that it leaves behind are not undefined.
        if node.cluster_id == previous_node.cluster_id:
            outputs += self.subscriptions.end_on_nodes(previous_numbers - peers.keys())
        for client, envelope, body in self._early_lookups.release():
            outputs += self.from_client(client.connection.key, envelope, body, self.exchange.clock())
        return outputs

    def link_down(self, key: LinkKey, reason: str, reached: bool = True, unsent: Sequence[JobKey] = ()) -> list[Output]:
        """Fail the requests on a broken link. `reached`: the peer may have received them, except the `unsent` ones."""
        self.subscriptions.link_down(key)
        return self.exchange.link_down(key, reason, reached, unsent)

    def sweep(self, now: float) -> list[Output]:
        """Run once a second: expire requests, retry subscriptions and deliveries, and publish loss counters."""
        outputs = self.exchange.responsiveness.sweep(self.clients.values(), self.directory.node.number)
        outputs += self.exchange.sweep(now)
        outputs += self.subscriptions.sweep()
        for peer in self.inbound_peers.values():
            outputs += self.fanout.catch_up(peer)
        for client in self.clients.values():
            self.connections.count_unsent(client)
        changed = {
            name: count
            for name, count in self.counters.items()
            if is_loss(name) and count != self._published_counters[name]
        }
        if changed:
            outputs += self.publishing.publish_own(COUNTERS_TOPIC, {"changed": changed})
            self._published_counters = Counter(self.counters)  # This includes the losses of that event itself.
        return outputs

    # --- messages -------------------------------------------------------------------------------------------

    def from_client(
        self, key: Hashable, envelope: Envelope, body: Any, now: float, try_send: TrySend | None = None
    ) -> list[Output]:
        """Route a client's message. An unknown client is asked for a hello."""
        client = self.clients.get(key)
        if client is None:
            return self.connections.request_hello(Connection("local", key))
        client.last_message_at = now
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
            return []
        if client.cluster_id and client.is_suspended_on(self.directory.node) and suspension.is_withheld(envelope):
            return suspension.refuse(client, self.directory.node, self.counters, self.exchange.failures, envelope)
        kind = envelope.kind
        if kind is REQUEST:
            if client.read_only and envelope.abouts:
                return self._forward_separately(client, envelope, body, now)
            outputs = self._forward_request(
                client, client.source, client.role, client.uid, envelope, body, now, "", try_send
            )
            self.counters["requests"] += envelope.count
            return outputs
        if kind is REPLY or kind is ERROR:
            outputs = self._responses.forward(client.connection, client.source, envelope, body, now, try_send)
            if client.shared or client.is_draining:
                outputs += self.exchange.pools.handle_worker_response(client, envelope, now)
            return outputs
        if kind is EVENT:
            return self.publishing.publish(client, envelope, body)
        return self._handle_client_control(client, envelope, body)

    def _forward_separately(self, client: LocalClient, batch: Envelope, body: Any, now: float) -> list[Output]:
        """Route each request of a read-only client's mixed batch alone: for 0.10.0, its role depends on its method."""
        try:
            requests = list(codec.split_message(batch, body))
        except Malformed as error:
            return self.exchange.failures.reject(client, client.source, batch, error)
        key = client.connection.key
        return [output for envelope, item in requests for output in self.from_client(key, envelope, bytes(item), now)]

    def _handle_client_control(self, client: LocalClient, envelope: Envelope, body: Any) -> list[Output]:
        if envelope.topic == READ:
            return self._handle_ack(client, envelope)
        if self._early_lookups.hold(client, envelope, body):
            return []
        if envelope.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self.subscriptions.handle_subscription(client, envelope, body)
        if envelope.topic == PULL:
            return self.subscriptions.handle_pull(client, body)
        if envelope.topic == LATEST:
            return self.subscriptions.handle_latest(client, body)
        if envelope.topic == RESOLVE:
            return self.connections.resolve_name(client, body)
        if envelope.topic == CANCEL:
            return [output for number in envelope.ids for output in self.exchange.cancel(client.source, number)]
        if envelope.topic == STARTED:
            return self._forward_start(client.connection, envelope, body)
        if envelope.topic == BACKLOG:
            with suppress(*codec.DECODE_ERRORS):
                client.backlogs = _backlogs_decoder.decode(body[:MAX_BACKLOGS_BYTES])
            return []
        if envelope.topic == GOODBYE:
            return self.connections.remove_client(client.connection.key, "goodbye")
        self.counters["unexpected"] += 1
        return []

    def _forward_start(self, sender: Connection, envelope: Envelope, body: Any) -> list[Output]:
        exchange = self.exchange
        return forward_start(exchange.pending, exchange.latencies, sender, envelope, body, exchange.clock())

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
        may_be_owed = client.missed or client.unreported or client in self.fanout.held
        return self.fanout.catch_up(client) if may_be_owed else []

    def from_inbound_peer(
        self,
        key: Hashable,
        envelope: Envelope,
        body: Any,
        now: float,
        public_key: str = "",
        try_send: TrySend | None = None,
    ) -> list[Output]:
        """Route a request or subscription from an inbound peer, authenticated by `public_key`."""
        peer = self.inbound_peers.get(key)
        if peer is None:
            return self.connections.request_hello(Connection("peer", key))
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
        elif envelope.kind is CONTROL and envelope.topic == SUBSCRIBE and self.directory.is_foreign(peer):
            self.counters["wrong_cluster"] += 1
            return self.subscriptions.reject_foreign_subscription(peer, envelope, body)
        elif envelope.kind is REQUEST:
            source = envelope.source
            # Name its cluster, so that the service can reject the request.
            if not envelope.cluster and self.directory.is_foreign(peer):
                envelope = msgspec.structs.replace(envelope, cluster=peer.node.cluster_id)
            # A peer is trusted for its callers' roles, but may speak only for callers on its own node.
            if source.endswith(peer.suffix) and source.count("@") == 1 and len(source) <= MAX_NAME_LENGTH:
                role, uid = envelope.role, envelope.uid
                outputs = self._forward_request(peer, source, role, uid, envelope, body, now, public_key, try_send)
                self.counters["requests"] += envelope.count
                return outputs
            self.counters["forged_source"] += 1
        elif envelope.kind is Kind.CONTROL and envelope.topic in (SUBSCRIBE, UNSUBSCRIBE):
            return self.subscriptions.handle_subscription(peer, envelope, body)
        elif envelope.kind is Kind.CONTROL and envelope.topic == GOODBYE:
            return self.connections.remove_inbound_peer(key)
        elif envelope.kind is Kind.CONTROL and envelope.topic == PASS:
            return self.exchange.pools.handle_pass(envelope.destination, peer, now)
        else:
            self.counters["unexpected"] += 1
        return []

    def from_join_peer(self, key: Hashable, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Route a request from the join port, whose filter has set the source and key."""
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
            return []
        peer = self.connections.join_peers.get(key)
        if peer is None:
            peer = self.connections.join_peers[key] = InboundPeer(Connection("join", key), NodeInfo())
        self.counters["requests"] += envelope.count
        return self._forward_request(
            peer, envelope.source, envelope.role, envelope.uid, envelope, body, now, envelope.key
        )

    def from_link(
        self, key: LinkKey, envelope: Envelope, body: Any, now: float, try_send: TrySend | None = None
    ) -> list[Output]:
        """Route a response or event from an outbound link."""
        if not codec.is_valid_envelope(envelope):
            count_malformed(self.counters, "header")
            return []
        if envelope.kind is REPLY or (envelope.kind is ERROR and envelope.ids):
            return self._responses.forward_from_link(link_connection(key), envelope, body, now, try_send)
        if envelope.kind is CONTROL and envelope.topic == STARTED:
            return self._forward_start(link_connection(key), envelope, body)
        node = node_of(key)
        if node is not None and envelope.kind is Kind.EVENT:
            if not 0 < len(envelope.topic) <= MAX_NAME_LENGTH:
                count_malformed(self.counters, "header")
            elif envelope.source.endswith(f"@{node}"):
                self.counters["events"] += envelope.count
                self.subscriptions.note_event(key)
                try:
                    return self.fanout.publish(node, envelope, body)
                except TooLarge:
                    count_malformed(self.counters, "huge")
            else:
                self.counters["forged_source"] += 1
        elif node is not None and envelope.kind is Kind.CONTROL:
            return self._handle_link_control(key, node, envelope, body, now)
        elif node is not None and envelope.kind is Kind.ERROR and envelope.topic == SUBSCRIBE:
            return self.subscriptions.handle_remote_rejection(node, body)
        else:
            self.counters["unexpected"] += 1
        return []

    def _handle_link_control(self, key: LinkKey, node: int, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Handle a control message that arrived on the link to `node`.

        It answers a subscription, invites a request because a worker there is free (`INVITE`), or has the counts of
        events from which subscribers detect losses (`TALLY`).
        """
        if envelope.topic == SUBSCRIBED:
            return self.subscriptions.handle_remote_confirmation(node, body)
        if envelope.topic == SUBSCRIBING:
            return self.subscriptions.handle_remote_acceptance(node, body)
        if envelope.topic == INVITE:
            return self.exchange.pools.handle_invitation(envelope.destination, node, Connection("link", key), now)
        if envelope.topic == TALLY:
            self.subscriptions.handle_remote_tallies(node, body)
        else:
            self.counters["unexpected"] += 1
        return []

    def handle_undeliverable(self, output: Output, error: CoveyError) -> list[Output]:
        """Handle a failed send: fail a request, hold a reply, record an event as missed, or count the loss."""
        envelope = codec.decode_envelope(output.frame)
        if output.kind is Kind.REQUEST:
            pools = self.exchange.pools
            pools.handle_failed_sends(output.connection, [(envelope.source, number) for number in envelope.ids], False)
            table = self.exchange.pending.by_source.get(envelope.source, {})
            requests = [
                (envelope.source, call_id)
                for call_id in envelope.ids
                if call_id in table and table[call_id].target == output.connection
            ]
            one_way_count = count_one_way(envelope)
            self.exchange.failures.record_lost_sends(one_way_count, envelope.role, envelope.topic, error.message)
            return self.exchange.failures.fail(requests, lambda _: not_run(error)) + pools.dispatch_all(
                self.exchange.clock()
            )
        endpoints: dict[str, Any] = {
            "local": self.clients,
            "peer": self.inbound_peers,
            "join": self.connections.join_peers,
        }
        endpoint: Endpoint | None = endpoints.get(output.connection.port, {}).get(output.connection.key)
        if output.kind is Kind.EVENT and endpoint:
            number = int(envelope.source.rpartition("@")[2])
            self.fanout.record_unsent(endpoint, 0 if number == self.directory.node.number else number, envelope)
        elif output.kind is CONTROL and envelope.topic == TALLY and endpoint:
            endpoint.unreported |= endpoint.subscriptions  # The next sweep tries again.
        elif output.kind is Kind.REPLY and endpoint:
            if output.connection.port == "peer":
                return self._responses.held.hold(endpoint, envelope, output.body, self.exchange.clock())
            return self.exchange.failures.replace_dropped_reply(endpoint, envelope)
        else:
            self.counters["undeliverable"] += envelope.count
        return []

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        endpoints: list[Endpoint] = [
            *self.clients.values(),
            *self.inbound_peers.values(),
            *self.connections.join_peers.values(),
        ]
        counted: Counter[Endpoint] = Counter()
        tables = {id(table): table for table in self.exchange.pending.by_source.values()}
        for pending in (pending for table in tables.values() for pending in table.values()):
            counted[pending.origin] += 1
            assert pending.origin in endpoints or pending.origin is self.exchange.locator.endpoint, pending.source
            assert pending.target.port == "link" or pending.target.key in self.clients, pending.source
            assert pending.target.port == "local" or not isinstance(pending.origin, InboundPeer), pending.source
        for endpoint in endpoints:
            assert endpoint.in_flight == counted[endpoint] <= MAX_IN_FLIGHT, (endpoint.connection, endpoint.in_flight)
        for service, client in self.directory.services.items():
            assert service in client.services and self.clients[client.connection.key] is client, service
        for client in self.clients.values():
            assert self.exchange.pending.by_source[client.source] is client.pending, client.name
        self.fanout.check_invariants(endpoints)


def is_loss(counter: str) -> bool:
    """Whether a counter is of something that a broker lost or refused. Error responses count as normal traffic."""
    is_error_response = counter.startswith("error ") or counter == "wrong_cluster"
    return counter not in TRAFFIC_COUNTERS and not is_error_response
