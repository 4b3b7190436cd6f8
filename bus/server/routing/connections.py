"""Who is connected to a broker: local clients, other brokers, and callers on the join port."""

from collections import Counter
from collections.abc import Hashable
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    ALL_NODES,
    CLIENT_TOPIC,
    FEATURES,
    HELLO,
    HELLO_WANTED,
    RESOLVE,
    WELCOME,
    Envelope,
    Hello,
    HelloWithSecrets,
    Kind,
    NodeInfo,
    Resolve,
    Role,
    Welcome,
)
from covey.bus.peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    LocalClient,
    Output,
    broker_message,
    count_malformed,
)
from covey.bus.server.events.fanout import Fanout
from covey.bus.server.grants import Grants
from covey.errors import CoveyError

from . import suspension
from .directory import Directory
from .exchange import Exchange
from .locator import SEARCH_SECONDS
from .names import Names, accept_label, check_names
from .publishing import Publishing
from .subscriptions import Subscriptions

_hello_decoder = msgspec.msgpack.Decoder(HelloWithSecrets)


class Connections:
    """Registers and removes connections, and tells the clients about this node and its peers."""

    def __init__(
        self,
        counters: Counter[str],
        directory: Directory,
        grants: Grants,
        exchange: Exchange,
        fanout: Fanout,
        subscriptions: Subscriptions,
        publishing: Publishing,
    ) -> None:
        self.clients = directory.clients
        self.inbound_peers: dict[Hashable, InboundPeer] = {}  # Brokers that have connected to the peer port.
        self.join_peers: dict[Hashable, InboundPeer] = {}  # Callers on the join port.
        self.uncompressed_clients: set[Hashable] = set()  # Those that have declined compressed bodies.
        self.names = Names()
        self._counters = counters
        self._directory = directory
        self._grants = grants
        self._exchange = exchange
        self._fanout = fanout
        self._subscriptions = subscriptions
        self._publishing = publishing
        self._announced_capacities: dict[str, int] = {}

    def reject_hello(self, key: Hashable, error: CoveyError) -> list[Output]:
        """Answer a client's hello with an error."""
        self._counters["hello_refused"] += 1
        endpoint = self.clients.get(key) or Endpoint(Connection("local", key))
        return broker_message(endpoint, Envelope(Kind.ERROR, topic=HELLO), codec.encode_error(error))

    def hello(self, key: Hashable, hello: Hello, role: Role, uid: int, pid: int, channel: bytes = b"") -> list[Output]:
        """Register or update a client and its services, or reject it. `role` is that of its user."""
        reading_role = role
        if hello.read_only:
            role = Role.LOOK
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
            check_names(self.clients.values(), self._directory.reserved, client, hello, role, self._grants, uid)
        except CoveyError as error:
            return outputs + self.reject_hello(key, error)
        if hello.uncompressed:
            self.uncompressed_clients.add(key)
        if client is not None:
            self._bind(client, hello)
            # The welcome comes last: it tells a draining worker that it has been sent all of its requests.
            return self._set_services(client, hello) + self._make_welcome(client)
        name = hello.name
        if is_returning:
            name = "" if any(other.name == hello.before for other in self.clients.values()) else hello.before
        name = name or self.names.assign()
        client = self.clients[key] = LocalClient(
            Connection("local", key), name, role, uid, pid, self._directory.node.number
        )
        client.channel = channel
        client.label = accept_label(hello.label or "", self._directory.reserved)
        client.accepts = hello.accepts or ()
        client.read_only = bool(hello.read_only)
        client.reading_role = reading_role
        self._bind(client, hello)
        self._exchange.pending.register_client(client)
        outputs += self._make_welcome(client) + self._set_services(client, hello)
        event = {"party": name, "state": "joined", "reason": "", "pid": pid}
        return outputs + self._publishing.publish_own(CLIENT_TOPIC, event)

    def _bind(self, client: LocalClient, hello: Hello) -> None:
        client.takes_first_cluster = bool(hello.first_cluster)
        # A client that has not read its latest welcomes cannot name its first cluster yet, but stays bound to it.
        if hello.cluster or not hello.first_cluster:
            client.cluster_id = hello.cluster or ""
        client.bind_if_waiting(self._directory.node)

    def _set_services(self, client: LocalClient, hello: Hello) -> list[Output]:
        if client.is_suspended_on(self._directory.node):
            hello = Hello()
        if hello.services:
            declared = hello.traffic_classes or {}
            self._exchange.traffic_classes.declare({name: declared.get(name, {}) for name in hello.services})
        return self._exchange.set_services(client, hello, self._exchange.clock()) + self._announce_capacities()

    def _announce_capacities(self) -> list[Output]:
        """Tell the nodes that call this one about a change of its balanced workers, ahead of their next survey."""
        capacities = self._exchange.pools.capacities()
        if capacities == self._announced_capacities:
            return []
        self._announced_capacities = capacities
        outputs: list[Output] = []
        body = codec.encode({"capacities": capacities})
        for node in sorted({peer.node.number for peer in self.inbound_peers.values()} & self._directory.peers.keys()):
            ids = (next(self._exchange.locator.ids),)
            envelope = Envelope(Kind.REQUEST, ids, "", f"bus@{node}", "bus.set_capacities", budget=SEARCH_SECONDS)
            outputs += self._exchange.requests.send_own(envelope, body, self._exchange.clock(), Role.COMPONENT)
        return outputs

    def remove_client(self, key: Hashable, reason: str) -> list[Output]:
        """Remove a client with its subscriptions, and fail the requests that it was handling."""
        client = self.clients.pop(key, None)
        if client is None:
            return []
        self.uncompressed_clients.discard(key)
        if client.published:
            self._fanout.retained.mark_disconnected(client.name)
        event = {"party": client.name, "state": "gone", "reason": reason, "pid": client.pid}
        return [
            *self._remove_endpoint(client),
            *self._announce_capacities(),
            *self._publishing.publish_own(CLIENT_TOPIC, event),
        ]

    def add_inbound_peer(self, key: Hashable, node: NodeInfo, accepts: tuple[str, ...] = ()) -> None:
        """Register the node of an inbound connection."""
        peer = self.inbound_peers.setdefault(key, InboundPeer(Connection("peer", key), node))
        peer.node = node
        peer.suffix = f"@{node.number}"
        peer.accepts = accepts

    def remove_inbound_peer(self, key: Hashable) -> list[Output]:
        """Remove an inbound connection with its requests and subscriptions."""
        peer = self.inbound_peers.pop(key, None)
        return self._remove_endpoint(peer) if peer else []

    def remove_join_peer(self, key: Hashable) -> list[Output]:
        """Remove a join port connection and its requests."""
        peer = self.join_peers.pop(key, None)
        return self._remove_endpoint(peer) if peer else []

    def _remove_endpoint(self, endpoint: Endpoint) -> list[Output]:
        self.count_unsent(endpoint)
        outputs = self._subscriptions.remove_endpoint(endpoint)
        return outputs + self._exchange.remove_endpoint(endpoint)

    def count_unsent(self, endpoint: Endpoint) -> None:
        """Add the broker's own messages that a connection had no room for to the counters."""
        if endpoint.unsent:
            self._counters["answers_unsent"] += endpoint.unsent
            endpoint.unsent = 0

    def request_hello(self, connection: Connection) -> list[Output]:
        """Ask an unknown sender to register."""
        self._counters["strangers"] += 1
        return broker_message(Endpoint(connection), Envelope(Kind.CONTROL, topic=HELLO_WANTED))

    def _make_welcome(self, client: LocalClient, unsolicited: bool = False) -> list[Output]:
        welcome = Welcome(
            client.name,
            self._directory.node,
            self.names.proof(client.name),
            client.channel or msgspec.UNSET,
            client.read_only or msgspec.UNSET,
            FEATURES,
            self._exchange.pools.awaited_services(client) or msgspec.UNSET,
            unsolicited or msgspec.UNSET,
        )
        body = msgspec.msgpack.encode(welcome)
        return broker_message(client, Envelope(Kind.CONTROL, topic=WELCOME), body)

    def resolve_name(self, client: LocalClient, body: Any) -> list[Output]:
        """Tell a client the number of a node, or those of all nodes."""
        try:
            name = msgspec.msgpack.decode(body[: codec.MAX_ENVELOPE_BYTES], type=Resolve).name
        except codec.DECODE_ERRORS:
            count_malformed(self._counters, "body")
            return []
        client.follows_nodes |= name == ALL_NODES
        return self._make_resolution(client, name)

    def _make_resolution(self, client: LocalClient, name: str) -> list[Output]:
        peers = tuple(sorted(self._directory.peers)) if name == ALL_NODES else msgspec.UNSET
        resolution = Resolve(name, self._directory.node_numbers.get(name), peers)
        return broker_message(client, Envelope(Kind.CONTROL, topic=RESOLVE), codec.encode(resolution))

    def follow_identity(self) -> list[Output]:
        """Rename the clients for this node's new number or cluster, and suspend those that are bound to another one."""
        outputs: list[Output] = []
        for client in self.clients.values():
            client.bind_if_waiting(self._directory.node)
            if client.is_suspended_on(self._directory.node):
                self._fanout.remove_subscriber(client)
                client.paused.clear()
                outputs += suspension.suspend(client, self._exchange, self._fanout.retained)
            client.source = f"{client.name}@{self._directory.node.number}"
            self._exchange.pending.register_client(client)
            outputs += self._make_welcome(client, unsolicited=True)
        return outputs

    def announce_nodes(self) -> list[Output]:
        """Tell the clients that subscribe to all nodes which ones there are now."""
        followers = [client for client in self.clients.values() if client.follows_nodes]
        return [output for client in followers for output in self._make_resolution(client, ALL_NODES)]


def decode_hello(counters: Counter[str], body: bytes | memoryview) -> HelloWithSecrets | None:
    """Return the hello of a client or a peer. A malformed one is only counted."""
    try:
        if len(body) > codec.MAX_ENVELOPE_BYTES:
            raise msgspec.DecodeError("too long")
        return _hello_decoder.decode(body)
    except codec.DECODE_ERRORS:
        count_malformed(counters, "body")
        return None
