"""`bus.queue` against the real component, on a virtual clock."""

import asyncio
import logging
import threading
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from functools import partial, reduce
from pathlib import Path
from random import Random
from unittest.mock import ANY, Mock

import covey
import pytest
from covey.components.client.queues.handler import Attempt
from covey.components.client.queues.worker import Worker
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    MAX_VALUE_BYTES,
    MAX_WAIT_SECONDS,
    RENEW_SECONDS,
    call_queue,
)
from covey.plugins.builtin.tracing.middleware import OpenTelemetry
from covey.testing import clock, cluster, node
from opentelemetry import baggage, context
from support.queues.hosted import failing, on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Picture:
    path: Path
    width: int = 1


@pytest.fixture
def queue(node):
    return node.bus.queue("q")


def nest(depth):
    return reduce(lambda inner, _: [inner], range(depth), 0)


class Sleeper:
    """A handler that sleeps for its body's seconds, and records what happens."""

    def __init__(self):
        self.started = asyncio.Queue()
        self.cancelled = asyncio.Event()

    async def __call__(self, seconds: float, job):
        self.started.put_nowait(job)
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        return job.attempt


async def read_stats(node):
    return (await call_queue(node.bus).stats()).queues[0]


@on_node
async def test_a_put_makes_one_call_which_needs_no_dispatcher(node, queue):
    await queue.put()
    await node.bus.call("dcm", "plugin_block", name="covey-queue", reason="a test")
    assert (await queue.put(7, id="a")).is_new
    await node.bus.call("dcm", "plugin_unblock", name="covey-queue")
    async with queue.work(lambda body: body):
        assert await queue.job("a").result(60) == 7


@on_node
async def test_a_body_of_megabytes_is_accepted_if_it_compresses_well(node, queue):
    body = [{"task": "add", "arguments": [number % 100, "x" * 200]} for number in range(35_000)]
    async with queue.work(lambda body: body[-1]):
        assert await (await queue.put(body)).result(60) == body[-1]


@on_node
async def test_jobs_start_by_priority_and_not_while_their_queue_is_paused(node, queue):
    for job_id, priority in (("c", 0), ("b", 1), ("a", 9)):
        await queue.put(0, id=job_id, priority=priority)
    assert await call_queue(node.bus).pause(queue="q")
    sleeper = Sleeper()
    async with queue.work(sleeper):
        await asyncio.sleep(60)
        assert sleeper.started.empty()
        assert await call_queue(node.bus).pause(queue="q", paused=False)
        assert [(await sleeper.started.get()).id for _ in range(3)] == list("abc")
    with pytest.raises(covey.BadArguments):
        await queue.put(priority=10)


@on_node
async def test_a_program_lists_retries_and_removes_jobs(node, queue):
    assert (await queue.jobs(), await queue.retry(), await queue.remove("a")) == ([], 0, 0)
    jobs = [await queue.put(int(job_id != "d"), id=job_id, attempts=1) for job_id in "abcd"]
    async with queue.work(lambda body: 1 / (1 - body)):
        await jobs[-1].result()
    assert [(job.id, job.error.message) for job in await queue.jobs("failed", limit=1)] == [("a", ANY)]
    assert [job.id for job in await queue.jobs()] == list("abcd")
    assert (await queue.retry("b"), await queue.remove("b", state="failed"), await queue.remove("a")) == (1, 0, 1)
    assert (await queue.retry(), await queue.remove(state="done")) == (1, 1)
    assert {job.id: job.state for job in await queue.jobs()} == {"b": "ready", "c": "ready"}
    with pytest.raises(covey.JobNotFound):
        await queue.retry("a")
    with pytest.raises(covey.UsageError):
        await queue.remove()


@on_node
async def test_waiters_share_a_few_polls_however_they_arrive(node, queue, monkeypatch):
    monkeypatch.setattr("covey.bus.rpc.calls.long_polls.MAX_LONG_POLLS_PER_CALLER", 10)
    jobs = await asyncio.gather(*(queue.put(number) for number in range(250)))
    results = []
    for job in jobs:
        results.append(asyncio.create_task(job.result()))
        await asyncio.sleep(0.002)
    await asyncio.sleep(30)
    monkeypatch.setattr(node.bus, "call", call := Mock(wraps=node.bus.call))
    await asyncio.sleep(2 * MAX_WAIT_SECONDS)
    assert 0 < call.call_count <= 2 * 6
    results.pop(0).cancel()
    assert await jobs[1].cancel()
    with pytest.raises(covey.JobNotFound):
        await asyncio.wait_for(results.pop(0), 1)

    async def echo(number):
        return number

    async with queue.work(echo, concurrency=50):
        assert await asyncio.wait_for(asyncio.gather(*results), 2) == list(range(2, 250))


