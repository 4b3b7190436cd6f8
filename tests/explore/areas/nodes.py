"""The promises about the cluster as a whole: it settles, nothing crashes by itself, and nothing leaks."""

import asyncio
import gc
import re
from collections.abc import AsyncIterator
from contextlib import suppress

import covey
import psutil
from covey.components.client.cluster_readiness import find_obstacles
from covey.components.interfaces.dcm import call_dcm

from explore.directory import UNREACHABLE
from explore.shipped import PLANTED
from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World

NODE_NOT_ONLINE = "unsettled/node"

SPARE_THREADS = 12
"""What a process may have gained, since thread pools and the links between nodes come and go."""

THREADS_PER_SERVICE = len(NODES) + 1
"""A controller has a thread in each worker of a service: one on each node for probes, and the owner's own."""

SPARE_DESCRIPTORS = 300
"""Four nodes in one process open about 220 more once their traffic and probes use both networks."""

_TRACEBACK = re.compile(r"( *)Traceback \(most recent call last\):\n(?:\1 .*\n)* *(.*)")


class Nodes(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._usage: dict[psutil.Process, tuple[int, int]] = {}
        self._initial_services = 0
        self._wound_down = False

    async def set_up(self) -> None:
        assert await self.wait_until_ready(240), "the cluster has not formed"

    async def wait_until_ready(self, seconds: float) -> bool:
        """Return whether all nodes have become ready, with all three registry servers."""
        deadline = self.world.now() + seconds
        while await anext(self._find_unready(), None):
            if self.world.now() > deadline:
                return False
            await asyncio.sleep(1)
        return True

    @step("any", weight=0, seconds=())
    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @step("any", weight=1)
    async def repair_all(self) -> None:
        await self.world.repair()

    async def check(self) -> None:
        if not self._usage:
            self._usage, self._initial_services = self._measure_usage(), self._count_services()
        for path in self.world.site.logs():
            with suppress(FileNotFoundError):
                for _indentation, error in _TRACEBACK.findall(path.read_text(errors="replace")):
                    if not error.endswith((UNREACHABLE, PLANTED)):
                        self.world.report(f"crash/{error.partition(':')[0]}", f"{path.name}: {error}")

    async def wind_down(self) -> None:
        self._wound_down = True

    async def _find_unready(self) -> AsyncIterator[Unsettled]:
        for name, bus in self.world.buses.items():
            try:
                status = await call_dcm(bus).cluster_status()
                obstacles = await find_obstacles(bus, status) if name == NODES[0] else []
            except covey.CoveyError as error:
                yield Unsettled(NODE_NOT_ONLINE, f"{name}: {error}")
                continue
            online = sorted(node.name for node in status.nodes if node.state == "online")
            if online != list(NODES) or not status.registry.writable:
                yield Unsettled(NODE_NOT_ONLINE, f"{name} is {status.node_state} ({status.reason}), sees {online}", 400)
            elif status.registry.tolerates_now != 1:
                yield Unsettled("unsettled/servers", f"{name} sees {status.registry.servers}")
            elif obstacles:
                yield Unsettled("unsettled/not-ready", str(obstacles))

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        async for problem in self._find_unready():
            yield problem
        if self._wound_down:
            for finding in await self.world.query("dcm", "doctor", timeout=60) or ():
                if finding["severity"] == "error":
                    yield Unsettled(f"unsettled/{finding['code']}", finding["message"])
            for leak in self._find_leaks():
                yield leak

    def _measure_usage(self) -> dict[psutil.Process, tuple[int, int]]:
        usage = {}
        for process in self.world.site.processes():
            with suppress(psutil.Error):
                usage[process] = process.num_threads(), process.num_fds()
        return usage

    def _count_services(self) -> int:
        return len(self.world.settings.get("failover", {}))

    def _find_leaks(self) -> list[Unsettled]:
        gc.collect()
        spare_threads = SPARE_THREADS + THREADS_PER_SERVICE * max(0, self._count_services() - self._initial_services)
        leaks = []
        for process, (threads, descriptors) in self._measure_usage().items():
            old_threads, old_descriptors = self._usage.get(process, (threads, descriptors))
            if threads > old_threads + spare_threads or descriptors > old_descriptors + SPARE_DESCRIPTORS:
                growth = f"threads {old_threads} -> {threads}, descriptors {old_descriptors} -> {descriptors}"
                leaks.append(Unsettled("leak", f"{process.name()}: {growth}", 30))
        return leaks
