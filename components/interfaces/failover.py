"""The methods of `failover` that the core calls, and their results. Nodes are identified by name."""

from typing import Annotated, Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from msgspec import UNSET

from .hold import ServiceStep
from .shutdown import Remainder

SERVICE_STATES = ("running", "failing", "starting", "stopping", "waiting", "stopped", "paused", "blocked", "unknown")
ROLES = ("primary", "replica", "stopped", "absent", "unknown")


class ServiceResource(Result, frozen=True):
    """A resource that a service starts and stops."""

    cls: str = msgspec.field(name="class")
    key: str


class ServiceInstance(Result, frozen=True):
    """A node's instance of a replicated resource. In any field, None means unknown."""

    node: str
    role: Annotated[str, one_of(*ROLES)]
    in_sync: bool | None
    """Whether the registry records its data as complete."""
    can_take_over: bool | None
    lag_bytes: int | None
    """How far a replica is behind, including what it has yet to replay."""
    note: str
    serves: bool | None = None
    """Whether it is a primary on which clients can commit, or a replica that streams and replays."""


class ServiceReplication(Result, frozen=True):
    """A service is `degraded` while a node that should have a replica has none that keeps up, or has a fault.

    Only a service that is not `synchronous` has a `max_lag_bytes`. None means unknown.
    """

    synchronous: bool | None
    max_lag_bytes: int | None
    degraded: bool | None
    commits_wait: bool | None


class Service(Result, frozen=True, kw_only=True):
    """A service and where it runs."""

    name: str
    state: Annotated[str, one_of(*SERVICE_STATES)]
    node: str | None
    reason: str
    """Explains any state but *running*, and a lack of copies."""
    paused: bool
    paused_for: str | None
    """The node for whose restart the service is paused."""
    failures: int
    """The number of recent failures on `node`."""
    token: int | None
    """The lock's token while a node has claimed the service."""
    nodes: list[str]
    """The nodes that the definition lists, or those that match its `selector`."""
    resources: list[ServiceResource]
    lease_s: float
    stop_timeout_s: float
    enabled: bool
    """False while an operator or a shutdown of the cluster keeps the service stopped."""
    pending_restart: list[str]
    """The resources whose settings have changed since they were started."""
    stalled: bool
    """Whether it counts as down while it is *starting* or *stopping*, because it has failed or is too slow.

    An *unknown* service is stalled if its node reports, but waits for a lock from before its boot or its definition.
    """
    instances: Maybe[list[ServiceInstance]] = UNSET
    replication: Maybe[ServiceReplication] = UNSET
    moved: str
    """Describes a move after a failure in the last ten minutes."""
    moved_at: Time | None
    recovered: str
    """Describes a restart in place, or the stop of a second copy, in the last ten minutes."""
    recovered_at: Time | None
    unprotected: Maybe[str] = UNSET
    """Why no other node could take the service over, unless that is on purpose."""
    pending_fencing: str
    """What delays the fencing of a node for a failed stop."""
    outdated: Maybe[bool] = UNSET
    """Whether this entry has only what a node without quorum last knew."""
    selector: Maybe[dict[str, str]] = UNSET


class Dependent(Result, frozen=True):
    """A service that needs a restart to follow these settings or controllers."""

    name: str
    settings: list[str]
    controllers: list[str]
    hint: str


class StartOutcome(Result, frozen=True):
    """How far a service has got with its present definition. `detail` is a sentence about that.

    *failed*: it has failed on every node that could run it, or it runs without an addition that has never worked.
    *unplaced*: no node can run it for another reason.
    *unreported*: no node can run it yet, and reports are outstanding.
    *other*: it waits for an operator, runs with a fault, or is in an unknown state.
    """

    name: str
    outcome: Annotated[str, one_of("running", "starting", "failed", "unplaced", "unreported", "other")]
    detail: str


class FailoverQueries(Protocol):
    """The methods that the core calls. The handlers are in `failover/component/rpc.py`."""

    async def ls(self) -> list[Service]: ...
    async def last_known(self) -> list[Service]: ...
    async def start_outcomes(self) -> list[StartOutcome]: ...
    async def remainders(self) -> list[Remainder]: ...
    async def dependents(self, *, settings: list[str], controllers: list[str]) -> list[Dependent]: ...
    async def plan_resume(self, *, probe: bool = ...) -> list[ServiceStep]: ...


query_failover = Interface("failover", FailoverQueries)