@on_node
async def test_a_waiter_gets_its_result_from_a_node_without_shared_polls(node, queue):
    job = await queue.put(0)
    with failing(node.bus, "statuses", error=covey.NoVerb):
        with pytest.raises(covey.Timeout, match="still ready"):
            await job.result(30)
        async with queue.work(Sleeper()):
            assert (await job.result(), await job.state()) == (1, "done")
        with pytest.raises(covey.JobNotFound):
            await queue.job("other").result()


@on_node
async def test_a_refused_put_does_not_fail_a_concurrent_one(node, queue):
    await queue.put()
    for options, expected in [
        ({"body": Random(0).randbytes(800_000)}, covey.TooLarge),
        ({"body": object()}, covey.UsageError),
        ({"attempts": 0}, covey.BadArguments),
    ]:
        job, error = await asyncio.gather(queue.put(7), queue.put(**options), return_exceptions=True)
        assert isinstance(error, expected)
        assert (await call_queue(node.bus).job(queue="q", id=job.id)).body == 7
    assert (await read_stats(node)).ready == 4


@pytest.mark.parametrize("outage", ["refusing", "silent"])
@pytest.mark.parametrize(("give_up_after", "seconds"), [(None, 20), (0.5, 0.5), ("7s", 7), (timedelta(minutes=1), 60)])
@on_node
async def test_give_up_after_bounds_the_wait_in_an_outage(node, queue, monkeypatch, outage, give_up_after, seconds):
    async def call(*arguments, timeout, **keywords):
        if outage == "refusing":
            raise covey.errors.not_run(covey.NoQuorum("injected"))
        await asyncio.sleep(timeout)
        raise covey.Timeout("injected")

    now = asyncio.get_running_loop().time
    with monkeypatch.context() as patch:
        patch.setattr(node.bus, "call", call)
        for store in (queue.put, partial(node.bus.publish, "t", 1, durable=True)):
            started_at = now()
            stores = (store(id=id, give_up_after=give_up_after) for id in "ab")
            errors = await asyncio.gather(*stores, return_exceptions=True)
            assert now() - started_at == pytest.approx(seconds, abs=0.1)
            expected = (covey.NoQuorum, False) if outage == "refusing" else (covey.Timeout, True)
            assert [(type(error), error.may_have_run) for error in errors] == [expected] * 2
            assert [error.details["id"] for error in errors] == ["a", "b"]


@on_node
async def test_a_worker_whose_queue_has_a_new_owner_cancels_its_jobs(node, queue):
    started = asyncio.Event()
    cancelled = asyncio.Event()

    async def hang(body):
        started.set()
        try:
            await asyncio.Future()
        finally:
            cancelled.set()

    await queue.put()
    async with queue.work(hang, owner="old"), covey.connect(node.state) as other, AsyncExitStack() as stack:
        await started.wait()
        with failing(node.bus, "exchange"):
            await asyncio.sleep(LEASE_SECONDS + 1)
            assert await call_queue(other).disown(queue=queue.name) == "old"
            await stack.enter_async_context(other.queue(queue.name).work(lambda body: None, owner="new"))
        await asyncio.wait_for(cancelled.wait(), 10)


@on_node
async def test_a_delay_can_be_an_aware_datetime(node, queue):
    moment = datetime.now(timezone(timedelta(hours=9))) + timedelta(hours=1)
    job = await call_queue(node.bus).job(queue=queue.name, id=(await queue.put(delay=moment)).id)
    assert job.due - job.created == pytest.approx(3600, abs=60)
    assert await (await queue.put(delay=datetime(2000, 1, 1, tzinfo=UTC))).state() == "ready"
    with pytest.raises(covey.UsageError, match="more than 366 days ahead"):
        await queue.put(delay=datetime(9000, 1, 1, tzinfo=UTC))
    with pytest.raises(covey.UsageError, match="has no time zone"):
        await queue.put(delay=moment.replace(tzinfo=None))


