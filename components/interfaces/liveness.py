"""The methods and results of the service `liveness`."""

from typing import Annotated, Protocol

from covey.bus.counters import TrafficCounters
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Number, Result, Time, one_of
from msgspec import UNSET

CLOCK_TOPIC = "liveness.clock"


class ClockVerdict(Result, frozen=True):
    """The event on `CLOCK_TOPIC`: the result of comparing this node's wall clock with the other nodes'.

    The trusted time is `lease_clock() + offset`. A node that is alone has no `offset`, and trusts any time that its
    clock shows. `skew` is 0 if most clocks agree with this one, and otherwise the seconds by which it is ahead of the
    others. `is_outvoted` means that most clocks agree on another time.
    """

    offset: float | None
    skew: int = 0
    is_outvoted: bool = False


class ViewMember(Result, frozen=True):
    """A node in a view."""

    number: int
    boot_id: str
    state: str
    name: str


class CurrentView(Result, frozen=True):
    """The newest member list that a node has applied."""

    id: list[int]
    members: list[ViewMember]
    hash: str
    at: Time | None


class ViewLeader(Result, frozen=True):
    """The node that commits the views, or None while it is unknown."""

    epoch: int
    node: int | None


class ObservedPeer(Result, frozen=True):
    """The state of an observed node on its best network."""

    number: int
    state: str
    silent_s: Number


class LivenessStatus(Result, frozen=True):
    """One node's membership. `view` is None while the node is not in it, because it may then be outdated.

    `since_s` is the age of the view, and `waits_s` the delay before the node may rejoin. `networks` counts the nodes of
    each network, and `not_understood` the undecodable messages of each node.
    """

    state: str
    view: CurrentView | None
    quorate: bool
    frozen: bool
    leader: ViewLeader
    leading: bool
    since_s: Number
    suspects: list[int]
    networks: dict[str, int]
    peers: list[ObservedPeer]
    tasks_failed: list[str]
    late_steps: int
    waits_s: Number
    probes: dict[str, int]
    not_understood: dict[str, int]


class PastView(Result, frozen=True):
    """A view with its changes. `names` has the name of each node that it mentions, by number."""

    id: list[int]
    members: list[int]
    boot_ids: list[str]
    joined: list[int]
    left: list[int]
    at: Time | None
    hash: str
    names: Maybe[dict[str, str]] = UNSET


class ViewReached(Result, frozen=True):
    """The id of the view that reflects a request."""

    view: list[int]


class PathObservation(Result, frozen=True):
    """One node's observation of a peer at `address`.

    `answers`: the peer acknowledges probes (None if it is not probed). `heard`: its traffic arrives. `rtt`: the last
    round-trip time in seconds.
    """

    number: int
    network: str
    address: str
    answers: bool | None
    heard: bool
    rtt: float | None = None


class PathStatus(Result, frozen=True, rename={"from_": "from"}):
    """The path between two addresses. `arrives` refers to this direction, and `state` to both."""

    network: str
    from_: str
    to: str
    from_node: int
    to_node: int
    state: Annotated[str, one_of("ok", "one-way", "down", "unknown")]
    arrives: bool | None
    rtt_ms: Number | None
    from_node_name: Maybe[str] = UNSET
    to_node_name: Maybe[str] = UNSET


class LivenessMethods(Protocol):
    """The handlers are in `components/liveness/service.py`."""

    async def status(self) -> LivenessStatus: ...
    async def traffic(self) -> list[TrafficCounters]: ...
    async def views(self, *, last: int = ...) -> list[PastView]: ...
    async def configured(self) -> ViewReached: ...
    async def leave(self) -> ViewReached: ...
    async def seen(self) -> list[PathObservation]: ...
    async def paths(self, *, network: str = ...) -> list[PathStatus]: ...


call_liveness = Interface("liveness", LivenessMethods)
