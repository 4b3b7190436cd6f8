"""Jobs with keys, under crashes of workers and dispatchers, retries, priorities, delays and lost transactions."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

import covey
import pytest
from covey.components.interfaces.queue import Assignment, JobDefaults, JobError, NewEvent, Outcome
from covey.components.queue import loading, storage, turns
from covey.components.queue.dispatcher import Dispatcher
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication
from msgspec.structs import replace
from support.queues.simulated import SimulatedRegistry, run_virtually
from support.seeds import random_seeds

pytestmark = pytest.mark.slow

KEYS = ("a", "b", "c", "")
"""The last stands for the jobs without one, which may start under an offer."""
PUTS_PER_KEY = 10
ERROR = JobError("test", "it failed")


@dataclass
class Put:
    id: str
    replaces: bool = False
    has_ended: bool = False
    """Whether a handler has returned a result or a final error. Its worker may die before it has reported that."""


@dataclass
class Key:
    """What the clients have seen of one key."""

    puts: list[Put] = field(default_factory=list)
    last_started: int = -1
    is_running: bool = False


class World(SimulatedRegistry):
    """Workers are never late, so no handlers may overlap. One that dies takes its handlers with it."""

    def __init__(self, seed):
        super().__init__(seed, loss=0.05)
        self.keys = defaultdict(Key)
        self.places = {}
        self._dispatchers = {}

    async def dispatch(self, node):
        while True:
            with suppress(covey.CoveyError, TimeoutError):
                self._dispatchers[node] = await self.take_over(max_operations=5)
                lifetime = self.random.uniform(0, 3) if self.loss else None
                await asyncio.wait_for(self._dispatchers[node].run(), lifetime)
            await asyncio.sleep(self.random.uniform(0, 2))

    async def send(self, call):
        """Repeat a call of a dispatcher until a response arrives."""
        while True:
            await asyncio.sleep(self.random.uniform(0, 0.05))
            if dispatcher := self._dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum):
                    result = await call(dispatcher)
                    if self.random.random() >= self.loss:
                        return result

    async def produce(self, key):
        for number in range(PUTS_PER_KEY):
            await asyncio.sleep(self.random.choice([0, 0, 0.02, 2]))
            job_id = f"{key}{number}"
            if key and self.random.random() < 0.25:
                event = Publication.pack(NewEvent("topic", job_id, key=key))
                self.note(key, Put(event.job_id))
                await self.send(lambda dispatcher: dispatcher.publish([event]))  # noqa: B023
                continue
            replaces = bool(key) and self.random.random() < 0.2
            self.note(key, Put(job_id, replaces))
            options = {"key": key, "replace": replaces} if key else {}
            delay = self.random.choice([0, 0, 0, 1.5])
            self.add_job("q", job_id, priority=self.random.randrange(10), delay=delay, attempts=99, **options)

    def note(self, key, put):
        self.places[put.id] = key, len(self.keys[key].puts)
        self.keys[key].puts.append(put)

    def start(self, job_id, known_puts):
        """Check that it is a job's turn. `known_puts` had returned when its worker asked for it."""
        name, place = self.places[job_id]
        key = self.keys[name]
        if not name:
            return
        assert not key.is_running, f"{job_id} overlaps another job"
        assert place >= key.last_started, f"{job_id} starts after a later job"
        last_replacing = max((each for each, put in enumerate(key.puts) if put.replaces), default=0)
        assert all(put.has_ended for put in key.puts[last_replacing:place]), f"{job_id} overtakes a job"
        assert not any(put.replaces for put in key.puts[place + 1 : known_puts[name]]), f"{job_id} was replaced"
        key.is_running = True
        key.last_started = place

    def end(self, job):
        name, place = self.places[job.id]
        self.keys[name].is_running = False
        draw = self.random.random()
        if draw < 0.3:
            delay = self.random.choice([0, 0.5])
            return Outcome(job.id, job.claim, error=ERROR, retry_after=delay, uses_attempt=draw < 0.2)
        self.keys[name].puts[place].has_ended = True
        return Outcome(job.id, job.claim, error=ERROR if draw < 0.4 else None, final=True)

    async def work(self, name):
        for number in count():
            await self.work_until_killed(f"{name}{number}")

    async def work_until_killed(self, name):
        defaults = JobDefaults(attempts=99, starts_early=True, takes_encoded_body=True)
        report = {"queue": "q", "worker": name, "sequence": 0, "outcomes": [], "take": 3, "defaults": defaults}
        known_puts = {}

        def exchange(dispatcher):
            known_puts.update({name: len(self.keys[name].puts) for name in KEYS})
            report["sequence"] += 1
            return dispatcher.exchange(dict(report))

        while True:
            jobs = (await self.send(exchange)).jobs
            if not jobs:
                offered = await self.send(lambda dispatcher: dispatcher.wait_for_job("q", 1, name))
                is_mine = isinstance(offered, Assignment) and offered.claim == report["sequence"] + 1
                jobs = [offered] if is_mine else []
            for job in jobs:
                self.start(job.id, known_puts)
            await asyncio.sleep(self.random.choice([0, 0.3]))
            report["outcomes"] = [self.end(job) for job in jobs]
            if jobs and self.random.random() < self.loss:
                return

    async def run(self):
        async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
            rival = tasks.create_task(self.dispatch(1))
            background = [tasks.create_task(each) for each in (self.dispatch(0), *map(self.work, "vw"))]
            await self.send(lambda dispatcher: dispatcher.execute(lambda machine: machine.subscribe("q", "topic")))
            await asyncio.gather(*map(self.produce, KEYS))
            await asyncio.sleep(3)
            rival.cancel()  # Leases start again with each dispatcher, and those of the dead must have time to expire.
            self.loss = 0
            while await self.is_busy():  # noqa: ASYNC110
                await asyncio.sleep(2)
            jobs = await self.send(lambda dispatcher: dispatcher.query(list_cancelled, ("jobs", "q")))
            for task in background:
                task.cancel()
        self.check_ends({job.id for job in jobs})

    async def is_busy(self):
        (queue,) = (await self.send(Dispatcher.stats)).queues
        return queue.ready or queue.delayed or queue.running

    def check_ends(self, cancelled_ids):
        for key in self.keys.values():
            for place, put in enumerate(key.puts):
                if put.id in cancelled_ids:
                    assert any(later.replaces for later in key.puts[place + 1 :]), f"{put.id} was not replaced"
                else:
                    assert put.has_ended, f"{put.id} is lost"