@on_node
async def test_a_large_body_is_refused_without_a_call(node, queue):
    with failing(node.bus, "add_job"), failing(node.bus, "publish"):
        for store in (queue.put, partial(node.bus.publish, "t", durable=True)):
            with pytest.raises(covey.TooLarge) as caught:
                await store(bytes(12 * 2**20), id="a")
            assert (caught.value.may_have_run, caught.value.details["id"]) == (False, "a")


@on_node
async def test_the_component_refuses_a_large_request_before_decoding_it(node, queue):
    """The arguments are invalid, so decoding them would give BadArguments."""
    await queue.put()
    for method in ("put", "put_all", "publish", "publish_all", "exchange", "remove"):
        with pytest.raises(covey.TooLarge, match="'covey-queue' is limited"):
            await node.bus.call("covey-queue", method, unknown=bytes(2**20))


@on_node
async def test_bodies_and_results_are_validated(node, queue):
    async def echo(picture: Picture):
        assert isinstance(picture.path, Path)
        return picture

    with pytest.raises(covey.JobNotFound):
        await queue.job("none").result()
    valid = await queue.put({"path": "a"})
    invalid = await queue.put({"path": 1})
    with pytest.raises(covey.Timeout, match="still ready"):
        await valid.result(timeout=0)
    async with queue.work(echo):
        assert await valid.result_as(Picture) == Picture(Path("a"))
        assert await valid.result() == {"path": "a", "width": 1}
        with pytest.raises(covey.JobFailed, match="attempt 1: invalid body"):
            await invalid.result()


@on_node
async def test_wrong_use_is_refused_at_once(node, queue):
    with pytest.raises(covey.UsageError, match="valid name"):
        node.bus.queue("a/b")
    for options in ({"body": object()}, {"id": ""}, {"delay": float("nan")}, {"attempts": 0}):
        with pytest.raises(covey.UsageError):
            await queue.put(**options)
    misfits = (lambda: 1, lambda body, other: 1, lambda **keywords: 1, partial(lambda bus, body: 1, bus=None))
    for handler in (None, *misfits, lambda body: (yield)):
        with pytest.raises(covey.UsageError, match="cannot handle a job"):
            await queue.work(handler).__aenter__()


@on_node
async def test_no_result_or_error_stops_the_worker(node, queue, caplog):
    # A logged traceback would have the lone surrogates, which pytest-xdist cannot pass on in its report.
    caplog.set_level("CRITICAL", "covey.components.client.queues.outcomes")
    results = [object(), bytes(MAX_VALUE_BYTES + 1), 2**70, "\udc80", {Picture(Path("a")): 1}, nest(100_000), nest(65)]
    errors = [ValueError("\udc80" * 10**5), asyncio.CancelledError(), covey.Retry(after=float("nan"))]
    cases = [*results, *errors, covey.Failed("no"), bytes(MAX_VALUE_BYTES - 100)]

    async def handle(index: int):
        if isinstance(cases[index], BaseException):
            raise cases[index]
        return cases[index]

    jobs = [await queue.put(index, attempts=2) for index in range(len(cases) - 1)]
    large_jobs = [await queue.put(-1) for _ in range(5)]
    async with queue.work(handle, concurrency=64):
        for case, job in zip(cases, jobs, strict=False):
            with pytest.raises(covey.JobFailed, match="attempt 2" if case in errors else "attempt 1"):
                await job.result(60)
        assert [await job.result(60) for job in large_jobs] == [cases[-1]] * 5


@pytest.mark.parametrize("is_known", [True, False])
@on_node
async def test_a_failed_jobs_cause_has_the_nearest_class_that_its_reader_knows(node, queue, monkeypatch, is_known):
    monkeypatch.setattr(covey.errors, "by_code", dict(covey.errors.by_code))
    monkeypatch.setattr(covey.errors, "_by_name", dict(covey.errors._by_name))

    class StockError(covey.Refused):
        pass

    class OutOfStock(StockError):
        code = "stock.out"

    async def handle(body):
        raise OutOfStock("none left")

    del covey.errors.by_code["stock.out"], covey.errors._by_name[OutOfStock.class_names[0]]
    if not is_known:
        del covey.errors._by_name[StockError.class_names[0]]
    async with queue.work(handle):
        with pytest.raises(covey.JobFailed) as caught:
            await (await queue.put(None, attempts=1)).result(60)
    cause = caught.value.__cause__
    assert (type(cause), cause.code) == (StockError if is_known else covey.Refused, "stock.out")


