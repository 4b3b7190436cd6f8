"""The methods and results of `dcm` for nodes, clusters and registry servers."""

from typing import Annotated, Literal, Protocol, Self

import msgspec
from covey.bus.rpc.typed.results import Maybe, Number, Result, Time, one_of
from covey.config.host_port import endpoint
from covey.errors import CoveyError

from .health import Finding, NodeStatus
from .registry import ServersResult


class ErrorSummary(Result, frozen=True):
    """An error that is part of a result."""

    code: str
    message: str
    hint: str

    @classmethod
    def from_error(cls, error: CoveyError) -> Self:
        return cls(error.code, error.message, error.hint)


# --- nodes ------------------------------------------------------------------------------------------------------


class NodeDefinition(Result, frozen=True):
    """One node of one cluster. `definition_id` is new at every define; addresses are `ADDRESS/PREFIX`."""

    number: int
    name: str
    id: str
    definition_id: str
    addresses: tuple[str, ...] = ()
    port: int = 0
    key: str = ""
    labels: dict[str, str] = msgspec.field(default_factory=dict)

    def hosts(self) -> list[str]:
        """Return every address without its prefix length."""
        return [address.partition("/")[0] for address in self.addresses]

    def endpoints(self) -> list[str]:
        """Return `HOST:PORT` of every address, IPv6 in brackets."""
        return [endpoint(address, self.port) for address in self.addresses]


class DefinedNode(NodeDefinition, frozen=True):
    """A node's definition, with the warnings of the checks that preceded it."""

    findings: Maybe[tuple[Finding, ...]] = msgspec.UNSET
    created: Maybe[bool] = msgspec.UNSET


class UndefinedNode(Result, frozen=True):
    """A node that was removed. Unless it has `erased` its data, it does so at its next join."""

    number: int
    name: str
    erased: bool


class NodeUses(Result, frozen=True):
    """What an undefine would leave behind. The `hazards` are services that may stay active outside the cluster."""

    hazards: list[str]
    warnings: list[str]


class ReplacedNode(Result, frozen=True):
    """A `node` that has the name of its `predecessor`, and so the `settings` and `fence_devices` that use the name."""

    node: NodeDefinition
    predecessor: NodeDefinition
    settings: list[str]
    fence_devices: list[str]
    was_server: bool


class ReadmittedNode(Result, frozen=True):
    """A node that may enrol again."""

    name: str


class NodeDetails(NodeStatus, frozen=True):
    """A node's status. Only the node itself reports the added fields."""

    phase: Maybe[str] = msgspec.UNSET
    reason: Maybe[str] = msgspec.UNSET
    code: Maybe[str] = msgspec.UNSET
    waiting_for: Maybe[list[str]] = msgspec.UNSET


class NodeState(Result, frozen=True):
    """The state of a node's lifecycle."""

    number: int
    name: str
    state: str
    reason: str


class BootStep(Result, frozen=True):
    """An event of a boot, or a step that it has not reached. `ms` counts from the start of the boot."""

    step: int
    component: str
    event: str
    at: Time | None
    ms: Number | None
    how: Annotated[str, one_of("done", "remote", "waiting", "failed")]
    waiting_for: str | None


# --- identity and trust -----------------------------------------------------------------------------------------

VerdictAction = Literal["join", "replace", "erase", "wait", "refuse"]
DefinitionState = Literal["unknown", "begun", "defined", "gone"]


class Verdict(Result, frozen=True):
    """Result of the identity check: the three ids, the scenario (None: inconclusive), the action and any error code."""

    original: str | None
    local: str | None
    global_: str | None = msgspec.field(name="global")
    scenario: Literal[1, 2, 3, 4] | None
    action: VerdictAction
    reason: str
    code: str = ""


class NodeVerdict(Verdict, frozen=True):
    """The last result of the identity check, with the remedy if one is needed."""

    fix: str | None = None


MAX_CLAIMED_ENDPOINTS = 4

_ClaimedName = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_.-]{1,80}\Z")]
_ClaimedEndpoint = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_.:%\[\]-]{1,80}\Z")]


class HostClaim(msgspec.Struct, frozen=True):
    """What an unauthenticated host says about itself. It is only ever shown, and the patterns keep it plain text."""

    name: _ClaimedName
    endpoints: Annotated[tuple[_ClaimedEndpoint, ...], msgspec.Meta(min_length=1, max_length=MAX_CLAIMED_ENDPOINTS)]


