"""Faults of hosts, processes, networks and disks. One whose `seconds` are null stays until the next repair."""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import covey
import psutil
from support.failover.flags import kill_guard, kill_idle_workers

from explore.sites import NODES, InProcess
from explore.steps import step
from explore.world import TARGETS, Area, Timeline, World

DURATIONS = (0.5, 3, 8, 20, 60, None, None)
PROCESSES = (
    "broker",
    "broker",
    "dcm",
    "registry",
    "liveness",
    "groups",
    "resources",
    "failover",
    "controller",
    "guard",
    "idle-workers",
)

End = Callable[[], Awaitable[None]]


class Faults(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.restarts = Counter[str]()
        """How often each node's broker was ended."""
        self.last_began_at = -math.inf
        """When the last fault began. Unlike `World.disturbed`, this leaves out the commands."""
        self._ends: dict[asyncio.Task[None], asyncio.Event] = {}
        self._cuts = Counter[tuple[str, str, int]]()
        self._locks = {name: asyncio.Lock() for name in NODES}
        self._cuts_lock = asyncio.Lock()

    async def set_up(self) -> None:
        for host in self.world.hosts.values():
            host.create()
        await asyncio.gather(*map(self.boot, NODES))
        self.world.spawn(self._follow_recoveries())

    async def _follow_recoveries(self) -> None:
        """Count a host as disturbed until its node is online again, which back-offs may delay."""
        world = self.world
        while True:
            await asyncio.sleep(1)
            returning = world.disturbed.within(10) - world.disturbed.within(0.5)
            for name in returning.intersection(NODES):
                node = {}
                with suppress(covey.CoveyError):
                    node = await world.buses[name].call("dcm", "node_show", timeout=1)
                if node.get("state") != "online":
                    world.disturbed.mark([name])

    async def repair(self) -> None:
        for due in self._ends.values():
            due.set()
        await asyncio.gather(*self._ends)

    def hold(self, hosts: Iterable[str], seconds: float | None, end: End, timeline: Timeline | None = None) -> None:
        """Count hosts as disturbed until `end` has run, which it does after `seconds` or at the next repair."""
        timeline, due = timeline or self.world.disturbed, asyncio.Event()
        timeline.begin(due, hosts)
        self.last_began_at = self.world.now()

        async def end_when_due() -> None:
            with suppress(TimeoutError):
                await asyncio.wait_for(due.wait(), seconds)
            await end()
            timeline.end(due)

        task = self.world.spawn(end_when_due())
        self._ends[task] = due
        task.add_done_callback(self._ends.pop)

    # --- hosts ---

    async def boot(self, name: str) -> None:
        """Turn a host on and start its daemon, unless that runs."""
        world = self.world
        async with self._locks[name]:
            if world.site.is_running(name):
                return
            self.world.log.info("%s boots", name)
            world.hosts[name].set_flag("power", True)
            world.site.start(name)
            while world.site.is_running(name) and not await self._responds(name):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            await self._apply_cuts()

    async def _responds(self, name: str) -> bool:
        with suppress(covey.CoveyError):
            if name not in self.world.buses:
                self.world.buses[name] = await self.world.connect(name)
            await self.world.buses[name].call("bus", "ping", timeout=1)
            return True
        return False

    async def turn_off(self, name: str) -> None:
        """Cut a host's power. No message leaves it from then on."""
        async with self._locks[name]:
            if not self.world.hosts[name].has("power"):
                return
            self.world.log.info("%s loses power", name)
            self.last_began_at = self.world.now()
            self.restarts[name] += 1
            links = _links_of(name) if isinstance(self.world.site, InProcess) else Counter()
            await self._change_cuts(added=links)
            self.world.hosts[name].power_off()
            await self.world.site.kill_all(name)
            self.world.hosts[name].power_off()  # A start may have been in progress.
            await self._change_cuts(removed=links)

    async def shut_down(self, name: str) -> None:
        """Stop a daemon gracefully."""
        async with self._locks[name]:
            if not self.world.site.is_running(name):
                return
            self.last_began_at = self.world.now()
            self.restarts[name] += 1
            stopping = self.world.spawn(self.world.site.stop(name))
        await asyncio.wait([stopping], timeout=60)  # A stop may wait for a hung service, or for a fence.

    @step("hosts", weight=3, node=TARGETS, seconds=DURATIONS)
    async def lose_power(self, node: str, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        self.hold([name], seconds, partial(self.boot, name))
        await self.turn_off(name)

    @step("hosts", weight=0.5, seconds=(1, 20))
    async def lose_all_power(self, seconds: float) -> None:
        for name in NODES:
            self.hold([name], seconds, partial(self.boot, name))
        await asyncio.gather(*map(self.turn_off, NODES))

    @step("hosts", weight=2, node=TARGETS, seconds=DURATIONS)
    async def stop_daemon(self, node: str, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        with self.world.disturbed.during([name]), self.world.dismissed.during([name]):
            await self.shut_down(name)
            if self.world.site.is_running(name):
                await self.turn_off(name)
        self.hold([name], seconds, partial(self.boot, name))

    # --- processes ---

    def _find_processes(self, name: str, title: str = "") -> list[psutil.Process]:
        found = []
        if self.world.site.is_running(name):
            for pid, process_name in self.world.site.nodes[name].processes().items():
                if process_name.startswith(f"covey:{title}"[:15]):
                    with suppress(psutil.Error):
                        found.append(psutil.Process(pid))
        return found

    @step("processes", weight=8, site="daemons", node=TARGETS, process=PROCESSES)
    async def kill_process(self, node: str, process: str) -> None:
        name = await self.world.resolve(node)
        self.hold([name], 5, partial(self.boot, name))
        self.restarts[name] += process == "broker"
        if process == "guard":
            kill_guard(self.world.site.nodes[name].state)
        if process == "idle-workers":
            kill_idle_workers(self.world.site.nodes[name].state)
        for victim in self._find_processes(name, process):
            with suppress(psutil.Error):
                victim.kill()

    @step("processes", weight=2, site="daemons", node=TARGETS, seconds=DURATIONS)
    async def kill_daemon(self, node: str, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        self.hold([name], seconds, partial(self.boot, name))
        async with self._locks[name]:
            self.restarts[name] += 1
            self.world.site.nodes[name].kill()

    @step("processes", weight=2, site="daemons", node=TARGETS, seconds=(0.5, 3, 15))
    async def freeze_daemon(self, node: str, seconds: float) -> None:
        name = await self.world.resolve(node)
        frozen = self._find_processes(name)

        async def resume() -> None:
            for process in frozen:
                with suppress(psutil.Error):
                    process.resume()

        self.hold([name], seconds, resume)
        for process in frozen:
            with suppress(psutil.Error):
                process.suspend()

    # --- networks ---

    @step("network", weight=3, node=TARGETS, seconds=DURATIONS)
    async def isolate(self, node: str, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        await self._cut([name], _links_of(name), seconds)

    @step("network", weight=2, node=TARGETS, other=NODES, one_way=(False, True), seconds=DURATIONS)
    async def cut_link(self, node: str, other: str, one_way: bool, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        directions = [(name, other)] if one_way else [(name, other), (other, name)]
        if name != other:
            links = Counter((*direction, network) for direction in directions for network in (0, 1))
            await self._cut([name, other], links, seconds)

    @step("network", node=TARGETS, network=(0, 1), seconds=DURATIONS)
    async def lose_adapter(self, node: str, network: int, seconds: float | None) -> None:
        name = await self.world.resolve(node)
        await self._cut([name], Counter(link for link in _links_of(name) if link[2] == network), seconds)

    async def _cut(self, hosts: list[str], links: Counter[tuple[str, str, int]], seconds: float | None) -> None:
        self.hold(hosts, seconds, partial(self._change_cuts, removed=links))
        await self._change_cuts(added=links)

    async def _change_cuts(self, added: Counter | None = None, removed: Counter | None = None) -> None:
        if added or removed:
            self._cuts = self._cuts + (added or Counter()) - (removed or Counter())
            await self._apply_cuts()

    async def _apply_cuts(self) -> None:
        async with self._cuts_lock:
            await asyncio.gather(*map(self._apply_cuts_on, filter(self.world.site.is_running, self.world.buses)))

    async def _apply_cuts_on(self, name: str) -> None:
        addresses, bus = self.world.site.addresses, self.world.buses[name]
        out = [addresses(target)[network] for source, target, network in self._cuts if source == name]
        into = [addresses(source)[network] for source, target, network in self._cuts if target == name]
        for _ in range(20):  # The broker may be frozen or restarting.
            with suppress(covey.CoveyError):
                await asyncio.gather(bus.call("bus", "heal", timeout=1), bus.call("bus", "cut", out=out, into=into))
                return
            if not self.world.site.is_running(name):
                return
            await asyncio.sleep(0.5)

    # --- disks ---

    @step("disks", weight=3, site="inline", sync_seconds=(0.02, 0.2, 0.2, 0.5), seconds=(20, None, None))
    async def slow_all_disks(self, sync_seconds: float, seconds: float | None) -> None:
        site = self.world.site
        assert isinstance(site, InProcess)

        async def end() -> None:
            site.disks.sync_seconds = 0.0

        site.disks.sync_seconds = sync_seconds
        self.hold(NODES, seconds, end, self.world.slowed)

    @step("disks", weight=2, site="inline", node=(*TARGETS, "all", "all"), seconds=DURATIONS)
    async def fill_disk(self, node: str, seconds: float | None) -> None:
        site = self.world.site
        assert isinstance(site, InProcess)
        names = NODES if node == "all" else [await self.world.resolve(node)]
        directories = {site.nodes[name].state for name in names}

        async def end() -> None:
            site.disks.full -= directories
            await asyncio.gather(*(self.boot(name) for name in names if self.world.hosts[name].has("power")))

        site.disks.full |= directories
        self.hold(names, seconds, end)


def _links_of(name: str) -> Counter[tuple[str, str, int]]:
    """Return the sender, the receiver and the network of each link to or from a node."""
    directions = [(source, target) for source in NODES for target in NODES if (source == name) != (target == name)]
    return Counter((*direction, network) for direction in directions for network in (0, 1))
