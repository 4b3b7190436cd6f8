"""The promises that covey removes only what it may, that it reports only what it has seen, and that a plan looks."""

import asyncio
import itertools
from typing import Any

from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.world import Area, World

from .declared import RETRY_SECONDS, Declared
from .edits import Edits
from .plans import Baseline, Plans

REMOVAL_SECONDS = 10.0
"""How long a wrong removal is given to happen."""

IN_FLIGHT_SECONDS = (0, 30)
"""When a hung removal is cancelled: at once, or after it has certainly timed out."""


class Removals(Area):
    """Each step has a setting of its own, which belongs to an owner with the same name."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._names = (f"trial-{number}" for number in itertools.count())

    @step("labels", weight=2, commands=["cluster apply"])
    async def prune_with_mistyped_selector(self) -> None:
        name = next(self._names)
        baseline = await self.world.area(Plans).baseline()
        if await self._declare(name):
            holders = self._find_holders(name)
            await self._declare(name, nodes={"role": "Web"})
            await asyncio.sleep(REMOVAL_SECONDS)
            if (lost := holders - self._find_holders(name)) and self._is_comparable(baseline):
                self.world.report("slip-removes", f"a selector that matches no node has removed {name} from {lost}")
        await self._apply(name, {})

    @step("declared", weight=2, commands=["cluster rollback"], found_on=([], ["n1"], ["n2", "n4"]))
    async def finish_rollback(self, found_on: list[str]) -> None:
        """Roll a new declaration back, and then again with `--undefine`. Some hosts had its resource before."""
        world = self.world
        name = next(self._names)
        for node in found_on:
            world.hosts[node].write_setting(name, {"Value": 1})
        baseline = await world.area(Plans).baseline()
        history = await world.query("dcm", "cluster_history")
        if not history or not await self._declare(name):
            return
        line = f"cluster rollback {history[-1]['version']} --owner {name}"
        for flags, expected in (("", NODES), ("--undefine", found_on)):
            await world.area(Edits).change(f"{line} {flags}")
            await asyncio.sleep(REMOVAL_SECONDS)
            holders = self._find_holders(name)
            world.log.info("%s is on %s", name, sorted(holders))
            if holders != set(expected) and self._is_comparable(baseline):
                world.report("rollback-removes-wrongly", f"after `covey {line} {flags}`, it is on {sorted(holders)}")

    @step("declared", weight=2, commands=["cluster apply"], way=("prune", "rollback", "other-key", "fewer-nodes"))
    async def remove_protected(self, way: str) -> None:
        """No fault excuses the removal of a protected setting. An apply of its own lifts the protection."""
        world, declared = self.world, self.world.area(Declared)
        name = next(self._names)
        baseline = await world.area(Plans).baseline()
        history = await world.query("dcm", "cluster_history")
        if not history or not await self._declare(name, protect=True):
            return
        lines = {
            "prune": self._apply_line(name, {}),
            "rollback": f"cluster rollback {history[-1]['version']} --owner {name} --undefine",
            "other-key": self._apply_line(name, _setting(name, values={"Name": f"{name}-new", "Value": 2})),
            "fewer-nodes": self._apply_line(name, _setting(name, nodes=["n1"])),
        }
        await world.area(Edits).change(lines[way])
        await asyncio.sleep(REMOVAL_SECONDS)
        if removed := [each.node for each in declared.changes() if (each.event, each.key) == ("undefine", name)]:
            world.report("protected-removed", f"`covey {lines[way]}` has removed {name} from {removed}")
        await self._declare(name)
        await self._apply(name, {})
        if (holders := self._find_holders(name)) and self._is_comparable(baseline):
            world.report("protection-stays", f"{name} is still on {sorted(holders)}")

    @step("declared", weight=2, commands=["cluster apply"], node=NODES)
    async def remove_without_effect(self, node: str) -> None:
        """One host's `undefine` returns, and leaves the setting. `Declared` checks that it goes later."""
        world = self.world
        name = next(self._names)
        if not await self._declare(name):
            return
        started_at = world.now()
        with world.area(Declared).failing(node, "removal-ignored"):
            has_succeeded = await self._apply(name, {})
            drift = await world.query("dcm", "cluster_drift", timeout=60)
            if node not in self._find_holders(name) or not world.is_calm_since(started_at - RETRY_SECONDS):
                return
            world.log.info("the removal of %s is judged", name)
            if has_succeeded:
                world.report("removal-not-verified", f"the apply has succeeded, but {name} is still on {node}")
            is_undeclared = name not in world.settings.get("resources", {})
            if is_undeclared and drift and drift["clean"]:
                world.report("drift-not-reported/removal", f"{name} is still on {node}")

    @step(
        "declared",
        weight=2,
        commands=["cluster rollback", "resource keep"],
        node=NODES,
        way=("rollback", "declare", "keep"),
        delay=IN_FLIGHT_SECONDS,
    )
    async def cancel_hung_removal(self, node: str, way: str, delay: float) -> None:
        """A removal waits for a lock, somebody cancels it, and then it takes effect."""
        world, host = self.world, self.world.hosts[node]
        name = next(self._names)
        baseline = await world.area(Plans).baseline()
        if not await self._declare(name) or not (history := await world.query("dcm", "cluster_history")):
            return
        is_comparable = self._is_comparable(baseline)
        with world.area(Declared).failing(node, f"removal-hangs.{name}"):
            removal = world.spawn(self._apply(name, {}))
            while not host.has(f"removal-sent.{name}"):
                if removal.done():
                    return
                await asyncio.sleep(0.5)
            await asyncio.sleep(delay)
            outcome = await self._cancel_removal(name, way, history[-1]["version"])
            await removal
        if outcome is not None and not outcome.is_refused:
            world.area(Declared).forget_removal(name)  # The apply has noted it, and may have ended only now.
        if outcome is None or not is_comparable or not world.is_calm_since(baseline.at):
            return
        world.log.info("the cancellation of the removal of %s is judged", name)
        if way == "keep":
            if outcome.code == 0 and not outcome.data.get("is_in_flight"):
                world.report("cancelled-in-flight", f"`resource keep` does not say that {node} may still remove {name}")
            return
        if outcome.code == 0:
            world.report("complete-in-flight", f"the apply has succeeded while {node} was still removing {name}")
        await asyncio.sleep(RETRY_SECONDS)
        if (holders := self._find_holders(name)) != set(NODES) and world.is_calm_since(baseline.at):
            world.report("late-removal-stays", f"{name} is declared again, but only on {sorted(holders)}")
        await self._apply(name, {})

    async def _cancel_removal(self, name: str, way: str, version: int) -> Outcome | None:
        if way == "keep":
            return await self.world.covey(f"resource keep Setting {name}")
        line = self._apply_line(name, _setting(name))
        if way == "rollback":
            line = f"cluster rollback {version} --owner {name}"
        return await self.world.area(Edits).change(line)

    @step("declared", weight=2, commands=["cluster apply"], made_on=(["n1"], ["n2", "n4"], list(NODES)))
    async def plan_after_creation(self, made_on: list[str]) -> None:
        """A setting is made by hand just before a plan, and deleted just before the next."""
        name = next(self._names)
        for node in made_on:
            self.world.hosts[node].write_setting(name, {"Value": 1})
        await self._check_plan(name)
        for node in made_on:
            self.world.hosts[node].remove_setting(name)
        await self._check_plan(name)

    async def _check_plan(self, name: str) -> None:
        """A plan of a new declaration must say what each host needs, or else that it cannot tell."""
        world, holders = self.world, self._find_holders(name)
        plan = await world.covey(f"{self._apply_line(name, _setting(name))} --plan")
        if plan.code != 0 or holders != self._find_holders(name):
            return
        caveats = [warning for warning in plan.warnings if "older listing" in warning]
        for row in plan.data["node_changes"]:
            if row["name"] != name or row["action"] not in ("define", "set"):
                continue
            for node in row["nodes"]:
                needed = "set" if node in holders else "define"
                if row["action"] != needed and not any(node in caveat for caveat in caveats):
                    world.report("outdated-plan", f"the plan says {row['action']}, but {node} needs to {needed} {name}")

    async def _declare(self, name: str, **keys: Any) -> bool:
        return await self._apply(name, _setting(name, **keys))

    async def _apply(self, owner: str, resources: dict[str, Any]) -> bool:
        """Apply a file as a pipeline does, and return whether that has succeeded."""
        outcome = await self.world.area(Edits).change(self._apply_line(owner, resources))
        return outcome is not None and outcome.code == 0

    def _apply_line(self, owner: str, resources: dict[str, Any]) -> str:
        path = self.world.area(Edits).write({"covey": 1, "owner": owner, "resources": resources})
        return f"cluster apply {path} --prune --undefine"

    def _find_holders(self, name: str) -> set[str]:
        return {node for node, host in self.world.hosts.items() if host.read(name) is not None}

    def _is_comparable(self, baseline: Baseline) -> bool:
        return baseline.is_converged and self.world.area(Declared).is_undisturbed_since(baseline.at)


def _setting(name: str, **keys: Any) -> dict[str, Any]:
    return {name: {"class": "Setting", "values": {"Name": name, "Value": 2}, **keys}}
