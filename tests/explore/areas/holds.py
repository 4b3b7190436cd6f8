"""The hold after a restore: nothing changes until the cluster is resumed, and then what the plan has said."""

from contextlib import suppress
from typing import Any

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, World

from .declared import Declared
from .edits import Edits
from .plans import Baseline, Plans
from .services import Services


class Holds(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._baseline: Baseline | None = None
        """The hosts when the present hold was last checked."""
        self.may_be_held = False

    def begin(self) -> None:
        """Note that the cluster is held. Services are down meanwhile, which the other areas must excuse."""
        self.world.disturbed.begin(self, NODES)
        self._baseline, self.may_be_held = self.world.area(Plans).snapshot(), True

    async def check(self) -> None:
        if (baseline := self._baseline) is None:
            return
        world, plans = self.world, self.world.area(Plans)
        self._baseline = plans.snapshot()
        if world.area(Declared).touched.since(baseline.at):
            return
        calls = world.area(Declared).changes()[baseline.first_change :]
        if changed := plans.changed(baseline) | {(each.node, each.key) for each in calls}:
            world.report("changed-while-held", f"{sorted(changed)} changed before `cluster resume`")
        for entry in world.area(Services).entries()[baseline.first_entry :]:
            if entry.event in ("start", "fence"):
                world.report(f"{entry.event}-while-held", f"{entry.host} {entry.event} {entry.subject}")

    @step("recovery", commands=["cluster resume"])
    async def resume_cluster(self) -> None:
        await self.resume(is_comparable=False)

    async def resume(self, is_comparable: bool) -> None:
        """End the hold. The plan `is_comparable` with what follows if no other step has run since the restore."""
        world = self.world
        if not self.may_be_held:
            return
        plan = await world.covey("cluster resume --plan")
        if plan.code == 0 and plan.data["hold"]:
            await self._check_durable_events(plan.data)
        await self.check()
        baseline, self._baseline = self._baseline, None
        # Whoever resumes has accepted the restored settings, with the removals that were pending in them.
        outcome = await world.area(Edits).run_unattended("cluster resume", means_loss=True)
        if outcome.is_uncertain:
            outcome = await world.insist("cluster resume", seconds=30)
        if outcome.code not in (0, 1):
            return
        self.may_be_held = False
        world.disturbed.end(self)
        if baseline and plan.code == 0 and is_comparable:
            await world.area(Plans).compare_resumption(baseline, plan.data)

    async def _check_durable_events(self, plan: dict[str, Any]) -> None:
        """A topic that the plan lists as subscribed accepts no durable event while the cluster is held."""
        bus = self.world.buses[self.world.best_node()]
        for queue, topics in plan.get("subscriptions", {}).items():
            with suppress(covey.CoveyError):
                await bus.publish(topics[0].replace("*", "any"), None, durable=True, give_up_after=5)
                self.world.report("event-while-held", f"the queue {queue} has accepted an event of {topics[0]}")

    async def repair(self) -> None:
        await self.resume_cluster()
