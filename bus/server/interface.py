"""The methods and results of the broker's service, `bus`."""

from typing import Annotated, Any, Literal, Protocol

from covey.bus.capture.record import Record, RecordedPeriods, TapCounters, TapState
from covey.bus.counters import LinkLoad, LinkStatus, SessionStatus, TrafficCounters
from covey.bus.messages import NodeInfo, Peer, Role, SubnetRoute
from covey.bus.previous_release import traffic_class_of
from covey.bus.routine import WAITING
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, one_of
from msgspec import UNSET

from .grants import Grant

Side = Literal["both", "caller", "provider"]
"""Selects the requests that were made on this node, those that were served on it, or both."""


class Security(Result, frozen=True):
    """The security mode. Mode curve adds the public key, and the counters of the peer port and the join port."""

    mode: Annotated[str, one_of("curve", "open")]
    key: Maybe[str] = UNSET
    trusted: Maybe[int] = UNSET
    handshakes: Maybe[int] = UNSET
    join_open: Maybe[int] = UNSET
    join_sessions: Maybe[int] = UNSET


class ClientStatus(Result, frozen=True):
    """A local client. `waiting` counts its pending requests, and `queue` the messages that it has not acknowledged.

    It is `unresponsive` if it provides a service and has stopped answering the broker.
    """

    name: str
    services: list[str]
    role: str
    uid: int
    pid: int
    waiting: int
    queue: int
    queue_bytes: int
    subscriptions: int
    events_dropped: int
    unresponsive: bool
    label: Maybe[str] = UNSET


class WorkerStatus(Result, frozen=True):
    """A client that provides a shared service. `party` is its name."""

    party: str
    concurrency: int | None
    active: int
    requests: int


class PoolStatus(Result, frozen=True):
    """A shared service that has workers on this node. Its `capacity` is 0 while the last one drains for other nodes."""

    service: str
    balanced: bool
    capacity: int
    queued: int
    workers: list[WorkerStatus]


class BrokerStatus(Result, frozen=True, kw_only=True):
    """A broker's clients (`parties`), outbound `links`, inbound `sessions` and counters.

    `plain_subscribers` counts the SUB sockets on `events.sock`, `waiting` all pending requests, and `last_events` the
    retained events. `callers` are the nodes with an inbound session. `losses` are the counters of lost messages.
    `covey bus status` fills in `link_loads`.
    """

    node: NodeInfo
    security: Security
    parties: list[ClientStatus]
    pools: list[PoolStatus]
    plain_subscribers: int
    links: list[LinkStatus]
    callers: list[int]
    sessions: list[SessionStatus]
    waiting: int
    last_events: int
    last_events_bytes: int
    counters: dict[str, int]
    losses: dict[str, int]
    link_loads: Maybe[list[LinkLoad] | None] = UNSET


class SubscriptionStatus(Result, frozen=True):
    """A client's subscriptions to one pattern.

    It has subscribed to the events of `nodes`, of which the `unreachable` ones have not confirmed that.
    `backlog` counts the events that it has yet to read. If it did not answer, that is None, and `lost` covers all its
    patterns. `lost` is also an estimate after a restart of a publisher's broker.
    """

    client: str
    services: list[str]
    pid: int
    builtin: bool
    pattern: str
    nodes: list[int]
    all_nodes: bool
    unreachable: list[int]
    backlog: int | None
    lost: int
    lost_is_exact: bool


class SubscriptionList(Result, frozen=True):
    """A broker's subscriptions. `is_published` means that it retains an event of the topic that was asked for."""

    subscriptions: list[SubscriptionStatus]
    is_published: bool
    plain_subscribers: int


class LinkBacklog(Result, frozen=True):
    """The events that wait for the link to a node that has subscribed to `pattern`."""

    node: int
    pattern: str
    events: int


