"""What a web page needs of a job: its progress, its cancellation and its typed result. On a virtual clock."""

import asyncio
import json
from dataclasses import dataclass
from typing import Literal

import covey
import msgspec
import pytest
from covey.apps.unhandled import PATIENCE_SECONDS
from covey.components.client.queues.progress_reports import MAX_REPORTS, PROGRESS_SECONDS
from covey.components.interfaces.queue import RENEW_SECONDS, call_queue
from covey.testing import clock, cluster, node
from support.queues.hosted import failing, on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


@dataclass
class Report:
    pages: int


@dataclass
class Draft:
    pages: int


async def count_for_ever(body: None) -> None:
    try:
        for number in range(10**6):
            covey.progress(f"line {number}\n" + "x" * 300, 0.5)
            await asyncio.sleep(0.05)
    finally:
        covey.progress("stopped")


@on_node
async def test_progress_shows_within_a_second_without_a_write_and_at_a_bounded_rate(node, monkeypatch):
    async def call(service, method, *arguments, **keywords):
        methods.append(method)
        return await real_call(service, method, *arguments, **keywords)

    async def read_revision():
        return (await node.bus.registry.ls("/queues/dispatcher"))[0].mod_revision

    methods = []
    real_call = node.bus.call
    queue = node.bus.queue("q")
    job, other = await queue.put(), await queue.put()
    async with queue.work(count_for_ever, concurrency=2, drain=0):
        await asyncio.sleep(1)
        first = (await job.info()).progress
        assert (len(first.message), first.fraction) == (200, 0.5)
        revision = await read_revision()
        monkeypatch.setattr(node.bus, "call", call)
        await asyncio.sleep(5)
        assert 5 <= methods.count("exchange") <= 5 / PROGRESS_SECONDS + 1
        assert await read_revision() == revision
        assert (await job.info()).progress != first

        waiting = asyncio.create_task(job.result())
        assert await job.cancel()
        with pytest.raises(covey.JobCancelled):
            await waiting
        await asyncio.sleep(2)
        info = await job.info()
        assert (info.state, info.attempt, info.progress) == ("cancelled", 1, covey.JobProgress("stopped"))
    assert ((await other.info()).state, (await other.info()).progress) == ("ready", None)


@on_node
async def test_more_jobs_than_one_exchange_reports_take_turns(node):
    async def wait(body: None) -> None:
        covey.progress("waiting")
        await asyncio.Event().wait()

    queue = node.bus.queue("q")
    await asyncio.gather(*(queue.put() for _ in range(MAX_REPORTS + 5)))
    async with queue.work(wait, concurrency=MAX_REPORTS + 5, drain=0):
        await asyncio.sleep(1 + RENEW_SECONDS)
        assert {job.progress for job in await queue.jobs(limit=1000)} == {covey.JobProgress("waiting")}


@on_node
async def test_a_cancelled_job_gives_way_to_a_put_and_can_be_removed(node):
    queue = node.bus.queue("q")
    with pytest.raises(covey.JobNotFound):
        await queue.job("a").info()
    for _ in range(2):
        job = await queue.put(id="a")
        assert (job.is_new, await job.state(), await job.cancel(), await job.cancel()) == (True, "ready", True, False)
    assert [each.id for each in await queue.jobs("cancelled")] == ["a"]
    with pytest.raises(covey.Refused, match="is cancelled"):
        await queue.retry("a")
    assert await queue.remove(state="cancelled") == 1
    with pytest.raises(covey.JobNotFound):
        await job.info()


@on_node
async def test_a_handler_learns_that_its_job_was_cancelled_although_a_put_has_taken_the_id(node, caplog):
    async def handle(body: str) -> str:
        if body == "old":
            await asyncio.Event().wait()
        return body

    caplog.set_level("INFO", "covey.components.client.queues.worker")
    queue = node.bus.queue("q")
    job = await queue.put("old", id="a")
    async with queue.work(handle):
        await asyncio.sleep(1)
        assert await job.cancel()
        assert await (await queue.put("new", id="a")).result(60) == "new"
    assert "the job a of 'q' was cancelled" in caplog.text
    assert "lost the job" not in caplog.text


