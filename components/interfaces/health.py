"""The methods and results of `dcm` for the status and health of the cluster."""

import ipaddress
from collections.abc import Collection, Sequence
from typing import Annotated, Literal, Protocol

import msgspec
from covey.bus.counters import LinkLoad
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, one_of
from msgspec import UNSET

from .registry import RegistrySummary

Severity = Literal["error", "warning"]


class Finding(Result, frozen=True):
    """An error or warning. `node` is None if it concerns no single node. `doctor` fills in `node_name`.

    Findings with the same code and node share an alert, unless they differ in `subject`, such as a queue's name.
    """

    code: str
    severity: Severity
    node: int | None
    message: str
    hint: str = ""
    node_name: Maybe[str] = UNSET
    subject: Maybe[str] = UNSET


class NodeStatus(Result, frozen=True):
    """A defined node. `health` is present where `state` would mislead: the node is down, or there is no quorum.

    `other_cluster` is present if the node is offline here because it is in the cluster of that name.
    """

    number: int
    name: str
    id: str
    boot_id: str | None
    state: Annotated[str, one_of("online", "offline", "pending online", "pending offline")]
    addresses: list[str]
    port: int
    definition_id: str
    health: Maybe[Annotated[str, one_of("down", "unknown")]] = UNSET
    other_cluster: Maybe[str] = UNSET
    labels: Maybe[dict[str, str]] = UNSET

    def describe_state(self) -> str:
        """Return the state for a person."""
        return describe_state(self.state, self.health or "", self.other_cluster or "")


def describe_state(state: str, health: str = "", other_cluster: str = "") -> str:
    """Return the most specific of these fields of a `NodeStatus`."""
    return f"in cluster {other_cluster}" if other_cluster else health or state


def main_address(addresses: Sequence[str]) -> str:
    """Return the first address that works from any other host, or else the first one."""
    hosts = [ipaddress.ip_address(address.partition("/")[0]) for address in addresses]
    return str(min(hosts, key=lambda host: (host.is_loopback, host.is_link_local), default=""))


class NodeAssessment(Result, frozen=True):
    """Whether a node is online, offline on purpose or down, and why. `state` is None while it is expected to join."""

    number: int
    name: str
    state: Annotated[str, one_of("online", "offline", "down")] | None
    reason: str
    other_cluster: Maybe[str] = UNSET


class ViewSummary(Result, frozen=True):
    """The current view. `id` is None until this node has one."""

    id: list[int] | None
    members: list[int]


class ClusterStatus(Result, frozen=True):
    """The cluster as one node sees it. `node_state` and `reason` describe that node."""

    name: str | None
    id: str | None
    quorate: bool
    nodes: list[NodeStatus]
    registry: RegistrySummary
    view: ViewSummary
    node_state: str
    reason: str
    enrolling: Maybe[bool] = UNSET

    def node_names(self) -> dict[int, str]:
        """Return the name of each node by its number."""
        return {node.number: node.name for node in self.nodes}

    def resident_nodes(self) -> list[NodeStatus]:
        """Return the nodes that are not in another cluster, which are those that can be expected online."""
        return [node for node in self.nodes if not node.other_cluster]

    def voters(self) -> dict[str, bool]:
        """Return whether each voting registry server works and has caught up, by the name of its node."""
        servers = {server.number: server for server in self.registry.servers if server.voter}
        voters = [node for node in self.nodes if node.number in servers]
        return {node.name: node.state != "offline" and servers[node.number].is_caught_up for node in voters}

    def has_quorum_without(self, names: Collection[str]) -> bool:
        """Return whether the other registry servers suffice. On etcd, any one does."""
        voters = self.voters()
        needed = 1 if self.registry.etcd else len(voters) // 2 + 1
        return sum(works for name, works in voters.items() if name not in names) >= needed


class ProbeResult(Result, frozen=True):
    """The result of probing an endpoint. `problem` is empty on success; `node` 0 means any node."""

    node: int
    endpoint: str
    problem: str = ""


