"""Two rival dispatchers on a simulated registry, with requests that are lost, late, or applied without a response."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import count

import covey
import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.interfaces.queue import NewJob, Outcome
from covey.plugins.builtin.queue import storage
from covey.plugins.builtin.queue.dispatcher import Dispatcher
from covey.plugins.builtin.queue.records import Submission

JOBS = [f"job/%2F{number}" for number in range(30)]


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.revision = 1
        self.entries = {storage.FENCE_KEY: {"key": storage.FENCE_KEY, "value": storage.FENCE_VALUE, "mod_revision": 1}}
        self.registry = covey.Registry(self)
        self.dispatchers = {}
        self.runs = Counter()
        self.completed = set()

    async def call(self, service, verb, timeout=None, request_id="", **arguments):
        await asyncio.sleep(self.random.uniform(0, 0.01))
        if verb == "txn" and self.random.random() < 0.15:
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
                self.dispatchers[node] = await Dispatcher.take_over(storage.Storage(self, max_jobs=4))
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


def test_the_end_of_the_hold_ends_an_idle_dispatcher():
    async def scenario():
        world = World(0)
        world.entries["/hold"] = {"key": "/hold", "value": {}, "mod_revision": 1}
        dispatcher = await Dispatcher.take_over(storage.Storage(world, max_jobs=4))
        running = asyncio.create_task(dispatcher.run())
        assert await dispatcher.execute(lambda machine: machine.is_held)
        del world.entries["/hold"]
        with pytest.raises(covey.CompareFailed):
            await asyncio.wait_for(running, 1)

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())
