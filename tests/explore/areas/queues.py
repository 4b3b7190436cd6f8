"""Producers and workers of a job queue, and the promise that a job runs until it is completed, and never after."""

import asyncio
import math
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import covey
import msgspec
from covey.components.client.queues.bodies import compress

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area, Unsettled, World, cancel_all

QUEUE = "chores"
TOPIC = "chore.added"
ATTEMPTS = 20
"""So many that the faults of an episode do not use them up."""
CANCEL_SECONDS = 20
"""The delay of a job that its producer cancels."""
PROGRESS_SECONDS = 6
"""Within this time, a worker learns of a new or cancelled job, and reports its progress."""

AWKWARD_QUEUE = "awkward"
AWKWARD_BODIES = {
    "flood": lambda: compress(msgspec.msgpack.encode(random.Random(0).randbytes(300_000))),
    "large": lambda: compress(msgspec.msgpack.encode([{"name": "abcdefg", "value": 1}] * 50_000)),
    "deep": lambda: compress(b"\x91" * 100_000 + b"\x01"),
    "no-text": lambda: compress(b"\xa1\xff"),
    "truncated": lambda: compress(b"\x92\x01"),
    "no-lz4": lambda: b"\x09\0\0\0junk",
}
"""Compressed bodies, as a program in another language may send them. Only the first two are valid."""
FLOOD_JOBS = 12

OPERATOR_COMMANDS = ("queue put", "queue retry", "queue rm", "queue subscribe", "queue unsubscribe")
OPERATOR_LINES = (
    f"queue put {QUEUE} invalid",
    f"queue retry {QUEUE} --failed",
    f"queue rm {QUEUE} --failed --yes",
    f"queue subscribe {QUEUE} other.*",
    f"queue unsubscribe {QUEUE} other.* --yes",
)
"""They add, retry and remove a job that fails at once, because its body is not a number, and an idle subscription."""


@dataclass
class JobRecord:
    """What a job's producer and workers have seen. Its first `failures` runs raise Retry, every other one for free."""

    put_at: float
    seconds: float
    failures: int
    runs: int = 0
    workers: set[object] = field(default_factory=set)
    """The workers in which its handler is running."""
    is_cancelled: bool = False
    has_returned: bool = False
    is_completed: bool = False
    """Whether the producer has received the result."""


