"""Two rival dispatchers on a simulated registry, with requests that are lost, late, or applied without a response."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count

import covey
import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.interfaces.queue import LEASE_SECONDS, JobDefaults, JobError, NewEvent, NewJob, Outcome
from covey.plugins.builtin.queue import storage
from covey.plugins.builtin.queue.dispatcher import Dispatcher
from covey.plugins.builtin.queue.findings import check_queues
from covey.plugins.builtin.queue.machine import QueueMachine
from covey.plugins.builtin.queue.records import Publication, Submission
from support.seeds import random_seeds

JOBS = [f"job/%2F{number}" for number in range(30)]


def virtual_now():
    return datetime.fromtimestamp(asyncio.get_running_loop().time(), UTC)


class World:
    def __init__(self, seed, loss=0.15):
        self.loss = loss
        self.random = random.Random(seed)
        self.revision = 1
        self.entries = {storage.FENCE_KEY: {"key": storage.FENCE_KEY, "value": {"format": 2}, "mod_revision": 1}}
        self.registry = covey.Registry(self)
        self.dispatchers = {}
        self.runs = Counter()
        self.completed = set()

    async def call(self, service, verb, timeout=None, request_id="", **arguments):
        await asyncio.sleep(self.random.uniform(0, 0.01))
        if verb == "txn" and self.random.random() < self.loss:
            delay = self.random.choice([0, 0.05, 0.3, 1e6])
            asyncio.get_running_loop().call_later(delay, lambda: self.txn(**arguments))
            raise covey.Timeout("the outcome is unknown")
        return getattr(self, verb)(**arguments) | {"revision": self.revision, "consistency": "linear"}

    def get(self, key, consistency):
        return self.entries[key]

    def ls(self, prefix, consistency="linear", after="", limit=100):
        items = [entry for key, entry in sorted(self.entries.items()) if key.startswith(prefix) and key > after]
        return {"items": items[:limit], "more": len(items) > limit}

    def txn(self, compare, then, otherwise):
        if any(self.entries.get(each["key"], {}).get("mod_revision", 0) != each["mod_revision"] for each in compare):
            return {"succeeded": False}
        self.revision += 1
        for put in then:
            self.entries[put["key"]] = {"key": put["key"], "value": put["value"], "mod_revision": self.revision}
        return {"succeeded": True}

    async def dispatch(self, node):
        while True:
            with suppress(covey.CoveyError):
                self.dispatchers[node] = await Dispatcher.take_over(storage.Storage(self, max_jobs=4), covey.now)
                await self.dispatchers[node].run()
            await asyncio.sleep(self.random.uniform(0, 0.5))

    async def request(self, operation):
        """Repeat an operation until a response arrives."""
        while True:
            await asyncio.sleep(self.random.uniform(0, 0.1))
            if dispatcher := self.dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum):
                    result = await dispatcher.execute(operation)
                    if self.random.random() < 0.8:
                        return result

    async def produce(self, job_id):
        await asyncio.sleep(self.random.uniform(0, 2))
        await self.request(lambda machine: machine.put(Submission.pack(NewJob("q", job_id, attempts=1))))

    async def work(self, name):
        sequence = count(1)
        outcomes = []
        while len(self.completed) < len(JOBS):
            response = await self.request(lambda machine: machine.exchange("q", name, next(sequence), (), outcomes, 3))
            assert not response.lost
            self.completed.update(outcome.id for outcome in outcomes)
            self.runs.update(job.id for job in response.jobs)
            outcomes[:] = [Outcome(job.id, job.claim) for job in response.jobs]

    async def run(self):
        async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
            rivals = [tasks.create_task(self.dispatch(node)) for node in range(2)]
            await asyncio.gather(*map(self.produce, JOBS), *map(self.work, "abc"))
            for rival in rivals:
                rival.cancel()


@pytest.mark.parametrize("seed", range(8))
def test_each_job_runs_once_while_its_worker_lives(seed, monkeypatch):
    monkeypatch.setattr(storage, "PAGE_SIZE", 8)
    world = World(seed)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(world.run())
    assert world.runs == Counter(JOBS)
    stored = [entry["value"] for entry in world.ls(storage.JOBS_PREFIX)["items"]]
    assert [(job["state"], job["attempt"]) for job in stored] == [("done", 1)] * len(JOBS)


class PollingWorld(World):
    """Workers wait with long polls, and some die during one. Jobs have one attempt, and come singly or in bursts."""

    def __init__(self, seed, loss=0.1):
        super().__init__(seed, loss)
        self.stored_claims = set()
        self.open_polls = set()

    def txn(self, compare, then, otherwise):
        result = super().txn(compare, then, otherwise)
        for job in (put["value"] for put in then if result["succeeded"]):
            self.stored_claims.add((job.get("worker"), job.get("claim")))
        return result

    async def send(self, call, delay):
        """Repeat a call of a dispatcher until a response arrives. A stored offer may have used a worker's sequence."""
        while True:
            await asyncio.sleep(self.random.uniform(0, delay))
            if dispatcher := self.dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum, covey.Refused):
                    result = await call(dispatcher)
                    if self.random.random() >= self.loss:
                        return result

    async def produce_all(self):
        for number, job_id in enumerate(JOBS):
            await asyncio.sleep(self.random.uniform(0, 1) if number < 20 else 0)
            job = Submission.pack(NewJob("q", job_id, attempts=1))
            await self.send(lambda dispatcher, job=job: dispatcher.put([job]), delay=0.001)

    async def work(self, name):
        for number in count():
            await self.work_until_killed(f"{name}{number}")

    async def work_until_killed(self, name):
        sequence = count(1)
        outcomes = []

        def exchange(dispatcher):
            return dispatcher.exchange(
                {"queue": "q", "worker": name, "sequence": next(sequence), "outcomes": outcomes, "take": 2}
            )

        while True:
            response = await self.send(exchange, delay=0.02)
            assert not response.lost
            assert all((name, job.claim) in self.stored_claims for job in response.jobs)
            self.completed.update(outcome.id for outcome in outcomes)
            self.runs.update(job.id for job in response.jobs)
            outcomes[:] = [Outcome(job.id, job.claim) for job in response.jobs]
            if not outcomes:
                poll = asyncio.create_task(self.send(lambda dispatcher: dispatcher.wait_for("q", 1, name), delay=0.001))
                self.open_polls.add(poll)
                if self.random.random() < 0.1:
                    return await asyncio.sleep(1)
                await poll

    async def run(self):
        async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
            rival = tasks.create_task(self.dispatch(1))
            background = [tasks.create_task(each) for each in (self.dispatch(0), *map(self.work, "ab"))]
            await self.produce_all()
            rival.cancel()  # Leases start again with each dispatcher, and those of the dead must have time to expire.
            self.loss = 0
            await asyncio.sleep(LEASE_SECONDS + 5)
            for task in (*background, *self.open_polls):
                task.cancel()


