"""What the dispatcher stores, and when. Each commit takes 2 ms of virtual time, and a read takes none."""

import asyncio
import tracemalloc
from collections import Counter
from functools import partial, wraps
from itertools import batched
from unittest.mock import Mock

import covey
import msgspec
import pytest
from covey.components.client.queues.bodies import MAX_BODY_BYTES, compress
from covey.components.interfaces.queue import LEASE_SECONDS, Claim, Exchanged, JobDefaults, JobError, NewEvent, Outcome
from covey.components.queue import bodies, job_data, offers, storage
from covey.components.queue.dispatcher import CONFIRMED_SECONDS, WITHHELD_SECONDS
from covey.components.queue.expiry import KEEP_SECONDS
from covey.components.queue.job_keys import (
    BODIES_PREFIX,
    DONE_PREFIX,
    JOBS_PREFIX,
    PLAIN_EVENT_SUFFIX,
    STATES_PREFIX,
    format_key,
)
from covey.components.queue.jobs import LostClaim
from covey.components.queue.polls import HEAD_START_SECONDS
from covey.components.queue.records import Publication, encode_state
from covey.components.queue.stored_job import StoredJob
from covey.components.queue.transactions import Changes
from covey.components.records.registry_keys import QUOTA_KEY
from msgspec.structs import replace
from support.queues.simulated import SimulatedRegistry, as_received, encode, run_virtually

COMMIT_SECONDS = 0.002
MOMENT_SECONDS = 0.0001
EARLY = JobDefaults(timeout=99, starts_early=True)


class Site(SimulatedRegistry):
    """A dispatcher, and the workers of its queue `q`."""

    def __init__(self):
        super().__init__()
        self.clock = asyncio.get_running_loop().time
        self.sequences = Counter()
        self.running = None
        self.read_seconds = 0.0
        self.prefixes_read = 0
        self.keys_read = 0

    def _ls(self, **arguments):
        listing = super()._ls(**arguments)
        self.prefixes_read += 1 if isinstance(arguments["prefix"], str) else len(arguments["prefix"])
        self.keys_read += len(listing.items)
        return listing

    def draw_latency(self, verb):
        return {"txn": COMMIT_SECONDS, "ls": self.read_seconds}.get(verb, 0.0)

    async def start(self):
        """Start a dispatcher. The earlier one crashes."""
        if self.running:
            self.running.cancel()
        self.dispatcher = await self.take_over(max_operations=500)
        self.running = asyncio.create_task(self.dispatcher.run())

    async def put(self, job_id, body=None, **options):
        self.add_job("q", str(job_id), body, **options)
        await asyncio.sleep(MOMENT_SECONDS)

    async def exchange(self, worker, take=1, outcomes=(), queue="q", **options):
        self.sequences[worker] += 1
        report = {"queue": queue, "worker": worker, "sequence": self.sequences[worker], "outcomes": outcomes}
        return as_received(await self.dispatcher.exchange(report | {"take": take} | options)).jobs

    async def finish(self, count=1000, queue="q", result=None):
        jobs = await self.exchange("finisher", count, queue=queue)
        await self.exchange(
            "finisher",
            0,
            [Outcome(job.id, job.claim, encode(result)) for job in jobs],
            queue,
        )
        return jobs

    async def open_poll(self, worker, **options):
        assert not await self.exchange(worker, **{"defaults": EARLY} | options)
        poll = asyncio.create_task(self.dispatcher.wait_for_job("q", 20, worker))
        await asyncio.sleep(0.001)
        return poll

    async def time(self, awaitable):
        started_at = self.clock()
        await awaitable
        return self.clock() - started_at

    def status(self, job_id="job"):
        record = self.read_job("q", job_id)
        return record.state, record.history.attempt


def on_site(test):
    @wraps(test)
    def run(**parameters):
        async def main():
            site = Site()
            await site.start()
            await test(**parameters | {"site": site})
            assert not site.running.done()

        run_virtually(main())

    return run


@pytest.fixture
def site():
    """A placeholder. `on_site` makes the site, which needs a running loop."""


# --- offers ---


