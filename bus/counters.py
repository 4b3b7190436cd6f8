"""The counters of links and networks, as the broker and the components with direct links report them."""

import msgspec

FORGOTTEN_SERVICES = "(forgotten)"
"""The service that takes over the traffic of those that are no longer listed, so that a network's total never falls.

Its growth is not new traffic."""


class Counters(msgspec.Struct, kw_only=True):
    """A link's counters over all its sessions. `rtt` is the last heartbeat's round trip in seconds, or 0."""

    messages_out: int = 0
    bytes_out: int = 0
    messages_in: int = 0
    bytes_in: int = 0
    resent: int = 0
    duplicates: int = 0
    gaps: int = 0
    refused: int = 0
    lost: int = 0
    resumed: int = 0
    downs: int = 0
    malformed: int = 0
    last_reason: str = ""
    rtt: float = 0.0


class SessionStatus(Counters):
    """An inbound session. `peer` is the node's number, if known, and `waiting` counts unacknowledged messages."""

    peer: str
    up: bool
    waiting: int
    node_name: str | msgspec.UnsetType = msgspec.UNSET


class LinkStatus(Counters):
    """An outbound link. `peer` is a node's number or an address, and `calm` means that heartbeats are slow."""

    peer: str
    addresses: list[str]
    address: str
    up: bool
    state: str
    calm: bool
    waiting: int
    node_name: str | msgspec.UnsetType = msgspec.UNSET


class TopicShare(msgspec.Struct, frozen=True):
    """A topic's share of the recent bytes on a link. `events` tells events from calls."""

    topic: str
    events: bool
    share: float


class LinkLoad(msgspec.Struct):
    """One direction of all connections that the service `owner` has between two nodes. None means unknown.

    `direction` is `out` or `in`, as the reporting node sees it. Only the sender knows `loss`, which is the share of
    packets lost in the last minute, and the queue, whose oldest message has waited for `queue_seconds`.
    """

    owner: str
    direction: str
    from_node: int
    to_node: int
    bytes_per_second: int
    rtt_seconds: float | None = None
    loss: float | None = None
    lossy: bool | None = None
    queue_bytes: int | None = None
    queue_seconds: float | None = None
    congested: bool | None = None
    topics: list[TopicShare] = []
    from_node_name: str | msgspec.UnsetType = msgspec.UNSET
    to_node_name: str | msgspec.UnsetType = msgspec.UNSET


class TrafficCounters(msgspec.Struct, frozen=True):
    """What a service has sent and received on a network since it started."""

    network: str
    service: str
    messages_out: int
    bytes_out: int
    messages_in: int
    bytes_in: int
