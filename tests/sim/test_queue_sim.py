"""Two rival dispatchers on a simulated registry, with requests that are lost, late, or applied without a response."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count

import covey
import msgspec
import pytest
from covey.components.client.queues.bodies import compress
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    Assignment,
    Exchanged,
    JobDefaults,
    JobError,
    NewEvent,
    Outcome,
)
from covey.components.queue import storage
from covey.components.queue.dispatcher import Dispatcher
from covey.components.queue.findings import check_queues
from covey.components.queue.job_keys import JOBS_PREFIX
from covey.components.queue.machine import MIN_SHARED_BYTES, QueueMachine
from covey.components.queue.records import Publication
from support.queues.simulated import SimulatedRegistry, as_received, run_virtually
from support.seeds import random_seeds

JOBS = [f"job/%2F{number}" for number in range(30)]


class World(SimulatedRegistry):
    def __init__(self, seed, loss=0.15):
        super().__init__(seed, loss)
        self.dispatchers = {}
        self.runs = Counter()
        self.completed = set()

    async def dispatch(self, node):
        while True:
            with suppress(covey.CoveyError):
                self.dispatchers[node] = await self.take_over()
                await self.dispatchers[node].run()
            await asyncio.sleep(self.random.uniform(0, 0.5))

    async def send(self, call, delay=0.1):
        """Repeat a call of a dispatcher until a response arrives."""
        while True:
            await asyncio.sleep(self.random.uniform(0, delay))
            if dispatcher := self.dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum):
                    result = await call(dispatcher)
                    if self.random.random() >= self.loss:
                        return result

    async def exchange(self, queue, worker, sequence, outcomes, take, delay=0.1, **options):
        def call(dispatcher):
            report = {"queue": queue, "worker": worker, "sequence": next(sequence), "outcomes": outcomes, "take": take}
            return dispatcher.exchange(report | options)

        return as_received(await self.send(call, delay))

    async def produce(self, job_id):
        """Add a job, and repeat that later, as after a lost response."""
        for is_first in (True, False):
            await asyncio.sleep(self.random.uniform(0, 2))
            assert self.add_job("q", job_id, job_id, attempts=1) == is_first

    async def work(self, name):
        sequence = count(1)
        outcomes = []
        while len(self.completed) < len(JOBS):
            response = await self.exchange("q", name, sequence, outcomes, 3)
            assert not response.lost
            self.completed.update(outcome.id for outcome in outcomes)
            self.runs.update(job.body for job in response.jobs)
            outcomes = [Outcome(job.id, job.claim) for job in response.jobs]

    async def run(self):
        async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
            rivals = [tasks.create_task(self.dispatch(node)) for node in range(2)]
            await asyncio.gather(*map(self.produce, JOBS), *map(self.work, "abc"))
            for rival in rivals:
                rival.cancel()

    def list_statuses(self):
        return [(job.state, job.history.attempt) for job in (self.read_job("q", job_id) for job_id in JOBS)]


@pytest.mark.parametrize("seed", random_seeds(8))
def test_each_job_runs_once_while_its_worker_lives(seed, monkeypatch):
    monkeypatch.setattr(storage, "PAGE_SIZE", 8)
    world = World(seed)
    run_virtually(world.run())
    assert world.runs == Counter(JOBS)
    assert world.list_statuses() == [("done", 1)] * len(JOBS)


class Sequence:
    last = 0

    def __next__(self):
        self.last += 1
        return self.last


class PollingWorld(World):
    """Workers wait with long polls, and some die during one. Jobs come singly or in bursts.

    A job with one attempt must have a stored claim when it starts. The others may start under an offer.
    """

    EARLY = JobDefaults(starts_early=True)

    def __init__(self, seed, loss=0.1):
        super().__init__(seed, loss)
        self.open_polls = set()
        self.early_starts = 0

    async def dispatch(self, node):
        """Take over rarely enough for offers to be made, and sometimes crash."""
        while True:
            with suppress(covey.CoveyError, TimeoutError):
                self.dispatchers[node] = await self.take_over()
                await asyncio.wait_for(self.dispatchers[node].run(), self.random.uniform(0, 5) if self.loss else None)
            await asyncio.sleep(self.random.uniform(0, 2))

    async def produce_all(self):
        for number, job_id in enumerate(JOBS):
            await asyncio.sleep(self.random.uniform(0, 1) if number < 25 else 0)
            self.add_job("q", job_id, attempts=self.random.choice([1, 2, 2]))

    async def work(self, name):
        for number in count():
            await self.work_until_killed(f"{name}{number}")

    async def work_until_killed(self, name):
        sequence = Sequence()
        running = []
        outcomes = []
        while True:
            response = await self.exchange("q", name, sequence, outcomes, 2, 0.02, running=running, defaults=self.EARLY)
            assert not response.lost
            jobs = [job for job in response.jobs if job not in running]
            assert all(self.read_job("q", job.id).holder.worker == name for job in jobs)
            self.runs.update(job.id for job in jobs)
            outcomes = [Outcome(job.id, job.claim) for job in (*running, *jobs)]
            running = []
            if outcomes:
                await asyncio.sleep(self.random.choice([0, 0.3]))
                continue
            poll = asyncio.create_task(self.send(lambda dispatcher: dispatcher.wait_for_job("q", 1, name), delay=0.001))
            self.open_polls.add(poll)
            if self.random.random() < self.loss / 2:
                return await asyncio.sleep(1)
            await asyncio.wait([poll], timeout=self.random.uniform(0, 2))  # A renewal may overtake it.
            job = poll.result() if poll.done() else None
            if isinstance(job, Assignment) and job.claim == sequence.last + 1:
                assert job.attempts > 1
                self.runs[job.id] += 1
                self.early_starts += 1
                running = as_received(Exchanged([job], [])).jobs

    async def run(self):
        async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
            rival = tasks.create_task(self.dispatch(1))
            background = [tasks.create_task(each) for each in (self.dispatch(0), *map(self.work, "ab"))]
            await self.produce_all()
            rival.cancel()  # Leases start again with each dispatcher, and those of the dead must have time to expire.
            self.loss = 0
            await asyncio.sleep(2 * LEASE_SECONDS)
            for task in (*background, *self.open_polls):
                task.cancel()


@pytest.mark.parametrize("seed", random_seeds(8))
def test_each_job_runs_once_although_workers_die_during_their_polls(seed):
    world = PollingWorld(seed)
    run_virtually(world.run())
    assert world.runs == Counter(JOBS)
    assert world.list_statuses() == [("done", 1)] * len(JOBS)


def test_some_jobs_of_that_simulation_start_under_an_offer():
    world = PollingWorld(0)
    run_virtually(world.run())
    assert world.early_starts


class UrgentWorld(World):
    """A queue has a backlog. Each of its jobs puts one of priority 9, and returns at once."""

    def draw_latency(self, verb):
        """A watch is sometimes slow, so that an exchange can overtake it."""
        return super().draw_latency(verb) + (self.random.choice([0, 0.1]) if verb == "watch" else 0)

    async def run(self):
        rivals = [asyncio.create_task(self.dispatch(node)) for node in range(2)]
        for job_id in JOBS:
            self.add_job("q", job_id)
        sequence = count(1)
        outcomes = []
        started = []
        while len(started) < 2 * len(JOBS):
            jobs = (await self.exchange("q", "w", sequence, outcomes, 1, delay=0.001)).jobs
            outcomes = [Outcome(job.id, job.claim) for job in jobs]
            for job in jobs:
                started.append(job.id)
                if job.id in JOBS:
                    self.add_job("q", f"after {job.id}", priority=9)
        for rival in rivals:
            rival.cancel()
        return started


@pytest.mark.parametrize("seed", random_seeds(4))
def test_priority_holds_for_every_put_that_has_returned(seed):
    started = run_virtually(UrgentWorld(seed, loss=0.02).run())
    assert started == [each for job_id in JOBS for each in (job_id, f"after {job_id}")]


class IdleUrgentWorld(World):
    """The queue is empty, and its worker has the offer. Each job puts one of priority 0 and then one of priority 9."""

    def __init__(self, seed):
        super().__init__(seed, loss=0)
        self.started = []

    async def _watch(self, prefix, from_revision, wait):
        """A response is sometimes slow, so that it lacks a put that has returned since."""
        changes = await super()._watch(prefix, from_revision, wait)
        await asyncio.sleep(self.random.choice([0, 0.3]))
        return changes

    async def handle(self, job):
        self.started.append(job.id)
        if job.id in JOBS:
            for priority in (0, 9):
                await asyncio.sleep(0.02)
                self.add_job("q", f"{priority} after {job.id}", priority=priority)
        return Outcome(job.id, job.claim)

    async def work(self, dispatcher):
        outcomes = []
        for sequence in count(1):
            report = {"queue": "q", "worker": "w", "sequence": sequence, "outcomes": outcomes, "take": 1}
            jobs = (await dispatcher.exchange(report | {"defaults": PollingWorld.EARLY})).jobs
            if not jobs and isinstance(job := await dispatcher.wait_for_job("q", 3, "w"), Assignment):
                jobs = [job]
            outcomes = [await self.handle(job) for job in jobs]

    async def run(self):
        dispatcher = await self.take_over()
        tasks = [asyncio.create_task(each) for each in (dispatcher.run(), self.work(dispatcher))]
        for job_id in JOBS:
            self.add_job("q", job_id)
            await asyncio.sleep(3)
        for task in tasks:
            task.cancel()


@pytest.mark.parametrize("seed", random_seeds(4))
def test_an_offer_does_not_overtake_a_put_that_has_returned(seed):
    world = IdleUrgentWorld(seed)
    run_virtually(world.run())
    assert world.started == [each for job_id in JOBS for each in (job_id, f"9 after {job_id}", f"0 after {job_id}")]


class HostileWorld(World):
    """One job kills its workers. All have one attempt left, and are postponed once. Workers are sometimes late."""

    POISON = JOBS[0]

    async def produce(self, job_id):
        self.add_job("q", job_id)

    async def use_first_attempts(self):
        sequence = count(1)
        jobs = (await self.exchange("q", "first", sequence, [], len(JOBS))).jobs
        outcomes = [Outcome(job.id, job.claim, error=JobError("test", "failed"), retry_after=0) for job in jobs]
        await self.exchange("q", "first", sequence, outcomes, 0, leaving=True)
        assert self.list_statuses() == [("ready", 1)] * len(JOBS)

    async def work(self, name):
        for number in count():
            if await self.work_until_killed(f"{name}{number}"):
                return

    async def work_until_killed(self, name):
        """Return True once all jobs have finished."""
        sequence = count(1)
        outcomes = []
        while True:
            jobs = (await self.exchange("q", name, sequence, outcomes, 3, defaults=JobDefaults(attempts=2))).jobs
            assert len(jobs) == 1 or not any(self.read_job("q", job.id).runs_alone for job in jobs)
            is_finished = all(state in ("done", "failed") for state, _ in self.list_statuses())
            self.runs.update(job.id for job in jobs)
            if is_finished or any(job.id == self.POISON for job in jobs):
                return is_finished
            outcomes[:] = map(self.handle, jobs)
            await asyncio.sleep(LEASE_SECONDS + 5 if jobs and self.random.random() < 0.2 else 0.5)

    def handle(self, job):
        if self.runs[job.id] == 1:
            return Outcome(job.id, job.claim, error=JobError("test", "later"), uses_attempt=False)
        return Outcome(job.id, job.claim)

    async def run(self):
        """Run without a rival dispatcher, since leases start again with each and must have time to expire."""
        async with asyncio.timeout(3600), asyncio.TaskGroup() as tasks:
            dispatcher = tasks.create_task(self.dispatch(0))
            await asyncio.gather(*map(self.produce, JOBS))
            await self.use_first_attempts()
            await asyncio.gather(*map(self.work, "abc"))
            dispatcher.cancel()


@pytest.mark.parametrize("seed", range(8))
def test_only_the_job_that_kills_its_workers_fails(seed):
    world = HostileWorld(seed, loss=0.02)
    run_virtually(world.run())
    assert [state for state, _ in world.list_statuses()] == ["failed"] + ["done"] * (len(JOBS) - 1)
    assert world.runs[world.POISON] <= 3


class MortalWorld(HostileWorld):
    """Each job has one attempt. Workers take several at once, and often die with them, or are late."""

    async def use_first_attempts(self):
        """The first attempt is the only one."""

    async def work_until_killed(self, name):
        sequence = count(1)
        outcomes = []
        while not all(state in ("done", "failed") for state, _ in self.list_statuses()):
            jobs = (await self.exchange("q", name, sequence, outcomes, 3, defaults=JobDefaults(attempts=1))).jobs
            self.runs.update(job.id for job in jobs)
            if jobs and (name == "a0" or self.random.random() < 0.3):
                return False
            self.completed.update(job.id for job in jobs)
            outcomes = [Outcome(job.id, job.claim) for job in jobs]
            await asyncio.sleep(LEASE_SECONDS + 5 if jobs and self.random.random() < 0.2 else 0.5)
        await self.exchange("q", name, sequence, outcomes, 0, leaving=True)
        return True


@pytest.mark.parametrize("seed", random_seeds(4))
def test_a_job_with_one_attempt_runs_once_and_fails_if_its_worker_dies(seed):
    world = MortalWorld(seed, loss=0.02)
    run_virtually(world.run())
    assert world.runs == Counter(JOBS)
    assert world.list_statuses() == [("done" if job_id in world.completed else "failed", 1) for job_id in JOBS]


class BadBodyWorld(World):
    """Every third job has a body that is invalid. A worker that cannot decode a response gives its jobs back."""

    BAD_BODIES = (b"\x09\0\0\0junk", *map(compress, (b"\xc1", b"\x92\x01", b"\xa1\xff", b"\x81\x80\x01")))

    async def produce(self, job_id):
        number = JOBS.index(job_id)
        options = {} if number % 3 else {"compressed_body": self.BAD_BODIES[number % len(self.BAD_BODIES)]}
        self.add_job("q", job_id, job_id, **options)

    async def work(self, name):
        sequence = count(1)
        outcomes = []
        while not all(self.read_job("q", job_id).state in ("done", "failed") for job_id in JOBS):
            with suppress(ValueError, TypeError):
                jobs = (await self.exchange("q", name, sequence, outcomes, 3)).jobs
                self.runs.update(job.body for job in jobs)
                outcomes = [Outcome(job.id, job.claim) for job in jobs]


@pytest.mark.parametrize("seed", random_seeds(4))
def test_an_invalid_body_fails_its_job_and_does_not_block_a_worker_that_expects_it_decoded(seed):
    world = BadBodyWorld(seed, loss=0.02)
    run_virtually(world.run())
    assert world.runs == Counter(job_id for number, job_id in enumerate(JOBS) if number % 3)
    assert world.list_statuses() == [("done" if number % 3 else "failed", 1) for number in range(len(JOBS))]


class EventWorld(World):
    """Events go to three queues, which share a transaction, or to six, which need two. Some publishers give up."""

    BODIES = tuple(msgspec.Raw(msgspec.msgpack.encode(bytes(size))) for size in (1, MIN_SHARED_BYTES))

    def __init__(self, seed, queues):
        super().__init__(seed)
        self.queues = [f"q{number}" for number in range(queues)]
        self.acknowledged = set()

    async def produce(self, event_id):
        event = Publication.pack(NewEvent("order.placed", event_id, self.BODIES[int(event_id[-1]) % 2]))
        await asyncio.sleep(self.random.uniform(0, 5))
        with suppress(TimeoutError):
            async with asyncio.timeout(self.random.choice([0.2, None])):
                (delivery,) = await self.send(lambda dispatcher: dispatcher.publish([event]))
                assert delivery.published.queues == self.queues
                self.acknowledged.add(event.job_id)

    async def work(self, queue):
        sequence = count(1)
        outcomes = []
        while True:
            response = await self.exchange(queue, "w", sequence, outcomes, 9)
            assert all(job.body for job in response.jobs)
            self.runs.update((queue, job.id) for job in response.jobs)
            outcomes[:] = [Outcome(job.id, job.claim) for job in response.jobs]

    async def run(self):
        async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(self.dispatch(node)) for node in range(2)]
            for queue in self.queues:
                subscribe = partial(QueueMachine.subscribe, queue=queue, pattern="order.*")
                await self.send(partial(Dispatcher.execute, operation=subscribe))
                background.append(tasks.create_task(self.work(queue)))
            await asyncio.gather(*map(self.produce, JOBS))
            is_busy = True
            while is_busy:
                stats = await self.send(Dispatcher.stats)
                is_busy = any(queue.ready or queue.running for queue in stats.queues)
            for task in background:
                task.cancel()


@pytest.mark.parametrize("queues", [3, 6])
@pytest.mark.parametrize("seed", range(4))
def test_each_queue_handles_each_acknowledged_event_once(seed, queues):
    world = EventWorld(seed, queues)
    run_virtually(world.run())
    assert set(world.runs.values()) == {1}
    handled = Counter(job_id for _, job_id in world.runs)
    assert {handled[job_id] for job_id in world.acknowledged} == {queues}
    if queues == 3:  # Even an event that was not acknowledged is in all queues or in none.
        assert set(handled.values()) == {queues}


class BuggyWorld(World):
    """Until their handlers are fixed, the jobs of one queue raise KeyError, and those of another ask for a retry."""

    ERRORS = (("buggy", JobError(covey.InternalError.code, "KeyError")), ("patient", JobError(covey.Retry.code, "")))
    is_fixed = False

    async def work(self, queue, error):
        self.add_job(queue, "a", attempts=153)
        sequence = count(1)
        outcomes = []
        while True:
            response = await self.exchange(queue, "w", sequence, outcomes, 1)
            outcomes[:] = [Outcome(job.id, job.claim, error=None if self.is_fixed else error) for job in response.jobs]
            await asyncio.sleep(1)

    async def list_findings(self):
        return [(finding.code, finding.subject) for finding in check_queues(await self.send(Dispatcher.stats))]

    async def run(self):
        async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(self.dispatch(node)) for node in range(2)]
            background += [tasks.create_task(self.work(queue, error)) for queue, error in self.ERRORS]
            fixed_at = asyncio.get_running_loop().time() + 100
            await asyncio.sleep(25)  # The alert takes up to 65 s more.
            while asyncio.get_running_loop().time() < fixed_at:
                assert await self.list_findings() == [("doctor.jobs_failing", "buggy")]
                await asyncio.sleep(1)
            self.is_fixed = True
            retry = partial(QueueMachine.retry, queue="buggy", job_id=None, failing=True)
            async with asyncio.timeout(30):  # The job's delay would last longer.
                while await self.list_findings():  # The first retry may come during an attempt.
                    await self.send(lambda dispatcher: dispatcher.query(retry, ("retry", "buggy")))
                    await asyncio.sleep(1)
            assert self.read_job("buggy", "a").state == "done"
            for task in background:
                task.cancel()


@pytest.mark.parametrize("seed", range(4))
def test_a_failing_job_is_reported_without_a_gap_until_a_retry_succeeds(seed):
    run_virtually(BuggyWorld(seed, loss=0.05).run())


def test_a_flood_of_events_does_not_delay_those_of_another_topic():
    async def scenario():
        world = World(0, loss=0)
        dispatcher = await world.take_over(max_operations=500)
        running = asyncio.create_task(dispatcher.run())
        await dispatcher.execute(lambda machine: [machine.subscribe(name, name) for name in ("large", "small")])
        bodies = [msgspec.Raw(msgspec.msgpack.encode(bytes(200_000 + number))) for number in range(100)]
        large = [Publication.pack(NewEvent("large", str(number), body)) for number, body in enumerate(bodies)]
        flood = asyncio.gather(dispatcher.publish(large[:50]), *(dispatcher.publish([event]) for event in large[50:]))
        await asyncio.sleep(0.001)
        await dispatcher.publish([Publication.pack(NewEvent("small", "a"))])
        assert len(world.list_keys(f"{JOBS_PREFIX}large/")) < 15
        assert [delivery.published.created for part in await flood for delivery in part] == [True] * 100
        running.cancel()

    run_virtually(scenario())


def test_the_end_of_the_hold_ends_an_idle_dispatcher():
    async def scenario():
        world = World(0, loss=0)
        world.write(storage.HOLD_KEY, {})
        dispatcher = await world.take_over()
        running = asyncio.create_task(dispatcher.run())
        assert await dispatcher.execute(lambda machine: machine.is_held)
        world.write(storage.HOLD_KEY, None)
        with pytest.raises(covey.CompareFailed):
            await asyncio.wait_for(running, 1)

    run_virtually(scenario())