@on_site
async def test_an_idle_workers_poll_brings_a_job_before_its_claim_is_stored(site):
    chosen = await site.open_poll("a")
    other = await site.open_poll("b")
    await site.put("job", 7)
    job = as_received(Exchanged([chosen.result()], [])).jobs[0]
    assert (job.body, job.claim, job.timeout, site.status()) == (7, 2, 99, ("ready", 0))
    confirming = asyncio.ensure_future(site.exchange("a", running=[job], defaults=EARLY))
    assert (await site.time(confirming), confirming.result()) == (0, [job])
    await asyncio.sleep(1)
    assert not other.done()
    assert site.status() == ("running", 1)


@pytest.mark.parametrize("difference", [None, "old worker", "last attempt", "size", "age", "fence"])
@on_site
async def test_a_claim_is_stored_first_unless_the_offer_covers_it(site, monkeypatch, difference):
    poll = await site.open_poll("a", **{"defaults": None} if difference == "old worker" else {})
    await asyncio.sleep(CONFIRMED_SECONDS if difference == "fence" else 0)
    site.add_job("q", "job", bytes(10**5 if difference == "size" else 1), attempts=1 + (difference != "last attempt"))
    if difference == "age":
        monkeypatch.setattr(offers, "MAX_AGE_SECONDS", 0)
    assert (await poll is True) == bool(difference)
    assert await site.time(site.exchange("a")) == pytest.approx(COMMIT_SECONDS)
    assert site.status() == ("running", 1)


@on_site
async def test_a_job_that_needs_a_stored_claim_waits_only_briefly_for_a_dead_worker(site):
    await site.open_poll("dead")
    poll = await site.open_poll("alive")
    await site.put("job", attempts=1)
    assert await site.time(poll) == pytest.approx(HEAD_START_SECONDS - MOMENT_SECONDS)


@pytest.mark.parametrize("has_job", [True, False])
@on_site
async def test_after_a_crash_the_worker_with_the_offer_says_whether_it_has_the_job(site, has_job):
    poll = await site.open_poll("a")
    await site.put("job")
    await site.start()
    assert not await site.exchange("b")
    assert await site.dispatcher.wait_for_job("q", 20, "a") is True
    await site.exchange("a", take=0, running=[poll.result()] if has_job else [])
    await asyncio.sleep(1)
    assert site.status() == (("running", 1) if has_job else ("ready", 0))


@pytest.mark.parametrize("has_crashed", [True, False])
@on_site
async def test_a_dead_workers_open_poll_uses_no_attempt(site, has_crashed):
    await site.open_poll("dead")
    await site.put("job")
    if has_crashed:
        await site.start()
    await asyncio.sleep(LEASE_SECONDS + 1)
    assert site.status() == ("ready", 0)


@on_site
async def test_an_offer_does_not_cover_a_job_whose_only_attempt_is_the_workers_default(site):
    poll = await site.open_poll("a", defaults=replace(EARLY, attempts=1))
    await site.put("job")
    assert await poll is True


@on_site
async def test_an_offer_does_not_cover_a_retried_job(site):
    await site.put("job")
    (job,) = await site.exchange("a", defaults=EARLY)
    await site.exchange("a", outcomes=[Outcome(job.id, job.claim, error=JobError("test", ""))], defaults=EARLY)
    assert await site.dispatcher.wait_for_job("q", 20, "a") is True


@on_site
async def test_an_invalid_body_under_an_offer_fails_its_job(site):
    poll = await site.open_poll("a")
    await site.put("job", compressed_body=b"\x09\0\0\0junk")
    assert await poll is True
    assert not await site.exchange("a", defaults=EARLY)
    assert site.status() == ("failed", 1)


@on_site
async def test_no_job_starts_under_an_offer_during_the_hold(site):
    await site.open_poll("a")
    site.running.cancel()
    site.write(storage.HOLD_KEY, {})
    await site.start()
    poll = await site.open_poll("a")
    await site.put("job")
    assert await poll is False


