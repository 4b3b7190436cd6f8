"""Declared resources: changes behind covey's back, controllers that fail, and the promise that `drift` is truthful."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.wanted import wanted_by
from explore.world import Area, Timeline, Unsettled, World

from .alerts import Alerts
from .faults import Faults

FAULTS = (
    *("changes-fail", "reload-fails", "removal-fails", "removal-ignored"),
    *("slow-changes", "action-fails", "check-fails"),
)
SETTINGS = ("limits", "owner", "site")
ALERT_WITHIN_SECONDS = 90.0

RETRY_SECONDS = 95.0
"""The longest back-off of a change, and a discovery."""

FILE_PATIENCE_SECONDS = 700.0
"""The `File` controller watches in real time, which the virtual clock outruns."""

_SUFFIXES = {"File": "/file", "Plugin": "/package", "App": "/package"}


class HostChange(NamedTuple):
    """A `define`, `set`, `undefine` or `reload` by the simulated controller. `-broken` is added for such a value."""

    at: float
    node: str
    event: str
    key: str


class Declared(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.faulty = Timeline(world.now)
        """The hosts on which changes, actions or checks fail."""
        self.touched = Timeline(world.now)
        """The hosts whose resources were changed by hand or by `covey resource`."""
        self._journal = world.stack.enter_context((world.site.folder / "changes").open())
        self._changes: list[HostChange] = []
        self._removals: dict[tuple[str, str], float] = {}
        self._differing_since: float | None = None

    async def set_up(self) -> None:
        self.world.spawn(self._follow_journal())

    async def _follow_journal(self) -> None:
        while True:
            self.changes()
            await asyncio.sleep(0.5)

    def changes(self) -> list[HostChange]:
        """Return all changes so far, in their order."""
        for line in self._journal.readlines():
            self.world.log.info("%s", line.strip())
            self._changes.append(HostChange(self.world.now(), *line.split()))
        return self._changes

    @property
    def has_removals(self) -> bool:
        return any(self.world.hosts[node].read(key) is not None for node, key in self._removals)

    def is_healthy_since(self, time: float) -> bool:
        """Whether no fault has given a change a reason to fail, or to be late."""
        return self.world.is_calm_since(time - RETRY_SECONDS) and not self.faulty.since(time - RETRY_SECONDS)

    def is_undisturbed_since(self, time: float) -> bool:
        """Whether, in addition, only the declarations have changed the hosts."""
        return self.is_healthy_since(time) and not self.touched.since(time - RETRY_SECONDS)

    @contextmanager
    def failing(self, node: str, flag: str) -> Iterator[None]:
        """Give a host's controller a fault."""
        with self.faulty.during([node]):
            self.world.hosts[node].set_flag(flag, True)
            try:
                yield
            finally:
                self.world.hosts[node].set_flag(flag, False)

    @step("declared", weight=2, node=NODES, name=SETTINGS, delete=(False, True))
    async def edit_by_hand(self, node: str, name: str, delete: bool) -> None:
        host = self.world.hosts[node]
        self.touched.mark([node])
        if delete:
            host.remove_setting(name)
        elif values := host.read_setting(name):
            host.write_setting(name, values | {"Value": 1000})

    @step("declared", weight=3, node=("n1", "n2", "all", "all"), fault=FAULTS, seconds=(10, 60, None, None))
    async def break_controller(self, node: str, fault: str, seconds: float | None) -> None:
        """Make changes fail or take long. A slow controller is not broken, so no repair speeds it up."""
        hosts = [host for name, host in self.world.hosts.items() if node in (name, "all")]

        async def end() -> None:
            for host in hosts:
                host.set_flag(fault, False)

        for host in hosts:
            host.set_flag(fault, True)
        if fault != "slow-changes":
            self.world.area(Faults).hold([host.name for host in hosts], seconds, end, self.faulty)

    @step("declared", commands=["resource keep"], name=SETTINGS)
    async def give_up_removal(self, name: str) -> None:
        """The resource must stay, also once nothing prevents its removal."""
        world = self.world
        blocked = [node for node, key in self._removals if key == name and world.hosts[node].has("removal-fails")]
        outcome = await world.covey(f"resource keep Setting {name}")
        if not outcome.is_refused:
            self.forget_removal(name)
        if outcome.code == 0 and blocked:
            await asyncio.sleep(3)  # An attempt may be in flight.
            first = len(self.changes())
            await world.area(Faults).repair()
            await asyncio.sleep(RETRY_SECONDS)
            for change in self.changes()[first:]:
                if (change.event, change.key) == ("undefine", name):
                    world.report("kept-but-removed", f"{name} was removed from {change.node}")

    def forget_removal(self, name: str) -> None:
        self._removals = {removal: at for removal, at in self._removals.items() if removal[1] != name}

    @step("declared", weight=2, commands=["cluster wait-for"])
    async def wait_until_converged(self) -> None:
        world, started_at = self.world, self.world.now()
        was_converged = await world.read_settings() and not any(self.differences(all_modes=True))
        outcome = await world.covey("cluster wait-for converged")
        if self.is_undisturbed_since(started_at):
            if outcome.code == 0 and (difference := next(self.differences(all_modes=False), None)):
                world.report("converged-too-early", difference[1])
            if outcome.code != 0 and was_converged and not any(each.is_broken for each in wanted_by(world.settings)):
                world.report("convergence-not-noticed", f"`cluster wait-for converged` exited with {outcome.code}")

    def note_change(self, line: str, before: dict[str, Any], plan: Outcome, outcome: Outcome) -> None:
        """Remember the removals that a command has confirmed, and check what a rollback has left behind."""
        if not outcome.is_refused:  # Without `--undefine`, a corrected replacement cancels the old resource's removal.
            cancelled = {each["key"] for each in plan.data.get("cancelled_removals", ())}
            self._removals = {removal: at for removal, at in self._removals.items() if removal[1] not in cancelled}
        has_rolled_back = line.startswith("cluster rollback") and outcome.code == 0
        if before == self.world.settings and not has_rolled_back:  # Finishing a rollback changes no setting.
            return
        if "--undefine" in line:
            rows = [row for row in plan.data.get("node_changes", ()) if row["action"] == "undefine"]
            rows = [row for row in rows if not row["note"]]  # The others were confirmed earlier.
            rows = [row for row in rows if row["removal"] == "delete"]  # A restored resource stays on its host.
            self._removals |= {(node, row["key"]): self.world.now() for row in rows for node in row["nodes"]}
        self.forget_cancelled_removals()
        if has_rolled_back:
            self._note_rollback(before, outcome)

    def forget_cancelled_removals(self) -> None:
        for each in wanted_by(self.world.settings):
            self._removals.pop((each.node, each.key), None)

    def _note_rollback(self, before: dict[str, Any], outcome: Outcome) -> None:
        said = " ".join([*outcome.warnings, *(row["note"] for row in outcome.data.get("node_changes", ()))])
        earlier = {(each.node, each.key): each.values for each in wanted_by(before)}
        for each in wanted_by(self.world.settings):
            old, actual = earlier.get((each.node, each.key), {}), self.world.hosts[each.node].read_setting(each.key)
            for attribute in old.keys() - each.values.keys():
                if attribute not in said and actual and actual.get(attribute) == old[attribute]:
                    self.world.report("rollback-leaves-value", f"{attribute} of {each.name} stays, and nothing said so")

    def differences(self, all_modes: bool) -> Iterator[tuple[str, str]]:
        """Compare the hosts with the declarations, and yield the kind and a description of each difference."""
        for each in wanted_by(self.world.settings):
            host = self.world.hosts[each.node]
            if not all_modes and each.declaration.get("drift") == "report":
                continue
            if difference := each.difference(host):
                yield _SUFFIXES.get(each.declaration["class"], ""), difference
            elif host.has(f"not-loaded.{each.key}"):
                yield "/failed-change", f"the last change of {each.name} on {each.node} has failed"

    def _setting_differences(self) -> set[tuple[str, str]]:
        """Leave out the files, whose edits `drift` reports only after a moment, and the processes, which restart."""
        return {each for each in self.differences(all_modes=True) if each[0] not in _SUFFIXES.values()}

    async def check(self) -> None:
        world = self.world
        for (node, key), since in list(self._removals.items()):
            is_forgotten = node in world.recovered.since(since) | world.moved.since(since)
            if is_forgotten or world.hosts[node].read(key) is None:
                del self._removals[node, key]
        if world.disturbed.within(0) or not await world.read_settings():
            self._differing_since = None
            return
        earlier = self._setting_differences()
        if not earlier:
            self._differing_since = None
            return
        drift = await world.query("dcm", "cluster_drift", timeout=60)
        if drift and drift["clean"] and drift["nodes"] == len(NODES):
            for suffix, detail in earlier & self._setting_differences():
                world.report(f"drift-not-reported{suffix}", detail)
        await self._check_alert()

    async def _check_alert(self) -> None:
        world = self.world
        details = [detail for suffix, detail in self.differences(all_modes=False) if not suffix]
        if not details:
            self._differing_since = None
        elif self._differing_since is None or not world.is_calm():
            self._differing_since = world.now()
        elif world.now() > self._differing_since + ALERT_WITHIN_SECONDS and await world.area(Alerts).reports_nothing():
            world.report("failure-without-alert/declaration", details[0])

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        for suffix, detail in self.differences(all_modes=False):
            yield Unsettled(f"not-converged{suffix}", detail, FILE_PATIENCE_SECONDS if suffix == "/file" else 180)
        for node, key in self._removals:
            yield Unsettled("removal-forgotten", f"{key} is still on {node}")
        if any(self.differences(all_modes=True)):
            return
        for each in wanted_by(self.world.settings):
            if each.declaration.get("on_change") and not self.world.hosts[each.node].has_loaded(each.key):
                yield Unsettled("on-change-forgotten", f"no reload has followed {each.name} on {each.node}")
        drift = await self.world.query("dcm", "cluster_drift", timeout=60) or {}
        for row in drift.get("differences", ()):
            if row["kind"] == "resource":
                yield Unsettled("drift-never-clean", f"{row['node_name']}: {row['message']}")
