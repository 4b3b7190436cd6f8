"""The promise that a plan says what then happens on the hosts, unless a fault intervenes."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from explore.packages import PACKAGE_CLASSES
from explore.wanted import wanted_by
from explore.world import Area

from .declared import Declared
from .rollouts import Rollouts
from .services import Services, units_of

HAPPENS_WITHIN_SECONDS = 180.0
"""Enough for slow changes on one node after another."""

Resource = tuple[str, str]
"""A node and a key."""


@dataclass(frozen=True)
class Baseline:
    """The cluster just before a plan was made. The numbers are positions in the hosts' journals."""

    at: float
    settings: Mapping[str, Any]
    resources: dict[Resource, str]
    first_change: int
    first_entry: int
    is_converged: bool = False


class Plans(Area):
    def snapshot(self) -> Baseline:
        world = self.world
        positions = len(world.area(Declared).changes()), len(world.area(Services).entries())
        return Baseline(world.now(), world.settings, self._resources(), *positions)

    async def baseline(self) -> Baseline:
        """Return a snapshot that also says whether the earlier changes are complete."""
        declared, state = self.world.area(Declared), await self.world.area(Rollouts).state()
        has_work = declared.has_removals or any(declared.differences(all_modes=False))
        return replace(self.snapshot(), is_converged=state in ("none", "complete") and not has_work)

    def _resources(self) -> dict[Resource, str]:
        return {(name, key): text for name, host in self.world.hosts.items() for key, text in host.read_all().items()}

    async def compare(self, baseline: Baseline, plan: Mapping[str, Any]) -> None:
        """Wait for what a plan has announced, now that it is carried out, and report what has happened otherwise."""
        world, declared, services = self.world, self.world.area(Declared), self.world.area(Services)
        await self._expect(
            lambda: services.is_healthy_since(baseline.at), lambda: self._missing_interruptions(baseline, plan)
        )

        def is_comparable() -> bool:
            return baseline.is_converged and declared.is_undisturbed_since(baseline.at)

        has_changes = baseline.settings.get("resources") != world.settings.get("resources")
        has_removals = any(row["action"] == "undefine" for row in plan.get("node_changes", ()))
        if not is_comparable() or not (has_changes or has_removals):
            return
        await self._wait_for_rollout()
        planned = _planned(plan)
        if not world.area(Rollouts).is_broken():
            await self._expect(is_comparable, lambda: self._missing_changes(baseline, planned))
        if is_comparable():
            world.log.info("the plan is compared with the hosts: %s", sorted(planned))
            for kind, detail in self._surprises(baseline, plan, planned):
                world.report(kind, detail)

    async def compare_resumption(self, baseline: Baseline, plan: Mapping[str, Any]) -> None:
        """The same for `cluster resume`, while there is no fault."""
        world, planned = self.world, _planned(plan)
        starts = [each for each in plan["services"] if each["action"] == "start" and each["node"]]
        effects = [{"service": each["name"], "certain": True} | each for each in starts]
        if not world.area(Services).has_mistakes_since(world.now()):
            await self._expect(lambda: True, lambda: self._missing_interruptions(baseline, {"effects": effects}))
        await self._wait_for_rollout()
        if not world.area(Rollouts).is_broken() and await world.area(Rollouts).state() != "halted":
            await self._expect(lambda: True, lambda: self._missing_changes(baseline, planned))
        templates = {(each.node, each.key) for each in wanted_by(world.settings) if "Template" in each.values}
        dependants = {
            (node, row["key"]) for row in plan["node_changes"] if "references" in row for node in row["nodes"]
        }
        # Templates follow the joining nodes, and the value of a reference may be known only afterwards.
        for node, key in sorted(self.changed(baseline) - planned - templates - dependants):
            world.report("unplanned-change/resume", f"{key} has changed on {node}: {plan['node_changes']}")

    async def _wait_for_rollout(self) -> None:
        deadline = self.world.now() + HAPPENS_WITHIN_SECONDS
        while await self.world.area(Rollouts).state() == "running" and self.world.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1)

    async def _expect(self, is_comparable: Callable[[], bool], find: Callable[[], Iterator[tuple[str, str]]]) -> None:
        """Wait until nothing is missing any more, or a fault intervenes."""
        deadline = self.world.now() + HAPPENS_WITHIN_SECONDS
        while is_comparable() and (missing := next(find(), None)):
            if self.world.now() > deadline:
                self.world.report(*missing)
                return
            await asyncio.sleep(0.5)

    def _missing_interruptions(self, baseline: Baseline, plan: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
        """An interruption that no plan has announced is reported by `Services`."""
        entries = self.world.area(Services).entries()[baseline.first_entry :]
        for effect in (each for each in plan.get("effects", ()) if each["certain"]):
            name, node, action = effect["service"], effect["node"], effect["action"]
            old, new = (
                units_of(each.get("failover", {}).get(name)) for each in (baseline.settings, self.world.settings)
            )
            if not (old or new) or action == "block_commits":
                continue  # The journal has no entries for a service that consists of a replicated resource.
            stopped = {each.host for each in entries if each.event == "stop" and each.subject in old}
            started = {each.host for each in entries if each.event == "start" and each.subject in new}
            has_happened = {
                "stop": node in stopped,
                "restart": node in stopped & started,
                "move": node in stopped and bool(started - {node}),
                "start": node in started,
            }
            if not has_happened[action]:
                yield f"planned-{action}-missing", f"{effect}, but it stopped on {stopped} and started on {started}"

    def changed(self, baseline: Baseline) -> set[Resource]:
        return {resource for resource, _ in self._resources().items() ^ baseline.resources.items()}

    def _missing_changes(self, baseline: Baseline, planned: set[Resource]) -> Iterator[tuple[str, str]]:
        """The `File` controller does not read an undeclared file, so it plans to write one that may be as declared."""
        changed = self.changed(baseline)
        files = {(each.node, each.key) for each in wanted_by(self.world.settings) if each.is_file}
        adopted = files & baseline.resources.keys() - {(each.node, each.key) for each in wanted_by(baseline.settings)}
        called = {(each.node, each.key) for each in self.world.area(Declared).changes()[baseline.first_change :]}
        for node, key in sorted(planned - changed - adopted - called):
            yield "planned-change-missing", f"{key} has not changed on {node}"

    def _surprises(
        self, baseline: Baseline, plan: Mapping[str, Any], planned: set[Resource]
    ) -> Iterator[tuple[str, str]]:
        """Yield the changes that were not planned, that came in the wrong order, or that had the wrong actions."""
        world, changed = self.world, self.changed(baseline)
        changes = world.area(Declared).changes()[baseline.first_change :]
        unknown = {node for row in plan.get("node_changes", ()) if row["action"] == "unknown" for node in row["nodes"]}
        called = {(each.node, each.key) for each in changes if each.event != "reload"}
        for node, key in sorted((changed | called) - planned):
            if node not in unknown:
                yield "unplanned-change", f"{key} has changed on {node}"
        reloads = Counter(each.node for each in changes if each.event == "reload")
        removals = Counter(each.node for each in changes if each.event == "undefine")
        announced = {each["node"] for each in plan.get("effects", ()) if each["service"] == "Server web"}
        for node in sorted(reloads.keys() - announced):
            yield "unplanned-action", f"the server was reloaded on {node}"
        if world.area(Rollouts).is_broken():
            return
        order = [(each.node, each.key) for each in changes]
        for each in (each for each in wanted_by(world.settings) if (each.node, each.key) in changed):
            if each.declaration.get("on_change"):
                if not world.hosts[each.node].has_loaded(each.key):
                    yield "on-change-forgotten", f"no reload has followed {each.name} on {each.node}"
                elif reloads[each.node] > 1 + removals[each.node]:
                    yield "on-change-repeated", f"one apply has caused {reloads[each.node]} reloads on {each.node}"
            for earlier in each.declaration.get("after", ()):
                if (each.node, earlier) in order[order.index((each.node, each.key)) :]:
                    yield "changes-out-of-order", f"{each.node} has changed {each.name} before {earlier}"


def _planned(plan: Mapping[str, Any]) -> set[Resource]:
    rows = [row for row in plan.get("node_changes", ()) if row["action"] in ("define", "set", "undefine")]
    rows = [row for row in rows if row["class"] not in PACKAGE_CLASSES]  # `Packages` judges the processes.
    return {(node, row["key"]) for row in rows for node in row["nodes"]}