@pytest.mark.parametrize("seed", random_seeds(8))
def test_each_job_runs_once_although_workers_die_during_their_polls(seed, monkeypatch):
    monkeypatch.setattr(covey, "now", virtual_now)
    world = PollingWorld(seed)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(world.run())
    assert world.runs == Counter(JOBS)
    stored = [entry["value"] for entry in world.ls(storage.JOBS_PREFIX)["items"]]
    assert [(job["state"], job["attempt"]) for job in stored] == [("done", 1)] * len(JOBS)


class HostileWorld(World):
    """One job kills its workers. The others have one attempt, and are postponed once. Workers are sometimes late."""

    POISON = JOBS[0]

    async def produce(self, job_id):
        await self.request(lambda machine: machine.put(Submission.pack(NewJob("q", job_id))))

    async def work(self, name):
        for number in count():
            if await self.work_until_killed(f"{name}{number}"):
                return

    async def work_until_killed(self, name):
        """Return True once all jobs have finished."""
        sequence = count(1)
        outcomes = []

        def exchange(machine):
            response = machine.exchange("q", name, next(sequence), (), outcomes, 3, defaults=JobDefaults(attempts=1))
            alone = [job for job in response.jobs if machine.find("q", job.id).runs_alone]
            assert not alone or len(response.jobs) == 1
            return response.jobs, not any(machine.is_pending(("q", job_id)) for job_id in JOBS)

        while True:
            jobs, is_finished = await self.request(exchange)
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
            await asyncio.gather(*map(self.work, "abc"))
            dispatcher.cancel()


@pytest.mark.parametrize("seed", range(8))
def test_only_the_job_that_kills_its_workers_fails(seed, monkeypatch):
    monkeypatch.setattr(covey, "now", virtual_now)
    world = HostileWorld(seed, loss=0.02)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(world.run())
    stored = [entry["value"] for entry in world.ls(storage.JOBS_PREFIX)["items"]]
    assert [job["state"] for job in stored] == ["failed"] + ["done"] * (len(JOBS) - 1)
    assert world.runs[world.POISON] <= 3