def list_cancelled(machine):
    return machine.list_jobs("q", "cancelled", 100).jobs


@pytest.mark.parametrize("seed", random_seeds(4))
def test_the_jobs_of_a_key_run_one_at_a_time_in_order_and_the_last_version_runs(seed, monkeypatch):
    monkeypatch.setattr(storage, "PAGE_SIZE", 4)
    run_virtually(World(seed).run())


def ignore_running_jobs(monkeypatch):
    def pass_turn(self, key):
        group = self._groups[key]
        oldest = next(iter(group.waiting.first(1)), None)
        self._set_startable(group, oldest if oldest in self._ready_ranks else None)

    monkeypatch.setattr(turns.Turns, "_pass_turn", pass_turn)


def ignore_delayed_jobs(monkeypatch):
    add = turns.Turns.add
    monkeypatch.setattr(turns.Turns, "add", lambda self, job_id, job: job.state == "delayed" or add(self, job_id, job))


def forget_replace_in_a_takeover(monkeypatch):
    add = loading.Loader._add

    def add_without_replace(self, key, job):
        is_new = self._table.queues[key[0]].is_listed
        add(self, key, replace(job, spec=replace(job.spec, replaces=job.spec.replaces and is_new)))

    monkeypatch.setattr(loading.Loader, "_add", add_without_replace)


def number_events_first(monkeypatch):
    add = QueueMachine._add_to_queues

    def add_first(self, *arguments):
        self.table.last_number = 0
        add(self, *arguments)

    monkeypatch.setattr(QueueMachine, "_add_to_queues", add_first)


@pytest.mark.parametrize(
    "plant", [ignore_running_jobs, ignore_delayed_jobs, forget_replace_in_a_takeover, number_events_first]
)
def test_the_simulation_catches_a_mutant(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="overlaps|later job|overtakes|replaced")):
        for seed in range(20):
            run_virtually(World(seed).run())