class LatencyHistogram(Result, frozen=True):
    """The responses to one method. `steps` are pairs of a bucket and its count.

    `recent_steps` has only the responses of the last 10 to 20 seconds. A difference of two histograms has none.
    `routine` counts the responses that were routine traffic. It is omitted for only one side.
    `long_poll` tells whether the method is one. A broker of 0.10.0 omits it.
    """

    errors: int
    unanswered: int
    steps: list[tuple[int, int]]
    recent_steps: list[tuple[int, int]] = []
    routine: Maybe[int] = UNSET
    long_poll: Maybe[bool] = UNSET

    def is_long_poll(self, topic: str) -> bool:
        """Whether the method, which has this topic, only waits. Its latency then says nothing about speed."""
        return traffic_class_of(topic) == WAITING if self.long_poll is UNSET else self.long_poll


class TapAttached(Result, frozen=True):
    """A new tap's id, and its node's number and time.

    If messages of the `last` seconds were evicted, `reach` is the seconds that are complete. With `last`, `periods`
    has the recorded seconds for each kind of message, which the broker's start also limits.
    """

    tap: int
    node: int
    at: float
    reach: Maybe[float] = UNSET
    periods: Maybe[RecordedPeriods] = UNSET


class TapBatch(Result, frozen=True):
    """The records since a tap's last fetch, and its node's time."""

    records: list[Record]
    counters: TapCounters
    at: float


class BrokerMethods(Protocol):
    """The handlers are in `broker_service.py`."""

    async def status(self) -> BrokerStatus: ...
    async def subscriptions(self, *, topic: str = ...) -> SubscriptionList: ...
    async def links(self, *, peer: int = ...) -> list[LinkLoad]: ...
    async def link_backlogs(self) -> list[LinkBacklog]: ...
    async def traffic(self) -> list[TrafficCounters]: ...
    async def latencies(self, *, side: Side = ...) -> dict[str, LatencyHistogram]: ...
    async def echo(self, *, data: bytes) -> bytes: ...
    async def clock(self) -> float: ...
    async def cut(self, *, out: tuple[str, ...], into: tuple[str, ...]) -> None: ...
    async def heal(self) -> None: ...
    async def configure(
        self,
        *,
        info: NodeInfo,
        peers: dict[int, Peer],
        ways: dict[str, SubnetRoute] | None = ...,
        revoked: tuple[str, ...] = ...,
    ) -> None: ...
    async def update_peers(self, *, peers: dict[int, Peer]) -> None: ...
    async def listen(self, *, adapters: tuple[str, ...]) -> None: ...
    async def know_roles(self, *, roles: dict[int, Role]) -> None: ...
    async def know_grants(self, *, grants: dict[int, Grant] | None) -> None: ...
    async def grant_of(self, *, uid: int, source: str) -> Grant | None: ...
    async def know_classes(self, *, classes: list[dict[str, Any]]) -> None: ...
    async def reserve(self, *, names: list[str]) -> None: ...
    async def reserved(self) -> list[str]: ...
    async def vouch(self, *, nodes: list[int], seconds: float) -> None: ...
    async def count(self, *, grown: dict[str, int]) -> None: ...
    async def retained(self, *, topic: str) -> list[dict[str, Any]]: ...
    async def tap_status(self) -> BrokerStatus: ...
    async def tap_names(self) -> dict[int, str]: ...
    async def tap_classes(self) -> list[dict[str, Any]]: ...
    async def tap_attach(
        self,
        *,
        filter: str = ...,
        payload: bool = ...,
        pairs: bool = ...,
        sample: int = ...,
        last: float = ...,
        buffer: int = ...,
        lease: float = ...,
        trace: str = ...,
        payload_topics: frozenset[str] = ...,
    ) -> TapAttached: ...
    async def tap_next(self, *, tap: int, wait: float = ...) -> TapBatch: ...
    async def tap_detach(self, *, tap: int) -> TapBatch: ...
    async def tap_state(self) -> TapState: ...
    async def tap_play(
        self, *, topic: str, body: bytes, cause: str = ..., headers: dict[str, str] | None = ..., source: str = ...
    ) -> bool: ...
    async def tap_show(self, *, direction: Literal["in", "out"], header: bytes, body: bytes) -> None: ...


call_broker = Interface("bus", BrokerMethods)
