"""The promise that a pause or a cut well within the lease stops no service and fences no node."""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Mapping

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

from .commands import Commands
from .edits import Edits
from .faults import Faults
from .nodes import Nodes
from .services import Services, units_of

LEASE_SECONDS = 60
DURATIONS = (3, 5, 8, 12, 20)
VICTIMS = ("@owner", "@owner", "@primary", "all")

Fault = Callable[[str, float], Awaitable[None]]


class ShortPauses(Area):
    @step("network", node=VICTIMS, seconds=DURATIONS)
    async def isolate_within_lease(self, node: str, seconds: float) -> None:
        await self._run_with_long_leases(self.world.area(Faults).isolate, node, seconds)

    @step("processes", weight=0.5, site="daemons", node=VICTIMS, seconds=DURATIONS)
    async def freeze_within_lease(self, node: str, seconds: float) -> None:
        await self._run_with_long_leases(self.world.area(Faults).freeze_daemon, node, seconds)

    async def _run_with_long_leases(self, fault: Fault, node: str, seconds: float) -> None:
        """The leases are long only during this step, because other checks expect a takeover within `GRACE_SECONDS`."""
        world, services = self.world, self.world.area(Services)
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return
        leases = {name: service.get("lease") for name, service in services.definitions.items()}
        if await self._set_leases(dict.fromkeys(leases, f"{LEASE_SECONDS}s")):
            await asyncio.sleep(GRACE_SECONDS)
            is_healthy = services.is_healthy_since(world.now() + GRACE_SECONDS - 1)
            if is_healthy and all(map(services.serves, leases)):
                await self._expect_no_effect(fault, node, seconds)
        await self._set_leases(leases)

    async def _set_leases(self, leases: Mapping[str, str | None]) -> bool:
        """Return whether the leases are in effect, which takes a pause of each service. None is the default lease."""
        world, edits = self.world, self.world.area(Edits)
        document = copy.deepcopy(world.settings)
        for name, lease in leases.items():
            document["failover"][name].pop("lease", None)
            if lease is not None:
                document["failover"][name]["lease"] = lease
        outcomes = [await edits.change(f"cluster apply {edits.write(document)}")]
        for command in ("pause", "resume"):
            for name in leases:
                outcomes.append(await world.area(Commands).run(world.best_node(), f"failover {command} {name}"))
        return all(outcome is not None and outcome.code == 0 for outcome in outcomes)

    async def _expect_no_effect(self, fault: Fault, node: str, seconds: float) -> None:
        world, services = self.world, self.world.area(Services)
        units = {unit for service in services.definitions.values() for unit in units_of(service)}
        first_entry = len(services.entries())
        await asyncio.gather(*(fault(name, seconds) for name in (NODES if node == "all" else [node])))
        await asyncio.sleep(seconds + LEASE_SECONDS)  # A lease that is not renewed again ends in this time.
        for entry in services.entries()[first_entry:]:
            if entry.event == "fence" or entry.subject in units:
                detail = f"`{' '.join(entry[1:])}` followed a silence of {node} for {seconds} s"
                world.report("short-pause-interrupts", detail)
        world.log.info("the silence of %s for %s s was judged", node, seconds)
