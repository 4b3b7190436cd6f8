"""RPC methods that act on a whole cluster."""

from __future__ import annotations

import asyncio

from ....bus.messages import Role
from ....bus.rpc.service import Request, verb
from ....errors import CoveyError, NotFound, NotOnline, Refused
from ...interfaces.nodes import DefinedCluster, ErrorSummary, ListedCluster, NodeOutcome, UndefinedCluster
from ...interfaces.registry import call_registry
from ..definitions import check_name_not_id
from ..lifecycle.rpc_context import RpcContext
from ..settings import STATUS_TIMEOUT_SECONDS
from .bootstrap import bootstrap
from .undefine import Undefiner


class ClusterHandlers:
    """Defines, lists and removes clusters, and takes them online or offline."""

    def __init__(self, rpc: RpcContext, undefiner: Undefiner) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._undefiner = undefiner

    @verb()
    def cluster_ls(self) -> list[ListedCluster]:
        """Return the clusters this node is defined to, marking the current and the target cluster."""
        clusters = self._local_node.clusters
        if not clusters.clusters:
            self._local_node.raise_if_damaged()
        return [
            ListedCluster(known.name, cluster, current=cluster == clusters.current, target=cluster == clusters.target)
            for cluster, known in clusters.defined().items()
        ]

    @verb(Role.ADMIN)
    async def cluster_define(self, request: Request, *, name: str, if_absent: bool = False) -> DefinedCluster:
        """Create a cluster with this node as its first node and registry server, and join it.

        With `if_absent`, a cluster of that name in which this node is defined is returned with `created` false.
        """
        check_name_not_id(name, "cluster name")
        if if_absent and name in self._local_node.clusters.names().values():
            cluster_id, _ = self._rpc.find_cluster(name)
            node = await asyncio.to_thread(self._local_node.store.node, cluster_id)
            return DefinedCluster(name, cluster_id, node, created=False)
        async with self._rpc.audited(request, "cluster_define", name=name), self._rpc.exclusive():
            replica = await bootstrap(self._local_node, self._daemon, name)
            return DefinedCluster(name, replica.cluster.id, replica.node, created=True)

    @verb(Role.ADMIN)
    async def cluster_undefine(self, request: Request, *, which: str, force: bool = False) -> UndefinedCluster:
        """Remove this cluster from all its nodes. Returns a result per node.

        `which` is its name or id. Other nodes must be offline; `force` takes them offline.
        """
        async with self._rpc.audited(request, "cluster_undefine", cluster=which, force=force or None):
            replica = self._local_node.require_replica()
            cluster_id, name = self._rpc.find_cluster(which)
            if cluster_id != replica.cluster.id:
                raise NotFound(
                    f"this node is in {replica.cluster.name}, not in {name}", "run this on a node of that cluster"
                )
            if self._daemon.machine.state != "online":
                raise NotOnline(
                    f"this node is {self._daemon.machine.state} and must be online to undefine the cluster",
                    "run `covey cluster online` first, or `covey node forget` if no registry server is left",
                )
            if not self._local_node.is_server:
                server = replica.name_of(replica.servers.running[0])
                raise Refused("this node runs no registry server", f"run this on node {server}")
            return await self._undefiner.undefine_cluster(force)

    @verb(Role.OPERATOR)
    async def cluster_online(self, request: Request) -> list[NodeOutcome]:
        """Bring every defined node online. Returns a result per node."""
        async with self._rpc.audited(request, "cluster_online"):
            if self._local_node.problem:
                await self._rpc.reload_if_idle()
            numbers = sorted(self._local_node.require_replica().nodes.nodes)
            return await asyncio.gather(*map(self._bring_online, numbers))

    @verb(Role.OPERATOR)
    async def cluster_offline(self, request: Request) -> list[NodeOutcome]:
        """Take every defined node offline. Returns a result per node.

        Leaving needs a writable registry, so its servers go last, one at a time, then the primary, then this node.
        """
        async with self._rpc.audited(request, "cluster_offline"):
            replica = self._local_node.require_replica()
            own_number, primary = replica.node.number, await self._primary_number()
            others = [number for number in replica.servers.all if number not in (own_number, primary)]
            servers = [*others, *([primary] if primary not in (0, own_number) else [])]
            non_servers = [number for number in sorted(replica.nodes.nodes) if number not in (*servers, own_number)]
            results = await asyncio.gather(*map(self._take_offline, non_servers))
            for number in servers:
                if number in replica.nodes.nodes:
                    results.append(await self._take_offline(number))
            return [*results, await self._take_offline(own_number, wait=False)]

    async def _primary_number(self) -> int:
        """Return the number of the primary registry server's node, or 0 if it is unknown."""
        try:
            return (await call_registry(self._local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()).primary or 0
        except CoveyError:
            return 0

    async def _bring_online(self, number: int) -> NodeOutcome:
        name = self._local_node.require_replica().name_of(number)
        try:
            response = await self._rpc.forward(number, lambda dcm: dcm.node_online())
        except CoveyError as error:
            return NodeOutcome(number, name, None, ErrorSummary.from_error(error))
        return NodeOutcome(number, name, response.state, None)

    async def _take_offline(self, number: int, wait: bool = True) -> NodeOutcome:
        name = self._local_node.require_replica().name_of(number)
        try:
            response = await self._rpc.forward(number, lambda dcm: dcm.node_offline(wait=wait), waits_for_stop=wait)
        except CoveyError as error:
            if "cluster" in error.details:
                # The node is in another cluster, so it is already offline in this one.
                return NodeOutcome(number, name, f"in {error.details['cluster']}", None)
            return NodeOutcome(number, name, None, ErrorSummary.from_error(error))
        return NodeOutcome(number, name, response.state, None)
