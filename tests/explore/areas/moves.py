"""Moves between two clusters: what the node takes with it, what its own cluster says of it, and bound programs."""

import asyncio
from contextlib import suppress

import covey

from explore.host import JOBS, UNITS
from explore.sites import CLUSTER_NAME, SERVERS
from explore.steps import step
from explore.world import Area

from .nodes import Nodes
from .services import Services

FOUNDER = "n4"
OTHER_CLUSTER = "dusk"
BOUND_KEY = "/app/bound"


class Moves(Area):
    @step("membership", commands=["node move"], node=SERVERS, seconds=(1, 30, 90), stop_first=(False, True))
    async def move_there_and_back(self, node: str, seconds: float, stop_first: bool) -> None:
        """A server visits a second cluster, while a program on it keeps writing to the first.

        With `stop_first`, the second cluster is taken offline before it is deleted.
        """
        world, both = self.world, [FOUNDER, node]
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return
        with world.disturbed.during(both), world.moved.during(both), world.dismissed.during(both):
            await world.insist("node offline", FOUNDER)
            if (await world.covey(f"cluster define {OTHER_CLUSTER} --wait", FOUNDER)).is_refused:
                await self._require("node online --wait", FOUNDER)  # It has left a paused or blocked service running.
                return
            token = (await world.covey("node prepare", node)).data["token"]
            await self._require(f"node define {world.site.nodes[node].address} --token {token}", FOUNDER)
            await self._check_absence(FOUNDER, node, CLUSTER_NAME)
            await self._visit(node, seconds)
            if stop_first:
                await self._require("node offline", FOUNDER)
            await self._require(f"cluster undefine {OTHER_CLUSTER} --yes", FOUNDER)
            if stop_first:  # Without a quorum, the deletion does not reach a node that is in another cluster.
                await self._require(f"node forget {OTHER_CLUSTER} --yes", node)
            await self._require(f"node move --to {CLUSTER_NAME}", FOUNDER)

    async def _visit(self, node: str, seconds: float) -> None:
        world = self.world
        async with covey.connect(world.site.nodes[node].state) as bound:
            writing = world.spawn(_keep_writing(bound))
            try:
                if (await world.covey(f"node move --to {OTHER_CLUSTER}", node)).code != 0:
                    return  # A paused service or a failed stop keeps it where it is.
                await self._check_visitor(node, bound, seconds)
                await self._require(f"node move --to {CLUSTER_NAME}", node)
                await self._check_return(bound)
            finally:
                writing.cancel()

    async def _check_visitor(self, node: str, bound: covey.Connection, seconds: float) -> None:
        world, services = self.world, self.world.area(Services)
        journal_length = len(services.entries())
        if units := [unit for unit in (*UNITS, *JOBS) if world.hosts[node].runs(unit) and services.units_beside(unit)]:
            world.report("service-taken-along", f"{node} runs {units} in another cluster")
        await asyncio.sleep(seconds)
        await self._check_absence(next(name for name in SERVERS if name != node), node, OTHER_CLUSTER)
        if any((entry.host, entry.event) == (node, "fence") for entry in services.entries()[journal_length:]):
            world.report("fenced-in-other-cluster", f"{node} was fenced")
        if await world.buses[FOUNDER].registry.ls(BOUND_KEY):
            world.report("bound-connection-crosses", "it has written to the other cluster")
        with suppress(covey.WrongCluster):
            await bound.registry.ls(BOUND_KEY)
            world.report("bound-connection-crosses", "it has read the other cluster")

    async def _check_return(self, bound: covey.Connection) -> None:
        try:
            await bound.call("bus", "ping")
        except covey.WrongCluster as error:
            self.world.report("bound-connection-stays-suspended", str(error))

    async def _check_absence(self, observer: str, node: str, cluster: str) -> None:
        """The observer's cluster must know where a node is, and must not miss it."""
        world = self.world
        shown = (await world.covey(f"node show {node}", observer)).data or {}
        if shown.get("other_cluster") != cluster:
            world.report("other-cluster-unknown", f"{observer} shows {shown}")
        drift = (await world.covey("cluster drift", observer)).data or {}
        if missed := [each for each in drift.get("differences", ()) if each["kind"] == "node"]:
            world.report("other-cluster-missed", f"drift on {observer} reports {missed}")

    async def _require(self, line: str, on: str) -> None:
        if (outcome := await self.world.insist(line, on)).code != 0:
            self.world.report(f"procedure-fails/{'-'.join(line.split()[:2])}", f"`covey {line}`: {outcome.error}")


async def _keep_writing(bus: covey.Connection) -> None:
    while True:
        with suppress(covey.CoveyError):
            await bus.registry.put(BOUND_KEY, CLUSTER_NAME)
        await asyncio.sleep(0.2)
