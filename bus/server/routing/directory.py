"""Where a destination is: the local provider of each service, and the link to each node. Pure: no I/O."""

from collections.abc import Hashable, Iterable

from covey.bus.messages import (
    Envelope,
    NodeInfo,
    Peer,
    split_address,
)
from covey.bus.peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    Lane,
    LinkKey,
    LocalClient,
)
from covey.bus.streams import PROVIDER_PREFIX
from covey.bus.text.node_names import NodeFormatter
from covey.bus.transport.traffic import BULK, service_of
from covey.errors import (
    NoService,
    ServiceDied,
    UnknownNode,
    Unreachable,
    UsageError,
)

MAX_ROUTES = 10_000
"""Size of each route cache."""


class Directory:
    """This node, its peers, clients and services. A *route* is the endpoint that a destination has resolved to."""

    def __init__(self, reserved: Iterable[str] = ()) -> None:
        self.reserved = frozenset(reserved)
        """The names that belong to components."""
        self.node = NodeInfo()
        self.clients: dict[Hashable, LocalClient] = {}  # By the key of their connection.
        self.peers: dict[int, Peer] = {}
        self.services: dict[str, LocalClient] = {}  # For a shared service, one of its workers.
        self.node_numbers: dict[str, int] = {}  # By node name.
        self.node_names = NodeFormatter()
        self.lanes: dict[tuple[int, str], Lane] = {}
        self.routes: dict[str, Endpoint] = {}
        self.peer_routes: dict[str, Endpoint] = {}
        """Peers have their own routes, because a peer's request must never go on to another node."""

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> None:
        """Apply a new node identity and peer table."""
        self.node = node
        self.peers = peers
        self.node_numbers = {peer.name: number for number, peer in peers.items()} | {node.name: node.number}
        self.node_names = NodeFormatter(
            {number: peer.name for number, peer in peers.items()} | {node.number: node.name}
        )
        self.forget_routes()
        # Services with the same address list share a link, which is named after the first of them.
        self.lanes = {
            (number, service): Lane(
                number, min(other for other, other_addresses in peer.lists.items() if other_addresses == addresses)
            )
            for number, peer in peers.items()
            for service, addresses in peer.lists.items()
        }

    def forget_routes(self) -> None:
        """Resolve each destination again, because the services or the peers have changed."""
        self.routes.clear()
        self.peer_routes.clear()

    @property
    def own_label(self) -> str:
        """How an error refers to this node."""
        return f"node {self.node_names.node(self.node.number)}" if self.node.number else "this node"

    def unknown_node_error(self, number: int) -> UnknownNode:
        """Return the error for a number that no peer has."""
        return UnknownNode(f"{self.own_label} does not know node #{number}", "`covey node ls` lists the nodes")

    def reserve(self, names: Iterable[str]) -> None:
        """Reserve more names, and the topics below them, for components."""
        self.reserved = self.reserved.union(names)

    def is_reserved_topic(self, topic: str) -> bool:
        """Whether a topic is reserved for components, which trust each other's events."""
        service = topic.partition(".")[0]
        return service in self.reserved or service == "controller"

    def is_foreign(self, peer: InboundPeer) -> bool:
        """Whether a peer belongs to another cluster."""
        return self.node.cluster_id != "" and peer.node.cluster_id not in ("", self.node.cluster_id)

    def link_for(self, node: int, service: str) -> LinkKey:
        """Return the link that carries a service's traffic to another node."""
        return self.lanes.get((node, service), node)

    def is_provided(self, topic: str) -> bool:
        """Whether a local client provides the service of a topic. Services and methods may have dots in their names."""
        while topic and topic not in self.services:
            topic = topic.rpartition(".")[0]
        return bool(topic)

    def _find_provider(self, service: str) -> LocalClient:
        """Return the local provider of a service; raises NoService."""
        if service in self.services:
            return self.services[service]
        available = ", ".join(sorted(self.services)) or "none"
        hint = f"available services: {available}"
        error = NoService(f"no service '{service}' on {self.own_label}", hint, service=service)
        if self.peers and service not in self.reserved:  # Every node has its own components.
            error.details["may_be_elsewhere"] = True
        raise error

    def _find_stream_provider(self, name: str) -> LocalClient:
        """Return a client by its name, even if it drains; raises ServiceDied."""
        for client in self.clients.values():
            if client.name == name and client.served:  # Only then are the cached routes cleared when it leaves.
                return client
        raise ServiceDied(f"the stream's provider on {self.own_label} stopped before the end")

    def find_target(self, origin: Endpoint, envelope: Envelope, *, may_cache: bool) -> Endpoint:
        """Return the local client or the link that a request goes to, and cache the route where that is safe.

        Raises a CoveyError if the destination is invalid, unknown or not served.
        """
        destination = envelope.destination
        try:
            service, node = split_address(destination)
        except ValueError as error:
            raise UsageError(f"cannot send to '{destination}': {error}") from None
        is_local = node is None or node in (0, self.node.number)
        if isinstance(origin, InboundPeer):
            if isinstance(node, int) and not is_local:
                intended = self.node_names.node(node)
                raise Unreachable(f"{self.own_label} got a request for node {intended}: the address table is stale")
            is_local = True
        target: Endpoint
        if is_local and service.startswith(PROVIDER_PREFIX):
            target = self._find_stream_provider(service.removeprefix(PROVIDER_PREFIX))
        elif is_local:
            target = self._find_provider(service)
        else:
            if isinstance(node, int) and not self.node.number:
                raise Unreachable("this node has not joined its cluster yet", "try again in a moment")
            if isinstance(node, int) and node not in self.peers:
                raise self.unknown_node_error(node)
            is_bulk = service_of(envelope.topic) == BULK
            key = self.link_for(node, BULK if is_bulk else service) if isinstance(node, int) else node
            target = Endpoint(Connection("link", key))
            if is_bulk:
                return target  # It is not cached, because other requests to this destination use another link.
        if may_cache:
            routes = self.peer_routes if isinstance(origin, InboundPeer) else self.routes
            if len(routes) >= MAX_ROUTES:
                routes.clear()
            routes[destination] = target
        return target