@pytest.mark.parametrize("after", [8, timedelta(seconds=8)])
@on_node
async def test_retry_sets_the_delay(node, queue, after):
    times = []

    async def handle(body):
        times.append(asyncio.get_running_loop().time())
        if len(times) == 1:
            raise covey.Retry(after=after)

    async with queue.work(handle):
        assert await (await queue.put(delay=-after, timeout=after)).result() is None
    assert 7.9 <= times[1] - times[0] < 10


@on_node
async def test_lost_responses_add_no_job_and_use_no_attempt(node, queue):
    sleeper = Sleeper()
    with failing(node.bus, "add_job", after_effect=True), pytest.raises(covey.ConnectionLost) as raised:
        await queue.put(1)
    with failing(node.bus, "add_job", times=2, after_effect=True):
        job = await queue.put(1, id=raised.value.details["id"])
    assert (await read_stats(node)).ready == 1
    async with queue.work(sleeper):
        with failing(node.bus, "exchange", times=2, after_effect=True):
            await sleeper.started.get()
        with failing(node.bus, "exchange", times=2, after_effect=True):
            assert await job.result() == 1
    assert sleeper.started.empty()


@on_node
async def test_an_outage_keeps_a_job_that_nobody_else_takes(node, queue, caplog):
    sleeper = Sleeper()
    async with queue.work(sleeper):
        for seconds, outage in ((1, 5), (1, LEASE_SECONDS + 5), (2 * LEASE_SECONDS, LEASE_SECONDS + 5)):
            job = await queue.put(seconds)
            await sleeper.started.get()
            with failing(node.bus, "exchange"):
                await asyncio.sleep(outage)
            assert await job.result() == 1
    assert sleeper.started.empty()
    assert not sleeper.cancelled.is_set()
    assert caplog.text.count("cannot renew the lease") == 2


@on_node
async def test_a_job_that_has_lost_its_worker_is_redelivered_although_that_used_no_attempt(node, queue):
    await queue.put(10**6)
    first, second = Sleeper(), Sleeper()
    async with queue.work(first, drain=0):
        assert not (await first.started.get()).redelivered
    await queue.put(10**6)
    await call_queue(node.bus).exchange(queue="q", worker="silent", sequence=1, take=2)
    async with queue.work(second, drain=0):
        job = await second.started.get()
    assert (job.attempt, job.redelivered) == (1, True)


@on_node
async def test_purge_removes_the_waiting_jobs_which_count_shows(node, queue):
    nothing = {"ready": 0, "delayed": 0, "running": 0, "failed": 0, "done": 0, "cancelled": 0}
    assert (await queue.count(), await queue.purge()) == (nothing, 0)
    await node.bus.queue("other").put()
    await queue.put(10**6)
    sleeper = Sleeper()
    async with queue.work(sleeper, drain=0):
        await sleeper.started.get()
        await asyncio.gather(queue.put(delay=60), *map(queue.put, range(1001)))
        assert await queue.count() == nothing | {"ready": 1001, "delayed": 1, "running": 1}
        assert await queue.purge() == 1002
        assert await queue.count() == nothing | {"running": 1}
    assert (await node.bus.queue("other").count())["ready"] == 1


@on_node
async def test_a_job_takes_one_slot_and_runs_again_once_its_cancelled_handler_ends(node, queue):
    attempts = []

    async def handle(seconds: float, job):
        attempts.append((job.id, job.attempt))
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(seconds if job.attempt == 1 else 0)
        await asyncio.sleep(seconds if job.attempt == 1 else 0)

    slow = await queue.put(5, id="slow", timeout=10 / 3)
    hung = await queue.put(100, id="hung", timeout=1)
    async with queue.work(handle, concurrency=2, drain=0):
        await slow.result()
        with pytest.raises(covey.JobFailed, match=r"attempt 5.*an earlier attempt still runs"):
            await hung.result()
        await (await queue.put(0, id="healthy")).result(5)
    assert [job_id for job_id, _ in attempts] == ["slow", "hung", "slow", "healthy"]


