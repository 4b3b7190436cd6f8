"""Undefines nodes and clusters: takes a node offline, writes its tombstone, then has it erase its data.

A notified node erases nothing until a member confirms the tombstone. An absent node finds it at its next join.

`node/crash_points.py` defines the labels u1 to u6, which are logged steps and crash-injection points.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress
from typing import Protocol

from covey.bus.polling import Poll
from covey.bus.rpc.driver import Background
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.compare_and_swap import MAX_WRITE_ATTEMPTS, compare_and_swap, submit_transaction
from covey.components.dcm.definitions import NodeDefinition, Replica, ServerList
from covey.components.dcm.endpoints import join_endpoints, other_join_endpoints
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.lifecycle.stop_extensions import call_through_stop
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import is_reachable, online_members, query_definition_status, read_global
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import NodeEntry, Transaction, undefine
from covey.components.dcm.settings import (
    RESPONSE_GRACE_SECONDS,
    SERVER_CHANGE_TIMEOUT_SECONDS,
    UNDEFINE_LEAVE_TIMEOUT_SECONDS,
)
from covey.components.dcm.storage.quarantine import quarantine
from covey.components.interfaces.conditions import SILENCES_PREFIX
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import DefinitionStatus, UndefinedCluster, UndefinedMember, UndefinedNode
from covey.components.interfaces.registry import call_registry
from covey.errors import (
    Busy,
    ConnectionLost,
    CoveyError,
    NodeOnline,
    NoService,
    NotFound,
    NotOnline,
    Refused,
    Unreachable,
)

from .exclusions import undefine_and_exclude

log = logging.getLogger(__name__)


class UndefineSteps(Protocol):
    """The operations that `undefine_node` consists of. The simulator has its own."""

    async def read_node(self, number: int) -> tuple[NodeEntry | None, bool, ServerList]:
        """Return a node's entry, whether it is in the view, and the registry servers."""

    async def take_offline(self, number: int) -> None:
        """Take a node offline, and wait until it has left the view."""

    async def submit(self, transaction: Transaction) -> int | None:
        """Return the revision of a transaction, or None if a comparison failed."""

    async def notify(self, node: NodeDefinition) -> bool:
        """Tell a node that it was undefined, and return whether it erased its data."""

    def reach(self, step: str) -> None:
        """Log a step, or crash there."""


async def undefine_node(number: int, own_number: int, steps: UndefineSteps) -> UndefinedNode:
    """Take a node offline, write its tombstone, and then notify it. Repeating this gives the same outcome."""
    steps.reach("u1")
    entry, is_online, servers = await steps.read_node(number)
    if entry is None:
        raise NotFound(f"no node has the number {number}", "`covey node ls` lists the nodes")
    for _ in range(MAX_WRITE_ATTEMPTS):
        node = entry.definition
        _require_removable(node, servers, own_number)
        if is_online:
            await steps.take_offline(number)
            steps.reach("u2")
        if await steps.submit(undefine_and_exclude(entry)) is not None:
            steps.reach("u3")
            break
        entry, is_online, servers = await steps.read_node(number)
        if entry is None or entry.definition.definition_id != node.definition_id:
            break  # Another member has undefined it meanwhile.
    else:
        raise Refused(f"too many concurrent changes to node {node.name}", "try again")
    # The undefine has succeeded either way: a node that misses this finds the tombstone at its next join.
    if erased := await steps.notify(node):
        steps.reach("u6")
    return UndefinedNode(number, node.name, erased)


def _require_removable(node: NodeDefinition, servers: ServerList, own_number: int) -> None:
    remedy = f"`covey registry undefine-server {node.name}`"
    if servers.servers == (node.number,):
        hint = f"`covey registry define-server` another node first, then {remedy}"
        raise Refused(f"node {node.name} is the last registry server", hint)
    if node.number in servers.all:
        raise Refused(f"node {node.name} is a registry server", f"{remedy} first")
    if node.number == own_number:
        hint = "run `covey node undefine` on another node of the cluster"
        raise NodeOnline("an online node cannot undefine itself", hint)


def require_none_online(replica: Replica, online: Sequence[int]) -> None:
    """Raise NodeOnline if other nodes are online in a cluster that is to be deleted."""
    if online:
        names = ", ".join(map(replica.name_of, online[:10]))
        raise NodeOnline(
            f"{len(online)} other nodes of {replica.cluster.name} are online: {names}",
            "take them offline first, or use --force; nothing was changed",
        )


