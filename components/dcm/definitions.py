"""Cluster, node and network definitions, shared by local storage and the registry. Pure: no I/O."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

import msgspec
from covey.components.interfaces.nodes import ClusterDefinition as ClusterDefinition  # noqa: PLC0414
from covey.components.interfaces.nodes import NodeDefinition as NodeDefinition  # noqa: PLC0414
from covey.config.host_port import join_host_port, split_host_port
from covey.errors import NotFound, UsageError

_NAME_PATTERN = re.compile(r"(?!\d+$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")
_ID_PATTERN = re.compile(r"[0-9a-f]{32}", re.IGNORECASE)


class ServerList(msgspec.Struct, frozen=True):
    """The registry servers as of `revision`.

    `servers` vote, `learners` are catching up, and `stopped` are those of either kind that an operator stopped.
    """

    servers: tuple[int, ...] = ()
    primary: int | None = None
    revision: int = 0
    learners: tuple[int, ...] = ()
    stopped: tuple[int, ...] = ()

    @property
    def all(self) -> tuple[int, ...]:
        """Every node that was defined as a registry server."""
        return (*self.servers, *self.learners)

    @property
    def running(self) -> tuple[int, ...]:
        """The nodes that run a registry server."""
        return tuple(number for number in self.all if number not in self.stopped)

    def same_nodes(self, other: ServerList) -> bool:
        """Return whether both lists have the same nodes in the same roles."""
        return (self.servers, self.learners, self.stopped) == (other.servers, other.learners, other.stopped)


class NodeTable(msgspec.Struct, frozen=True):
    """All nodes as of `revision`. `revoked` holds the public keys of undefined nodes, oldest first."""

    nodes: dict[int, NodeDefinition] = {}
    revision: int = 0
    revoked: tuple[str, ...] = ()


class NetworkDefinition(msgspec.Struct, frozen=True):
    """A network with its priority per service: the highest is preferred, and 0 means never."""

    name: str
    id: str = ""
    priorities: dict[str, int] = {}


class SubnetDefinition(msgspec.Struct, frozen=True):
    """A subnetwork such as 10.1.0.0/16. `hops` is keyed by prefix. An implicit subnetwork's id is its prefix."""

    id: str
    name: str
    prefix: str
    network: str
    hops: dict[str, int] = {}


class NetworkTable(msgspec.Struct, frozen=True):
    """The networks by name and the subnetworks by id that were defined, as of `revision`."""

    networks: dict[str, NetworkDefinition] = {}
    subnets: dict[str, SubnetDefinition] = {}
    revision: int = 0

    def same_networks(self, other: NetworkTable) -> bool:
        """Return whether both tables differ at most in their revision."""
        return (self.networks, self.subnets) == (other.networks, other.subnets)


class KnownCluster(msgspec.Struct, frozen=True):
    """A cluster on this node. The next start completes or cleans up the states `making` and `erasing`."""

    name: str
    state: Literal["making", "defined", "erasing"] = "defined"


class PendingDefine(msgspec.Struct, frozen=True):
    """A prepared define with an unknown outcome. `resolvers` lists the endpoints that can resolve it.

    `token` is the join token's id and `key` the coordinator's authenticated key (empty in mode open).
    """

    transaction: str
    cluster: ClusterDefinition
    definition_id: str
    resolvers: tuple[str, ...] = msgspec.field(default=(), name="ask")
    token: str = ""
    key: str = ""


class IssuedToken(msgspec.Struct, frozen=True):
    """An issued join token, with Unix times. The secret is erased once it is used or cancelled."""

    secret: bytes
    key: str
    issued_at: float = msgspec.field(name="made")
    expires: float
    used: bool = False
    cancelled: bool = False


class Clusters(msgspec.Struct, frozen=True):
    """This node's clusters. `current` and `target` differ only during a move; an operator sets `offline`.

    Stored in one file with the join tokens, so that committing a define and consuming its token is one atomic write.
    """

    clusters: dict[str, KnownCluster] = {}
    current: str | None = None
    target: str | None = None
    offline: bool = False
    pending: dict[str, PendingDefine] = {}
    tokens: dict[str, IssuedToken] = {}

    def with_pointers(self, current: str | None, target: str | None, *, offline: bool) -> Clusters:
        """Return a copy with new pointers."""
        return msgspec.structs.replace(self, current=current, target=target, offline=offline)

    def defined(self) -> dict[str, KnownCluster]:
        return {cluster: known for cluster, known in sorted(self.clusters.items()) if known.state == "defined"}

    def names(self) -> dict[str, str]:
        """Return the names of the defined clusters by id."""
        return {cluster: known.name for cluster, known in self.defined().items()}


class BlockRecord(msgspec.Struct, frozen=True):
    """Why a controller is blocked, and by which user (None: unknown)."""

    reason: str
    uid: int | None = None


class BlockList(msgspec.Struct, frozen=True):
    """The controllers that may not run on this node, by name."""

    controllers: dict[str, BlockRecord] = {}


class Replacement(msgspec.Struct, frozen=True):
    """A pending change of the node's id (scenario 3), applied first in the registry and then locally."""

    old: str
    new: str


class Replica(msgspec.Struct, frozen=True):
    """A node's local copy of one cluster's configuration."""

    cluster: ClusterDefinition
    node: NodeDefinition
    servers: ServerList
    nodes: NodeTable
    networks: NetworkTable = NetworkTable()

    def name_of(self, number: int) -> str:
        """Return a node's name for a message, or its number if it is unknown."""
        node = self.nodes.nodes.get(number)
        return node.name if node else str(number)

    def merged_with(self, old: Replica) -> Replica:
        """Return this configuration with the node id of `old`, or `old` if that is newer or another definition."""
        same_definition = self.node.definition_id == old.node.definition_id
        if not same_definition or self.nodes.revision < old.nodes.revision:
            return old
        return msgspec.structs.replace(self, node=msgspec.structs.replace(self.node, id=old.node.id))


def require_node(nodes: Mapping[int, NodeDefinition], number: int) -> NodeDefinition:
    """Return the node with this number. Raises NotFound."""
    if number not in nodes:
        raise NotFound(f"no node has the number {number}", "`covey node ls` lists the nodes")
    return nodes[number]


def check_name(text: str, kind: str = "node name") -> str:
    """Validate and return a name. All-digit names are rejected because they would look like node numbers."""
    if not _NAME_PATTERN.fullmatch(text):
        raise UsageError(
            f"{text[:80]!r} is not a valid {kind}",
            "use up to 63 letters, digits, '_', '-' and '.'; do not start with '-' or '.', or use only digits",
        )
    return text


def check_name_not_id(text: str, kind: str) -> str:
    """Validate and return a name that must not look like an id."""
    if _ID_PATTERN.fullmatch(text):
        raise UsageError(f"{text!r} looks like an id, so it cannot be a {kind}", "use anything but 32 hex digits")
    return check_name(text, kind)


def normalize_endpoint(text: str, default_port: int) -> str:
    """Normalize a host name or IP address, with an optional port, to `HOST:PORT`."""
    with suppress(ValueError):
        host, port = split_host_port(text, default_port)
        if host and port:
            return join_host_port(host, port)
    raise UsageError(f"invalid node address {text!r}", "use HOST or HOST:PORT, with IPv6 addresses in brackets")


def to_builtins(value: Any) -> Any:
    """Convert a definition to plain dicts and lists, for JSON and for the wire."""
    return msgspec.to_builtins(value, str_keys=True)