@on_node
async def test_a_workers_attempts_outlast_an_outage_of_a_dependency(node, queue):
    clock = asyncio.get_running_loop().time
    back_at = clock() + 25

    async def handle(body, job):
        if clock() < back_at:
            raise ConnectionError("it is down")
        return job.attempts

    jobs = await asyncio.gather(*map(queue.put, range(21)))
    explicit = await queue.put(attempts=5)
    async with queue.work(handle, attempts=10):
        assert [await job.result() for job in jobs] == [10] * 21
        assert await explicit.state() == "failed"
    details = await call_queue(node.bus).job(queue="q", id=explicit.id)
    assert 'raise ConnectionError("it is down")' in details.error.traceback
    assert details.error.traceback.count('File "') == 1, "covey's own frames are left out"


@on_node
async def test_a_workers_timeout_applies_and_is_checked(node, queue):
    async with queue.work(Sleeper(), attempts=1, timeout=timedelta(seconds=2)):
        with pytest.raises(covey.JobFailed, match=r"attempt 1.*timeout of 2 s"):
            await (await queue.put(60)).result()
    for options in ({"attempts": 0}, {"timeout": 0}, {"timeout": "0s"}, {"timeout": [1]}):
        with pytest.raises(covey.UsageError, match="invalid option"):
            queue.work(Sleeper(), **options)


@on_node
async def test_a_handler_postpones_its_job_without_using_an_attempt(node, queue):
    attempts = []

    async def handle(body, job):
        attempts.append(job.attempt)
        if len(attempts) < 3:
            raise covey.Retry("later", after=2, uses_attempt=False)

    async with queue.work(handle):
        await (await queue.put(attempts=1)).result()
    assert attempts == [1, 1, 1]


@on_node
async def test_put_tells_whether_it_has_added_the_job(node, queue):
    assert [(await queue.put(id="a")).is_new for _ in range(2)] == [True, False]
    jobs = await asyncio.gather(*(queue.put(id=job_id) for job_id in "abb"))
    assert [job.is_new for job in jobs] == [False, True, False]
    for job_id, expected in (("c", None), (None, True)):
        with failing(node.bus, "add_job", times=1, after_effect=True):
            assert (await queue.put(id=job_id)).is_new is expected
    assert queue.job("a").is_new is None


@on_node
async def test_cancel_ends_only_a_job_that_has_not_finished(node, queue):
    assert not await queue.job("none").cancel()
    sleeper = Sleeper()
    jobs = done, running, *_ = [await queue.put(0), await queue.put(99), await queue.put(0), await queue.put(delay=99)]
    async with queue.work(sleeper):
        await done.result()
        await asyncio.sleep(1)
        assert [await job.state() for job in jobs] == ["done", "running", "ready", "delayed"]
        with failing(node.bus, "cancel", times=1, after_effect=True):
            assert [await job.cancel() for job in reversed(jobs)] == [True, True, True, False]
        await asyncio.wait_for(sleeper.cancelled.wait(), 5)
    assert await running.state() == "cancelled"


@on_node
async def test_a_job_that_arrives_after_its_timeout_is_not_started(node, queue, monkeypatch):
    real_call = node.bus.call

    async def call(service, method, *arguments, **keywords):
        response = await real_call(service, method, *arguments, **keywords)
        if method == "exchange" and response["jobs"]:
            await asyncio.sleep(4)
        return response

    sleeper = Sleeper()
    await queue.put(0, timeout=1, attempts=1)
    monkeypatch.setattr(node.bus, "call", call)
    async with queue.work(sleeper):
        await asyncio.sleep(6)
    assert sleeper.started.empty()


@on_node
async def test_a_drain_finishes_short_jobs_and_gives_back_long_ones(node, queue):
    sleeper = Sleeper()
    short, long, _waiting = [await queue.put(seconds, attempts=2) for seconds in (1, 5, 0)]
    async with queue.work(sleeper, concurrency=2, drain=2):
        await sleeper.started.get()
        assert (await read_stats(node)).running == 2
    stats = await read_stats(node)
    assert (stats.done, stats.ready, stats.workers) == (1, 2, 0)
    assert sleeper.cancelled.is_set()
    async with queue.work(sleeper):
        assert await short.result() == await long.result() == 1


