"""RPC methods that report the status of the cluster and its nodes."""

import asyncio
from collections.abc import Awaitable, Callable

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.settings import STATUS_TIMEOUT_SECONDS
from covey.components.interfaces.health import ClusterStatus, NodeAssessment, NodeStatus
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.registry import call_registry
from covey.errors import CoveyError, Denied, NoQuorum

from .absences import AbsenceMonitor
from .other_clusters import OtherClusters
from .rows import cluster_status


class StatusHandlers:
    """Composes the status from the reports of this node's components."""

    def __init__(self, rpc: RpcContext) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self.other_clusters = OtherClusters(rpc)
        self.absences = AbsenceMonitor(rpc.local_node, self._read_status, self.other_clusters.renew_departure)

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def cluster_status(self) -> ClusterStatus:
        """Return the cluster as this node sees it. Does not wait for a node outside the view."""
        status = self.absences.mark_down(await self._read_status())
        return await self.absences.mark_other_clusters(status)

    @verb(Role.LOOK, read_only=True)
    async def node_ls(self) -> list[NodeStatus]:
        """Return the nodes of the cluster with their states."""
        return (await self.cluster_status()).nodes

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def node_assess(self, request: Request, *, maintain: bool = False) -> list[NodeAssessment]:
        """Find out now why nodes are missing, which also renews `health` in the status. Raises NoQuorum.

        With `maintain`, which one component of the cluster passes, the departures in the registry are updated too.
        """
        if maintain and request.role < Role.COMPONENT:
            raise Denied("only a component may update the departures")
        status = await self._read_status()
        if not status.quorate:
            raise NoQuorum("this node has no quorum")
        return await self.absences.assess(status, maintain)

    def enrolment_wait_reason(self) -> str:
        """Return what keeps this node from entering a cluster. A member's wait for promotion does not count."""
        return self._rpc.waiting_for if self._daemon.machine.state == "undefined" else ""

    async def _read_status(self) -> ClusterStatus:
        local_node = self._local_node
        liveness, registry = await asyncio.gather(
            self._query(call_liveness(local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status),
            self._query(call_registry(local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status),
        )
        machine, enrolment_wait = self._daemon.machine, self.enrolment_wait_reason()
        return cluster_status(
            local_node.replica,
            liveness,
            registry.summarize() if registry else None,
            machine.state,
            enrolment_wait or machine.reason,
            local_node.boot_id,
            enrolling=bool(enrolment_wait),
        )

    async def _query[T](self, status: Callable[[], Awaitable[T]]) -> T | None:
        """Return a component's status, or None if the component does not run or respond."""
        if self._daemon.machine.state in (*IDLE_STATES, "new"):
            return None
        try:
            return await status()
        except CoveyError:
            return None
