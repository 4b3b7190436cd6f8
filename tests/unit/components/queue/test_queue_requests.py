"""Which requests the dispatcher makes of the registry for a quick job, on the virtual clock."""

import asyncio

import covey
import pytest
from covey.components.interfaces.queue import JobDefaults, Outcome
from covey.components.queue.follower import JOB_PAUSE_SECONDS
from covey.components.queue.job_keys import FENCE_KEY, FENCE_VALUES, NEWEST_FORMAT
from support.queues.simulated import SimulatedRegistry, encode, run_virtually

COMMIT_SECONDS = 0.002


class Site(SimulatedRegistry):
    """A dispatcher whose idle worker has started a job under its offer, and a caller who waits for that job."""

    def __init__(self):
        super().__init__()
        self.requests = []

    def draw_latency(self, verb):
        if verb != "response":
            self.requests.append(verb)
        return COMMIT_SECONDS if verb == "txn" else 0.0

    async def start(self):
        self.dispatcher = await self.take_over()
        self.running = asyncio.create_task(self.dispatcher.run())
        await self._exchange(1, [])
        poll = asyncio.create_task(self.dispatcher.wait_for_job("q", 20, "worker"))
        await asyncio.sleep(0.1)
        self.requests.clear()
        self.add_job("q", "job")
        self.job = await poll
        self.waiting = asyncio.create_task(self.dispatcher.read_statuses("q", ["job"], 20))
        await asyncio.sleep(0.0001)

    def finish(self):
        return asyncio.create_task(self._exchange(2, [Outcome("job", self.job.claim, encode(7))]))

    async def _exchange(self, sequence, outcomes):
        report = {"queue": "q", "worker": "worker", "sequence": sequence, "outcomes": outcomes, "take": 1}
        await self.dispatcher.exchange(report | {"defaults": JobDefaults(starts_early=True)})


def test_a_quick_job_takes_one_transaction_and_one_watch_and_its_result_waits_for_the_commit():
    async def main():
        site = Site()
        await site.start()
        site.finish()
        await asyncio.sleep(COMMIT_SECONDS / 2)
        assert not site.waiting.done()
        (status,) = await site.waiting
        assert status.state == site.read_job("q", "job").state == "done"
        await asyncio.sleep(0.1)
        assert site.requests == ["txn", "watch"]

    run_virtually(main())


def test_a_result_is_not_revealed_if_its_commit_fails():
    async def main():
        site = Site()
        await site.start()
        site.write(FENCE_KEY, FENCE_VALUES[NEWEST_FORMAT])
        errors = await asyncio.gather(site.finish(), site.running, return_exceptions=True)
        assert isinstance(errors[1], covey.CompareFailed)
        with pytest.raises(covey.NoQuorum):
            await site.waiting

    run_virtually(main())


def test_a_put_just_before_the_dispatchers_own_write_is_not_skipped():
    async def main():
        site = Site()
        await site.start()
        site.add_job("q", "next")
        await site.finish()
        await asyncio.sleep(JOB_PAUSE_SECONDS)
        assert await site.dispatcher.wait_for("q", 0.001)

    run_virtually(main())