@pytest.mark.parametrize("ending", ["drain", "closed connection"])
@on_node
async def test_jobs_with_one_attempt_fail_if_their_worker_stops_and_run_again_only_after_a_retry(node, queue, ending):
    sleeper = Sleeper()
    *interrupted, waiting = [await queue.put(seconds) for seconds in (5, 5, 0)]
    async with covey.connect(node.state) as bus, bus.queue("q").work(sleeper, concurrency=2, attempts=1, drain=0):
        await asyncio.sleep(1)
        if ending == "closed connection":
            await bus.close()
    async with queue.work(sleeper):
        for job in interrupted:
            with pytest.raises(covey.JobFailed, match="attempt 1: the worker"):
                await job.result(60)
        assert await waiting.result() == 1
        assert sleeper.started.qsize() == 3
        assert await queue.retry() == 2
        assert [await job.result(60) for job in interrupted] == [1, 1]


@on_node
async def test_a_blocked_thread_keeps_its_lease_and_after_its_timeout_its_slot(node, queue, caplog):
    started, noticed, release = (threading.Event() for _ in range(3))

    def block(body):
        started.set()
        if covey.cancelled(wait=60):
            noticed.set()
        release.wait(60)

    job = await queue.put(timeout=2 * LEASE_SECONDS, attempts=1)
    await queue.put()
    async with queue.work(block, drain=0):
        await asyncio.sleep(1)
        assert started.wait(60)
        with pytest.raises(covey.JobFailed, match="exceeded its timeout"):
            await job.result()
        assert noticed.wait(60)
        await asyncio.sleep(15)
        stats = await read_stats(node)
        assert (stats.ready, stats.workers) == (1, 0)
        assert caplog.text.count("restart this worker") == 1
        release.set()
        while (await read_stats(node)).ready:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@on_node
async def test_middleware_sees_only_jobs_which_carry_only_explicit_headers(node, queue):
    seen = []

    attempts = []

    class Recorder(covey.Middleware):
        @contextmanager
        def outgoing(self, message):
            seen.append((message.kind, message.topic, message.body))
            attempts.append((message.job_id, message.attempt))
            yield

        incoming = outgoing

    async def handle(is_first: bool, job):
        if is_first:
            await queue.put(False, id="second")
        return job.headers

    node.bus.middleware = [Recorder(), OpenTelemetry()]
    token = context.attach(baggage.set_baggage("user", "private"))
    with covey.headers({"tenant": "a"}):
        first = await queue.put(True)
    context.detach(token)
    async with queue.work(handle):
        assert await first.result() == {"tenant": "a"}
        assert await queue.job("second").result() == {}
    assert seen == [("job", "q", True)] * 2 + [("job", "q", False)] * 2
    assert attempts == [(first.id, 0), (first.id, 1), ("second", 0), ("second", 1)]


@on_node
async def test_middleware_sees_a_result_that_cannot_be_stored_as_a_failure(node, queue):
    class Recorder(covey.Middleware):
        @asynccontextmanager
        async def incoming(self, message):
            await asyncio.sleep(0)
            with pytest.raises(covey.Failed, match="cannot be stored"):
                yield

    async def handle(body):
        return object()

    node.bus.middleware = [Recorder()]
    async with queue.work(handle):
        with pytest.raises(covey.JobFailed, match="cannot be stored"):
            await (await queue.put()).result()


@on_node
async def test_each_failed_attempt_is_logged_in_the_handlers_context(node, queue, caplog, monkeypatch):
    attempt, logged = ContextVar("attempt"), []

    async def handle(body, job):
        attempt.set(job.attempt)
        raise covey.Retry(after=0) if job.attempt == 1 else KeyError()

    logger = logging.getLogger("covey.components.client.queues.outcomes")
    caplog.set_level("INFO", logger.name)
    monkeypatch.setattr(logger, "filters", [lambda record: logged.append((record.levelname, attempt.get(None)))])
    async with queue.work(handle):
        with pytest.raises(covey.JobFailed):
            await (await queue.put(attempts=3)).result()
    assert logged == [("INFO", 1), ("WARNING", 2), ("ERROR", 3)]


@on_node
async def test_a_dropped_result_is_neither_none_nor_a_refusal(node, queue):
    async def handle(body):
        return "x" * 250_000

    await node.bus.call("dcm", "registry_quota", quota_bytes=2**20)
    async with queue.work(handle):
        await (await queue.put()).result()
        with pytest.raises(covey.ResultDropped, match=r"is done.*no room") as raised:
            await (await queue.put()).result()
    assert raised.value.may_have_run


