"""The promise that a node whose failover service stops slowly holds up neither the queue nor another service."""

import asyncio
from collections.abc import Sequence

import covey

from explore.sites import NODES, SERVERS
from explore.steps import step
from explore.world import GRACE_SECONDS, Area, cancel_all

from .commands import Commands
from .faults import Faults
from .nodes import Nodes
from .services import Services, units_of

SLOW_UNIT, FAST_UNIT = "db", "relay"
QUEUE = "probes"

UNIT_STOP_SECONDS = 16.0
"""This is within the deadline of an action, and a service of three units needs 48 s."""
JOB_SECONDS = 5.0
"""The longest time from the put of a job to its result."""
TAKEOVER_SECONDS = 20.0
"""The longest time until the fast service runs elsewhere."""

FALSE_ALERTS = ("quorum-lost", "node-down", "queues-down")


class SlowStops(Area):
    @step("maintenance", weight=2, node=SERVERS, as_primary=(True, True, False), way=("stop", "offline"))
    async def stop_with_slow_service(self, node: str, as_primary: bool, way: str) -> None:
        """Gather a slow and a fast service on a node, and stop its daemon or take it offline."""
        world = self.world
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60) or not await self._prepare(node, as_primary):
            return
        others = [name for name in NODES if name != node]
        async with world.buses[others[0]].queue(QUEUE).work(_echo):
            checks = [world.spawn(self._probe_queue(name)) for name in others[:2]]
            checks.append(world.spawn(self._expect_takeover(others)))
            checks.append(world.spawn(self._expect_no_false_alert(node)))
            checks.append(world.spawn(self._delay_stops(node)))
            started_at = world.now()
            await self._leave(node, way, others[0])
            await cancel_all(checks)
        world.log.info("the slow stop of %s was judged, and took %.0f s", node, world.now() - started_at)
        await world.repair()
        await world.query("covey-queue", "remove", queue=QUEUE)

    async def _prepare(self, node: str, as_primary: bool) -> bool:
        """Return whether both services run on the node, and nothing else gives them a reason to wait."""
        world, services = self.world, self.world.area(Services)
        definitions = services.definitions
        names = [name for name, each in definitions.items() if {SLOW_UNIT, FAST_UNIT}.intersection(units_of(each))]
        if len(names) != 2:
            return False
        for name in names:
            await world.area(Commands).run(node, f"failover move --to {node} {name}")
        await asyncio.sleep(GRACE_SECONDS)
        if as_primary:
            await world.query("registry", "hand_over", to=world.buses[node].node.number)
            await asyncio.sleep(JOB_SECONDS)
        can_move = all(len(definitions[name].get("nodes") or NODES) > 1 for name in names)
        is_gathered = all(map(world.hosts[node].runs, (SLOW_UNIT, FAST_UNIT)))
        return can_move and is_gathered and services.is_healthy_since(world.now() + GRACE_SECONDS - 1)

    async def _leave(self, node: str, way: str, other: str) -> None:
        world, faults = self.world, self.world.area(Faults)
        with world.disturbed.during([node]), world.dismissed.during([node]):
            if way == "offline":
                await world.area(Commands).run(other, f"node offline --timeout 120s {node}")
            else:
                await faults.stop_daemon(node, None)

    async def _delay_stops(self, node: str) -> None:
        """Let the slow service's units stop one by one. The controller's own sleep would not be on the site's clock."""
        host, units = self.world.hosts[node], self.world.area(Services).units_beside(SLOW_UNIT)
        for unit in units:
            host.set_flag(f"stop-hangs.{unit}", True)
        try:
            for unit in reversed(units):
                await asyncio.sleep(UNIT_STOP_SECONDS)
                host.set_flag(f"stop-hangs.{unit}", False)
        finally:
            for unit in units:
                host.set_flag(f"stop-hangs.{unit}", False)

    async def _probe_queue(self, node: str) -> None:
        world = self.world
        while True:
            try:
                async with asyncio.timeout(JOB_SECONDS):
                    job = await world.buses[node].queue(QUEUE).put(node)
                    await job.result()
            except (covey.CoveyError, TimeoutError) as error:
                world.report("slow-stop-stops-queue", f"a job from {node} was not done in {JOB_SECONDS:g} s: {error!r}")
            await asyncio.sleep(1)

    async def _expect_takeover(self, others: Sequence[str]) -> None:
        await asyncio.sleep(TAKEOVER_SECONDS)
        if not any(self.world.hosts[name].runs(FAST_UNIT) for name in others):
            detail = f"{FAST_UNIT} runs on no other node {TAKEOVER_SECONDS:g} s after its node began to leave"
            self.world.report("slow-stop-holds-up-service", detail)

    async def _expect_no_false_alert(self, leaving: str) -> None:
        while True:
            await asyncio.sleep(5)
            for condition in await self.world.query("resources", "condition_ls") or ():
                if condition["name"] in FALSE_ALERTS and condition["fired"]:
                    detail = f"{condition['fired']} while {leaving} leaves"
                    self.world.report(f"slow-stop-alerts/{condition['name']}", detail)


async def _echo(body: str) -> str:
    return body
