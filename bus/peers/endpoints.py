"""The broker's state for each connection: local clients, inbound peers and outbound links."""

from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Literal, NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, NodeInfo, Role, Subscribe
from covey.bus.transport.flow_control import WINDOW_BYTES, WINDOW_MESSAGES, Window
from covey.errors import Malformed


class Lane(NamedTuple):
    """An extra link to a node for services with their own address order, named after one of them."""

    node: int
    service: str

    def __str__(self) -> str:
        return f"{self.node}/{self.service}"


LinkKey = int | str | Lane
"""Identifies a link: a node number, `host:port`, or a lane."""


def node_of(key: LinkKey) -> int | None:
    """Return the node number of a link, or None if only its address is known."""
    return key if isinstance(key, int) else None if isinstance(key, str) else key.node


Route = Literal["local", "inbound", "outbound"]
"""A request's way through a broker. A request between two members is outbound on one and inbound on the other."""


def with_source(address: str, public_key: str, source: str) -> str:
    """Return the key of a link to `address` that starts from `source` ("": any), whatever the current routes say."""
    return f"{address}#{public_key}#{source}"


def split_link_address(key: str) -> tuple[str, str, str | None]:
    """Split `HOST:PORT[#KEY[#SOURCE]]` into its address, public key and source."""
    address, _, rest = key.partition("#")
    public_key, has_source, source = rest.partition("#")
    return address, public_key, source if has_source else None


class Connection(NamedTuple):
    """A send target. `port` is `local` (a client), `peer` (inbound), `link` (outbound) or `join`."""

    port: str
    key: Any


@lru_cache(maxsize=1024)
def link_connection(key: LinkKey) -> Connection:
    """Return the connection of an outbound link. Looking it up is faster than making a named tuple."""
    return Connection("link", key)


class Output(msgspec.Struct, frozen=True, gc=False):
    """An outgoing message. `topic` is used to classify traffic between nodes."""

    connection: Connection
    kind: Kind
    frame: bytes
    body: Any
    topic: str = ""
    update: bool = False  # Whether it is a live event for a local client.


TrySend = Callable[[Output], bool]
"""Writes an output to its connection if that is possible at once, and returns whether it has."""


class Endpoint:
    """The state of one connection.

    `in_flight` counts its requests in flight, and `subscriptions` holds (node, topic) pairs. `missed` counts
    undelivered events by source and topic, and `dropped` in total; `unsent` counts dropped broker messages.
    `missing_since` is when it began to miss events under a previous broker. `accepts` is that of its hello.
    `unreported` has the subscriptions whose tally it has yet to be sent.
    """

    __slots__ = (
        "accepts",
        "connection",
        "dropped",
        "in_flight",
        "is_closed",
        "missed",
        "missing_since",
        "read_only",
        "route",
        "subscriptions",
        "unreported",
        "unsent",
        "window",
    )

    def __init__(self, connection: Connection, window: Window | None = None) -> None:
        self.connection = connection
        self.window = window
        self.accepts: tuple[str, ...] = ()
        self.in_flight = 0
        self.is_closed = False
        self.read_only = False
        self.subscriptions: set[tuple[int, str]] = set()
        self.missed: dict[tuple[int, str, str], int] = {}
        self.unreported: set[tuple[int, str]] = set()
        self.dropped = 0
        self.missing_since = float("inf")
        self.unsent = 0
        self.route: Route = "inbound" if connection.port == "peer" else "local"
        """The route of this connection's requests to a local service."""


