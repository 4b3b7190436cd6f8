"""Deletes a cluster that has no quorum because its registry servers were taken offline.

Such a cluster can write no tombstones, and bringing its servers back would start its services and enforce its
declarations once more. So each node erases its data at the request of the node that runs the command. That is safe only
if the cluster cannot be running elsewhere: a majority of its voters must respond, and too few of them may be active to
form a quorum.
"""

import asyncio
from collections.abc import Collection, Mapping
from typing import Literal

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.move.hand_over import require_no_started_service
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.settings import CONTROL_TIMEOUT_SECONDS, PEER_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import ClusterStatus, NodeStatus
from covey.components.interfaces.nodes import ErrorSummary, UndefinedCluster, UndefinedMember
from covey.errors import CoveyError, NodeOnline, WrongCluster

from .undefine import Undefiner, require_none_online

Activity = Literal["active", "idle", "elsewhere", "silent"]
"""A node is online, joining or leaving; runs no component; is in another cluster; or does not respond."""


def is_stopped(voters: Collection[int], activities: Mapping[int, Activity]) -> bool:
    """Return whether the responses show that a cluster has no quorum, here or anywhere else."""
    of_voters = [activities.get(number, "silent") for number in voters]
    quorum = len(voters) // 2 + 1
    has_responses = len(voters) - of_voters.count("silent") >= quorum
    return has_responses and of_voters.count("active") < quorum


class StoppedCluster:
    """Both sides of the deletion."""

    def __init__(self, rpc: RpcContext, undefiner: Undefiner) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._undefiner = undefiner

    @verb(Role.COMPONENT)
    async def cluster_erase(self, request: Request, *, cluster_id: str, force: bool, plan: bool) -> None:
        """Erase this offline node's data of its cluster. With `plan`, only raise what would prevent that.

        `force` allows a failover service to stay active on the host.
        """
        if cluster_id != self._local_node.cluster_id:
            raise WrongCluster(f"this node is not in the cluster {cluster_id}")
        name = self._local_node.require_replica().node.name
        if not force and self._is_idle():
            await require_no_started_service(self._local_node, f"stop them on {name}, or use --force")
        if plan:
            return
        async with self._rpc.audited(request, "cluster_erase", cluster=cluster_id), self._rpc.exclusive():
            if not self._is_idle():
                raise NodeOnline(f"{name} is {self._rpc.daemon.machine.state}")
            await self._undefiner.erase_for_caller(cluster_id, None, "the cluster was undefined")

    async def survey(self, status: ClusterStatus) -> dict[int, Activity]:
        """Ask every node what it is doing."""

        async def ask(node: NodeStatus) -> Activity:
            try:
                details = await call_dcm(
                    self._local_node.bus, node=node.number, timeout=PEER_TIMEOUT_SECONDS
                ).node_show()
            except CoveyError:
                if status.quorate and node.state != "offline":
                    return "active"
                return "elsewhere" if await self._rpc.other_cluster(node.number) else "silent"
            return "idle" if details.phase in IDLE_STATES else "active"

        activities = await asyncio.gather(*map(ask, status.nodes))
        return {node.number: activity for node, activity in zip(status.nodes, activities, strict=True)}

    async def undefine(self, activities: Mapping[int, Activity], force: bool) -> UndefinedCluster:
        """Erase the cluster from all nodes that can be reached, this one last. `force` takes active ones offline."""
        replica = self._local_node.require_replica()
        own_number, cluster = replica.node.number, replica.cluster
        others = [number for number in activities if number != own_number]
        active = [number for number in others if activities[number] == "active"]
        if not force:
            require_none_online(replica, active)
        reachable = [number for number in others if activities[number] in ("active", "idle")]
        for number in (*reachable, own_number):
            await self._request_erasure(number, force, plan=True)
        for number in (*active, own_number):
            await self._rpc.forward(number, lambda dcm: dcm.node_offline(wait=True), waits_for_stop=True)
        await self._request_erasure(own_number, force, plan=True)
        warnings = await self._describe_abandoned_services([*reachable, own_number]) if force else []
        report = {number: UndefinedMember(number, replica.name_of(number), erased=False) for number in others}
        # The servers go last, so that the command can be repeated for as long as possible.
        for number in sorted(reachable, key=lambda number: number in replica.servers.all):
            report[number] = await self._erase(number, force)
        async with self._rpc.exclusive():
            if not self._is_idle():
                raise NodeOnline(
                    "this node was brought online meanwhile", "take it offline, and run `covey node forget`"
                )
            await self._undefiner.erase(cluster.id, None, "the cluster was undefined")
        report[own_number] = UndefinedMember(own_number, replica.node.name, erased=True)
        members = [report[number] for number in sorted(report)]
        return UndefinedCluster(cluster.name, cluster.id, members, warnings or msgspec.UNSET)

    async def _describe_abandoned_services(self, numbers: Collection[int]) -> list[str]:
        """Return a warning for each of these offline nodes that would refuse the erasure without `force`."""
        warnings = []
        for number in numbers:
            try:
                await self._request_erasure(number, force=False, plan=True)
            except CoveyError as error:
                warnings.append(f"{self._local_node.require_replica().name_of(number)}: {error.message}")
        return warnings

    def _is_idle(self) -> bool:
        return self._rpc.daemon.machine.state in IDLE_STATES

    async def _request_erasure(self, number: int, force: bool, plan: bool) -> None:
        dcm = call_dcm(self._local_node.bus, node=number, timeout=CONTROL_TIMEOUT_SECONDS)
        await dcm.cluster_erase(cluster_id=self._local_node.cluster_id, force=force, plan=plan)

    async def _erase(self, number: int, force: bool) -> UndefinedMember:
        name = self._local_node.require_replica().name_of(number)
        try:
            await self._request_erasure(number, force, plan=False)
        except CoveyError as error:
            return UndefinedMember(number, name, erased=False, error=ErrorSummary.from_error(error))
        return UndefinedMember(number, name, erased=True)
