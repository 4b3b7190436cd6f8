"""A job keeps who has added it, and in which call or job. On a virtual clock."""

import asyncio

import covey
import pytest
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.core.options import Settings
from covey.cli.core.session import Session
from covey.cli.queue.calls import fetch_job
from covey.cli.queue.views import render_job
from covey.components.interfaces.queue import (
    MAX_VALUE_BYTES,
    METHOD_HEADER,
    JobOrigin,
    call_queue,
    job_trace_id,
)
from covey.components.queue.origin import SENDER_HEADER
from covey.testing import clock, cluster, node
from support.queues.hosted import failing, on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


def address(bus):
    return f"{bus.name}@{bus.node.number}"


async def list_origins(bus, queue):
    jobs = (await call_queue(bus).jobs(queue=queue)).jobs
    return [(await call_queue(bus).job(queue=queue, id=job.id)).origin for job in jobs]


class Shop:
    def __init__(self, bus):
        self._bus = bus

    @covey.verb()
    async def put(self) -> None:
        await self._bus.queue("q").put()

    @covey.verb()
    async def publish(self, size: int) -> None:
        await self._bus.publish("placed", bytes(size), durable=True)


@on_node
async def test_a_put_keeps_the_call_that_made_it_on_every_path(node):
    bus = node.bus
    async with bus.serve("shop", Shop(bus)):
        await bus.call("shop", "put", cause="first")  # It passes the queue component, which it starts.
        await bus.call("shop", "put", cause="direct")
        with failing(bus, "add_job", times=1):
            await bus.call("shop", "put", cause="repeated")
    assert await list_origins(bus, "q") == [
        JobOrigin(address(bus), cause, "shop.put", address(bus)) for cause in ("first", "direct", "repeated")
    ]
    first = (await call_queue(bus).jobs(queue="q")).jobs[0]
    shown = render_job(await fetch_job(Session(bus, Settings(), timeout=20), "q", first.id))
    assert f"method shop.put, caller {address(bus)}, trace {short_trace_id('first')}" in str(shown)


@pytest.mark.parametrize("size", [1, 10_000, MAX_VALUE_BYTES - 20])
def test_each_job_of_a_durable_event_keeps_the_call_that_published_it(node, size):
    async def main():
        for name in ("a", "b"):
            await bus.queue(name).subscribe("placed")
        async with bus.serve("shop", Shop(bus)):
            await bus.call("shop", "publish", size=size, cause="order")
        for name in ("a", "b"):
            assert await list_origins(bus, name) == [JobOrigin(address(bus), "order", "shop.publish", address(bus))]

    bus = node.bus
    node.run(main())


@on_node
async def test_the_job_of_a_plain_event_keeps_its_publisher(node):
    await node.bus.queue("q").subscribe("placed")
    await node.bus.publish("placed", 1, cause="order")
    await asyncio.sleep(1)
    assert await list_origins(node.bus, "q") == [JobOrigin(address(node.bus), "order")]


@on_node
async def test_a_failed_job_names_the_job_that_added_it_and_has_no_further_headers(node):
    async def handle(is_first: bool, job: covey.RunningJob) -> None:
        if not is_first:
            raise covey.Failed(f"headers: {job.headers}")
        await queue.put(False, id="second")

    queue = node.bus.queue("q")
    async with queue.work(handle):
        await (await queue.put(True, id="a/b")).result()
        with pytest.raises(covey.CoveyError, match=r"headers: \{\}"):
            await queue.job("second").result()
    job = await fetch_job(Session(node.bus, Settings(), timeout=20), "q", "second")
    assert job.origin == JobOrigin(address(node.bus), job_trace_id("q", "a/b"), job="q/a/b")
    assert "as its sender reports: job q/a/b, trace " in str(render_job(job))


@on_node
async def test_puts_in_one_batch_keep_their_own_traces(node):
    await node.bus.queue("other").put()
    causes = ["a", "b", "c"]
    await asyncio.gather(*(node.bus.call("covey-queue", "put", queue="q", id=each, cause=each) for each in causes))
    assert sorted(origin.cause for origin in await list_origins(node.bus, "q")) == causes


@pytest.mark.parametrize(("service", "method"), [("registry", "add_job"), ("covey-queue", "put")])
def test_a_client_cannot_name_another_sender_and_its_claims_are_shortened(node, service, method):
    async def main():
        await node.bus.queue("other").put()
        with covey.headers({SENDER_HEADER: "bank@7", METHOD_HEADER: "x" * 1000}):
            await node.bus.call(service, method, queue="q", id="a", cause="c")
        assert await list_origins(node.bus, "q") == [JobOrigin(address(node.bus), "c", "x" * 255)]

    node.run(main())
