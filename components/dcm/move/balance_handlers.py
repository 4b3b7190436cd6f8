"""RPC methods for `covey cluster balance`.

A node that is in another cluster is called on its join port, where it accepts members of any of its clusters.
"""

import asyncio
from collections.abc import Callable

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import NodeDefinition, require_node
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS
from covey.components.interfaces.maintenance import call_maintenance
from covey.components.interfaces.nodes import MoveSummary, NodePlacement, Whereabouts
from covey.errors import CoveyError, NoService, Refused

from .driver import Mover

PREDICT_TIMEOUT_SECONDS = PEER_TIMEOUT_SECONDS - 1
"""Leaves time to respond to the member that has asked for the move."""


class BalanceHandlers:
    """Locates and moves nodes that may currently be in another cluster."""

    def __init__(self, rpc: RpcContext, mover: Mover, features: Callable[[], list[str]]) -> None:
        self._features = features
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._mover = mover

    # --- called on the node, in whichever cluster it is ---------------------------------------------------------

    @verb(Role.LOOK, anywhere=True, routine="checks")
    async def whereabouts(self, request: Request, *, cluster_id: str) -> Whereabouts:
        """Report this node's current cluster to a member of one of its clusters."""
        await self._rpc.require_peer(request, cluster_id)
        return self._whereabouts()

    @verb(Role.LOOK, anywhere=True)
    async def called(self, request: Request, *, cluster_id: str, to: str, if_safe: bool = False) -> MoveSummary:
        """Start moving to a cluster at the request of a member of one of this node's clusters.

        With `if_safe`, raise Refused if a failover service of the current cluster needs this node.
        """
        await self._rpc.require_peer(request, cluster_id)
        async with self._rpc.audited(request, "called", to=to, by=request.key[:16] or None, cluster=cluster_id):
            target, _ = self._rpc.find_cluster(to)
            if if_safe:
                await self._require_no_hazard()
            return await self._mover.move_to(target, force=False, wait=False)

    async def _require_no_hazard(self) -> None:
        """The error names no service, because the caller may have no role in the current cluster."""
        replica = self._local_node.require_replica()
        name = replica.node.name
        failover = call_maintenance(self._local_node.bus, timeout=PREDICT_TIMEOUT_SECONDS)
        try:
            effects = await failover.predict(absent=[name])
        except NoService:  # This node takes no part in failover.
            return
        if any(effect.is_hazard for effect in effects):
            raise Refused(
                f"this is not safe: a failover service of {replica.cluster.name} needs {name}", is_hazard=True
            )

    def _whereabouts(self) -> Whereabouts:
        local_node, machine = self._local_node, self._daemon.machine
        cluster = local_node.replica.cluster if local_node.replica is not None else None
        return Whereabouts(
            cluster=cluster.name if cluster else None,
            cluster_id=cluster.id if cluster else None,
            clusters=tuple(sorted(local_node.clusters.names().values())),
            state=machine.state,
            server=local_node.is_server,
            move=self._mover.progress(),
            features=self._features(),
        )

    # --- called on a member ------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True)
    async def cluster_places(self, *, numbers: list[int]) -> list[NodePlacement]:
        """Return the current cluster, state and move progress of the given nodes."""
        replica = self._local_node.require_replica()
        nodes = [require_node(replica.nodes.nodes, number) for number in numbers]
        return await asyncio.gather(*map(self._query_placement, nodes))

    async def _query_placement(self, node: NodeDefinition) -> NodePlacement:
        """Query the node itself, even if it is online in this cluster, because only it knows all its clusters."""
        try:
            cluster_id = self._local_node.cluster_id
            if self._rpc.is_remote(node.number):
                response = await self._rpc.call_join_port(node, lambda dcm: dcm.whereabouts(cluster_id=cluster_id))
            else:
                response = self._whereabouts()
        except CoveyError as error:
            return NodePlacement(node.number, node.name, None, problem=error.message)
        return NodePlacement(node.number, node.name, **msgspec.structs.asdict(response))

    @verb(Role.ADMIN)
    async def node_send(self, request: Request, *, number: int, to: str, if_safe: bool = False) -> MoveSummary:
        """Start moving a node from its current cluster to another of its clusters. See `called` for `if_safe`."""
        async with self._rpc.audited(request, "node_send", number=number, to=to):
            replica = self._local_node.require_replica()
            node = require_node(replica.nodes.nodes, number)
            if number == replica.node.number:
                if if_safe:
                    await self._require_no_hazard()
                return await self._mover.move_to(self._rpc.find_cluster(to)[0], force=False, wait=False)
            return await self._rpc.call_join_port(
                node, lambda dcm: dcm.called(cluster_id=replica.cluster.id, to=to, if_safe=if_safe)
            )