@on_site
async def test_the_former_owners_offer_covers_no_job(site):
    poll = await site.open_poll("a", defaults=replace(EARLY, owner="shop"))
    await site.dispatcher.execute(lambda machine: machine.forget())
    await site.exchange("b", take=0, defaults=JobDefaults(owner="blog"))
    await site.put("job")
    assert await poll is True


@on_site
async def test_a_single_job_wakes_one_worker_whose_claim_is_stored_first(site):
    first = await site.open_poll("a", defaults=None)
    other = await site.open_poll("b", defaults=None)
    await site.put("job")
    assert first.result() is True
    assert await site.time(site.exchange("a")) == pytest.approx(COMMIT_SECONDS)
    assert site.status() == ("running", 1)
    await asyncio.sleep(1)
    assert not other.done()


async def inherit_offer(site, **options):
    """Start a dispatcher after one that has left an offer to the worker `old`, and two new jobs."""
    site.running.cancel()
    await site.dispatcher._storage.commit(Changes(notes={("offers", "q"): "3 old"}))
    site.sequences["old"] = 7
    site.add_job("q", "job", **options)
    site.add_job("q", "next")
    await site.start()
    assert [job.id for job in await site.exchange("other", take=9)] == ["next"]
    assert not site.list_keys("/queues/offers/")


@pytest.mark.parametrize("has_job", [True, False])
@on_site
async def test_the_worker_with_an_inherited_offer_says_whether_it_has_the_job(site, has_job):
    await inherit_offer(site)
    await site.start()
    await site.exchange("old", take=0, running=[Claim("job", 8)] if has_job else [], defaults=JobDefaults(timeout=99))
    job = await site.dispatcher.describe(("q", "job"), 0)
    assert (job.state, job.attempt, job.timeout) == (("running", 1, 99) if has_job else ("ready", 0, None))


@pytest.mark.parametrize("attempts", [1, 2])
@on_site
async def test_an_inherited_offer_to_a_dead_worker_uses_no_attempt(site, attempts):
    await inherit_offer(site, attempts=attempts)
    await asyncio.sleep(LEASE_SECONDS + 1)
    assert site.status() == ("ready", 0)


@on_site
async def test_no_job_starts_after_a_pause_is_acknowledged_even_under_a_new_dispatcher(site):
    await site.open_poll("a")
    assert await site.dispatcher.execute(lambda machine: machine.pause("q", True))
    await site.put("job")
    assert not await site.exchange("a")
    await site.start()
    assert not await site.exchange("a")
    poll = asyncio.create_task(site.dispatcher.wait_for("q", 20))
    await site.dispatcher.execute(lambda machine: machine.pause("q", False))
    assert await site.time(poll) < MOMENT_SECONDS
    assert await site.exchange("a")


# --- following the puts ---


@on_site
async def test_the_jobs_of_a_burst_share_commits(site):
    waits = []

    async def work():
        jobs = []
        while True:
            jobs = await site.exchange("a", 100, [Outcome(job.id, job.claim) for job in jobs])
            waits.extend(site.clock() - job.body for job in jobs)
            if not jobs:
                await site.dispatcher.wait_for("q", 20)

    working = asyncio.create_task(work())
    for number in range(200):
        await site.put(number, site.clock())
        await asyncio.sleep(0.0005)
    await asyncio.sleep(0.1)
    assert site.commits < 50
    assert len(waits) == 200
    assert max(waits) < 0.03
    working.cancel()


@on_site
async def test_jobs_that_each_wait_for_the_previous_one_are_hardly_delayed(site):
    async def run_chain():
        for number in range(100):
            await site.put(number)
            await site.dispatcher.wait_for("q", 20)
            await site.finish(count=1)

    assert await site.time(run_chain()) < 100 * 3 * COMMIT_SECONDS


@on_site
async def test_jobs_run_by_priority_and_then_in_the_order_of_their_writes(site):
    for job_id, priority in (("d", 0), ("c", 1), ("b", 1), ("a", 0), ("z", 9)):
        await site.put(job_id, priority=priority)
    await site.start()
    await site.put("0")
    assert [job.id for job in await site.exchange("a", take=9)] == list("zcbda0")


