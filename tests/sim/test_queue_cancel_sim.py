"""Cancelled jobs and the puts that take their ids, under rival dispatchers and lost transactions."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import count

import covey
import pytest
from covey.components.interfaces.queue import Claim, HeldClaim, JobProgress, NewEvent, Outcome
from covey.components.queue import storage
from covey.components.queue.dispatcher import Dispatcher
from covey.components.queue.expiry import KEEP_SECONDS
from covey.components.queue.job_keys import BASE_FORMAT, CANCELLED_PREFIX, FENCE_KEY, FENCE_VALUES, JOBS_PREFIX
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication
from covey.components.records.registry_keys import QUOTA_KEY
from support.queues.simulated import SimulatedRegistry, as_received, run_virtually
from support.seeds import random_seeds

KEY = "q", "a"
ROUNDS = 5


class World(SimulatedRegistry):
    def __init__(self, seed=0, loss=0.0):
        super().__init__(seed, loss)
        self._dispatchers = {}
        self._sequence = count(1)

    def draw_latency(self, verb):
        """A watch is sometimes slow, so that a dispatcher acts on a cancelled job whose id a put has taken."""
        return super().draw_latency(verb) + (self.random.choice([0, 0.4]) if verb == "watch" else 0)

    async def _dispatch(self, node):
        while True:
            with suppress(covey.CoveyError):
                self._dispatchers[node] = await self.take_over()
                await self._dispatchers[node].run()
            await asyncio.sleep(self.random.uniform(0, 3))

    @asynccontextmanager
    async def dispatching(self, nodes=1):
        rivals = [asyncio.create_task(self._dispatch(node)) for node in range(nodes)]
        async with asyncio.timeout(3000):
            yield
        for rival in rivals:
            rival.cancel()
        await asyncio.wait(rivals)

    async def send(self, method, *arguments):
        """Repeat a call of a dispatcher until one has answered it."""
        while True:
            await asyncio.sleep(self.random.uniform(0, 0.1))
            if dispatcher := self._dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum):
                    return await method(dispatcher, *arguments)

    async def exchange(self, queue="q", worker="w", **report):
        def call(dispatcher):
            defaults = {"queue": queue, "worker": worker, "sequence": next(self._sequence), "outcomes": (), "take": 0}
            return dispatcher.exchange(defaults | report)

        return as_received(await self.send(call))

    async def read_state(self, key):
        (status,) = await self.send(Dispatcher.read_statuses, key[0], [key[1]], 0)
        return status.state

    async def reuse_id(self, key):
        """Put and cancel a job several times. The cancelled one is sometimes removed, or is about to expire."""
        for _ in range(ROUNDS):
            assert self.add_job(*key, "cancelled")
            assert await self.read_state(key) == "ready"
            with suppress(covey.JobNotFound):  # The job may expire before a repetition of the call.
                await self.send(Dispatcher.cancel, key)
            assert await self.read_state(key) in ("cancelled", None)
            if self.random.random() < 0.3:
                with suppress(covey.JobNotFound):
                    await self.send(Dispatcher.query, lambda machine: machine.remove(*key, None), ("remove", key[0]))
            self.skew += self.random.choice([0, KEEP_SECONDS])
        assert self.add_job(*key, key[1])


@pytest.mark.parametrize("seed", random_seeds(6))
@pytest.mark.slow
def test_a_put_with_the_id_of_a_cancelled_job_is_never_lost(seed):
    async def scenario():
        world = World(seed, loss=0.1)
        ids = list("abcd")
        async with world.dispatching(nodes=2):
            await asyncio.gather(*(world.reuse_id(("q", job_id)) for job_id in ids))
        world.loss = 0
        async with world.dispatching():
            jobs = (await world.exchange(take=9)).jobs
            assert sorted(job.body for job in jobs) == ids
            await world.exchange(outcomes=[Outcome(job.id, job.claim) for job in jobs])
        assert not world.list_keys(CANCELLED_PREFIX)

    run_virtually(scenario())


def test_a_cancelled_job_leaves_the_share_of_jobs_and_outlasts_its_dispatcher_until_it_expires():
    async def scenario():
        world = World()
        world.add_job(*KEY, "body")
        async with world.dispatching():
            assert [await world.send(Dispatcher.cancel, KEY) for _ in range(2)] == [True, False]
        async with world.dispatching():
            stats = await world.send(Dispatcher.stats)
            assert [(queue.ready, queue.done, queue.cancelled) for queue in stats.queues] == [(0, 0, 1)]
            assert stats.bytes == 0 < stats.result_bytes
            assert not (await world.exchange(take=1)).jobs
            with pytest.raises(covey.JobNotFound, match="was cancelled") as caught:
                await world.send(Dispatcher.describe, KEY, 9)
            assert caught.value.code == covey.JobNotFound.code  # A client of 0.10.0 knows this code.
            world.skew = KEEP_SECONDS
            await asyncio.sleep(3)
            assert (await world.send(Dispatcher.stats)).result_bytes == 0
        assert not world.list_keys(CANCELLED_PREFIX)

    run_virtually(scenario())


def test_progress_is_not_written_and_only_the_holder_reports_it_also_after_a_cancellation():
    async def scenario():
        async def report(message, worker="w"):
            held = HeldClaim(job.id, job.claim, progress=JobProgress(message, 0.5))
            response = await world.exchange(worker=worker, running=[held])
            return (await world.send(Dispatcher.summarize, KEY)).progress.message, response.cancelled

        world = World()
        world.add_job(*KEY)
        async with world.dispatching():
            (job,) = (await world.exchange(take=1)).jobs
            commits = world.commits
            assert await report("half") == await report("foreign", "other") == ("half", [])
            assert world.commits == commits
            await world.send(Dispatcher.cancel, KEY)
            assert await report("foreign", "other") == ("half", [])
            assert await report("stopped") == ("stopped", [Claim(job.id, job.claim)])
            await world.exchange(outcomes=[Outcome(job.id, job.claim)])
            assert await world.read_state(KEY) == "cancelled"

    run_virtually(scenario())


def test_an_event_whose_job_was_cancelled_can_be_published_again():
    async def scenario():
        world = World()
        event = Publication.pack(NewEvent("order.placed", "1"))
        async with world.dispatching():
            await world.send(Dispatcher.execute, lambda machine: QueueMachine.subscribe(machine, "q", "*"))
            await world.send(Dispatcher.publish, [event])
            await world.send(Dispatcher.cancel, ("q", event.job_id))
            (delivery,) = await world.send(Dispatcher.publish, [event])
        assert delivery.published.created
        assert (len(world.list_keys(JOBS_PREFIX)), world.list_keys(CANCELLED_PREFIX)) == (1, [])

    run_virtually(scenario())


def test_cancelled_jobs_take_no_more_than_the_share_of_results():
    async def scenario():
        world = World()
        world.write(QUOTA_KEY, 2**16)
        async with world.dispatching():
            for number in range(120):
                assert world.add_job("q", str(number))
                assert await world.send(Dispatcher.cancel, ("q", str(number)))
            stats = await world.send(Dispatcher.stats)
        assert 0 < stats.queues[0].cancelled < 120
        assert stats.result_bytes < 1.1 * stats.result_limit_bytes

    run_virtually(scenario())


def test_a_cancelled_job_is_removed_while_a_node_has_an_older_release(monkeypatch):
    async def refuse(bus, subject):
        raise covey.Refused("n2 runs an older release")

    async def scenario():
        world = World()
        world.write(FENCE_KEY, FENCE_VALUES[BASE_FORMAT])
        world.add_job(*KEY)
        async with world.dispatching():
            assert await world.send(Dispatcher.cancel, KEY)
            assert await world.read_state(KEY) is None
        assert not world.list_keys(CANCELLED_PREFIX)

    monkeypatch.setattr(storage, "require_upgraded_nodes", refuse)
    run_virtually(scenario())
