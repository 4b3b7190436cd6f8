"""Declared resources: changes behind covey's back, controllers that fail, and the promise that `drift` is truthful."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

from ..sites import NODES
from ..steps import step
from ..terminal import Outcome
from ..world import Area, Timeline, Unsettled, World
from .alerts import Alerts
from .faults import Faults

FAULTS = ("changes-fail", "reload-fails", "removal-fails", "slow-changes")
ALERT_WITHIN_SECONDS = 90.0


class Declared(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._faulty = Timeline(world.now)
        self._removals: set[tuple[str, str]] = set()
        self._differing_since: float | None = None

    @step("declared", weight=2, node=NODES, name=("limits", "owner"), delete=(False, True))
    async def edit_by_hand(self, node: str, name: str, delete: bool) -> None:
        host = self.world.hosts[node]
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
            self.world.area(Faults).hold([host.name for host in hosts], seconds, end, self._faulty)

    def note_change(self, line: str, before: dict[str, Any], plan: Outcome, outcome: Outcome) -> None:
        """Remember the removals that a command has confirmed, and check what a rollback has left behind."""
        if before == self.world.settings:
            return
        if "--undefine" in line:
            rows = [row for row in plan.data.get("node_changes", ()) if row["action"] == "undefine"]
            self._removals |= {(node, row["key"]) for row in rows for node in row["nodes"]}
        self._removals -= {(node, name) for node, name, _ in self._declarations(all_modes=True)}
        if line.startswith("cluster rollback") and outcome.code == 0:
            self._note_rollback(before, outcome)

    def _note_rollback(self, before: dict[str, Any], outcome: Outcome) -> None:
        said = " ".join([*outcome.warnings, *(row["note"] for row in outcome.data.get("node_changes", ()))])
        for name, declaration in self.world.settings.get("resources", {}).items():
            old = before.get("resources", {}).get(name, declaration)["values"]
            for attribute in old.keys() - declaration["values"].keys():
                values = [host.read_setting(old["Name"]) or {} for host in self.world.hosts.values()]
                if attribute not in said and all(each.get(attribute) == old[attribute] for each in values):
                    self.world.report("rollback-leaves-value", f"{attribute} of {name} stays, and nothing said so")

    def _declarations(self, all_modes: bool = False) -> Iterator[tuple[str, str, dict[str, Any]]]:
        """Yield the node, the key and the values of each declared resource."""
        for declaration in self.world.settings.get("resources", {}).values():
            if all_modes or declaration.get("drift") != "report":
                for node in declaration.get("nodes") or NODES:
                    yield node, declaration["values"]["Name"], declaration["values"]

    def _differences(self, all_modes: bool) -> Iterator[tuple[str, str]]:
        """Compare the hosts with the declarations, and yield the kind and a description of each difference."""
        for node, name, declared in self._declarations(all_modes):
            host = self.world.hosts[node]
            actual = (host.read_setting(name) or {}) | {"Name": name}
            expected = declared | ({"Groups": sorted(declared["Groups"])} if "Groups" in declared else {})
            if any(actual.get(attribute) != value for attribute, value in expected.items()):
                yield "/slow-change" if host.has("slow-changes") else "", f"{node} has {actual}, not {declared}"
            elif host.has(f"not-loaded.{name}"):
                yield "/failed-change", f"the last change of {name} on {node} has failed"

    async def check(self) -> None:
        world = self.world
        if world.disturbed.within(0) or not await world.read_settings():
            self._differing_since = None
            return
        earlier = set(self._differences(all_modes=True))
        if not earlier:
            self._differing_since = None
            return
        drift = await world.query("dcm", "cluster_drift", timeout=60)
        if drift and drift["clean"] and drift["nodes"] == len(NODES):
            for suffix, detail in earlier.intersection(self._differences(all_modes=True)):
                world.report(f"drift-not-reported{suffix}", detail)
        await self._check_alert()

    async def _check_alert(self) -> None:
        world = self.world
        if not any(suffix != "/failed-change" for suffix, _ in self._differences(all_modes=False)):
            self._differing_since = None
        elif self._differing_since is None or not world.is_calm():
            self._differing_since = world.now()
        elif world.now() > self._differing_since + ALERT_WITHIN_SECONDS and await world.area(Alerts).reports_nothing():
            world.report("failure-without-alert/declaration", next(self._differences(all_modes=False))[1])

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        differences = list(self._differences(all_modes=False))
        for suffix, detail in differences:
            yield Unsettled(f"not-converged{suffix}", detail)
        for node, name in self._removals:
            if self.world.hosts[node].read_setting(name) is not None:
                yield Unsettled("removal-forgotten", f"{name} is still on {node}", 65)
        if any(self._differences(all_modes=True)):
            return
        drift = await self.world.query("dcm", "cluster_drift", timeout=60) or {}
        for row in drift.get("differences", ()):
            if row["kind"] == "resource":
                suffix = "/normal-form" if "Groups" in row["message"] else ""
                yield Unsettled(f"drift-never-clean{suffix}", f"{row['node_name']}: {row['message']}", 65)