class EventWorld(World):
    """Events go to three queues, which share a transaction, or to six, which need two. Some publishers give up."""

    def __init__(self, seed, queues):
        super().__init__(seed)
        self.queues = [f"q{number}" for number in range(queues)]
        self.acknowledged = set()

    async def produce(self, event_id):
        event = Publication.pack(NewEvent("order.placed", event_id))
        await asyncio.sleep(self.random.uniform(0, 5))
        with suppress(TimeoutError):
            async with asyncio.timeout(self.random.choice([0.2, None])):
                delivery = await self.request(lambda machine: machine.publish(event))
                assert delivery.published.queues == self.queues
                self.acknowledged.add(event.job_id)

    async def work(self, queue):
        sequence = count(1)
        outcomes = []
        while True:
            response = await self.request(lambda machine: machine.exchange(queue, "w", next(sequence), (), outcomes, 9))
            self.runs.update((queue, job.id) for job in response.jobs)
            outcomes[:] = [Outcome(job.id, job.claim) for job in response.jobs]

    async def run(self):
        async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(self.dispatch(node)) for node in range(2)]
            for queue in self.queues:
                await self.request(lambda machine, queue=queue: machine.subscribe(queue, "order.*"))
                background.append(tasks.create_task(self.work(queue)))
            await asyncio.gather(*map(self.produce, JOBS))
            is_busy = True
            while is_busy:
                stats = await self.request(QueueMachine.stats)
                is_busy = any(queue.ready or queue.running for queue in stats.queues)
            for task in background:
                task.cancel()


@pytest.mark.parametrize("queues", [3, 6])
@pytest.mark.parametrize("seed", range(4))
def test_each_queue_handles_each_acknowledged_event_once(seed, queues):
    world = EventWorld(seed, queues)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(world.run())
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
        await self.request(lambda machine: machine.put(Submission.pack(NewJob(queue, "a", attempts=153))))
        sequence = count(1)
        outcomes = []
        while True:
            response = await self.request(lambda machine: machine.exchange(queue, "w", next(sequence), (), outcomes, 1))
            outcomes[:] = [Outcome(job.id, job.claim, error=None if self.is_fixed else error) for job in response.jobs]
            await asyncio.sleep(1)

    async def list_findings(self):
        return [(finding.code, finding.subject) for finding in check_queues(await self.request(QueueMachine.stats))]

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
            await self.request(lambda machine: machine.retry("buggy", None, failing=True))
            async with asyncio.timeout(15):  # The job's delay would last longer.
                while await self.list_findings():  # noqa: ASYNC110
                    await asyncio.sleep(1)
            assert await self.request(lambda machine: machine.find("buggy", "a").state) == "done"
            for task in background:
                task.cancel()


@pytest.mark.parametrize("seed", range(4))
def test_a_failing_job_is_reported_without_a_gap_until_a_retry_succeeds(seed, monkeypatch):
    monkeypatch.setattr(covey, "now", virtual_now)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(BuggyWorld(seed, loss=0.05).run())


def test_a_flood_in_one_queue_does_not_delay_another():
    async def scenario():
        dispatcher = await Dispatcher.take_over(storage.Storage(World(0, loss=0), max_jobs=500), covey.now)
        running = asyncio.create_task(dispatcher.run())
        large = [Submission.pack(NewJob("large", str(number), bytes(200_000))) for number in range(100)]
        flood = asyncio.gather(dispatcher.put(large[:50]), *(dispatcher.put([job]) for job in large[50:]))
        await asyncio.sleep(0.001)
        await dispatcher.put([Submission.pack(NewJob("small", "a"))])
        assert await dispatcher.execute(lambda machine: machine.list_jobs("large", None, 0).total) < 15
        assert [admission for part in await flood for admission in part] == ["created"] * 100
        running.cancel()

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())


def test_the_end_of_the_hold_ends_an_idle_dispatcher():
    async def scenario():
        world = World(0)
        world.entries["/hold"] = {"key": "/hold", "value": {}, "mod_revision": 1}
        dispatcher = await Dispatcher.take_over(storage.Storage(world, max_jobs=4), covey.now)
        running = asyncio.create_task(dispatcher.run())
        assert await dispatcher.execute(lambda machine: machine.is_held)
        del world.entries["/hold"]
        with pytest.raises(covey.CompareFailed):
            await asyncio.wait_for(running, 1)

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())