class Queues(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._jobs: list[JobRecord] = []
        self._producers: list[asyncio.Task[None]] = []
        self._awkward_producers: list[asyncio.Task[None]] = []
        self._watched_queues: list[str] = []
        """The queues that `cancel_running_job` has used. A fault may have left a job in one."""
        self._workers: list[asyncio.Task[None]] = []
        self._worker_cancelled_at = -math.inf
        self._last_worker: asyncio.Task[None] | None = None
        """The worker that runs what is left once the faults have ended."""
        self._wound_down = False
        self._paused_at = math.inf

    @step("locks", weight=4, node=NODES, count=(1, 8), seconds=(0, 2, 25), delay=(0, 0, 20), failures=(0, 0, 2))
    async def put_jobs(self, node: str, count: int, seconds: float, delay: float, failures: int) -> None:
        for _ in range(count):
            self._jobs.append(JobRecord(self.world.now(), seconds, failures))
            self._producers.append(self.world.spawn(self._produce(node, len(self._jobs) - 1, delay)))

    async def _produce(self, node: str, number: int, delay: float) -> None:
        record = self._jobs[number]
        attempts = ATTEMPTS if number % 2 else None  # The workers have the same number.
        try:
            job = (
                await self.world.buses[node]
                .queue(QUEUE)
                .put(number, delay=delay, attempts=attempts, priority=number % 3)
            )
        except covey.CoveyError as error:
            if self.world.is_calm_since(record.put_at - GRACE_SECONDS):
                self.world.report("job-refused", f"a put on {node} failed with {error.code}")
            return
        while not self._may_be_discarded(record):
            with suppress(covey.CoveyError):
                result = await job.result(timeout=60)
                record.is_completed = True
                if result != number or not record.has_returned:
                    self.world.report("wrong-job-result", f"job {number} has the result {result!r}: {record}")
                return
            await asyncio.sleep(5)

    @step("locks", weight=2, node=NODES, count=(1, 8), seconds=(0, 2))
    async def publish_durable_events(self, node: str, count: int, seconds: float) -> None:
        for _ in range(count):
            self._jobs.append(JobRecord(self.world.now(), seconds, failures=0))
            self._producers.append(self.world.spawn(self._publish(node, len(self._jobs) - 1)))

    async def _publish(self, node: str, number: int) -> None:
        """Publish an event twice with one id, and wait until its job has run."""
        record = self._jobs[number]
        bus = self.world.buses[node]
        try:
            await bus.queue(QUEUE).subscribe(TOPIC)
            for _ in range(2):
                await bus.publish(TOPIC, number, durable=True, id=str(number))
        except covey.CoveyError as error:
            if self.world.is_calm_since(record.put_at - GRACE_SECONDS):
                self.world.report("event-refused", f"a durable event on {node} failed with {error.code}")
            return
        while not record.has_returned and not self._may_be_discarded(record):  # noqa: ASYNC110
            await asyncio.sleep(5)

    @step("locks", node=NODES, count=(1, 8))
    async def publish_plain_events_to_queue(self, node: str, count: int) -> None:
        for _ in range(count):
            self._jobs.append(JobRecord(self.world.now(), seconds=0, failures=0))
            self._producers.append(self.world.spawn(self._publish_plain(node, len(self._jobs) - 1)))

    async def _publish_plain(self, node: str, number: int) -> None:
        """Publish a plain event, and wait until its job has run unless a fault may have lost it."""
        record = self._jobs[number]
        with suppress(covey.CoveyError):
            await self.world.buses[node].queue(QUEUE).subscribe(TOPIC)
            await self.world.buses[node].publish(TOPIC, number)
            await asyncio.sleep(5)
            if self.world.is_calm_since(record.put_at - GRACE_SECONDS):
                while not record.has_returned and not self._may_be_discarded(record):  # noqa: ASYNC110
                    await asyncio.sleep(5)

    @step("locks", commands=("queue pause", "queue resume"), on=NODES, is_paused=(True, False))
    async def pause_queue(self, on: str, is_paused: bool) -> None:
        self._paused_at = math.inf
        answer = await self.world.covey(f"queue {'pause' if is_paused else 'resume'} {QUEUE}", on)
        if is_paused and answer.code == 0:
            self._paused_at = self.world.now()

    @step("locks", node=NODES)
    async def put_and_cancel_job(self, node: str) -> None:
        self._jobs.append(JobRecord(self.world.now(), seconds=0, failures=0))
        self._producers.append(self.world.spawn(self._put_and_cancel(node, len(self._jobs) - 1)))

    async def _put_and_cancel(self, node: str, number: int) -> None:
        record = self._jobs[number]
        with suppress(covey.CoveyError):
            job = await self.world.buses[node].queue(QUEUE).put(number, id=f"cancelled-{number}", delay=CANCEL_SECONDS)
            if job.is_new is False and not self._may_be_discarded(record):
                self.world.report("job-not-new", f"job {number} was put once, but is said to have existed")
            is_cancelled = await job.cancel()
            record.is_cancelled = is_cancelled and self.world.now() < record.put_at + CANCEL_SECONDS / 2
            if record.is_cancelled:
                await self._check_cancelled(job, record)

    async def _check_cancelled(self, job: covey.Job, record: JobRecord) -> None:
        """Whoever waits for a cancelled job must learn of its cancellation."""
        outcome = "a result"
        try:
            await job.result(timeout=CANCEL_SECONDS, give_up_after=5)
        except covey.JobNotFound as error:
            outcome = error.code
        if outcome != covey.JobCancelled.code and self.world.is_calm_since(record.put_at - GRACE_SECONDS):
            self.world.report("cancelled-job-lost", f"the cancelled job {job.id} has ended with {outcome}")

    @step("locks", node=NODES)
    async def cancel_running_job(self, node: str) -> None:
        self._awkward_producers.append(self.world.spawn(self._cancel_twice_while_running(node)))

    async def _cancel_twice_while_running(self, node: str) -> None:
        """Watch a job's progress, cancel it and read its last words. Then do so again with the same id."""

        async def work(body: None) -> None:
            try:
                covey.progress("working", 0.5)
                await asyncio.Future()
            finally:
                covey.progress("stopped")

        started_at = self.world.now()
        queue = self.world.buses[node].queue(f"{AWKWARD_QUEUE}-{started_at}")
        seen: list[object] = []
        with suppress(covey.CoveyError):
            async with queue.work(work, drain=0):
                for _ in range(2):
                    job = await queue.put(id="watched")
                    await asyncio.sleep(PROGRESS_SECONDS)
                    seen += [job.is_new, (await job.info()).progress, await job.cancel()]
                    await asyncio.sleep(PROGRESS_SECONDS)
                    seen += [await job.state(), (await job.info()).progress]
        self._watched_queues.append(queue.name)
        expected = [True, covey.JobProgress("working", 0.5), True, "cancelled", covey.JobProgress("stopped")] * 2
        if seen != expected and self.world.is_calm_since(started_at - GRACE_SECONDS):
            self.world.report("job-status", f"a job that was watched and cancelled on {node} has shown {seen}")

    @step("locks", node=NODES, kind=tuple(AWKWARD_BODIES))
    async def put_awkward_jobs(self, node: str, kind: str) -> None:
        self._awkward_producers.append(self.world.spawn(self._run_awkward_jobs(node, kind)))

    async def _run_awkward_jobs(self, node: str, kind: str) -> None:
        """Add a flood of jobs, or one with a large or a bad body. A valid one must be done, and any other must fail."""

        async def measure(body: object) -> int:
            return len(msgspec.msgpack.encode(body))

        started_at = self.world.now()
        bus = self.world.buses[node]
        queue = bus.queue(AWKWARD_QUEUE)
        ids = [f"{kind}-{started_at}-{number}" for number in range(FLOOD_JOBS if kind == "flood" else 1)]
        put = partial(bus.call, "covey-queue", "put", queue=AWKWARD_QUEUE, compressed_body=AWKWARD_BODIES[kind]())
        try:
            async with queue.work(measure, concurrency=4):
                await asyncio.gather(*(put(id=job_id) for job_id in ids))
                await asyncio.gather(*(queue.job(job_id).result(timeout=30) for job_id in ids))
            outcome = "done"
        except covey.CoveyError as error:
            outcome = error.code
        expected = "done" if kind in ("flood", "large") else covey.JobFailed.code
        if outcome != expected and self.world.is_calm_since(started_at - GRACE_SECONDS):
            self.world.report("awkward-job", f"a job of the kind {kind} on {node} has ended with {outcome}")

    def _may_be_discarded(self, record: JobRecord) -> bool:
        """Whether a restore may have undone the job or its completion, or it may have gone to another cluster."""
        since = record.put_at - GRACE_SECONDS
        return bool(self.world.recovered.since(since) or self.world.moved.since(since))

    @step("locks", weight=3, node=NODES, concurrency=(1, 4))
    async def start_job_worker(self, node: str, concurrency: int) -> None:
        self._workers.append(self.world.spawn(self._work(node, concurrency)))

    async def _work(self, node: str, concurrency: int) -> None:
        while True:
            with suppress(covey.CoveyError):
                handle = partial(self._handle_once, object())
                async with self.world.buses[node].queue(QUEUE).work(handle, concurrency=concurrency, attempts=ATTEMPTS):
                    await asyncio.Future()
            await asyncio.sleep(5)

    async def _handle_once(self, worker: object, number: int) -> int:
        record = self._jobs[number]
        if worker in record.workers:
            self.world.report("job-took-two-slots", f"job {number} runs twice in one worker: {record}")
        record.workers.add(worker)
        try:
            return await self._handle(number)
        finally:
            record.workers.discard(worker)

    async def _handle(self, number: int) -> int:
        record = self._jobs[number]
        record.runs += 1
        if record.is_cancelled and not self._may_be_discarded(record):
            self.world.report("cancelled-job-ran", f"job {number} started after it was cancelled")
        if record.put_at > self._paused_at and not self._may_be_discarded(JobRecord(self._paused_at, 0, 0)):
            self.world.report("paused-job-ran", f"job {number} started although its queue is paused")
        if record.is_completed and not self._may_be_discarded(record):
            self.world.report("completed-job-ran", f"job {number} started after its result was returned")
        since = record.put_at - GRACE_SECONDS
        is_undisturbed = self.world.is_calm_since(since) and self._worker_cancelled_at < since
        if is_undisturbed and record.runs > record.failures + 1:
            self.world.report("job-repeated", f"job {number} ran again without a fault: {record}")
        if record.runs <= record.failures:
            raise covey.Retry("not yet", after=2, uses_attempt=record.runs % 2 == 0)
        await asyncio.sleep(record.seconds)
        record.has_returned = True
        return number

    @step("locks")
    async def cancel_job_worker(self) -> None:
        self._worker_cancelled_at = self.world.now()
        await cancel_all(self._workers[:1])
        del self._workers[:1]

    @step("locks", weight=2, commands=OPERATOR_COMMANDS, on=NODES, line=OPERATOR_LINES)
    async def queue_command(self, on: str, line: str) -> None:
        await self.world.covey(line, on)

    async def repair(self) -> None:
        """End a pause, remove the failed jobs, which would keep an alert firing, and start a worker for the others."""
        listing = await self.world.query("covey-queue", "jobs", queue=QUEUE, state="failed")
        self._paused_at = math.inf
        stats = await self.world.query("covey-queue", "stats") if listing else None
        if stats and any(queue.get("paused") for queue in stats["queues"]):
            await self.world.query("covey-queue", "pause", queue=QUEUE, paused=False)
        if listing and listing["total"]:
            await self.world.query("covey-queue", "remove", queue=QUEUE, state="failed")
        is_awkward_queue_idle = all(producer.done() for producer in self._awkward_producers)
        if self._awkward_producers and is_awkward_queue_idle:
            await self.world.query("covey-queue", "remove", queue=AWKWARD_QUEUE)
        for name in self._watched_queues:
            await self.world.query("covey-queue", "remove", queue=name)
        if listing and not self._last_worker and not self._wound_down:
            self._last_worker = self.world.spawn(self._work(NODES[0], concurrency=64))

    async def wind_down(self) -> None:
        tasks = (*self._producers, *self._awkward_producers, *self._workers, self._last_worker)
        await cancel_all(task for task in tasks if task)
        self._wound_down = True

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if self._wound_down:
            for queue in (await self.world.query("covey-queue", "stats") or {}).get("queues", ()):
                if queue["workers"] or queue["running"]:
                    yield Unsettled("leak/job-worker", f"the workers have ended, but the queue is {queue}")
            return
        if not all(producer.done() for producer in self._awkward_producers):
            yield Unsettled("awkward-job", "a flood, or a job with a large or a bad body, has not ended")
        for number, (record, producer) in enumerate(zip(self._jobs, self._producers, strict=True)):
            if not producer.done() and not self._may_be_discarded(record):
                yield Unsettled("job-lost", f"job {number} has no result: {record}")
