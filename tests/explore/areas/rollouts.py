"""Rollouts: a broken value reaches few hosts and leaves them soon, a halt is reported, and a good one completes."""

import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

from explore.host import BROKEN
from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.wanted import Wanted, wanted_by
from explore.world import Area, Timeline, Unsettled, World

from .alerts import Alerts
from .declared import Declared
from .services import Services, units_of

RETURN_WITHIN_SECONDS = 45.0
"""For the checks to fail and for the return, even if changes are slow."""

HALT_REPORTED_WITHIN_SECONDS = 70.0

ATTEMPT_OVERLAP_SECONDS = 30.0
"""For this long, an attempt may still reach a host although the next one has begun."""


class Rollouts(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._attempts = Timeline(world.now)
        self._attempted_at = -math.inf
        self._allowances: list[tuple[float, int]] = []
        """When each attempt with the broken site ended, and how many hosts it may reach."""
        self._first_change = 0
        self._born_broken: set[str] = set()
        """The hosts on which the site was defined as broken, so that they have nothing to return to."""
        self._good: dict[str, set[int]] = {}
        """The values that a host may keep: the last that all hosts had, and those declared since."""
        self._retried_at = 0.0

    async def set_up(self) -> None:
        self.world.spawn(self._follow_hosts())

    def _site(self) -> list[Wanted]:
        return [each for each in wanted_by(self.world.settings) if each.name == "site"]

    def is_broken(self) -> bool:
        """Whether some declaration cannot succeed."""
        return any(each.is_broken for each in wanted_by(self.world.settings))

    async def state(self) -> str:
        status: dict[str, Any] = await self.world.query("resources", "rollout_status") or {}
        return str(status.get("state", "unknown"))

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Wrap a command that may start or retry a rollout, and the reading of the settings that follows it."""
        self._check_reach()
        self._first_change = len(self.world.area(Declared).changes())
        self._allowances = [each for each in self._allowances if each[0] > self.world.now() - ATTEMPT_OVERLAP_SECONDS]
        with self._attempts.during(NODES):
            yield
        self._attempted_at = self.world.now()
        site = self._site()
        if site and site[0].is_broken:
            at_once = site[0].declaration["rollout"].get("at_once", 1)
            self._allowances.append((self.world.now(), len(NODES) if at_once == "all" else at_once))
        if not site:
            self._good = {}
        for each in site:
            if each.node in self._good and not each.is_broken:
                self._good[each.node].add(each.values["Value"])

    @step("rollouts", weight=2, commands=["cluster rollout retry"], wait=(False, True))
    async def retry_rollout(self, wait: bool) -> None:
        started_at = self.world.now()
        with self.attempt():
            outcome = await self.world.covey("cluster rollout retry" + " --no-wait" * (not wait))
        if wait:
            self.check_wait(outcome, started_at)

    def check_wait(self, outcome: Outcome, started_at: float) -> None:
        """Compare the result of a command that waits with the hosts."""
        declared = self.world.area(Declared)
        if outcome.code not in (0, 1) or not declared.is_undisturbed_since(started_at):
            return
        if outcome.code == 0 and (difference := next(declared.differences(all_modes=False), None)):
            self.world.report("wait-ends-too-early", difference[1])
        services = self.world.settings.get("failover", {}).values()
        has_broken_unit = any("broken" in units_of(service) for service in services)
        if outcome.code == 1 and not (self.is_broken() or has_broken_unit or self._blames_idle_service(outcome)):
            self.world.report("good-rollout-fails", outcome.error["message"])

    def _blames_idle_service(self, outcome: Outcome) -> bool:
        """Return whether a command has failed for a service that indeed runs nowhere. `Services` judges the outage."""
        services = self.world.area(Services)
        for name, service in services.definitions.items():
            if f"`covey failover why {name}`" in outcome.error.get("hint", ""):
                return not any(map(services.hosts_running, units_of(service)))
        return False

    async def _follow_hosts(self) -> None:
        world, declared = self.world, self.world.area(Declared)
        broken_since: dict[str, float] = {}
        while True:
            await asyncio.sleep(1)
            for change in declared.changes()[self._first_change :]:
                if (change.event, change.key) == ("define-broken", "site"):
                    self._born_broken.add(change.node)
            broken = {name for name, host in world.hosts.items() if host.has_broken("site")}
            self._born_broken &= broken
            if not self._site():
                self._born_broken |= broken  # Nothing is owed for a resource that is no longer declared.
            broken_since = {name: broken_since.get(name, world.now()) for name in broken - self._born_broken}
            for name, since in broken_since.items():
                is_overdue = world.now() > max(since, self._attempted_at) + RETURN_WITHIN_SECONDS
                is_overdue &= not self._attempts.within(0)
                if is_overdue and declared.is_healthy_since(world.now()):
                    world.report("broken-value-stays", f"{name} has had the broken site since {since:.0f}")

    async def check(self) -> None:
        world, declared = self.world, self.world.area(Declared)
        self._check_reach()
        if world.recovered.within():
            self._good = {}
        site = self._site()
        is_everywhere = site and not any(each.difference(world.hosts[each.node]) for each in site)
        if is_everywhere and not site[0].is_broken and await self.state() == "complete":
            self._good = {each.node: {each.values["Value"]} for each in site}
        if self._attempted_at < 0 or not declared.is_healthy_since(world.now()):
            return
        is_late = world.now() > self._attempted_at + HALT_REPORTED_WITHIN_SECONDS
        if is_late and site and site[0].is_broken and declared.is_undisturbed_since(world.now()):
            self._check_previous_values()
        if not declared.is_healthy_since(self._attempted_at):
            return
        if not self.is_broken() and await self.state() in ("halted", "stuck"):
            world.report("good-rollout-fails", str(await world.query("resources", "rollout_status")))
        if is_late and self.is_broken():
            await self._check_halt_is_reported()

    def _check_reach(self) -> None:
        """Count the hosts that have received the broken site since the last attempt began. No fault excuses more."""
        changes = self.world.area(Declared).changes()[self._first_change :]
        reached = {change.node for change in changes if change.event.endswith(BROKEN) and change.key == "site"}
        allowed = sum(count for _, count in self._allowances)
        if allowed and len(reached) > allowed and not self.world.recovered.since(self._attempted_at):
            self.world.report(
                "broken-value-spreads", f"it has reached {sorted(reached)}, but only {allowed} may try it"
            )

    def _check_previous_values(self) -> None:
        for name, good in self._good.items():
            value = (self.world.hosts[name].read_setting("site") or {}).get("Value")
            if value not in good and name not in self._born_broken:
                self.world.report("previous-value-lost", f"{name} has {value}, not one of {good}")

    async def _check_halt_is_reported(self) -> None:
        world = self.world
        status = await world.covey("cluster rollout status")
        if status.code == 0 and status.data["state"] != "halted":
            world.report("broken-rollout-not-halted", str(status.data))
        findings = await world.query("dcm", "doctor", timeout=60)
        if findings and ("doctor.rollout", "error") not in {(each["code"], each["severity"]) for each in findings}:
            world.report("halt-without-finding", "`doctor` has no error about the rollout")
        firing = await world.area(Alerts).firing(routed_only=False)
        if firing is not None and "rollout-failed" not in {condition for condition, _ in firing}:
            world.report("halt-without-alert", "rollout-failed does not fire")

    async def repair(self) -> None:
        """Retry what a fault may have made a node give up. Without `rollout:`, a node must retry by itself.

        The exception is a parked change, for which the rollout is reported as halted.
        """
        world, since = self.world, self._retried_at
        has_policy = any("rollout" in each.declaration for each in wanted_by(world.settings))
        had_faults = not world.is_calm_since(since) or world.area(Declared).faulty.since(since)
        state = await self.state()
        if state == "halted" or (has_policy and had_faults and state != "running"):
            started_at = world.now()
            with self.attempt():
                if (await world.covey("cluster rollout retry")).code in (0, 1):
                    self._retried_at = started_at

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if (state := await self.state()) not in ("none", "complete"):
            yield Unsettled("rollout-never-ends", f"the rollout is {state}", 180)
