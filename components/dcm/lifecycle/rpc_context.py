"""State and checks shared by the DCM's RPC handler groups: auditing, preconditions and forwarding."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.endpoints import join_endpoints
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import CONTROL_TIMEOUT_SECONDS, PEER_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import NodeMethods, NodeState
from covey.errors import Ambiguous, Busy, CoveyError, Denied, NodeOnline, NotFound, NotOnline, Unreachable, WrongCluster

from .driver import Daemon
from .stop_extensions import call_through_stop

AUDITED_AT_START = ("define", "modify", "replace", "define_server")
"""Suffixes of operations that are also audited when they begin: they may commit even if this daemon crashes."""


class RpcContext:
    """Shared by all handler groups of a node."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self.local_node = local_node
        self.daemon = daemon
        self.cluster_lock = asyncio.Lock()  # held while deciding which cluster this node is in
        self.running_shutdowns = 0
        """How many runs of `cluster offline` this node is carrying out."""
        self.waiting_for = ""
        """What enrolment is waiting for, if anything."""
        self.other_clusters: Callable[[], list[str]] = list
        """Describes the nodes that have announced another cluster with the name and secret of this node's."""
        self.on_reload: list[Callable[[], None]] = []

    @asynccontextmanager
    async def audited(self, request: Request, action: str, **details: Any) -> AsyncIterator[dict[str, Any]]:
        """Audit the enclosed operation and its outcome, including details added to the yielded dict."""
        record = {key: value for key, value in details.items() if value is not None}
        record |= {"role": request.role.name.lower(), "uid": request.uid if request.uid >= 0 else None}
        if action.endswith(AUDITED_AT_START):
            await self.local_node.audit(request.source, action, "begun", **record)
        try:
            yield record
        except BaseException as error:
            code = error.code if isinstance(error, CoveyError) else type(error).__name__
            await self.local_node.audit(request.source, action, code, **record)
            raise
        await self.local_node.audit(request.source, action, "done", **record)

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold off joins and moves while a cluster is created or erased. Raises Busy."""
        if self.cluster_lock.locked() or self.local_node.moving:
            raise Busy(
                "this node is being moved, or a cluster is being defined or forgotten on it", "wait for it to finish"
            )
        async with self.cluster_lock:
            yield

    async def reload_if_idle(self) -> None:
        """Reread the local files of an idle node, in case they were repaired."""
        if self.daemon.machine.state in IDLE_STATES:
            await self.local_node.reload()

    def is_remote(self, number: int | None) -> bool:
        """Return whether `number` names another node."""
        return number is not None and number != self.local_node.require_replica().node.number

    def find_cluster(self, name_or_id: str) -> tuple[str, str]:
        """Return the id and name of one of this node's clusters, given either."""
        return resolve_cluster(name_or_id, self.local_node.clusters.names())

    def require_online(self, action: str) -> None:
        """Raise NotOnline unless this node is online. `action` names the operation."""
        self.local_node.require_replica()
        if self.daemon.machine.state != "online":
            raise NotOnline(f"this node is {self.daemon.machine.state}, and only an online node can {action}")

    def require_no_shutdown(self) -> None:
        """Raise Busy while this node carries out `cluster offline`, which would undo a request to come online."""
        if self.running_shutdowns:
            raise Busy(
                f"{self.local_node.require_replica().node.name} is still taking the cluster offline",
                "`covey cluster offline` carries on even if it was interrupted; repeat this when it has finished",
            )

    async def require_peer(self, request: Request, cluster_id: str) -> None:
        """Raise Denied unless both the caller and this node are defined to the cluster."""
        if cluster_id in self.local_node.clusters.defined():
            table = await asyncio.to_thread(self.local_node.store.nodes, cluster_id)
            # Mode open has no keys, so the caller's role is all that can be checked there.
            if self.local_node.curve:
                if any(request.key == node.key for node in table.nodes.values()):
                    return
            elif request.role >= Role.COMPONENT:
                return
        raise Denied("only nodes that share a cluster with this node may call this method")

    async def forward(
        self, number: int, call: Callable[[NodeMethods], Awaitable[NodeState]], *, waits_for_stop: bool = False
    ) -> NodeState:
        """Call an idempotent method on a node's DCM, retrying once in case the link is stale.

        Raises NodeOnline, with the detail `cluster`, if the node is in another cluster.
        """

        async def attempt() -> NodeState:
            bus, target = self.local_node.bus, number if self.is_remote(number) else None
            # A component may extend its stop, so waiting for it can outlast a fixed timeout.
            if waits_for_stop:
                return await call_through_stop(bus, call, node=target, timeout=CONTROL_TIMEOUT_SECONDS)
            return await call(call_dcm(bus, node=target, timeout=CONTROL_TIMEOUT_SECONDS))

        # In mode curve, a node that is in another cluster refuses the connection, and in mode open the request.
        with suppress(Unreachable, WrongCluster):
            return await attempt()
        try:
            return await attempt()
        except Unreachable, WrongCluster:
            if not (cluster := await self.other_cluster(number)):
                raise
        replica = self.local_node.require_replica()
        hint = f"run `covey node move --to {replica.cluster.name}` on that node"
        raise NodeOnline(f"node {replica.name_of(number)} is in the cluster {cluster}", hint, cluster=cluster)

    async def other_cluster(self, number: int) -> str:
        """Return the name of the other cluster that a node is in, or "" if there is none or it is unknown."""
        replica = self.local_node.require_replica()
        node = replica.nodes.nodes.get(number)
        if node is None:
            return ""
        try:
            response = await self.call_join_port(node, lambda dcm: dcm.whereabouts(cluster_id=replica.cluster.id))
        except CoveyError:
            return ""
        return response.cluster if response.cluster and response.cluster_id != replica.cluster.id else ""

    async def call_join_port[T](self, node: NodeDefinition, call: Callable[[NodeMethods], Awaitable[T]]) -> T:
        """Call a node's join port on each of its addresses in turn; raise the last error if all fail."""
        last_error: CoveyError = NotFound(f"{node.name} has no address")
        for target in join_endpoints(node):
            try:
                return await call(call_dcm(self.local_node.bus, node=target, timeout=PEER_TIMEOUT_SECONDS))
            except CoveyError as error:
                last_error = error
        raise last_error


def resolve_cluster(name_or_id: str, known: dict[str, str]) -> tuple[str, str]:
    """Return a cluster's id and name, given either. `known` maps ids to names; ids take precedence."""
    if name_or_id in known:
        return name_or_id, known[name_or_id]
    matches = sorted(cluster for cluster, name in known.items() if name == name_or_id)
    if len(matches) > 1:
        raise Ambiguous(f"{len(matches)} clusters here are named {name_or_id!r}", "use the id: " + ", ".join(matches))
    if not matches:
        names = ", ".join(sorted(known.values())) or "none"
        raise NotFound(f"the node has no data for cluster {name_or_id!r}", f"known clusters: {names}")
    return matches[0], name_or_id