@on_site
async def test_an_exchange_on_a_backlog_reads_nothing_unless_somebody_else_has_written(site):
    for job_id in "abc":
        await site.put(job_id)
    (job,) = await site.exchange("w")
    reads = site.prefixes_read
    (job,) = await site.exchange("w", outcomes=[Outcome(job.id, job.claim)])
    assert (job.id, site.prefixes_read) == ("b", reads)


@on_site
async def test_a_put_that_the_dispatcher_has_not_seen_goes_ahead_of_a_backlog(site):
    for job_id in "abc":
        await site.put(job_id, attempts=1)
    await asyncio.sleep(1)
    for job_id in "def":  # The follower pauses during a burst.
        site.add_job("q", job_id)
    await asyncio.sleep(MOMENT_SECONDS)
    site.add_job("q", "urgent", priority=9)
    assert [(job.id, job.attempt) for job in await site.exchange("w", take=2)] == [("urgent", 1), ("a", 1)]
    assert [site.status(job_id) for job_id in ("urgent", "a", "b")] == [("running", 1), ("running", 1), ("ready", 0)]


@on_site
async def test_a_delay_counts_by_the_dispatchers_time_and_outlasts_it(site):
    site.skew = -1000  # The clock of the caller's node.
    site.add_job("q", "job", delay=60)
    site.skew = 0
    await asyncio.sleep(30)
    await site.start()
    await asyncio.sleep(29)
    assert not await site.exchange("a")
    await asyncio.sleep(2)
    assert await site.exchange("a")


def stored(body):
    return msgspec.to_builtins(StoredJob(body))


@pytest.mark.parametrize(
    "value",
    [
        7,
        {"body": 7},
        stored((MAX_BODY_BYTES + 1).to_bytes(4, "little") + b"junk"),
        stored(compress(b"\x01")) | {"attempts": 0},
    ],
)
@on_site
async def test_a_malformed_key_becomes_a_failed_job(site, value):
    site.write(format_key(("q", "job")), value)
    await site.put("healthy")
    assert [job.id for job in await site.exchange("a", take=9)] == ["healthy"]
    for _ in range(2):
        job = await site.dispatcher.describe(("q", "job"), 0)
        assert (job.state, job.error.code) == ("failed", covey.Malformed.code)
        await site.start()
    await site.dispatcher.query(lambda machine: machine.remove("q", "job", None), ("remove", "q"))
    assert site.read_job("q", "job") is None


@on_site
async def test_a_small_queue_is_served_while_a_large_one_is_listed(site):
    for number in range(5 * storage.PAGE_SIZE):
        site.add_job("large", str(number))
    await site.put("job")
    site.read_seconds = 0.1
    await site.start()
    assert await site.exchange("a")
    assert not site.dispatcher._table.queues["large"].is_listed
    assert [queue.ready for queue in (await site.dispatcher.stats()).queues] == [5 * storage.PAGE_SIZE, 0]


# --- what is stored ---


