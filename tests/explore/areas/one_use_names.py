"""Names that are used once: covey forgets them, takes nothing from a live user, and lets them be used again."""

import asyncio
import itertools
from contextlib import suppress

import covey
from covey.bus.transport.counted_names import MAX_UNUSED_NAMES
from covey.components.groups.settings import Settings
from covey.components.interfaces.groups import GroupPosition, call_groups

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area, World

REUSED_GROUP = "nightly"
CONCURRENT_GROUPS = 32
FORGET_GROUPS_SECONDS = Settings().min_empty_duration + 2 * Settings().forget_interval
FORGET_SERVICES_SECONDS = 15.0


class OneUseNames(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._last_position: GroupPosition | None = None
        self._last_used_at = 0.0

    @step("messages", weight=2, node=NODES)
    async def reuse_group(self, node: str) -> None:
        """Join and leave a group that may have been forgotten since its last use."""
        world = self.world
        started_at = world.now()
        with suppress(covey.CoveyError):
            async with covey.connect(world.site.nodes[node].state) as bus:
                position = await call_groups(bus).join(group=REUSED_GROUP)
            self._check_position(position)
            self._last_position = position
            self._last_used_at = started_at

    def _check_position(self, position: GroupPosition) -> None:
        last = self._last_position
        if last is None or self.world.recovered.since(self._last_used_at):
            return
        if position.view <= last.view or position.sequence <= last.sequence:
            self.world.report("group-went-back", f"{position} follows {last}")

    @step("messages", weight=0.5, node=NODES, reuse_on=NODES)
    async def displace_empty_group(self, node: str, reuse_on: str) -> None:
        """Leave so many newer groups that the reused one is forgotten, and then use it again."""

        async def join_and_leave() -> None:
            with suppress(covey.CoveyError):
                async with self.world.buses[node].group(f"job-{next(self._numbers)}"):
                    pass

        await self.reuse_group(node)
        for _ in range(Settings().max_empty_groups // CONCURRENT_GROUPS + 1):
            await asyncio.gather(*(join_and_leave() for _ in range(CONCURRENT_GROUPS)))
        await asyncio.sleep(FORGET_GROUPS_SECONDS)
        await self.reuse_group(reuse_on)

    @step("messages", node=NODES, count=(150, 150, 1100))
    async def serve_briefly(self, node: str, count: int) -> None:
        """Services answer one call each and end, while an older one stays."""
        world = self.world
        started_at = world.now()
        try:
            topics = await self._run_brief_services(node, count)
        except covey.CoveyError:
            return
        if not world.is_calm_since(started_at - GRACE_SECONDS):
            return
        if "lasting.ping" not in topics or "(other)" in topics:
            world.report("live-service-not-counted", f"{node} has latencies for {len(topics)} methods")
        if (kept := sum(topic.startswith("brief-") for topic in topics)) > MAX_UNUSED_NAMES:
            world.report("leak/service-names", f"{node} has latencies for {kept} services that have ended")

    async def _run_brief_services(self, node: str, count: int) -> set[str]:
        """Return the methods for which the broker has latencies afterwards."""
        async with covey.connect(self.world.site.nodes[node].state) as bus, bus.serve("lasting", {"ping": _ping}):
            await bus.call("lasting", "ping")
            for number in itertools.islice(self._numbers, count):
                async with bus.serve(f"brief-{number}", {"ping": _ping}):
                    await bus.call(f"brief-{number}", "ping")
            await asyncio.sleep(FORGET_SERVICES_SECONDS)
            return set(await bus.call("bus", "latencies"))


async def _ping() -> None:
    pass