@on_node
async def test_a_summary_with_an_error_converts_to_json(node):
    async def fail(body: None) -> None:
        raise covey.Failed("no paper")

    queue = node.bus.queue("q")
    job = await queue.put()
    async with queue.work(fail):
        await asyncio.sleep(1)
    summary = json.loads(json.dumps(msgspec.to_builtins(await job.info())))
    assert (summary["state"], summary["error"]) == ("failed", {"code": covey.Failed.code, "message": "no paper"})


@on_node
async def test_info_and_cancel_work_on_a_node_of_the_previous_release(node):
    job = await node.bus.queue("q").put()
    with failing(node.bus, "summary", error=covey.NoVerb):
        assert type(await job.info()) is covey.JobSummary
    with failing(node.bus, "cancel", error=covey.NoVerb):
        assert await job.cancel()
    assert (await call_queue(node.bus).jobs(queue="q")).total == 0


@on_node
async def test_every_method_of_a_job_gives_up_in_time(node, monkeypatch):
    async def hang(*arguments, **keywords):
        await asyncio.Event().wait()

    now = asyncio.get_running_loop().time
    job = await node.bus.queue("q").put()
    with pytest.raises(covey.Timeout, match="still ready after 5 s"):
        await job.result(5, give_up_after=1)
    with failing(node.bus, "statuses", error=covey.NoQuorum), pytest.raises(covey.NoQuorum):
        await job.cancel(give_up_after=1)
    waiting = asyncio.create_task(job.result(give_up_after=2))
    await asyncio.sleep(5)
    with monkeypatch.context() as patch:
        patch.setattr(node.bus, "call", hang)
        for method in (job.state, job.info, job.cancel, job.result, lambda **options: job.result_as(int, **options)):
            started_at = now()
            with pytest.raises(covey.Timeout, match="not responded in 2 s"):
                await method(give_up_after="2s")
            assert now() - started_at == pytest.approx(2, abs=0.1)
    assert isinstance(waiting.exception(), covey.Timeout)


@on_node
async def test_the_result_of_a_handlers_job_has_its_return_type(node):
    app = covey.App("shop")

    @app.job("typed")
    async def typed(pages: int) -> list[Report]:
        return [Report(pages)]

    @app.job("ambiguous")
    async def ambiguous() -> Report | Draft:
        return Draft(1)

    @app.job("vague")
    async def vague() -> object:
        return Draft(1)

    async with app.running(node.state) as bus:
        job = await typed.put(bus, 3)
        assert await job.result(give_up_after=2) == [Report(3)]
        assert await bus.queue("typed").job(job.id).result() == [{"pages": 3}]
        for handler in (ambiguous, vague):
            assert await (await handler.put(bus)).result() == {"pages": 1}


@on_node
async def test_a_body_that_an_old_copy_cannot_convert_waits_for_a_new_one_and_otherwise_fails(node):
    old, new = covey.App("shop"), covey.App("shop")

    @old.job("paint", attempts=1)
    async def paint(colour: Literal["red"]) -> None:
        raise covey.BadArguments("out of red")

    @new.job("paint", attempts=1)
    async def paint_more(colour: Literal["red", "teal"]) -> str:
        return colour

    queue = node.bus.queue("paint")
    async with old.running(node.state):
        with pytest.raises(covey.JobFailed, match="attempt 1: out of red"):
            await (await queue.put("red")).result(1)
        with pytest.raises(covey.JobFailed, match=r"no copy .* invalid body .* got `int`"):
            await (await queue.put(7)).result(2 * PATIENCE_SECONDS)
        job = await queue.put("teal")
        await asyncio.sleep(5)
        assert "'teal'" in (await job.info()).error.message
    async with new.running(node.state):
        assert await job.result(60) == "teal"