class NodeReport(Result, frozen=True):
    """A node's version, Unix time and probe results. Must fit in a join port message."""

    version: str = ""
    protocol: int = 0
    clock: float = 0.0
    probes: tuple[ProbeResult, ...] = msgspec.field(default=(), name="ways")


class MtuMismatch(Result, frozen=True):
    """A network path whose MTU (`path_mtu`) is below that of the interface (`size`)."""

    source: str
    target: str
    size: int
    path_mtu: int = msgspec.field(name="carries")


class BlackHole(Result, frozen=True):
    """A path to a node's address that silently drops full-size packets. Those of `path_mtu` bytes pass."""

    node: int
    address: str
    path_mtu: int


class Health(Result, frozen=True):
    """A node's health report. The caller fills in `skew`, the seconds by which the node's clock is ahead.

    `mtus` maps addresses to interface MTUs; `mtu_mismatches` lists the paths with a lower MTU. `absent` explains each
    entry of `node.adapters` that the host lacks. `moving` means that the node has yet to record its new addresses.
    `operator` means that an operator took it offline, and `identity` is the code of its last identity check. `defined`
    and `listens` are the endpoints in its definition and in use. `number` is 0 for a node in no cluster.
    `free` and `used` are bytes on the file system of the state directory. `linked` has the nodes that failed every
    probe, but responded over the link that the bus ordinarily uses. `crash_loops` describes each process that
    keeps crashing. `faulty_links` has the outgoing links that are congested or lossy.
    """

    number: int
    name: str
    report: NodeReport = msgspec.field(name="here")
    state: Annotated[
        str, one_of("new", "undefined", "offline", "checking", "starting", "configuring", "online", "leaving", "failed")
    ]
    reason: str = ""
    operator: bool = False
    problem: str = ""
    identity: str = ""
    addresses: tuple[str, ...] = ()
    port: int = 0
    defined: tuple[str, ...] = ()
    listens: tuple[str, ...] = ()
    free: int = 0
    crashed: dict[str, str] = {}
    plugins: tuple[tuple[str, str], ...] = ()
    skew: float = 0.0
    mtus: dict[str, int] = {}
    mtu_mismatches: tuple[MtuMismatch, ...] = msgspec.field(default=(), name="narrow")
    open_files: int = 0
    enrolment: str = ""
    absent: dict[str, str] = {}
    moving: bool = False
    unit_findings: tuple[Finding, ...] = ()
    other_clusters: tuple[str, ...] = ()
    used: int | None = None
    linked: tuple[int, ...] = ()
    crash_loops: tuple[str, ...] = ()
    requirement_findings: tuple[Finding, ...] = ()
    black_holes: tuple[BlackHole, ...] = ()
    faulty_links: tuple[LinkLoad, ...] = ()
    provider_findings: tuple[Finding, ...] = ()


class DoctorReport(Result, frozen=True):
    """The findings of `doctor`. `checked` says whether each component that was asked gave its own.

    `unchecked_declarations` names the nodes on which the state of a declared resource is unknown.
    """

    findings: list[Finding]
    checked: dict[str, bool]
    unchecked_declarations: list[str] = []


class HealthMethods(Protocol):
    """The handlers are in `components/dcm/rpc/`."""

    # status.py
    async def cluster_status(self) -> ClusterStatus: ...
    async def node_ls(self) -> list[NodeStatus]: ...
    async def node_assess(self, *, maintain: bool = ...) -> list[NodeAssessment]: ...
    async def node_other_cluster(self, *, number: int, wait: float = ...) -> str: ...
    async def moved_away(self, *, cluster_id: str, definition_id: str) -> None: ...

    # doctor.py
    async def health(self) -> Health: ...
    async def health_brief(self) -> Health: ...
    async def doctor(self) -> list[Finding]: ...
    async def doctor_report(self, *, brief: bool = ...) -> DoctorReport: ...


class FindingSource(Protocol):
    """The service of a component that contributes to `doctor`."""

    async def findings(self) -> list[Finding]: ...


call_finding_source = Interface("", FindingSource)
