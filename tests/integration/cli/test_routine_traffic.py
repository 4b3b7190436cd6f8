"""What an idle app and methods that are declared as routine leave in the flight recorder, the tap and `top`."""

import asyncio
from contextlib import AsyncExitStack, suppress

import covey
import pytest
from covey.bus.server.interface import call_broker
from covey.bus.text.node_names import NodeFormatter
from covey.cli.tap.filtering.criteria import Criteria
from covey.cli.tap.model.activity import Activity
from covey.cli.tap.model.processes import Processes
from covey.cli.tap.model.shown_names import ShownNames
from covey.cli.tap.model.window import Window
from covey.components.interfaces.queue import RENEW_SECONDS
from covey.testing import clock, cluster, node
from support.queues.hosted import on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


async def read_recorder(bus):
    broker = call_broker(bus)
    tap = (await broker.tap_attach(last=86_400, payload=True)).tap
    records = []
    while True:
        batch = await broker.tap_next(tap=tap, wait=0)
        records += batch.records
        if not batch.counters.past:
            await broker.tap_detach(tap=tap)
            return records


def list_lines(records):
    """Return what the brief view shows of these messages."""
    entries, processes = [], Processes()
    activity = Activity(processes, Criteria("", ShownNames(processes, NodeFormatter())), entries.append, Window())
    for record in records:
        activity.take(record)
    activity.end()
    return [(entry.subject, entry.outcome) for entry in entries]


def after_last(records, topic):
    return records[max(index for index, record in enumerate(records) if record.topic == topic) + 1 :]


def make_app(queues=0):
    app = covey.App("shop")

    @app.method
    async def order() -> None:
        raise covey.NotFound("no tea")

    @app.method
    @covey.verb(routine=True)
    async def health(is_sick: bool = False) -> None:
        if is_sick:
            raise covey.Refused("sick")

    async def work(body=None) -> None:
        pass

    for number in range(queues):
        kinds = (app.job(f"q{number}"), app.job(f"q{number}", cron="0 0 29 2 *"), app.event("a.b", queue=f"q{number}"))
        kinds[number % len(kinds)](work)
    return app


@pytest.mark.parametrize(("queues", "minutes"), [(3, 2), pytest.param(200, 60, marks=pytest.mark.extended)])
def test_an_idle_app_has_only_routine_traffic(node, queues, minutes):
    stack = AsyncExitStack()
    try:
        bus = node.run(stack.enter_async_context(make_app(queues).running(node.state)))
        node.run(stack.enter_async_context(bus.lock("leader")))
        node.clock.advance("10s")
        with pytest.raises(covey.NotFound):
            node.call("shop", "order")
        for _ in range(minutes):
            node.clock.advance("1m")
        records = node.run(read_recorder(node.bus))
    finally:
        node.run(stack.aclose())
    assert [record.kind for record in records if record.topic == "shop.order"] == ["request", "error"]
    idle = after_last(records, "shop.order")
    expected = {"covey-queue.exchange", "covey-queue.jobs", "covey-queue.subscribe", "registry.lease_renew"}
    assert expected <= {record.topic for record in idle}
    assert {record.topic for record in idle if not record.is_routine} == set()
    assert list_lines(idle) == []


@pytest.mark.parametrize("has_long_poll", [True, False])
@on_node
async def test_a_job_is_not_routine_even_within_a_poll(node, monkeypatch, has_long_poll):
    """Without the long poll, it is an idle worker's exchange that finds the jobs."""
    real_call, started = node.bus.call, []

    async def call(service, method, *arguments, **keywords):
        if method == "wait_ready" and not has_long_poll:
            await asyncio.Future()
        return await real_call(service, method, *arguments, **keywords)

    async def work(body, job):
        started.append((job.id, job.attempt))

    monkeypatch.setattr(node.bus, "call", call)
    queue = node.bus.queue("q")
    with covey.polling(node.bus):
        async with queue.work(work, concurrency=1):
            await asyncio.sleep(1)
            for job_id in "ba":
                await queue.put(id=job_id)
            await asyncio.sleep(RENEW_SECONDS)
    assert started == [("b", 1), ("a", 1)]
    records = await read_recorder(node.bus)
    for kept in (records, [record for record in records if not record.is_routine]):
        assert [outcome for subject, outcome in list_lines(kept) if subject == "job b"] == ["added", "started", "done"]


def test_a_declared_method_is_routine_on_both_nodes_unless_it_fails(cluster):
    caller, provider = nodes = cluster(2)

    async def call_all():
        async with make_app().running(provider.state):
            for method, arguments in [("health", {}), ("health", {}), ("health", {"is_sick": True}), ("order", {})]:
                with suppress(covey.CoveyError):
                    await caller.bus.call("shop", method, arguments, node=2)

    caller.run(call_all())
    for each in nodes:
        records = [record for record in each.run(read_recorder(each.bus)) if record.topic.startswith("shop.")]
        assert list_lines(records) == [("health", covey.Refused.code), ("order", covey.NotFound.code)]
        histograms = each.run(call_broker(each.bus).latencies())
        assert (histograms["shop.health"].routine, histograms["shop.order"].routine) == (3, 0)