@on_node
async def test_the_error_of_a_task_group_names_its_cause(node, queue):
    async def fail():
        raise ValueError("the cause")

    async def handle(body):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())

    async with queue.work(handle):
        with pytest.raises(covey.JobFailed, match=r"ValueError: the cause \(fail, line \d+\)"):
            await (await queue.put(attempts=1)).result()


@on_node
async def test_a_worker_without_its_grant_cancels_its_job_when_the_lease_ends(node, queue):
    sleeper = Sleeper()
    await queue.put(100, attempts=1)
    async with queue.work(sleeper, drain=0):
        await sleeper.started.get()
        with failing(node.bus, "exchange", error=covey.Denied):
            await asyncio.sleep(LEASE_SECONDS - 5)
            assert not sleeper.cancelled.is_set()
            await asyncio.wait_for(sleeper.cancelled.wait(), 10)


@on_node
async def test_an_idle_worker_starts_a_job_at_once(node, queue, monkeypatch):
    real_call = node.bus.call
    named = []

    async def call(service, method, *arguments, **keywords):
        if method == "wait_ready" and "worker" in f"{arguments}{keywords}":
            named.append(method)
        return await real_call(service, method, *arguments, **keywords)

    monkeypatch.setattr(node.bus, "call", call)
    async with queue.work(Sleeper()):
        await asyncio.sleep(1)
        assert await (await queue.put(0)).result(timeout=0.5) == 1
    assert named


@on_node
async def test_a_drain_that_begins_just_as_a_wait_of_the_worker_times_out_lets_its_job_finish(node, queue, monkeypatch):
    """`asyncio.timeout` cancels its task for a moment, which must not look like the end of the event loop."""
    sleeper = Sleeper()
    job = await queue.put(LEASE_SECONDS, attempts=1)
    timeouts = asyncio.Queue()

    async def wait_until_exchange_is_due(self):
        with suppress(TimeoutError):
            async with asyncio.timeout(RENEW_SECONDS) as timeout:
                if self._claims.list_running():
                    timeouts.put_nowait(timeout)
                await self._changed.until(self._is_exchange_due)

    monkeypatch.setattr(Worker, "_wait_until_exchange_is_due", wait_until_exchange_is_due)
    async with queue.work(sleeper):
        await sleeper.started.get()
        timeout = await timeouts.get()
        timeout.reschedule(0)
        await asyncio.sleep(0)
        assert timeout.expired()
    assert await job.result() == 1


@on_node
async def test_a_stop_reports_a_job_that_ends_in_the_same_turn_of_the_event_loop(node, queue):
    started = asyncio.Event()
    ended = set()

    async def finish(turns: int):
        started.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        ended.add(turns)

    for turns in range(8):
        started.clear()
        job = await queue.put(turns, attempts=1)
        async with queue.work(finish, drain=0):
            await started.wait()
        assert await job.state() == ("done" if turns in ended else "failed")
    assert 0 < len(ended) < 8


@on_node
async def test_a_stop_gives_back_a_job_whose_handler_has_not_begun(node, queue, monkeypatch):
    job = await queue.put(0, attempts=1)
    arrived = asyncio.Event()

    async def wait_for_ever(*arguments):
        arrived.set()
        await asyncio.Future()

    with monkeypatch.context() as patch:
        patch.setattr(Attempt, "_run", wait_for_ever)
        async with queue.work(Sleeper(), drain=0):
            await arrived.wait()
    async with queue.work(Sleeper()):
        assert await job.result() == 1


@on_node
async def test_an_invalid_option_of_a_put_is_named_with_its_range(node, queue):
    for name, value, expected in [
        ("priority", 10, "an integer from 0 to 9"),
        ("priority", "high", "an integer from 0 to 9"),
        ("attempts", 0, "an integer from 1 to 1,000,000"),
        ("timeout", 0, "a positive duration of at most 366 days"),
        ("delay", float("nan"), "a duration of at most 366 days"),
    ]:
        with pytest.raises(covey.BadArguments) as refused:
            await queue.put(**{name: value})
        assert refused.value.message == f"a job's `{name}` must be {expected}, not {value!r}"
        assert not refused.value.may_have_run
