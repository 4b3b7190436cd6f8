"""RPC methods that act on a whole cluster."""

import asyncio

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.driver import Background
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import check_name_not_id
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.move.hand_over import require_no_started_service
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import DefinedCluster, ErrorSummary, ListedCluster, NodeOutcome, UndefinedCluster
from covey.errors import Busy, CoveyError, Failed, NotFound, NotOnline, Refused

from .bootstrap import bootstrap
from .shutdown import Shutdown
from .stopped_cluster import StoppedCluster, is_stopped
from .undefine import Undefiner, require_none_online


class ClusterHandlers:
    """Defines, lists and removes clusters, and takes them online or offline."""

    def __init__(self, rpc: RpcContext, undefiner: Undefiner, stopped_cluster: StoppedCluster) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._undefiner = undefiner
        self._stopped_cluster = stopped_cluster
        self._background = Background()

    @verb(Role.LOOK, read_only=True)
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
            if self._daemon.machine.state in IDLE_STATES:
                await require_no_started_service(self._local_node, "bring the node online, and move or stop them first")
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
            return await self._undefine_current_cluster(force)

    async def _undefine_current_cluster(self, force: bool) -> UndefinedCluster:
        replica = self._local_node.require_replica()
        if not self._local_node.is_server:
            server = replica.name_of(replica.servers.running[0])
            raise Refused("this node runs no registry server", f"run this on node {server}")
        status = await call_dcm(self._local_node.bus).cluster_status()
        # On etcd, any one server has a quorum, and the data is not on the nodes.
        if not self._local_node.settings.sections.get("registry"):
            activities = await self._stopped_cluster.survey(status)
            if is_stopped(replica.servers.servers, activities):
                return await self._stopped_cluster.undefine(activities, force)
        if self._daemon.machine.state != "online":
            raise NotOnline(
                f"this node is {self._daemon.machine.state} and must be online to undefine the cluster",
                "run `covey cluster online` first, or `covey node forget` if no registry server is left",
            )
        if not force:
            require_none_online(replica, [number for number in status.view.members if number != replica.node.number])
        shutdown = Shutdown(self._rpc, self._background)
        async with shutdown.services_stopped(status):
            if failures := shutdown.failed_stops():  # Without the cluster, nothing could find or stop such a service.
                hint = "nothing was deleted; stop it there by hand, run `covey failover clear`, and repeat this"
                raise Failed("; ".join(failures), hint)
            undefined = await self._undefiner.undefine_cluster()
            return msgspec.structs.replace(undefined, warnings=shutdown.unconfirmed_stops() or msgspec.UNSET)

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
        """Stop the failover services where they run, and take every defined node offline. Returns a result per node.

        The services start again when the quorum returns. The operation goes on if the caller gives up.
        """
        async with self._rpc.audited(request, "cluster_offline"):
            is_local = request.node == self._local_node.require_replica().node.number
            shutdown = Shutdown(self._rpc, self._background).run(may_delegate=is_local)
            outcomes: list[NodeOutcome] = await asyncio.shield(self._background.start(shutdown, "cluster offline"))
            return outcomes

    async def _bring_online(self, number: int) -> NodeOutcome:
        name = self._local_node.require_replica().name_of(number)
        try:
            response = await self._rpc.forward(number, lambda dcm: dcm.node_online())
        except Busy:
            raise  # That node is taking the cluster offline, so the other nodes' outcomes would not last.
        except CoveyError as error:
            if cluster := error.details.get("cluster"):
                return NodeOutcome(number, name, f"in {cluster}", None, other_cluster=cluster)
            return NodeOutcome(number, name, None, ErrorSummary.from_error(error))
        return NodeOutcome(number, name, response.state, None)
