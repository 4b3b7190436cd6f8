"""The promises that an event without a queue is refused, and that a queue's jobs go to another app only on request."""

from contextlib import suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area, World

PREFIX = "handover"


class QueueHandovers(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._count = 0

    def _choose_name(self) -> str:
        self._count += 1
        return f"{PREFIX}{self._count}"

    def _report_if_calm(self, since: float, kind: str, detail: str) -> None:
        if self.world.is_calm_since(since - GRACE_SECONDS):
            self.world.report(kind, detail)

    @step("locks", node=NODES, on=NODES)
    async def publish_after_unsubscribing(self, node: str, on: str) -> None:
        name, started_at = self._choose_name(), self.world.now()
        bus = self.world.buses[node]
        with suppress(covey.CoveyError):  # The last publish must end this block with NoSubscriber.
            await bus.queue(name).subscribe(f"{name}.*")
            await bus.publish(f"{name}.a", None, durable=True)
            outcome = await self.world.covey(f"queue unsubscribe {name} --yes", on)
            if outcome.code != 0:
                return
            if f"{name}.*" not in str(outcome.warnings):
                self._report_if_calm(started_at, "abandoned-topic-unnamed", f"the warnings are {outcome.warnings}")
            await bus.publish(f"{name}.a", None, durable=True)
            self.world.report("event-without-queue", f"a durable event on {node} succeeded without a queue")

    @step("locks", commands=["queue disown"], node=NODES, on=NODES)
    async def hand_queue_to_another_app(self, node: str, on: str) -> None:
        name, started_at = self._choose_name(), self.world.now()
        queue = self.world.buses[node].queue(name)

        async def handle(body: None) -> None:
            pass

        try:
            async with queue.work(handle, owner="shop"):
                pass
            job = await queue.put()
            with suppress(covey.Refused):
                await queue.reserve("blog")
                self.world.report("queue-taken-over", f"another app has got {name} with its job, on {node}")
            await self.world.covey(f"queue disown {name}", on)
            async with queue.work(handle, owner="blog"):
                await job.result(timeout=30)
        except covey.CoveyError as error:
            self._report_if_calm(started_at, "queue-not-handed-over", f"{name} on {node}: {error}")

    async def repair(self) -> None:
        """Remove the queues of the steps, whose jobs would keep an alert firing."""
        stats = await self.world.query("covey-queue", "stats") if self._count else None
        for queue in stats["queues"] if stats else ():
            if queue["name"].startswith(PREFIX):
                await self.world.query("covey-queue", "unsubscribe", queue=queue["name"])
                await self.world.query("covey-queue", "remove", queue=queue["name"])