@on_site
async def test_a_body_is_written_once_and_read_again_if_it_is_not_kept(site):
    bodies_of_jobs = {str(number): bytes([number]) * (bodies.MAX_CACHED_BYTES // 4 - 1000) for number in range(6)}
    for job_id, body in bodies_of_jobs.items():
        await site.put(job_id, body)
    revision = site.store.mod_revision(format_key(("q", "0")))
    [job] = await site.exchange("a")
    await site.exchange("a", 0, [Outcome(job.id, job.claim, error=JobError("test", "later"), retry_after=0)])
    assert site.store.mod_revision(format_key(("q", "0"))) == revision
    assert len(site.store.get(format_key(("q", "0"), STATES_PREFIX)).value) < 300
    assert not any(record.data for record in site.dispatcher._table.jobs.values())
    assert {job.id: job.body for _ in range(6) for job in await site.finish()} == bodies_of_jobs


@on_site
async def test_a_done_job_keeps_its_id_and_result_only_in_the_registry_until_it_expires(site):
    await site.put("job")
    await site.finish(result=7)
    assert not site.dispatcher._table.jobs
    assert not site.list_keys(JOBS_PREFIX) + site.list_keys(STATES_PREFIX)
    await site.start()
    assert not site.add_job("q", "job")
    assert as_received(await site.dispatcher.describe(("q", "job"), 0)).result == 7
    site.skew = KEEP_SECONDS
    await asyncio.sleep(5)
    assert not site.list_keys(DONE_PREFIX)
    assert site.add_job("q", "job")


@on_site
async def test_a_put_with_the_id_of_a_plain_events_job_is_an_ordinary_job(site):
    site.write(QUOTA_KEY, 2**20)
    ids = [f"{number}{PLAIN_EVENT_SUFFIX}" for number in range(200)]
    for job_id in ids:  # They exceed the share of plain events.
        await site.put(job_id, site.random.randbytes(1000))
    await site.finish(count=1, result=7)
    assert not site.add_job("q", ids[0])
    assert as_received(await site.dispatcher.describe(("q", ids[0]), 0)).result == 7


@on_site
async def test_an_events_body_is_stored_once_and_for_as_long_as_any_of_its_jobs(site):
    for queue in "qr":
        await site.dispatcher.execute(lambda machine, queue=queue: machine.subscribe(queue, "t"))
    body = site.random.randbytes(100_000)
    event = Publication.pack(NewEvent("t", "1", msgspec.Raw(msgspec.msgpack.encode(body))))
    await site.dispatcher.publish([event])
    assert site.store.queue_bytes < 1.5 * len(body)
    for queue in "qr":
        await site.start()
        assert len(site.list_keys(BODIES_PREFIX)) == 1
        assert [job.body for job in await site.finish(queue=queue)] == [body]
    await asyncio.sleep(1)
    assert not site.list_keys(BODIES_PREFIX)
    assert not (await site.dispatcher.publish([event]))[0].published.created


def fill(site, queue, cause=""):
    """Add jobs until the queue is full, and return how many."""
    for number in range(10_000):
        try:
            site.add_job(queue, f"{cause}{number}", site.random.randbytes(1000), cause)
        except covey.QueueFull:
            return number
    pytest.fail("the queue has no limit")


@on_site
async def test_a_full_queue_leaves_room_for_other_queues_follow_ups_results_and_keys(site):
    site.write(QUOTA_KEY, 2**20)
    assert fill(site, "q") > 250
    assert not site.add_job("q", "0")
    assert fill(site, "other") > 10
    assert fill(site, "q", cause="job:1") > 10
    await asyncio.sleep(2)
    await site.finish(count=50, result="x" * 1000)
    assert as_received(await site.dispatcher.describe(("q", "49"), 0)).result
    assert site.store.data_bytes + 320 * len(site.store) - site.store.queue_bytes < 1000


@on_site
async def test_a_worker_whose_jobs_are_withheld_is_slowed_down(site):
    await site.put("suspect")
    lost = LostClaim("dead", 1, attempt=1)
    state = replace(encode_state(site.read_job("q", "suspect")), data=b"", lost_claims=(lost, lost))
    site.write(format_key(("q", "suspect"), STATES_PREFIX), msgspec.to_builtins(state))
    await site.start()
    running = await site.exchange("a", take=2)
    await site.put("healthy")
    assert await site.time(site.exchange("a", running=running)) == pytest.approx(WITHHELD_SECONDS)


# --- what a request costs ---


async def list_done(site, limit, newest_first):
    def list_jobs(machine):
        return machine.list_jobs("q", "done", limit, newest_first)

    recall = partial(site.dispatcher.done_jobs.recall_listed, "q", "done", limit, newest_first)
    return [job.id for job in (await site.dispatcher.query(list_jobs, ("jobs", "q"), recall)).jobs]


@on_site
async def test_only_the_first_listing_of_done_jobs_reads_them_all(site):
    for number in range(300):
        await site.put(number)
    await site.finish(count=100)
    site.read_seconds = 0.1
    listing = asyncio.create_task(list_done(site, 2, newest_first=False))
    await site.finish(count=100)
    assert await listing == ["0", "1"]
    await site.finish(count=100)
    recall = partial(site.dispatcher.done_jobs.recall_keys, [("q", "0")])
    await site.dispatcher.query(lambda machine: machine.remove("q", "0", None), ("remove", "q"), recall)
    await asyncio.sleep(5)
    site.keys_read = 0
    assert await list_done(site, 2, newest_first=False) == ["1", "2"]
    assert await list_done(site, 2, newest_first=True) == ["299", "298"]
    assert site.keys_read < 20
    assert await list_done(site, 300, newest_first=True) == [str(number) for number in range(299, 0, -1)]


@pytest.mark.parametrize("per_call", [1, 60])
@on_site
async def test_events_that_come_at_once_look_up_each_of_their_jobs_once(site, per_call):
    for number in range(100):
        await site.dispatcher.execute(lambda machine, queue=f"q{number}": machine.subscribe(queue, "t"))
    site.read_seconds = 0.001
    site.prefixes_read = 0
    events = [Publication.pack(NewEvent("t", str(number))) for number in range(60)]
    await asyncio.gather(*(site.dispatcher.publish(list(part)) for part in batched(events, per_call, strict=True)))
    assert len(site.list_keys(JOBS_PREFIX)) == 6000
    assert site.prefixes_read < 6100


@on_site
async def test_waiting_for_results_reads_and_writes_nothing(site):
    ids = [str(number) for number in range(100)]
    for job_id in ids:
        await site.put(job_id)
    await asyncio.sleep(5)
    site.prefixes_read = site.commits = 0
    assert await site.dispatcher.read_statuses("q", ids, 20) == []
    assert (site.prefixes_read, site.commits) == (0, 0)
    waiting = asyncio.create_task(site.dispatcher.read_statuses("q", ids, 20))
    await site.finish(count=1)
    assert [(status.id, status.state) for status in await waiting] == [("0", "done")]


@on_site
async def test_a_body_is_decompressed_only_to_be_handed_out_and_is_never_decoded(site, monkeypatch):
    monkeypatch.setattr(job_data, "decompress", decompress := Mock(wraps=job_data.decompress))
    body = msgspec.msgpack.encode([{"name": "abcdefg", "value": 1}] * 340_000)
    for number in range(20):
        await site.put(number, compressed_body=compress(body))
    await site.start()
    tracemalloc.start()
    try:
        assert (await site.dispatcher.stats()).queues[0].ready == 20
        assert decompress.call_count == 0
        for worker, defaults in (("new", JobDefaults(takes_encoded_body=True)), ("old", None)):
            report = {"queue": "q", "worker": worker, "sequence": 1, "outcomes": (), "take": 9, "defaults": defaults}
            [job] = (await site.dispatcher.exchange(report)).jobs
            assert bytes(job.encoded_body or job.body) == body
        assert bytes((await site.dispatcher.describe(("q", "0"), 0)).body) == body
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert decompress.call_count == 3
    assert peak_bytes < 6 * len(body)  # The decoded maps alone would take more than ten times its size.


@pytest.mark.parametrize(
    "result", [msgspec.msgpack.encode(bytes(2**18 + 100)), b"\x91" * 200_000 + b"\x01"], ids=["large", "deep"]
)
@on_site
async def test_a_result_that_cannot_be_stored_fails_its_job(site, result):
    await site.put("job")
    [job] = await site.exchange("a")
    await site.exchange("a", 0, [Outcome(job.id, job.claim, msgspec.Raw(result))])
    assert site.status() == ("failed", 1)


@on_site
async def test_a_new_dispatcher_frees_only_the_id_of_a_done_job_that_is_superseded(site):
    for version in "AB":
        await site.put(version, key="k", replace=True)
        await site.finish()
    await site.start()
    with pytest.raises(covey.NoQuorum, match="still reading"):
        await site.dispatcher.free_id(("q", "A"), "k")
    await asyncio.sleep(2)
    assert not await site.dispatcher.free_id(("q", "B"), "k")
    assert not await site.dispatcher.free_id(("q", "A"), "another key")
    assert not await site.dispatcher.free_id(("q", "A"), None)
    assert await site.dispatcher.free_id(("q", "A"), "k")
    assert site.add_job("q", "A", key="k", replace=True)