class LocalClient(Endpoint):
    """A local client. `pid` is 0 inside the broker's process.

    `pending` holds its requests in flight by id. `source` is its current wire name and `sources` all it has had.
    `published` and `served` record whether it ever did so. A `read_only` client has the `role` look.
    `reading_role` is its user's role, which it keeps for reading. `paused` has the subscriptions that wait for grants.
    `backlogs` is its last answer to `BACKLOG`. `cluster_id` is the cluster that it is bound to, if any.
    With `takes_first_cluster`, it is bound as soon as the node is in one.
    `last_message_at` is on the monotonic clock, and `server/responsiveness.py` defines `is_unresponsive`.
    `last_send_at` is when it was last given a user's one-way request for which it owes no receipt.
    """

    __slots__ = (
        "backlogs",
        "cancellable",
        "channel",
        "cluster_id",
        "follows_nodes",
        "is_draining",
        "is_unresponsive",
        "label",
        "last_message_at",
        "last_send_at",
        "name",
        "paused",
        "pending",
        "pid",
        "published",
        "reading_role",
        "reported_losses",
        "role",
        "served",
        "services",
        "shared",
        "source",
        "sources",
        "takes_first_cluster",
        "uid",
    )

    def __init__(self, connection: Connection, name: str, role: Role, uid: int, pid: int, number: int) -> None:
        super().__init__(connection, Window())
        self.follows_nodes = False  # Whether it is told when nodes are defined or undefined.
        self.backlogs: dict[str, tuple[int, int, bool]] | None = None
        self.name = name
        self.channel = b""
        self.cluster_id = self.label = ""
        self.takes_first_cluster = False
        self.role = self.reading_role = role
        self.paused: dict[tuple[int, str], Subscribe] = {}
        self.cancellable = self.is_draining = False
        self.is_unresponsive = False
        self.last_message_at = 0.0
        self.last_send_at: float | None = None
        self.uid = uid
        self.pid = pid
        self.source = f"{name}@{number}"
        self.sources: list[str] = []
        self.served = self.published = False
        # The client's totals of dropped, missed and undecodable events.
        self.reported_losses: tuple[int, ...] = (0, 0, 0)
        self.services: tuple[str, ...] = ()
        self.shared: tuple[str, ...] = ()
        self.pending: dict[int, Pending] = {}

    def bind_if_waiting(self, node: NodeInfo) -> None:
        """Bind the client to the node's cluster, if it has asked for the first one and has none yet."""
        if self.takes_first_cluster and not self.cluster_id:
            self.cluster_id = node.cluster_id

    def is_suspended_on(self, node: NodeInfo) -> bool:
        """Return whether the client is bound to a cluster in which the node is not."""
        return self.cluster_id not in ("", node.cluster_id)


class InboundPeer(Endpoint):
    """An inbound connection from another node's broker."""

    __slots__ = ("node", "suffix")

    def __init__(self, connection: Connection, node: NodeInfo) -> None:
        super().__init__(connection)
        self.node = node
        self.suffix = f"@{node.number}"


class Pending(msgspec.Struct, eq=False, gc=False):
    """The in-flight requests of one message. `sent_at` and `expires_at` are on the monotonic clock.

    Compared by identity and not tracked by the garbage collector: a closing connection must release its entries.
    """

    origin: Endpoint
    target: Connection
    source: str
    destination: str
    topic: str
    causes: tuple[str, ...]
    sent_at: float
    expires_at: float

    @property
    def route(self) -> Route:
        """Whether the requests go to another node or come from one."""
        return "outbound" if self.target.port == "link" else self.origin.route


def broker_message(endpoint: Endpoint, envelope: Envelope, body: bytes = b"") -> list[Output]:
    """Return a message from the broker itself. It is dropped only when the receiver is at twice its window."""
    frame = codec.encode_envelope(envelope)
    window = endpoint.window
    if window is not None:
        if window.messages >= 2 * WINDOW_MESSAGES or window.bytes >= 2 * WINDOW_BYTES:
            endpoint.unsent += envelope.count
            return []
        window.add(len(frame) + len(body))
    return [Output(endpoint.connection, envelope.kind, frame, body, envelope.topic)]


def count_malformed(counters: Counter[str], cause: str | Malformed, count: int = 1) -> None:
    """Count a malformed message, in total and by kind."""
    kind = cause if isinstance(cause, str) else cause.details.get("kind", "body")
    add_to_counter(counters, "malformed", count)
    add_to_counter(counters, f"malformed {kind}", count)


def add_to_counter(counters: Counter[str], name: str, count: int) -> None:
    """Add an untrusted number to a counter, capped so that it stays encodable."""
    counters[name] = min(counters[name] + count, 1 << 62)