class DefinitionStatus(Result, frozen=True):
    """A definition's status as reported by the member at `reported_by`. "gone" means that a tombstone exists.

    `replaced`: the node was not undefined, but a host with the same id was defined in its place.
    """

    state: DefinitionState = msgspec.field(name="standing")
    definition_id: str
    key: str = ""
    revision: int = 0
    reported_by: str = msgspec.field(default="", name="place")
    replaced: bool = False

    def proof(self) -> dict[str, str | int]:
        """Return the evidence to audit when local data is erased."""
        source = self.reported_by or "registry"
        return {"definition_id": self.definition_id, "revision": self.revision, "said_by": source}


class Erasure(Result, frozen=True):
    """Whether an undefined node has erased its data."""

    erased: bool


class PreparedNode(Result, frozen=True):
    """A new join token with its id and expiry, and the public key, name and endpoints of its node."""

    token: str
    id: str
    expires: Time
    key: str
    name: str
    addresses: list[str]


class TokenStatus(Result, frozen=True):
    """A join token, without its secret."""

    id: str
    state: str
    issued_at: Time = msgspec.field(name="made")
    expires: Time


class TokenList(Result, frozen=True):
    """A node's join tokens, and the number of rejections by reason."""

    tokens: list[TokenStatus]
    refused: dict[str, int]


class CancelledTokens(Result, frozen=True):
    """The ids of the join tokens that were cancelled."""

    cancelled: list[str]


# --- moves between clusters -------------------------------------------------------------------------------------


class MoveStep(Result, frozen=True):
    """A completed step of a move, and its duration."""

    step: str
    ms: Number
    description: str = msgspec.field(name="what")


class MoveSummary(Result, frozen=True):
    """A move between the clusters of these names, as far as it has got. `left` says what stays on the host."""

    source: str | None = msgspec.field(name="from")
    to: str | None
    ms: Number
    steps: list[MoveStep]
    left: Maybe[list[str]] = msgspec.UNSET


class MoveProgress(Result, frozen=True):
    """The current or last move. It has finished if `state` is "idle"."""

    state: str
    source: str | None = msgspec.field(name="from")
    to: str | None
    ms: Number
    steps: list[MoveStep]
    error: ErrorSummary | None


class Whereabouts(Result, frozen=True):
    """A node's report of its current cluster. The fields are as in `NodePlacement`."""

    cluster: str | None
    cluster_id: str | None
    clusters: tuple[str, ...]
    state: str
    server: bool
    move: MoveProgress
    features: Maybe[list[str]] = msgspec.UNSET


class NodePlacement(Result, frozen=True):
    """A node's current cluster (None: none or unknown) and its state there.

    `clusters` lists all its clusters, `server` marks a registry server, and `problem` is why it did not respond.
    `features` are those of its components.
    """

    number: int
    name: str
    cluster: str | None
    state: str = ""
    clusters: tuple[str, ...] = ()
    server: bool = False
    problem: str = ""
    cluster_id: str | None = None
    move: MoveProgress | None = None
    features: Maybe[list[str]] = msgspec.UNSET


# --- clusters ---------------------------------------------------------------------------------------------------


class ClusterDefinition(Result, frozen=True):
    """A cluster's name and unique id."""

    name: str
    id: str


class ListedCluster(ClusterDefinition, frozen=True):
    """One of a node's clusters. `current` and `target` differ only during a move."""

    current: bool
    target: bool


class DefinedCluster(ClusterDefinition, frozen=True):
    """A cluster, and this node's definition in it."""

    node: NodeDefinition | None
    created: Maybe[bool] = msgspec.UNSET


class UndefinedMember(UndefinedNode, frozen=True):
    """A node of a cluster that was removed."""

    error: ErrorSummary | None = None


class UndefinedCluster(ClusterDefinition, frozen=True):
    """A cluster that was removed. `warnings` are about failover services that may still be active."""

    nodes: list[UndefinedMember]
    warnings: Maybe[list[str]] = msgspec.UNSET


class ForgottenCluster(ClusterDefinition, frozen=True):
    """A cluster whose local data was erased. `proved`: a member confirmed that this node was undefined."""

    proved: bool


