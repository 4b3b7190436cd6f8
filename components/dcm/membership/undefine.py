"""Undefines nodes and clusters: takes a node offline, writes its tombstone, then has it erase its data.

A notified node erases nothing until a member confirms the tombstone. An absent node finds it at its next join.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any

from ....bus.rpc.driver import Background
from ....errors import Busy, ConnectionLost, CoveyError, NodeOnline, NotFound, NotOnline, Refused, Unreachable
from ..lifecycle.driver import Daemon
from ..lifecycle.stop_extensions import call_through_stop
from ..model.endpoints import join_places, who_knows
from ..model.node_transactions import undefine
from ..node import lifecycle_events
from ..node.cluster_queries import DefinitionStatus, ask_verdict, online_members, read_global
from ..node.crash_points import reached
from ..node.state import LocalNode
from ..settings import ANSWER_FIRST, LEFT_TIME, SERVERS_TIME, TELL_TIME, WRITE_TIME
from ..storage.quarantine import quarantine
from . import update_machine
from .update_driver import perform, written

log = logging.getLogger(__name__)

IDLE: tuple[lifecycle_events.State, ...] = ("undefined", "offline", "failed")


class Undefiner:
    """Removes the definitions of this and other nodes."""

    def __init__(self, home: LocalNode, daemon: Daemon) -> None:
        self._home = home
        self._daemon = daemon
        self._background = Background()
        self._removing: list[int] = []

    async def undefine(self, number: int) -> dict[str, Any]:
        """Remove a node from this cluster. Returns `{number, name, erased}`."""
        machine = update_machine.UndefineMember(number, self._home.here().node.number)
        self._removing.append(number)
        try:
            return dict(await perform(machine, self._do, self._home))
        except CoveyError as why:
            if self._daemon.machine.state == "online":
                raise
            raise NotOnline(
                f"this node went offline while it was undefining node {number}; another node may be undefining it",
                "run `covey node ls` on an online node to see which nodes remain",
            ) from why
        finally:
            self._removing.remove(number)

    def check_not_mutual(self, caller: int) -> None:
        """Raise Busy if this node and `caller` are undefining each other and this one, the lower number, goes first."""
        own = self._home.here().node.number
        if caller in self._removing and own < caller:
            raise Busy(
                f"node {own} is undefining node {caller} at the same time, and goes first",
                f"node {own} stays defined; to remove it too, undefine it from another node",
            )

    async def _do(self, effect: update_machine.Effect) -> update_machine.Input:
        """Carry out one order of an undefine."""
        home = self._home
        cluster_id = home.here().cluster.id
        if isinstance(effect, update_machine.Look):
            found, online = await asyncio.gather(read_global(home.bus, cluster_id), online_members(home.bus))
            return update_machine.Read(
                update_machine.UndefineFacts(found.entry(effect.number), effect.number in online, found.servers)
            )
        if isinstance(effect, update_machine.PutOffline):
            # not by an operator's word: if this comes to nothing, the node's next start joins, and completes it
            number, time = effect.number, LEFT_TIME + 5
            with suppress(Unreachable):  # it has just died: then the view lets it go by itself
                await call_through_stop(home.bus, "node_offline", node=number, wait=True, operator=False, timeout=time)
            await self._left(number)
            return update_machine.Went()
        if isinstance(effect, update_machine.Tell):
            return update_machine.Told(await self._tell(join_places(effect.node), cluster_id))
        assert isinstance(effect, update_machine.Write)
        return await written(home, effect)

    async def undefine_cluster(self, force: bool) -> dict[str, Any]:
        """Undefine every node, this one last. Raises if others are online, unless `force`. Safe to retry.

        This node first becomes the only registry server, so that it can confirm every other node's tombstone.
        """
        home = self._home
        here = home.here()
        own, cluster = here.node.number, here.cluster
        online = sorted(set(await online_members(home.bus)) - {own})
        if online and not force:
            raise NodeOnline(
                f"{len(online)} other nodes of {cluster.name} are online: {', '.join(map(str, online[:10]))}",
                "take them offline first, or use --force; nothing was changed",
            )
        others = [number for number in here.servers.all if number != own]
        there = dict(zip(others, await asyncio.gather(*map(self._answers, others)), strict=True))
        # those that are away first: while they count, each other one that goes may be the one that a majority needs
        for number in sorted(others, key=there.__getitem__):
            await home.bus.call("registry", "undefine_server", server=number, forced=True, timeout=SERVERS_TIME)
        report = []
        for entry in (await read_global(home.bus, cluster.id)).entries:
            number, name = entry.definition.number, entry.definition.name
            if number == own:
                continue
            said: dict[str, Any] = {"number": number, "name": name, "erased": False, "error": None}
            try:
                said["erased"] = (await self.undefine(number))["erased"]
            except NotFound:
                pass  # somebody else was quicker
            report.append(said)
        proof = await self._over(own, cluster.id)
        self._daemon.feed(lifecycle_events.OfflineAsked("its cluster is undefined", operator=False))
        await self._daemon.settled(IDLE)
        if home.definition_in(cluster.id) is not None:  # else its own join found the proof, just before
            await self.erase(cluster.id, proof, "the cluster was undefined")
        report.append({"number": own, "name": here.node.name, "erased": True, "error": None})
        return {"name": cluster.name, "id": cluster.id, "nodes": sorted(report, key=lambda one: int(one["number"]))}

    async def _answers(self, number: int) -> bool:
        """Whether a node is there now: the view lists one that died for some seconds more."""
        try:
            await self._home.bus.call("bus", "ping", node=number, timeout=TELL_TIME)
        except CoveyError:
            return False
        return True

    async def _over(self, own: int, cluster_id: str) -> DefinitionStatus:
        """Take this node's own definition out, the last one; return the proof."""
        for _ in range(update_machine.ROUNDS):
            found = await read_global(self._home.bus, cluster_id)
            entry = found.entry(own)
            if entry is None or len(found.entries) > 1:
                raise Refused("a node was defined to this cluster concurrently", "check that node, then try again")
            done = await self._home.bus.call("registry", "txn", **undefine(entry), timeout=WRITE_TIME)
            if done["succeeded"]:
                return DefinitionStatus(
                    "gone", entry.definition.definition_id, entry.definition.key, int(done["revision"])
                )
        raise Refused("too many concurrent changes to this node's definition", "try again")

    async def _left(self, number: int) -> None:
        """Wait until the view does not list the node."""
        try:
            async with asyncio.timeout(LEFT_TIME):
                while number in await online_members(self._home.bus):  # noqa: ASYNC110  (the view is another process's)
                    await asyncio.sleep(0.1)
        except TimeoutError:
            raise NodeOnline(f"node {number} did not leave the view", "check it with `covey node show`") from None

    async def _tell(self, places: list[str], cluster_id: str) -> bool:
        """Tell the node, in whichever cluster it is now."""
        for place in places:
            try:
                answer = await self._home.bus.call(
                    "dcm", "definition_gone", node=place, cluster_id=cluster_id, timeout=5.0
                )
            except CoveyError as why:
                log.info("cannot notify %s that it was undefined: %s", place.partition("#")[0], why)
                continue
            return bool(answer["erased"])
        return False

    async def definition_gone(self, cluster_id: str) -> bool:
        """Ask the cluster whether this node's definition is gone; if so, complete the deletion here."""
        home = self._home
        current = home.replica is not None and home.replica.cluster.id == cluster_id
        node = await asyncio.to_thread(home.definition_in, cluster_id)
        if node is None:
            return True
        if current and self._daemon.machine.state not in IDLE:
            raise NodeOnline(
                "this node is not offline; it will check its definition at its next join", "take it offline first"
            )
        table = await asyncio.to_thread(home.store.nodes, cluster_id)
        servers = await asyncio.to_thread(home.store.servers, cluster_id)
        verdict = await ask_verdict(home.bus, who_knows(node, servers, table), cluster_id, node)
        if verdict is None or verdict.standing != "gone":
            return False
        if home.clusters.target == cluster_id and self._daemon.machine.state not in IDLE:
            return False  # it has set out for that cluster meanwhile: its join finds the same proof
        reached("u4", home)
        await self._erase(cluster_id, verdict, "undefined")
        reached("u5", home)
        self._background.start(self._erased_soon(current), "update the broker after an undefine")
        return True

    async def erase(self, cluster_id: str, verdict: DefinitionStatus | None, reason: str) -> None:
        """Erase this node's data of a cluster that it is not online in; `verdict` is the proof, if there is one."""
        current = self._home.clusters.current == cluster_id
        await self._erase(cluster_id, verdict, reason)
        await self._erased(current)

    async def _erase(self, cluster_id: str, verdict: DefinitionStatus | None, reason: str) -> None:
        home = self._home
        if verdict is not None and verdict.replaced:
            await asyncio.to_thread(quarantine, home.layout, cluster_id, verdict.definition_id)
        await asyncio.to_thread(home.store.erase_cluster, cluster_id)
        proof = verdict.proof() if verdict else None
        await home.audit("dcm", "local_erased", "done", cluster=cluster_id, reason=reason, proof=proof)

    async def _erased(self, current: bool) -> None:
        with suppress(ConnectionLost):  # the daemon is stopping, or the broker is told when it returns
            await self._home.reload()
        if current and self._home.replica is None and self._daemon.machine.state in IDLE:
            self._daemon.feed(lifecycle_events.Undefined())

    async def _erased_soon(self, current: bool) -> None:
        """Let the answer go first: as soon as the broker knows, it cuts off the member that asked."""
        await asyncio.sleep(ANSWER_FIRST)
        await self._erased(current)
