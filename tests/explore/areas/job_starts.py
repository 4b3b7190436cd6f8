"""The promises about when a job starts.

Priority holds for every put that has returned, the jobs of a key take turns, and one attempt is one run.
"""

import asyncio
from collections import Counter
from contextlib import suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

QUEUE = "starts"
BACKLOG = 8
WORK_SECONDS = 5.0
TAKEOVER_SECONDS = 25.0
"""Longer than a lease, so that another worker would get a lost worker's jobs."""


class JobStarts(Area):
    @step("locks", node=NODES)
    async def put_urgent_jobs(self, node: str) -> None:
        """Work through a backlog on `node`. Each of its jobs puts one of priority 9, which must be the next."""
        await self.repair()
        started_at = self.world.now()
        queue = self.world.buses[node].queue(QUEUE)
        started = []

        async def handle(kind: str) -> None:
            started.append(kind)
            if kind == "plain":
                with suppress(covey.CoveyError):
                    await queue.put("urgent", priority=9)

        with suppress(covey.CoveyError):  # A node is down.
            for _ in range(BACKLOG):
                await queue.put("plain")
            async with queue.work(handle):
                await asyncio.sleep(WORK_SECONDS)
            if started != ["plain", "urgent"] * BACKLOG and self.world.is_calm_since(started_at - GRACE_SECONDS):
                self.world.report("priority-ignored", f"the jobs started in the order {started}")
        await self.repair()

    @step("locks", node=NODES, other=NODES, replaces=(False, True))
    async def put_jobs_with_a_key(self, node: str, other: str, replaces: bool) -> None:
        """Put jobs of one key through two nodes, each of which has a worker. Every first attempt asks for a retry."""
        await self.repair()
        started_at = self.world.now()
        queues = [self.world.buses[each].queue(QUEUE) for each in (node, other)]
        steps = []

        async def handle(number: int, job: covey.RunningJob) -> None:
            steps.append(number)
            await asyncio.sleep(0.05)
            steps.append(number)
            if job.attempt == 1:
                raise covey.Retry("once more", after=0.1)

        with suppress(covey.CoveyError):  # A node is down.
            for number in range(BACKLOG):
                is_replacing = replaces and number == BACKLOG // 2
                last = await queues[number % 2].put(number, key="k", priority=number, replace=is_replacing)
            async with queues[0].work(handle, concurrency=2), queues[1].work(handle, concurrency=2):
                with suppress(covey.Timeout):
                    await last.result(TAKEOVER_SECONDS)
            expected = [number for number in range(BACKLOG // 2 if replaces else 0, BACKLOG) for _ in range(4)]
            if steps != expected and self.world.is_calm_since(started_at - GRACE_SECONDS):
                self.world.report("key-out-of-order", f"the attempts began and ended in the order {steps}")
        await self.repair()

    @step("locks", node=NODES, successor=NODES, is_drained=(True, False))
    async def interrupt_only_attempts(self, node: str, successor: str, is_drained: bool) -> None:
        """Drain or lose a worker on `node` that runs two jobs with one attempt. Its successor must run neither."""
        await self.repair()
        world = self.world
        started_at = world.now()
        runs: Counter[str] = Counter()

        async def handle(_body: object, job: covey.RunningJob) -> None:
            runs[job.id] += 1
            await asyncio.Future()

        with suppress(covey.CoveyError):  # A node is down.
            queue = world.buses[successor].queue(QUEUE)
            jobs = [await queue.put(attempts=1) for _ in range(2)]
            connecting = covey.connect(world.site.nodes[node].state, cluster="any")
            async with connecting as bus, bus.queue(QUEUE).work(handle, concurrency=2, drain=0):
                await asyncio.sleep(WORK_SECONDS)
                if not is_drained:
                    await bus.close()
            async with queue.work(handle, concurrency=2, drain=0):
                await asyncio.sleep(TAKEOVER_SECONDS)
                states = [await job.state() for job in jobs]
            if states != ["failed"] * 2 and world.is_calm_since(started_at - GRACE_SECONDS):
                world.report("only-attempt-not-failed", f"the interrupted jobs are {states}")
        was_restored = world.recovered.since(started_at - GRACE_SECONDS)
        if max(runs.values(), default=0) > 1 and not was_restored:
            world.report("only-attempt-repeated", f"jobs with one attempt have these runs: {runs}")
        await self.repair()

    async def repair(self) -> None:
        """Remove the jobs of a step, since failed or waiting ones would raise an alert."""
        listing = await self.world.query("covey-queue", "jobs", queue=QUEUE)
        if listing and listing["total"]:
            await self.world.query("covey-queue", "remove", queue=QUEUE)