class Undefiner:
    """Removes the definitions of this and other nodes."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._background = Background()
        self._removing: list[int] = []

    async def undefine(self, number: int) -> UndefinedNode:
        """Remove a node from this cluster."""
        replica = self._local_node.require_replica()
        self._removing.append(number)
        try:
            return await undefine_node(number, replica.node.number, self)
        except CoveyError as error:
            if self._daemon.machine.state == "online":
                raise
            raise NotOnline(
                f"this node went offline while it was undefining node {replica.name_of(number)}; "
                "another node may be undefining it",
                "run `covey node ls` on an online node to see which nodes remain",
            ) from error
        finally:
            self._removing.remove(number)

    async def end_silences(self, node: UndefinedNode) -> None:
        """Delete the silences of an undefined node. They name its number, which the next new node gets."""
        bus = self._local_node.bus
        try:
            for entry in await read_prefix(bus, SILENCES_PREFIX):
                if entry.value.get("node") == node.number:
                    await call_registry(bus).delete(key=entry.key)
        except CoveyError as error:  # The undefine has succeeded, and `covey cluster status` shows the silences.
            log.warning("cannot end the silences of the undefined node %s: %s", node.name, error)

    def check_not_mutual(self, caller: int) -> None:
        """Raise Busy if this node and `caller` are undefining each other and this one, the lower number, goes first."""
        replica = self._local_node.require_replica()
        if caller in self._removing and replica.node.number < caller:
            own_name = replica.node.name
            raise Busy(
                f"node {own_name} is undefining node {replica.name_of(caller)} at the same time, and goes first",
                f"node {own_name} stays defined; to remove it too, undefine it from another node",
            )

    async def read_node(self, number: int) -> tuple[NodeEntry | None, bool, ServerList]:
        bus, cluster_id = self._local_node.bus, self._local_node.cluster_id
        config, online = await asyncio.gather(read_global(bus, cluster_id), online_members(bus))
        return config.entry(number), number in online, config.servers

    async def take_offline(self, number: int) -> None:
        # Do not set the offline flag. If the undefine does not complete, the node's next start must try to join.
        with suppress(Unreachable):  # A node that has just died leaves the view anyway.
            await call_through_stop(
                self._local_node.bus,
                lambda dcm: dcm.node_offline(wait=True, operator=False),
                node=number,
                timeout=UNDEFINE_LEAVE_TIMEOUT_SECONDS + 5,
            )
        await self._wait_until_left(number)

    async def submit(self, transaction: Transaction) -> int | None:
        return await submit_transaction(self._local_node.bus, transaction)

    def reach(self, step: str) -> None:
        reach_step(step, self._local_node)

    async def undefine_cluster(self) -> UndefinedCluster:
        """Undefine every node, this one last. Safe to retry.

        This node first becomes the only registry server, so that it can confirm every other node's tombstone.
        """
        local_node = self._local_node
        replica = local_node.require_replica()
        own_number, cluster = replica.node.number, replica.cluster
        online = await online_members(local_node.bus)
        others = [number for number in replica.servers.all if number != own_number]
        responses = await asyncio.gather(*(is_reachable(local_node.bus, number) for number in others))
        # An offline node responds too, but runs no registry server.
        working = set(compress(others, responses)).intersection(online, replica.servers.running)
        # Remove the other servers first. While they count towards the quorum, removing a working one could lose it.
        registry = call_registry(local_node.bus, timeout=SERVER_CHANGE_TIMEOUT_SECONDS)
        for number in sorted(others, key=lambda number: number in working):
            await registry.undefine_server(server=number, forced=True)
        report = []
        for entry in (await read_global(local_node.bus, cluster.id)).entries:
            number, name = entry.definition.number, entry.definition.name
            if number == own_number:
                continue
            try:
                erased = (await self.undefine(number)).erased
            except NoService:
                raise
            except NotFound:
                # It was undefined concurrently.
                erased = False
            report.append(UndefinedMember(number, name, erased))
        proof = await self._undefine_self(own_number, cluster.id)
        self._daemon.feed(lifecycle_events.OfflineRequested("its cluster is undefined", operator=False))
        await self._daemon.wait_for_state(IDLE_STATES)
        # This node's own join may have found the tombstone and erased the data already.
        if local_node.definition_in(cluster.id) is not None:
            await self.erase(cluster.id, proof, "the cluster was undefined")
        report.append(UndefinedMember(own_number, replica.node.name, erased=True))
        return UndefinedCluster(cluster.name, cluster.id, sorted(report, key=lambda member: member.number))

    async def _undefine_self(self, own_number: int, cluster_id: str) -> DefinitionStatus:
        """Remove this node's definition, which must be the last one. Return the tombstone as proof."""
        bus = self._local_node.bus

        async def plan() -> tuple[Transaction, NodeDefinition]:
            config = await read_global(bus, cluster_id)
            entry = config.entry(own_number)
            if entry is None or len(config.entries) > 1:
                raise Refused("a node was defined to this cluster concurrently", "check that node, then try again")
            return undefine(entry), entry.definition

        conflict_error = Refused("too many concurrent changes to this node's definition", "try again")
        node, revision = await compare_and_swap(bus, plan, conflict_error)
        assert revision is not None
        return DefinitionStatus("gone", node.definition_id, node.key, revision)

    async def _wait_until_left(self, number: int) -> None:
        """Wait until the view does not list the node."""
        async for _ in Poll(0.1, timeout=UNDEFINE_LEAVE_TIMEOUT_SECONDS):
            if number not in await online_members(self._local_node.bus):
                return
        name = self._local_node.require_replica().name_of(number)
        raise NodeOnline(f"node {name} did not leave the view", "check it with `covey node show`")

    async def notify(self, node: NodeDefinition) -> bool:
        """Notify an undefined node, whichever cluster it is in now. Return whether it erased its data."""
        cluster_id = self._local_node.cluster_id
        for endpoint in join_endpoints(node):
            dcm = call_dcm(self._local_node.bus, node=endpoint, timeout=5.0)
            try:
                response = await dcm.definition_gone(cluster_id=cluster_id)
            except CoveyError as error:
                # The part after "#" is the node's public key, which would only clutter the log.
                log.info("cannot notify %s that it was undefined: %s", endpoint.partition("#")[0], error)
                continue
            return response.erased
        return False

    async def erase_if_undefined(self, cluster_id: str) -> bool:
        """Ask the cluster whether this node's definition is gone; if so, complete the deletion here."""
        local_node = self._local_node
        current = local_node.replica is not None and local_node.replica.cluster.id == cluster_id
        node = await asyncio.to_thread(local_node.definition_in, cluster_id)
        if node is None:
            return True
        if current and self._daemon.machine.state not in IDLE_STATES:
            raise NodeOnline(
                "this node is not offline; it will check its definition at its next join", "take it offline first"
            )
        table = await asyncio.to_thread(local_node.store.nodes, cluster_id)
        servers = await asyncio.to_thread(local_node.store.servers, cluster_id)
        endpoints = other_join_endpoints(node, servers, table)
        status = await query_definition_status(local_node.bus, endpoints, cluster_id, node)
        if status is None or status.state != "gone":
            return False
        if local_node.clusters.target == cluster_id and self._daemon.machine.state not in IDLE_STATES:
            # It has begun to join that cluster meanwhile, and the join will find the same tombstone.
            return False
        reach_step("u4", local_node)
        await self.erase_for_caller(cluster_id, status, "undefined")
        reach_step("u5", local_node)
        return True

    async def erase_for_caller(self, cluster_id: str, status: DefinitionStatus | None, reason: str) -> None:
        """Like `erase`, but keep trusting the cluster's nodes until the one that has called has its response."""
        replica = self._local_node.replica
        current = replica is not None and replica.cluster.id == cluster_id
        await self._erase(cluster_id, status, reason)
        self._background.start(self._reload_after_response(current), "update the broker after an undefine")

    async def erase(self, cluster_id: str, status: DefinitionStatus | None, reason: str) -> None:
        """Erase this node's data of a cluster that it is not online in. `status` is the proof, if there is one."""
        current = self._local_node.clusters.current == cluster_id
        await self._erase(cluster_id, status, reason)
        await self._reload_after_erase(current)

    async def _erase(self, cluster_id: str, status: DefinitionStatus | None, reason: str) -> None:
        local_node = self._local_node
        # Another host with the same id took this definition, perhaps by mistake, so the data is kept.
        if status is not None and status.replaced:
            await asyncio.to_thread(quarantine, local_node.layout, cluster_id, status.definition_id)
        await asyncio.to_thread(local_node.store.erase_cluster, cluster_id)
        proof = status.proof() if status else None
        await local_node.audit("dcm", "local_erased", "done", cluster=cluster_id, reason=reason, proof=proof)

    async def _reload_after_erase(self, current: bool) -> None:
        # Without a broker, either the daemon is stopping, or `Watcher` configures the broker once it has restarted.
        with suppress(ConnectionLost):
            await self._local_node.reload()
        if current and self._local_node.replica is None and self._daemon.machine.state in IDLE_STATES:
            self._daemon.feed(lifecycle_events.Undefined())

    async def _reload_after_response(self, current: bool) -> None:
        """Delay the reload until the response is sent, because the reconfigured broker disconnects the caller."""
        await asyncio.sleep(RESPONSE_GRACE_SECONDS)
        await self._reload_after_erase(current)