def test_a_method_that_is_never_routine_is_shown_on_both_nodes_within_a_poll(cluster):
    caller, provider = nodes = cluster(2)

    @covey.verb(routine="never")
    def declared() -> None:
        pass

    async def call_in_poll(handler):
        async with provider.bus.serve("shop", {"audit": handler}):
            with covey.polling(caller.bus):
                await caller.bus.call("shop", "audit", node=2)

    for handler, lines in [(declared, [("audit", "ok")]), (lambda: None, [])]:
        caller.run(call_in_poll(handler))
        for each in nodes:
            records = [record for record in each.run(read_recorder(each.bus)) if record.topic == "shop.audit"]
            assert list_lines(records) == lines


def test_a_stream_has_its_methods_class_on_both_nodes(cluster):
    caller, provider = nodes = cluster(2)

    async def plain():
        yield 1

    @covey.verb(routine=True)
    async def health():
        yield 1

    @covey.verb(long_poll=True)
    async def changes():
        yield 1

    async def read_all():
        methods = {"plain": plain, "health": health, "changes": changes}
        async with provider.bus.serve("shop", methods):
            for method in methods:
                async with caller.bus.stream("shop", method, node=2) as items:
                    assert [item async for item in items] == [1]

    caller.run(read_all())
    for each in nodes:
        records = [record for record in each.run(read_recorder(each.bus)) if record.topic.startswith("shop.")]
        assert list_lines(records) == [("shop.plain/stream", "ok")]
        histograms = each.run(call_broker(each.bus).latencies())
        assert (histograms["shop.health"].routine, histograms["shop.plain"].routine) == (1, 0)
        assert (histograms["shop.changes"].long_poll, histograms["shop.plain"].long_poll) == (True, False)


@on_node
async def test_a_routine_stream_is_counted_when_it_starts(node):
    """`top` compares that count with the histogram, which has the stream from its start."""

    @covey.verb(routine=True)
    async def health():
        yield 1
        await asyncio.Future()

    async with node.bus.serve("shop", {"health": health}), node.bus.stream("shop", "health") as items:
        assert await anext(items) == 1
        assert (await call_broker(node.bus).latencies())["shop.health"].routine == 1


@on_node
async def test_a_method_is_routine_only_while_its_own_service_says_so(node):
    @covey.verb(routine=True)
    def declared() -> None:
        pass

    for handler, is_routine in [(declared, True), (lambda: None, False)]:
        async with node.bus.serve("shop", {"health": handler}), node.bus.serve("other", {"health": lambda: None}):
            for service in ("shop", "other"):
                await node.bus.call(service, "health")
            last = {record.topic: record.is_routine for record in await read_recorder(node.bus)}
        assert (last["shop.health"], last["other.health"]) == (is_routine, False)


@on_node
async def test_a_missing_service_is_a_fault_even_within_a_poll(node):
    with covey.polling(node.bus), pytest.raises(covey.NoService):
        await node.bus.call("shop", "stock")
    assert ("stock", covey.NoService.code) in list_lines(await read_recorder(node.bus))


def test_an_apps_start_has_no_line_for_each_queue(node):
    node.run(node.bus.queue("other").put(1))  # This starts the queue component.
    stack = AsyncExitStack()
    try:
        bus = node.run(stack.enter_async_context(make_app(queues=1).running(node.state)))
        subjects = {subject for subject, _ in list_lines(node.run(read_recorder(bus)))}
    finally:
        node.run(stack.aclose())
    assert not subjects & {"job", "jobs"}


@on_node
async def test_the_queues_check_of_a_topic_is_no_part_of_the_publishers_trace(node):
    with pytest.raises(covey.NoSubscriber):
        await node.bus.publish("order.placed", 1, durable=True)
    checks = [record for record in await read_recorder(node.bus) if record.topic == "bus.reserved"]
    assert checks and all(record.is_routine for record in checks)


@on_node
async def test_an_optional_components_check_is_routine_but_a_programs_is_not(node):
    expected = {"failover@1#1": True, "backups@1#1": True, "covey-queue@1#1": True, "shop@1#1": False}
    for cause in expected:
        await node.bus.call("dcm", "version", cause=cause)
    found = {record.cause: record.is_routine for record in await read_recorder(node.bus) if record.cause in expected}
    assert found == expected


@on_node
async def test_an_optional_component_that_has_not_started_is_no_fault_within_a_poll(node):
    with covey.polling(node.bus), pytest.raises(covey.NoService):
        await node.bus.call("backups", "ls")
    assert ("ls", covey.NoService.code) not in list_lines(await read_recorder(node.bus))
