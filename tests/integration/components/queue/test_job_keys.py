"""Keys through the client and the real components, on a virtual clock."""

import asyncio

import covey
import pytest
from covey.components.interfaces.queue import NewJob, call_queue
from covey.components.queue.job_keys import FENCE_KEY
from covey.testing import clock, cluster, node
from support.queues.hosted import failing, on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


async def read_format(bus):
    return (await bus.registry.get(FENCE_KEY)).value["format"]


@on_node
async def test_puts_and_events_of_a_key_are_handled_in_order(node):
    queue = node.bus.queue("q")
    steps = []

    async def handle(number: int, job: covey.RunningJob):
        steps.append(number)
        await asyncio.sleep(1)
        steps.append(number)
        if number == 0 and job.attempt == 1:
            raise covey.Retry("later")

    await queue.subscribe("order.*")
    assert await read_format(node.bus) == 3
    await node.bus.publish("order.placed", 0, durable=True, key="Müller")
    assert await read_format(node.bus) == 4
    await queue.put(1, key="Müller", delay=5)
    await node.bus.publish("order.paid", 2, durable=True, key="Müller")
    last = await queue.put(3, key="Müller", priority=9)
    async with queue.work(handle, concurrency=4), queue.work(handle):
        await last.result(60)
    assert steps == [0, 0, 0, 0, 1, 1, 2, 2, 3, 3]


@on_node
async def test_a_burst_with_replace_runs_once_and_a_repeated_id_replaces_nothing(node):
    queue = node.bus.queue("q")
    jobs = [await queue.put(version, id=f"v{version}", key="document", replace=True) for version in range(4)]
    later = await queue.put(4, key="document")
    assert not (await queue.put(5, id="v3", key="document", replace=True)).is_new
    assert [await job.state() for job in jobs] == ["cancelled"] * 3 + ["ready"]
    handled = []

    async def handle(version: int):
        handled.append(version)

    async with queue.work(handle, concurrency=4):
        await later.result(60)
    assert handled == [3, 4]


@pytest.mark.parametrize(
    ("gap", "expected"),
    [(0, "A"), (0.5, "AA"), (1.5, "ABA"), (5, "ABA")],
    ids=["both wait", "the first runs", "the second runs", "both are done"],
)
@on_node
async def test_a_return_to_an_earlier_version_runs_last_and_its_repetition_adds_nothing(node, gap, expected):
    async def handle(version: str):
        await asyncio.sleep(1)
        handled.append(version)

    async def put(version):
        return await queue.put(version, id=version, key="document", replace=True)

    handled = []
    queue = node.bus.queue("q")
    async with queue.work(handle, concurrency=2):
        await queue.put("other", key="document")
        await asyncio.sleep(1.01 if gap else 0)
        await put("A")
        await asyncio.sleep(min(gap, 0.1))
        await put("B")
        await asyncio.sleep(gap)
        job = await put("A")
        assert (job.is_new, (await put("A")).is_new) == (True, False)
        await job.result(60)
        with failing(node.bus, "put", times=1, after_effect=True):
            assert not (await put("A")).is_new
        await asyncio.sleep(10)
    assert handled == ["other", *expected]


@on_node
async def test_a_put_without_replace_gets_the_id_of_a_job_that_has_just_been_replaced(node):
    queue = node.bus.queue("q")
    for number in range(10):
        await queue.put(id=f"A{number}", key="document")
        await queue.put(id=f"B{number}", key="document", replace=True)
        assert (await queue.put(id=f"A{number}", key="document")).is_new


@on_node
async def test_a_batch_adds_the_jobs_of_a_key_in_its_order(node):
    await node.bus.queue("other").put()  # This starts the component.
    await node.bus.queue("other").count()
    ids = [str(number) for number in range(20, 0, -1)]
    assert all(await call_queue(node.bus).put_all(jobs=[NewJob("q", job_id, key="k") for job_id in ids]))
    listed = await node.bus.queue("q").jobs()
    assert [(job.id, job.waits_for) for job in listed] == [("20", None), *((job_id, "20") for job_id in ids[1:])]


@on_node
async def test_a_bad_key_is_refused_and_nothing_is_stored(node):
    queue = node.bus.queue("q")
    await queue.subscribe("topic")
    for key in ("", "k" * 257, 7, b"k"):
        with pytest.raises(covey.BadArguments, match="`key` must be a string of 1 to 256"):
            await queue.put(key=key)
        with pytest.raises(covey.BadArguments, match="`key` must be a string of 1 to 256"):
            await node.bus.publish("topic", None, durable=True, key=key)
    with pytest.raises(covey.BadArguments, match="needs a `key`"):
        await queue.put(replace=True)
    with pytest.raises(covey.UsageError, match="only a durable event"):
        await node.bus.publish("topic", None, key="k")
    assert await queue.jobs() == []
