"""State and checks shared by the DCM's RPC handler groups: auditing, preconditions and forwarding."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from ....bus.messages import Role
from ....bus.rpc.service import Request
from ....errors import Ambiguous, Busy, CoveyError, Denied, NodeOnline, NotFound, NotOnline, Unreachable
from ..definitions import NodeDefinition
from ..lifecycle.driver import Daemon
from ..lifecycle.stop_extensions import call_through_stop
from ..membership.undefine import IDLE
from ..model.endpoints import join_places
from ..node.state import LocalNode
from ..settings import CONTROL_TIME, TELL_TIME

DEFINITIONS = ("define", "modify", "define_server")
"""Suffixes of operations that are also audited when they begin: they may commit even if this daemon crashes."""


class RpcContext:
    """Shared by all handler groups of a node."""

    def __init__(self, home: LocalNode, daemon: Daemon) -> None:
        self.home = home
        self.daemon = daemon
        self.cluster_lock = asyncio.Lock()  # held while deciding which cluster this node is in
        self.waiting_for = ""
        """What enrolment is waiting for, if anything."""
        self.on_reload: Callable[[], None] = lambda: None

    @asynccontextmanager
    async def audited(self, request: Request, what: str, **particulars: Any) -> AsyncIterator[dict[str, Any]]:
        """Audit the enclosed operation and its outcome, including details added to the yielded dict."""
        given = {key: value for key, value in particulars.items() if value is not None}
        given |= {"role": request.role.name.lower(), "uid": request.uid if request.uid >= 0 else None}
        if what.endswith(DEFINITIONS):
            await self.home.audit(request.source, what, "begun", **given)
        try:
            yield given
        except BaseException as why:
            code = why.code if isinstance(why, CoveyError) else type(why).__name__
            await self.home.audit(request.source, what, code, **given)
            raise
        await self.home.audit(request.source, what, "done", **given)

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold off joins and moves while a cluster is created or erased. Raises Busy."""
        if self.cluster_lock.locked() or self.home.moving:
            raise Busy(
                "this node is being moved, or a cluster is being defined or forgotten on it", "wait for it to finish"
            )
        async with self.cluster_lock:
            yield

    async def reload_if_idle(self) -> None:
        """Reread the local files of an idle node, in case they were repaired."""
        if self.daemon.machine.state in IDLE:
            await self.home.reload()

    def is_remote(self, number: int | None) -> bool:
        """Return whether `number` names another node."""
        return number is not None and number != self.home.here().node.number

    def find_cluster(self, typed: str) -> tuple[str, str]:
        """Return the id and name of one of this node's clusters, given either."""
        return named(typed, {cluster: each.name for cluster, each in self.home.clusters.defined().items()})

    def require_online(self, what: str) -> None:
        """Raise NotOnline unless this node is online. `what` names the operation."""
        self.home.here()
        if self.daemon.machine.state != "online":
            raise NotOnline(f"this node is {self.daemon.machine.state}, and only an online node can {what}")

    async def require_peer(self, request: Request, cluster_id: str) -> None:
        """Raise Denied unless both the caller and this node are defined to the cluster."""
        if cluster_id in self.home.clusters.defined():
            table = await asyncio.to_thread(self.home.store.nodes, cluster_id)
            if self.home.curve:
                if any(request.key == node.key for node in table.nodes.values()):
                    return
            elif request.role >= Role.COMPONENT:
                return
        raise Denied("only nodes that share a cluster with this node may call this method")

    async def forward(self, what: str, number: int, **arguments: Any) -> dict[str, Any]:
        """Call an idempotent method on a node's DCM, retrying once in case the link is stale.

        Raises NodeOnline, with the detail `cluster`, if the node is in another cluster.
        """

        async def ask() -> dict[str, Any]:
            where = number if self.is_remote(number) else None
            if arguments.get("wait"):
                return dict(await call_through_stop(self.home.bus, what, node=where, timeout=CONTROL_TIME, **arguments))
            return dict(await self.home.bus.call("dcm", what, node=where, timeout=CONTROL_TIME, **arguments))

        with suppress(Unreachable):
            return await ask()
        try:
            return await ask()
        except Unreachable:
            if not (cluster := await self.other_cluster(number)):
                raise
        here = self.home.here().cluster.name
        hint = f"run `covey node move --to {here}` on that node"
        raise NodeOnline(f"node {number} is in the cluster {cluster}", hint, cluster=cluster)

    async def other_cluster(self, number: int) -> str:
        """Return the name of the other cluster that a node is in, or "" if there is none or it is unknown."""
        here = self.home.here()
        node = here.nodes.nodes.get(number)
        if node is None:
            return ""
        try:
            said = await self.call_join_port(node, "whereabouts")
        except CoveyError:
            return ""
        return str(said["cluster"]) if said["cluster_id"] not in (None, here.cluster.id) else ""

    async def call_join_port(self, node: NodeDefinition, what: str, **arguments: Any) -> dict[str, Any]:
        """Call a node's join port on each of its addresses in turn; raise the last error if all fail."""
        cluster_id = self.home.here().cluster.id
        problem: CoveyError = NotFound(f"{node.name} has no address")
        for place in join_places(node):
            try:
                found = await self.home.bus.call(
                    "dcm", what, node=place, cluster_id=cluster_id, timeout=TELL_TIME, **arguments
                )
                return dict(found)
            except CoveyError as why:
                problem = why
        raise problem


def named(typed: str, known: dict[str, str]) -> tuple[str, str]:
    """Return a cluster's id and name, given either. `known` maps ids to names; ids take precedence."""
    if typed in known:
        return typed, known[typed]
    found = sorted(cluster for cluster, name in known.items() if name == typed)
    if len(found) > 1:
        raise Ambiguous(f"{len(found)} clusters here are named {typed!r}", "use the id: " + ", ".join(found))
    if not found:
        names = ", ".join(sorted(known.values())) or "none"
        raise NotFound(f"the node has no data for cluster {typed!r}", f"known clusters: {names}")
    return found[0], typed
