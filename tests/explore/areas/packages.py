"""Shipped plugins and deployed apps: each host runs the declared code or the previous one, and nothing else."""

import asyncio
import itertools
import os
import pwd
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import covey

from explore.cluster_file import Document
from explore.packages import Version, remember_version
from explore.shipped import APP, GADGET, PLUGIN
from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.wanted import Wanted, wanted_by
from explore.world import Area, Judge, Unsettled, World

from .declared import Declared
from .edits import Edits
from .faults import Faults
from .plans import Plans
from .rollouts import RETURN_WITHIN_SECONDS

NAMES = (PLUGIN, APP)
PLUGIN_FLAWS = ("", "", "", "", "start", "exit", "discovery", "change")
APP_FLAWS = ("", "", "", "start", "exit")
VICTIMS = ("host", "broker", "dcm", "resources", "controller", "covey-apps", "keeper", "code")
"""What can be killed in a turn. `code` is the plugin or the app itself."""

_APPLY = ["cluster apply"]


class Packages(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count(1)
        self._planned: dict[str, Version] = {}
        """The version that each of these commands is about to plan."""
        self._removed_at: dict[str, float] = {}
        """When the removal of each package that must not run was confirmed."""

    @step("packages", weight=4, site="daemons", commands=_APPLY, flaw=PLUGIN_FLAWS, wait=(False, True, True))
    async def ship_plugin(self, flaw: str, wait: bool) -> None:
        """Each version comes with a change of the plugin's own resource."""
        await self._ship(Version(PLUGIN, next(self._numbers), flaw), wait=wait)

    @step("packages", weight=4, site="daemons", commands=_APPLY, flaw=APP_FLAWS, overlap=(False, True, True))
    async def ship_app(self, flaw: str, overlap: bool) -> None:
        """With `overlap`, no call to a host's copy may fail meanwhile."""
        world, started_at = self.world, self.world.now()
        was_serving = bool(self._wanted(APP)) and await self._is_steady()
        errors: list[str] = []
        callers = [world.spawn(self._call_app(node, errors)) for node in NODES if was_serving and overlap]
        await self._ship(Version(APP, next(self._numbers), flaw), overlap=overlap)
        for caller in callers:
            caller.cancel()
        if errors and world.area(Declared).is_healthy_since(started_at):
            world.report("deployment-fails-call", errors[0])

    @step(
        "packages",
        weight=4,
        site="daemons",
        commands=_APPLY,
        name=NAMES,
        flaw=("", "", "start"),
        victim=VICTIMS,
        delay=(0, 0.2, 1),
    )
    async def interrupt_shipping(self, name: str, flaw: str, victim: str, delay: float) -> None:
        """Something is killed on the first host that starts the new version."""
        world, version = self.world, Version(name, next(self._numbers), flaw)

        async def interrupt() -> None:
            while not (reached := self._hosts_reached_by(version)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            await asyncio.sleep(delay)
            await asyncio.shield(world.spawn(self._kill(reached[0], victim, name)))

        interruption = world.spawn(interrupt())
        await self._ship(version)
        await asyncio.wait([interruption], timeout=5)
        interruption.cancel()

    @step("packages", site="daemons", node=NODES, name=NAMES)
    async def kill_shipped_code(self, node: str, name: str) -> None:
        await self._kill(node, "code", name)

    @step("packages", weight=2, site="daemons", commands=["cluster rollback"], back=(1, 1, 2, 3))
    async def roll_back_packages(self, back: int) -> None:
        if history := await self.world.query("dcm", "cluster_history"):
            version = max(history[-1]["version"] - back, history[0]["version"])
            await self._remove_by(f"cluster rollback {version} --undefine")

    @step("packages", weight=2, site="daemons", commands=_APPLY, name=NAMES)
    async def remove_package(self, name: str) -> None:
        if await self.world.read_settings() and self._wanted(name):
            resources = dict(self.world.settings["resources"])
            del resources[name]
            if name == PLUGIN:
                resources.pop(GADGET, None)
            file = self.world.area(Edits).write(self.world.settings | {"resources": resources})
            await self._remove_by(f"cluster apply {file} --prune --undefine")

    # --- shipping ---

    def begin_command(self, line: str) -> Judge | None:
        """Learn a version's reference from its plan, before the settings have it."""
        if (version := self._planned.pop(line, None)) is None:
            return None

        async def remember(plan: Outcome) -> None:
            if plan.code == 0:
                (change,) = (each for each in plan.data["changes"] if each["name"] == version.name)
                project = change["after"]["values"]["Package"][version.name]
                remember_version(project.partition("(")[2].removesuffix(")"), version)

        return remember

    async def _ship(self, version: Version, *, wait: bool = True, overlap: bool = True) -> None:
        world, edits, started_at = self.world, self.world.area(Edits), self.world.now()
        was_steady, previous = await self._is_steady(), self._read_running(version.name)
        line = f"cluster apply {edits.write({'covey': 1, 'resources': self._declare(version, overlap)})}"
        self._planned[f"{line} --plan"] = version
        outcome = await edits.change(line, options="" if wait else "--no-wait")
        if outcome is None and was_steady and world.area(Declared).is_healthy_since(started_at):
            world.report("package-refused", f"the plan of {version} has failed")
        if outcome and wait and version.flaw and was_steady:
            await self._check_undo(version, outcome, previous, started_at)

    def _declare(self, version: Version, overlap: bool) -> Document:
        wheel = version.write_wheel(self.world.site.folder / "wheels")
        values = {"Name": version.name, "Package": {"source": str(wheel)}}
        if version.name == APP:
            values |= {"Run": f"{APP}:app", "User": pwd.getpwuid(os.geteuid()).pw_name, "Overlap": overlap}
            return {APP: {"class": "App", "values": values}}
        gadget = {"class": "Gadget", "values": {"Name": GADGET, "Value": version.number}}
        return {PLUGIN: {"class": "Plugin", "values": values}, GADGET: gadget}

    async def _remove_by(self, line: str) -> None:
        """Run a command with `--undefine`, and note the packages that it removes."""
        world, started_at = self.world, self.world.now()
        if not await world.read_settings():
            return
        declared = [name for name in NAMES if self._wanted(name)]
        outcome = await world.area(Edits).change(line)
        if outcome is None or outcome.code not in (0, 1) or not await world.read_settings():
            return
        for name in (name for name in declared if not self._wanted(name)):
            self._removed_at[name] = started_at
            running = self._read_running(name)
            if outcome.code == 0 and any(running.values()) and world.area(Declared).is_healthy_since(started_at):
                world.report("removal-ends-too-early/package", f"after `covey {line}`, {name} runs: {running}")

    async def _kill(self, node: str, victim: str, name: str) -> None:
        faults = self.world.area(Faults)
        if victim == "host":
            await faults.lose_power(node, 3)
        elif victim == "code":
            self.world.disturbed.mark([node])
            self.world.hosts[node].kill_processes(name)
        else:
            await faults.kill_process(node, victim)

    async def _call_app(self, node: str, errors: list[str]) -> None:
        while True:
            try:
                await self.world.buses[node].call(APP, "version", timeout=30)
            except covey.CoveyError as error:
                errors.append(f"{node}: {error}")
            await asyncio.sleep(0.05)

    # --- checks ---

    def _wanted(self, name: str) -> list[Wanted]:
        return [each for each in wanted_by(self.world.settings) if each.name == name]

    def _read_running(self, name: str) -> dict[str, list[int]]:
        return {node: host.running_versions(name) for node, host in self.world.hosts.items()}

    def _hosts_reached_by(self, version: Version) -> list[str]:
        return [node for node, host in self.world.hosts.items() if host.has_started(version.name, version.number)]

    async def _is_steady(self) -> bool:
        """Whether all earlier changes are complete, and no host has two processes of a package."""
        if any(len(numbers) > 1 for name in NAMES for numbers in self._read_running(name).values()):
            return False
        return await self.world.read_settings() and (await self.world.area(Plans).baseline()).is_converged

    async def _check_undo(
        self, version: Version, outcome: Outcome, previous: dict[str, list[int]], started_at: float
    ) -> None:
        """A broken version fails the apply and stops at the first host, which returns to what it ran before."""
        world = self.world
        is_back = await self._wait_until(lambda: self._read_running(version.name) == previous)
        if not world.area(Declared).is_healthy_since(started_at):
            return
        if outcome.code == 0:
            world.report("broken-package-succeeds", f"the apply of {version} has exited with 0")
        if len(reached := self._hosts_reached_by(version)) > 1:
            world.report("broken-package-spreads", f"{version} has reached {reached}")
        if not is_back:
            running = self._read_running(version.name)
            world.report("previous-package-lost", f"after {version}, the hosts run {running} instead of {previous}")

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(RETURN_WITHIN_SECONDS):
                while not condition():  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
        return condition()

    async def check(self) -> None:
        for name, since in list(self._removed_at.items()):
            if self._wanted(name) or self.world.recovered.since(since):
                del self._removed_at[name]

    async def repair(self) -> None:
        """Replace each broken version with a good one."""
        for name in NAMES:
            if await self.world.read_settings() and any(each.is_broken for each in self._wanted(name)):
                await self._ship(Version(name, next(self._numbers), ""))

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        """`Declared` requires that the declared version runs. Here, nothing may run beside it."""
        for name in NAMES:
            for node, numbers in self._read_running(name).items():
                if len(numbers) > 1:
                    yield Unsettled("surplus-process", f"{node} runs the versions {numbers} of {name}")
                if numbers and name in self._removed_at:
                    yield Unsettled("removed-package-runs", f"{node} runs the versions {numbers} of {name}")
