"""The promise that one wrong clock decides nothing, and that an alert names its node."""

import asyncio
from contextlib import suppress
from datetime import datetime

import covey

from explore.sites import InProcess
from explore.steps import step
from explore.world import TARGETS, Area

from .faults import Faults
from .nodes import Nodes

DAY = 86_400
ERRORS = (-3 * DAY, -600, 600, 30 * DAY)
QUEUE = "clocks"
SILENCE = {"name": "etcd-full", "of_node": 1}
"""A scope that no alert of an episode has."""

REACTION_SECONDS = 20
TOLERANCE_SECONDS = 30
"""More than any call takes, and far less than each of the `ERRORS`."""


class Clocks(Area):
    """A second fault could leave two clocks, which only alert. So the step first repairs the cluster."""

    @step("hosts", site="inline", node=TARGETS, error=ERRORS, at_boot=(False, True), seconds=(3, 27, 75))
    async def set_wrong_clock(self, node: str, error: float, at_boot: bool, seconds: float) -> None:
        """Step a host's clock, or with `at_boot` let the host return from a power loss with a wrong one."""
        world, faults = self.world, self.world.area(Faults)
        assert isinstance(world.site, InProcess)
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return
        name = await world.resolve(node)
        with suppress(covey.CoveyError):
            await world.buses[name].queue(QUEUE).put(delay=DAY)
        if at_boot:
            await faults.lose_power(name, None)
            world.tags.add("wrong-clock")
        world.site.clock_errors[name] = error
        if at_boot:
            await faults.repair()
        if await world.area(Nodes).wait_until_ready(60):
            await self._observe(name, seconds)
        world.site.clock_errors[name] = 0
        await world.query("covey-queue", "remove", queue=QUEUE)

    async def _observe(self, name: str, seconds: float) -> None:
        world, until = self.world, self.world.now() + seconds
        while world.now() < until:
            await self._check_times(name)
            await asyncio.sleep(2)
        if seconds < REACTION_SECONDS:
            return
        if await world.resolve("@primary") == name:
            world.report("wrong-clock-leads", f"{name} is the primary after {seconds} s with a wrong clock")
        conditions = await world.query("resources", "condition_ls", built_in=True) or ()
        for condition in (each for each in conditions if each["name"] == "clock-wrong"):
            if (named := [alert["key"]["Name"] for alert in condition["fired"]]) != [name]:
                world.report("wrong-clock-alert", f"the clock of {name} is wrong, but the alert names {named}")
        world.log.info("the wrong clock of %s was judged", name)

    async def _check_times(self, name: str) -> None:
        world = self.world
        if listing := await world.query("covey-queue", "jobs", queue=QUEUE):
            self._expect_now("queue", listing["cutoff"]["time"])
            if any(job["state"] != "delayed" for job in listing["jobs"]):
                world.report("wrong-clock-decides/job", f"a job is due a day early: {listing['jobs']}")
        for schedule in await world.query("backups", "ls") or ():
            for node in (each for each in schedule["nodes"] if each["files"] and each["age_seconds"] is not None):
                taken_at = datetime.fromisoformat(node["files"][0]["taken_at"]).timestamp()
                self._expect_now("backup", taken_at + node["age_seconds"])
        await self._check_silence(world.buses[name])

    async def _check_silence(self, bus: covey.Connection) -> None:
        try:
            silence = await bus.call("resources", "condition_silence", seconds=1, reason="a probe", **SILENCE)
        except covey.CoveyError as error:
            self.world.log.info("cannot store a silence: %s", error)
        else:
            self._expect_now("silence", datetime.fromisoformat(silence["since"]).timestamp())

    def _expect_now(self, subject: str, time: float) -> None:
        """The explorer's own task belongs to no host, so it has the right time."""
        error = time - covey.now().timestamp()
        if abs(error) > TOLERANCE_SECONDS:
            self.world.report(f"wrong-clock-decides/{subject}", f"the time of the {subject} is wrong by {error:.0f} s")
