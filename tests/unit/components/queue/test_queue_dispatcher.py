"""Which requests share a commit, and which need none. Each commit takes 2 ms of virtual time."""

import asyncio
from collections import Counter
from datetime import UTC, datetime
from functools import wraps

import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.interfaces.queue import LEASE_SECONDS, JobDefaults, NewJob, Outcome
from covey.plugins.builtin.queue.bursts import GAP_SECONDS, GATHER_SECONDS, MIN_PUTS
from covey.plugins.builtin.queue.dispatcher import WITHHELD_SECONDS, Dispatcher
from covey.plugins.builtin.queue.offers import MAX_AGE_SECONDS, OFFER_SECONDS
from covey.plugins.builtin.queue.records import LostClaim, Submission
from msgspec.structs import replace

COMMIT_SECONDS = 0.002


class Site:
    """One queue's dispatcher, and the storage for it."""

    format, is_held, number_bound = 2, False, 0

    def __init__(self):
        self.clock = asyncio.get_running_loop().time
        self.skew = 0.0
        self.stored = {}
        self.commits = 0
        self.sequences = Counter()
        self.running = None

    async def take_over(self):
        pass

    async def read_jobs(self):
        for item in self.stored.items():
            yield item

    async def read_subscriptions(self):
        for item in ():
            yield item

    async def read_notes(self, kind):
        return {}

    async def commit_notes(self, changes):
        pass

    async def commit(self, changes):
        await asyncio.sleep(COMMIT_SECONDS)
        self.stored |= changes
        self.commits += 1

    async def start(self):
        if self.running:
            self.running.cancel()
        self.dispatcher = await Dispatcher.take_over(
            self, lambda: datetime.fromtimestamp(self.clock() + self.skew, UTC)
        )
        self.running = asyncio.create_task(self.dispatcher.run())

    async def put(self, job_id):
        await self.dispatcher.put([Submission.pack(NewJob("q", str(job_id), attempts=1))])

    async def exchange(self, worker, take=1, outcomes=(), **options):
        self.sequences[worker] += 1
        report = {
            "queue": "q",
            "worker": worker,
            "sequence": self.sequences[worker],
            "outcomes": outcomes,
            "take": take,
        }
        return (await self.dispatcher.exchange(report | options)).jobs

    async def open_poll(self, worker, **options):
        assert not await self.exchange(worker, **options)
        poll = asyncio.create_task(self.dispatcher.wait_for("q", 20, worker))
        await asyncio.sleep(0.001)
        return poll

    async def time(self, awaitable):
        started_at = self.clock()
        await awaitable
        return self.clock() - started_at


def on_site(test):
    @wraps(test)
    def run(**parameters):
        async def main():
            site = Site()
            await site.start()
            await test(**parameters | {"site": site})

        with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
            runner.run(main())

    return run


@pytest.fixture
def site():
    """A placeholder. `on_site` makes the site, which needs a running loop."""


@pytest.mark.parametrize("defaults", [None, JobDefaults(timeout=9)])
@on_site
async def test_an_idle_worker_gets_a_job_with_the_commit_of_its_put(site, defaults):
    chosen = await site.open_poll("a", defaults=defaults)
    other = await site.open_poll("b")
    put = asyncio.create_task(site.put("job"))
    assert await chosen
    assert await site.time(site.exchange("a", defaults=defaults)) == pytest.approx(COMMIT_SECONDS)
    assert put.done()
    await asyncio.sleep(1)
    assert not other.done()
    record = site.stored["q", "job"]
    assert (record.state, record.worker, record.attempt) == ("running", "a", 1)


@pytest.mark.parametrize("difference", [None, "worker", "sequence", "defaults", "outcomes", "age", "lapse"])
@on_site
async def test_an_exchange_waits_for_a_commit_if_it_differs_from_the_offer(site, difference):
    await site.put("earlier")
    [earlier] = await site.exchange("a")
    await site.open_poll("a", running=[earlier])
    await site.put("job")
    await asyncio.sleep(1.5 * OFFER_SECONDS if difference == "lapse" else 0)
    site.skew = MAX_AGE_SECONDS if difference == "age" else 0
    options = {
        "worker": {"worker": "b", "running": []},
        "sequence": {"sequence": 99},
        "defaults": {"defaults": JobDefaults(timeout=9)},
        "outcomes": {"outcomes": [Outcome(earlier.id, earlier.claim)], "running": []},
    }.get(difference, {})
    exchange = site.exchange(**{"worker": "a", "running": [earlier]} | options)
    assert await site.time(exchange) == pytest.approx(COMMIT_SECONDS if difference else 0)


@on_site
async def test_an_offer_to_a_dead_worker_soon_lapses(site):
    await site.open_poll("dead")
    poll = await site.open_poll("alive")
    await site.put("job")
    assert await site.time(poll) == pytest.approx(OFFER_SECONDS)
    await asyncio.sleep(2 * COMMIT_SECONDS)
    assert site.stored["q", "job"].state == "ready"
    assert [job.attempt for job in await site.exchange("alive")] == [1]


@on_site
async def test_a_worker_without_a_free_slot_gets_no_offer(site):
    await site.open_poll("full", take=0)
    await site.open_poll("idle")
    await site.put("job")
    assert site.stored["q", "job"].worker == "idle"


@pytest.mark.parametrize(("is_taken", "expected"), [(False, ("ready", 0)), (True, ("failed", 1))])
@on_site
async def test_after_a_change_of_dispatcher_only_a_job_that_was_taken_uses_an_attempt(site, is_taken, expected):
    await site.open_poll("dying")
    await site.put("job")
    if is_taken:
        assert await site.exchange("dying")
        await asyncio.sleep(2 * OFFER_SECONDS)
    assert site.stored["q", "job"].state == "running"
    await site.start()
    await asyncio.sleep(LEASE_SECONDS + 1)
    record = site.stored["q", "job"]
    assert (record.state, record.attempt) == expected


@pytest.mark.parametrize(("take", "extra_commits"), [(4, MIN_PUTS), (100, 20)])
@on_site
async def test_exchanges_share_the_commits_of_a_burst(site, take, extra_commits):
    waits = []

    async def work():
        jobs = []
        while True:
            jobs = await site.exchange("a", take, [Outcome(job.id, job.claim) for job in jobs])
            waits.extend(site.clock() - site.stored["q", job.id].created for job in jobs)
            await asyncio.sleep(0.0015)

    working = asyncio.create_task(work())
    for number in range(100):
        await site.put(number)
        await asyncio.sleep(0.001)
    assert site.commits <= 100 + extra_commits
    await asyncio.sleep(GAP_SECONDS + COMMIT_SECONDS)
    assert len(waits) == 100
    assert max(waits) < 2 * GATHER_SECONDS
    working.cancel()


@on_site
async def test_a_caller_who_waits_for_a_result_ends_the_burst(site):
    for number in range(MIN_PUTS):
        await site.put(number)
    result = asyncio.create_task(site.dispatcher.wait_for(("q", "0"), 1))
    assert await site.time(site.exchange("a", take=100)) == pytest.approx(COMMIT_SECONDS)
    result.cancel()


@on_site
async def test_a_worker_whose_jobs_are_withheld_is_slowed_down(site):
    await site.put("suspect")
    lost = LostClaim("dead", 1, 1)
    site.stored["q", "suspect"] = replace(site.stored["q", "suspect"], lost_claims=(lost, lost))
    await site.start()
    running = await site.exchange("a", take=2)
    await site.put("healthy")
    assert await site.time(site.exchange("a", running=running)) > WITHHELD_SECONDS
