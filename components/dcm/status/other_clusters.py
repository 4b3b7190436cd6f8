"""Finds out which nodes are in another cluster, and keeps that in the registry.

Such a node does not trust this cluster's nodes on its peer port, so it would look like a failed one. It does answer
them on its join port. The answer is stored as a departure of the kind `moved`, which every member can read without
waiting for the node, and which still holds when the node cannot be reached.

A node records that departure itself when it leaves a cluster with quorum. Otherwise a member asks it: after defining
it, when the node reports that it is online elsewhere, and periodically while it is missing.
"""

import asyncio
import logging
from contextlib import suppress
from typing import get_args

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import NodeDefinition, require_node
from covey.components.dcm.endpoints import join_endpoints, other_join_endpoints
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import online_members
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS, STATUS_QUERY_ENDPOINTS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import Whereabouts
from covey.components.liveness.departures import Departure, delete_departure, read_departures, record_departure
from covey.errors import CoveyError, NotFound

log = logging.getLogger(__name__)

COMMITTED_MOVE_STATES = ("pointing", "moving")
"""The states of a move in which the node may enter the target at any moment."""


def infer_departure(
    stored: Departure | None, response: Whereabouts | None, node: NodeDefinition, cluster_id: str, now: float
) -> Departure | None:
    """Return why a node is missing from the cluster `cluster_id`, given its response, if any."""
    if response is None:
        return stored
    if response.cluster_id not in (None, cluster_id):
        if stored is not None and stored.other_cluster == response.cluster:
            return stored
        return Departure("moved", node.definition_id, "", now, response.cluster or "")
    if stored is None or stored.kind != "moved" or response.move.state != "idle":
        return stored
    # The node has left the other cluster. If that one was undefined, the node is in none until an operator moves it.
    is_waiting_for_operator = response.cluster_id is None and response.state != "failed"
    return Departure("offline", node.definition_id, "", now) if is_waiting_for_operator else None


class OtherClusters:
    """Locates the nodes of this cluster, and tells this node's other clusters where it is."""

    def __init__(self, rpc: RpcContext) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node

    @verb(Role.COMPONENT)
    async def node_other_cluster(self, *, number: int, wait: float = PEER_TIMEOUT_SECONDS) -> str:
        """Return the other cluster that a node is in or is entering, or "". The node has `wait` seconds to respond."""
        departure, response = await self._locate(number, wait)
        if departure is not None and departure.other_cluster:
            return departure.other_cluster
        if response is None or response.move.state not in COMMITTED_MOVE_STATES:
            return ""
        is_arriving = response.move.to == response.cluster
        return "" if is_arriving else response.move.to or ""

    @verb(Role.LOOK, anywhere=True)
    async def moved_away(self, request: Request, *, cluster_id: str, definition_id: str) -> None:
        """Ask a node where it is, because it reports being online in another cluster."""
        await self._rpc.require_peer(request, cluster_id)
        if cluster_id == self._local_node.cluster_id:
            for node in self._local_node.nodes.values():
                if node.definition_id == definition_id:
                    await self.renew_departure(node.number)
                    return
        raise NotFound("this node is not in that cluster, or does not know the definition")

    async def renew_departure(self, number: int, wait: float = PEER_TIMEOUT_SECONDS) -> Departure | None:
        """Ask a node where it is, update its departure, and return that. Raises the registry's errors."""
        departure, _ = await self._locate(number, wait)
        return departure

    async def _locate(self, number: int, wait: float) -> tuple[Departure | None, Whereabouts | None]:
        bus, cluster_id = self._local_node.bus, self._local_node.cluster_id
        node = require_node(self._local_node.nodes, number)
        stored, revision = (await read_departures(bus)).get(number, (None, 0))
        member = (await online_members(bus)).get(number)
        if stored is not None and not stored.applies_to(node.definition_id, member.boot_id if member else None):
            stored = None
        response = await self._ask(node, wait)
        departure = infer_departure(stored, response, node, cluster_id, self._local_node.clock.now().timestamp())
        # The revision keeps a late response from replacing what the node has recorded since.
        with suppress(CoveyError):
            if departure is None and stored is not None:
                await delete_departure(bus, number, revision)
            elif departure is not None and departure != stored:
                await record_departure(bus, number, departure, if_revision=revision)
        return departure, response

    async def _ask(self, node: NodeDefinition, wait: float) -> Whereabouts | None:
        """Return the first response from any of a node's addresses."""
        bus, cluster_id = self._local_node.bus, self._local_node.cluster_id
        queries = [
            asyncio.ensure_future(call_dcm(bus, node=target, timeout=wait).whereabouts(cluster_id=cluster_id))
            for target in join_endpoints(node)
        ]
        try:
            async for query in asyncio.as_completed(queries):
                with suppress(CoveyError):
                    return await query
            return None
        finally:
            for query in queries:
                query.cancel()
            await asyncio.gather(*queries, return_exceptions=True)

    # --- this node ------------------------------------------------------------------------------------------------

    async def report_arrivals(self) -> None:
        """Tell this node's other clusters whenever it has come online, until cancelled."""
        daemon = self._rpc.daemon
        while True:
            await daemon.wait_for_state(["online"])
            others = self._local_node.clusters.defined().keys() - {self._local_node.cluster_id}
            async with asyncio.TaskGroup() as tasks:
                reports = [tasks.create_task(self._report_to(cluster_id)) for cluster_id in others]
                await daemon.wait_for_state(set(get_args(lifecycle_events.State)) - {"online"})
                for report in reports:
                    report.cancel()

    async def _report_to(self, cluster_id: str) -> None:
        """Try a few members. A cluster that none of them tells finds out by itself, only later."""
        try:
            replica = await asyncio.to_thread(self._local_node.replica_of, cluster_id)
        except (CoveyError, OSError) as error:
            log.info("cannot read the nodes of the cluster %s: %s", cluster_id, error)
            return
        for target in other_join_endpoints(replica.node, replica.servers, replica.nodes)[:STATUS_QUERY_ENDPOINTS]:
            dcm = call_dcm(self._local_node.bus, node=target, timeout=2 * PEER_TIMEOUT_SECONDS)
            with suppress(CoveyError):
                await dcm.moved_away(cluster_id=cluster_id, definition_id=replica.node.definition_id)
                return
