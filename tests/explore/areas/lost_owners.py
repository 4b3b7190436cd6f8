"""Operators who act while the owner of a service is cut off, and still runs it under a long lease.

The steps define a service of their own, because other checks expect a takeover within `GRACE_SECONDS`.
`Services` reports a second owner, and `Outcomes` a command that succeeds too early.
They need the virtual clock, on which the wait for a lease is cheap.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from explore.cluster_file import fence_command
from explore.host import Host
from explore.sites import NEW_HOST, NODES, SERVERS, SPARE_NODE
from explore.steps import step
from explore.world import Area

from .commands import Commands
from .edits import Edits
from .faults import Faults
from .holds import Holds
from .procedures import Procedures
from .services import Services

SERVICE = UNIT = "kiosk"
OTHER_NODE = "n2"
"""The service's second candidate."""

LEASE_SECONDS = 90
"""Long enough for a restore, although the virtual clock runs on during each command."""

TAKEOVER_SECONDS = 30
"""How long a step waits for another host after the owner's stop. A restore starts the wait for the lease anew."""

ACTIONS = ("stop", "move", "standby", "undefine")
OPTIONAL_ACTIONS = (None, None, None, *ACTIONS)


class LostOwners(Area):
    @step(
        "failover",
        weight=3,
        site="inline",
        node=("n1", "n3", SPARE_NODE, SPARE_NODE),
        action=ACTIONS,
        delay=(0, 10, LEASE_SECONDS - 30),
        fence=(False, True),
    )
    async def command_without_owner(self, node: str, action: str, delay: float, fence: bool) -> None:
        """After the longest `delay`, the lease expires before the command times out."""
        if not await self._define(node, fence):
            return
        if await self._move_to(node):
            async with self._cut_off(node):
                await asyncio.sleep(delay)
                await self._act(action, node)
                await self._outlast_lease(node)
        await self._clean_up()

    @step("membership", weight=2, site="inline", action=OPTIONAL_ACTIONS, fence=(False, False, True))
    async def rebuild_running_owner(self, action: str | None, fence: bool) -> None:
        """The owner is given up, and a new host enrols under its name. In the end, the old host is reinstalled."""
        world, procedures = self.world, self.world.area(Procedures)
        if not await self._define(SPARE_NODE, fence):
            return
        if await self._move_to(SPARE_NODE):
            world.tags.add("node-undefined")
            both = [SPARE_NODE, NEW_HOST]
            with world.disturbed.during(both), world.moved.during(both), world.dismissed.during(both):
                async with self._cut_off(SPARE_NODE):
                    await self._free_name()
                    async with self._new_host():
                        await procedures.follow(f"cluster wait-for members={len(NODES)}", on=OTHER_NODE)
                        await self._act(action, SPARE_NODE)
                        await self._outlast_lease(SPARE_NODE)
                    await world.area(Faults).turn_off(SPARE_NODE)
                    procedures.erase_state(SPARE_NODE)
                    await self._free_name()
                await world.area(Faults).boot(SPARE_NODE)
                await procedures.follow(f"cluster wait-for members={len(NODES)}", on=OTHER_NODE)
        await self._clean_up()

    @step(
        "recovery",
        weight=2,
        site="inline",
        node=SERVERS,
        backup=("before-move", "before-move", "after-move"),
        hold=(False, True),
        action=OPTIONAL_ACTIONS,
        fence=(False, False, True),
        returns=("after-lease", "after-lease", "within-lease"),
    )
    async def restore_without_owner(
        self, node: str, backup: str, hold: bool, action: str | None, fence: bool, returns: str
    ) -> None:
        """The servers are lost and restored. The owner is no server, because the manual requires those to be down."""
        world, procedures = self.world, self.world.area(Procedures)
        name = f"{SERVICE}-{world.now():.3f}.saved"  # No other step is to restore it.
        backed_up_owner = OTHER_NODE if backup == "before-move" else SPARE_NODE
        if not await self._define(SPARE_NODE, fence):
            return
        if (
            await self._move_to(backed_up_owner)
            and await procedures.follow(f"registry backup {name}")
            and await self._move_to(SPARE_NODE)
        ):
            with world.disturbed.during(NODES):
                async with self._cut_off(SPARE_NODE):
                    await procedures.restore(name, node, hold, SERVERS)
                    await self._act(action, SPARE_NODE)
                    await world.area(Holds).resume(is_comparable=False)
                    if returns == "after-lease":
                        await self._outlast_lease(SPARE_NODE)
                await procedures.follow(f"cluster wait-for members={len(NODES)}", on=node)
                world.recovered.mark(NODES)
        await self._clean_up()

    async def _define(self, owner: str, fence: bool) -> bool:
        """Repair the cluster, and return whether it has the service now."""
        world = self.world
        if not await world.area(Procedures).prepare():
            return False
        service = {
            "resources": [{"class": "Unit", "key": UNIT}],
            "nodes": [owner, OTHER_NODE],
            "lease": f"{LEASE_SECONDS}s",
            "fence": fence_command(world.site) if fence else "none",
        }
        await self._undefine()  # A restore or a rollback may have brought an earlier one back.
        path = world.area(Edits).write({"covey": 1, "failover": {SERVICE: service}})
        return (await world.covey(f"failover define {path} --no-wait")).code == 0 and await self._is_defined()

    async def _clean_up(self) -> None:
        """The service must run again once the faults have ended. It is then removed."""
        await self.world.area(Procedures).prepare()
        if await self._is_defined():
            await self.world.area(Procedures).follow(f"failover start {SERVICE}")
        await self._undefine()

    async def _is_defined(self) -> bool:
        return await self.world.read_settings() and SERVICE in self.world.area(Services).definitions

    async def _undefine(self) -> None:
        if await self._is_defined():
            await self._run(f"failover undefine --yes {SERVICE}")
            await self.world.read_settings()

    async def _run(self, line: str) -> bool:
        return (await self.world.area(Commands).run(OTHER_NODE, line)).code == 0

    async def _move_to(self, node: str) -> bool:
        return await self._run(f"failover move --to {node} {SERVICE}")

    async def _act(self, action: str | None, owner: str) -> None:
        lines = {
            "stop": f"failover stop {SERVICE}",
            "move": f"failover move --to {OTHER_NODE} {SERVICE}",
            "standby": f"failover standby {owner}",
            "undefine": f"failover undefine --yes {SERVICE}",
        }
        self.world.log.info("%s still runs %s: %s", owner, UNIT, self.world.hosts[owner].runs(UNIT))
        if action is not None:
            await self._run(lines[action])

    @asynccontextmanager
    async def _cut_off(self, owner: str) -> AsyncIterator[None]:
        faults = self.world.area(Faults)
        await faults.isolate(owner, None)
        yield
        await faults.repair()

    async def _outlast_lease(self, owner: str) -> None:
        """Wait for the owner's stop, and then for a takeover, which a command may have ruled out."""
        services = self.world.area(Services)
        await self._wait_until(lambda: owner not in services.hosts_running(UNIT), LEASE_SECONDS)
        await self._wait_until(lambda: bool(services.hosts_running(UNIT)), TAKEOVER_SECONDS)

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        deadline = self.world.now() + seconds
        while not condition() and self.world.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1)

    async def _free_name(self) -> None:
        lines = f"node undefine {SPARE_NODE} --yes", f"node readmit {SPARE_NODE}"
        await self.world.area(Procedures).follow(*lines, on=OTHER_NODE)

    @asynccontextmanager
    async def _new_host(self) -> AsyncIterator[None]:
        """Run a host that has the spare node's name, but its own addresses, key and units, and no state."""
        site = self.world.site
        host = Host(site.nodes[NEW_HOST].state)
        host.create()
        host.set_flag("power", True)
        site.start(NEW_HOST)
        try:
            yield
            await site.stop(NEW_HOST)
        finally:
            host.power_off()
            await site.kill_all(NEW_HOST)
            shutil.rmtree(host.directory)
            shutil.rmtree(site.nodes[NEW_HOST].state)
