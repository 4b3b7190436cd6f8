"""The promise that a command refuses an outage, and announces it once it is allowed."""

import asyncio
import random
import re

import covey

from explore.sites import NODES, SERVERS
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

from .commands import Commands
from .nodes import Nodes
from .services import Services, units_of

LINES = (
    *(f"failover standby {node}" for node in NODES),
    *(f"node offline {node}" for node in NODES),
    *(f"registry offline {node}" for node in SERVERS),
    "plugin block --reason test failover",
)

TAKES_EFFECT_SECONDS = 30.0


def _draw_lines(rng: random.Random) -> list[list[str]]:
    """Return commands, each after the node to run it on."""
    return [[rng.choice(NODES), line] for line in rng.sample(LINES, rng.randint(2, 4))]


class Hazards(Area):
    def _serving(self) -> set[str]:
        services = self.world.area(Services)
        return {name for name, each in services.definitions.items() if units_of(each) and services.serves(name)}

    async def _waiting(self) -> set[str]:
        rows = await self.world.query("failover", "ls") or ()
        return {row["name"] for row in rows if row.get("replication", {}).get("commits_wait")}

    async def _make_healthy(self) -> bool:
        """Repair the cluster, and return whether its nodes and services have recovered."""
        world = self.world
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return False
        await asyncio.sleep(GRACE_SECONDS)
        return world.area(Services).is_healthy_since(world.now() + GRACE_SECONDS - 1)

    @step("maintenance", weight=2, nodes=lambda rng: rng.sample(NODES, 3))
    async def take_offline_by_program(self, nodes: list[str]) -> None:
        """A program on the first node takes the others offline at the same time, which must cause no outage."""
        world = self.world
        on, *targets = nodes
        bus = world.buses[on]
        if not await self._make_healthy():
            return
        serving = self._serving()

        async def take_offline(name: str) -> None:
            try:
                await bus.nodes.offline(name, timeout=120)
            except covey.CoveyError as error:
                world.log.info("bus.nodes.offline(%r): %s", name, error)

        with world.disturbed.during(targets):
            world.dismissed.mark(targets)
            await asyncio.gather(*map(take_offline, targets))
            await asyncio.sleep(TAKES_EFFECT_SECONDS)
            if not (await bus.cluster.status()).quorate:
                world.report("safe-call-causes-outage", f"taking {targets} offline has cost the quorum")
            elif stopped := serving - self._serving():
                world.report("safe-call-causes-outage", f"taking {targets} offline has stopped {stopped}")
            for name in targets:
                await world.buses[name].nodes.online(name, wait=False)
            await world.area(Nodes).wait_until_ready(60)

    @step("maintenance", weight=4, commands=["node offline", "failover standby"], lines=_draw_lines)
    async def maintain(self, lines: list[list[str]]) -> None:
        """Take more and more from a healthy cluster. The outage is allowed once a command has refused it."""
        world = self.world
        if not await self._make_healthy():
            return
        for on, line in lines:
            if (await world.buses[on].call("dcm", "cluster_status"))["quorate"]:
                await self._compare(on, line)

    async def _compare(self, on: str, line: str) -> None:
        world, commands = self.world, self.world.area(Commands)
        serving, waiting, hazards = self._serving(), await self._waiting(), ""
        name, _, target = line.rpartition(" ")
        outcome = await commands.run(on, line)
        if outcome.error.get("message", "").startswith("this is not safe"):
            await asyncio.sleep(3)
            if stopped := serving - self._serving():
                world.report("refused-command-acts", f"`{line}` was refused, but {stopped} stopped")
            outcome = await commands.run(on, f"{name} --allow-outage {target}")
            hazards = "; ".join(outcome.warnings)
            if outcome.code == 0 and not hazards:
                world.report("hazard-not-announced", f"`{line}` is not safe, but gave no warning")
        await asyncio.sleep(TAKES_EFFECT_SECONDS)
        if outcome.code or "unknown" in hazards:
            return
        predicted, stopped = serving & set(re.findall(r"(\w+) on \w+ will stop", hazards)), serving - self._serving()
        world.log.info("`%s` was to stop %s, and has stopped %s", line, predicted, stopped)
        if predicted != stopped:
            world.report("outage-mispredicted", f"`{line}` was to stop {predicted}, but has stopped {stopped}")
        announced = set(re.findall(r"(\w+) on \w+ \w+ (?:make commits wait|stop)", hazards))
        if unannounced := await self._waiting() - waiting - announced:
            world.report("commits-wait-unannounced", f"after `{line}`, the commits of {unannounced} wait")