class NodeOutcome(Result, frozen=True):
    """A node's state after a request to all nodes, or the error. One that is in an `other_cluster` is left there."""

    number: int
    name: str
    state: str | None
    error: ErrorSummary | None
    warnings: Maybe[list[str]] = msgspec.UNSET
    other_cluster: Maybe[str] = msgspec.UNSET


class NodeMethods(Protocol):
    """The handlers are in `components/dcm/`."""

    # rpc/nodes.py
    async def node_show(self, *, number: int | None = ...) -> NodeDetails: ...
    async def node_verdict(self) -> NodeVerdict: ...
    async def node_boot_log(self, *, number: int | None = ...) -> list[BootStep]: ...
    async def node_define(
        self,
        *,
        address: str,
        name: str | None = ...,
        number: int | None = ...,
        id: str | None = ...,
        token: str | None = ...,
        replace: bool = ...,
        if_absent: bool = ...,
    ) -> DefinedNode: ...
    async def node_undefine(self, *, number: int) -> UndefinedNode: ...
    async def node_online(self, *, number: int | None = ...) -> NodeState: ...
    async def node_offline(self, *, number: int | None = ..., wait: bool = ..., operator: bool = ...) -> NodeState: ...
    async def node_move(
        self, *, to: str, force: bool = ..., wait: bool = ..., number: int | None = ...
    ) -> MoveSummary: ...
    async def node_moving(self) -> MoveProgress: ...

    # components/daemon/restart.py
    async def restart_check(self) -> None: ...
    async def restart_begin(self) -> None: ...
    async def daemon_id(self) -> str: ...

    # membership/removal_handlers.py
    async def node_uses(self, *, number: int) -> NodeUses: ...
    async def node_replace(
        self, *, number: int, address: str | None = ..., token: str | None = ...
    ) -> ReplacedNode: ...

    # rpc/clusters.py
    async def cluster_ls(self) -> list[ListedCluster]: ...
    async def cluster_define(self, *, name: str, if_absent: bool = ...) -> DefinedCluster: ...
    async def cluster_undefine(self, *, which: str, force: bool = ...) -> UndefinedCluster: ...
    async def cluster_erase(self, *, cluster_id: str, force: bool, plan: bool) -> None: ...
    async def cluster_online(self) -> list[NodeOutcome]: ...
    async def cluster_offline(self) -> list[NodeOutcome]: ...

    # rpc/balance.py
    async def whereabouts(self, *, cluster_id: str) -> Whereabouts: ...
    async def called(self, *, cluster_id: str, to: str, if_safe: bool = ...) -> MoveSummary: ...
    async def cluster_places(self, *, numbers: list[int]) -> list[NodePlacement]: ...
    async def node_send(self, *, number: int, to: str, if_safe: bool = ...) -> MoveSummary: ...

    # rpc/modify.py
    async def node_modify(
        self,
        *,
        number: int,
        name: str | None = ...,
        addresses: list[str] | None = ...,
        port: int | None = ...,
        force: bool = ...,
    ) -> NodeDefinition: ...
    async def renew(self, *, endpoints: list[str]) -> None: ...
    async def cluster_modify(self, *, name: str) -> ClusterDefinition: ...

    # rpc/trust.py
    async def join_message(self, *, body: bytes) -> bytes: ...
    async def define_message(self, *, body: bytes) -> bytes: ...
    async def verdict(
        self, *, cluster_id: str, definition_id: str, claim: HostClaim | None = ...
    ) -> DefinitionStatus: ...
    async def definition_gone(self, *, cluster_id: str) -> Erasure: ...
    async def node_prepare(self, *, ttl: float = ...) -> PreparedNode: ...
    async def node_tokens(self) -> TokenList: ...
    async def node_tokens_cancel(self) -> CancelledTokens: ...
    async def node_forget(self, *, which: str) -> ForgottenCluster: ...

    # rpc/registry_servers.py
    async def registry_define_server(self, *, number: int) -> ServersResult: ...
    async def registry_undefine_server(self, *, number: int, forced: bool = ...) -> ServersResult: ...
    async def registry_online(self, *, number: int) -> ServersResult: ...
    async def registry_begin(self) -> None: ...
    async def registry_offline(self, *, number: int, forced: bool = ...) -> ServersResult: ...
    async def registry_quota(self, *, quota_bytes: int) -> None: ...

    # enrolment/sponsor.py
    async def enrol(self, *, body: bytes, proof: bytes) -> None: ...
    async def node_readmit(self, *, name: str) -> ReadmittedNode: ...
