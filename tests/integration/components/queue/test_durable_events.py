"""Durable events against the real component, on a virtual clock."""

import asyncio
from contextlib import contextmanager

import covey
import pytest
from covey.components.interfaces.queue import DURABLE_HEADER, MAX_VALUE_BYTES, call_queue
from covey.components.queue import plain_events
from covey.testing import clock, cluster, node
from support.queues.hosted import failing, on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


async def read_events(bus, queue):
    """Return the topic and the body of each job in a queue."""
    methods = call_queue(bus)
    jobs = [await methods.job(queue=queue, id=job.id) for job in (await methods.jobs(queue=queue)).jobs]
    return [(job.topic, job.body) for job in jobs]


async def read_findings(bus, code):
    return [finding for finding in await call_queue(bus).findings() if finding.code == code]


@on_node
async def test_each_subscribed_queue_gets_an_event_once(node):
    bus = node.bus
    with pytest.raises(covey.NoSubscriber):
        await bus.publish("order.placed", "before", durable=True)
    for queue, topic in [("mail", "order.placed"), ("audit", "order.*"), ("audit", "*"), ("other", "order")]:
        await asyncio.gather(*(bus.queue(queue).subscribe(topic) for _ in range(2)))
    await bus.publish("order.placed", 1, durable=True)
    await bus.publish("order.eu.paid", 2, durable=True)
    await bus.queue("mail").unsubscribe("order.placed")
    await bus.publish("order.placed", 3, durable=True)
    assert await read_events(bus, "mail") == [("order.placed", 1)]
    assert await read_events(bus, "audit") == [("order.placed", 1), ("order.eu.paid", 2), ("order.placed", 3)]
    await asyncio.sleep(5)
    topics = {queue.name: queue.topics or [] for queue in (await call_queue(bus).stats()).queues}
    assert topics == {"audit": ["*", "order.*"], "mail": [], "other": ["order"]}


@on_node
async def test_a_topic_without_a_queue_is_an_error_and_sends_no_plain_event(node):
    bus = node.bus
    await bus.queue("q").subscribe("order.placed")
    async with bus.subscribe("order.*") as events:
        publishes = (bus.publish(topic, 1, durable=True) for topic in ("order.placed", "order.plaecd"))
        stored, error = await asyncio.gather(*publishes, return_exceptions=True)
        await bus.publish("order.last", 1)
        assert [(await anext(events)).topic for _ in range(2)] == ["order.placed", "order.last"]
    assert (stored, type(error), error.may_have_run) == (None, covey.NoSubscriber, False)
    assert (await call_queue(bus).publish(topic="order.plaecd", id="raw")).queues == []


@on_node
async def test_an_ended_subscription_to_all_topics_lets_no_publish_succeed(node):
    bus = node.bus
    await bus.queue("q").subscribe("*")
    await bus.queue("q").unsubscribe("*")
    with pytest.raises(covey.NoSubscriber):
        await bus.publish("order.placed", 1, durable=True)


@on_node
async def test_an_id_is_scoped_to_its_topic_and_lasts_while_the_job_is_kept(node):
    bus = node.bus
    queue = bus.queue("q")
    await queue.subscribe("a.*")
    await queue.put("job", id="7")
    for topic in ("a.x", "a.y", "a.x"):
        await bus.publish(topic, None, durable=True, id="7")
    for end in "12":
        await bus.publish("a.größe", None, durable=True, id="/" * 127 + end)
    topics = []
    async with queue.work(lambda body, job: topics.append(job.topic)):
        await (await queue.put()).result()
        await bus.publish("a.x", None, durable=True, id="7")
        await (await queue.put()).result()
    assert topics == [None, "a.x", "a.y", "a.größe", "a.größe", None, None]


@on_node
async def test_a_lost_response_adds_no_second_job_and_an_error_has_the_id(node):
    bus = node.bus
    await bus.queue("q").subscribe("t")
    with failing(bus, "publish_all", after_effect=True), failing(bus, "publish", times=1, after_effect=True):
        await asyncio.gather(*(bus.publish("t", number, durable=True) for number in range(3)))
    with failing(bus, "publish", after_effect=True), pytest.raises(covey.ConnectionLost) as caught:
        await bus.publish("t", 3, durable=True)
    await bus.queue("late").subscribe("t")
    await bus.publish("t", 3, durable=True, id=caught.value.details["id"])
    assert await read_events(bus, "q") == [("t", number) for number in range(4)]
    assert await read_events(bus, "late") == [("t", 3)]


@on_node
async def test_a_refused_event_reaches_nobody_and_fails_no_other(node):
    bus = node.bus
    await bus.queue("q").subscribe("*")
    async with bus.subscribe("t") as events:
        for topic, body, options, expected in [
            ("t", bytes(MAX_VALUE_BYTES), {}, covey.TooLarge),
            ("t", object(), {}, covey.UsageError),
            ("t", None, {"id": ""}, covey.BadArguments),
            ("t", None, {"id": "a", "durable": False}, covey.UsageError),
            ("t.*", None, {}, covey.UsageError),
            ("", None, {}, covey.BadArguments),
            ("registry.leading", None, {}, covey.Denied),
            ("covey-queue.x", None, {}, covey.Denied),
        ]:
            refused = bus.publish(topic, body, **{"durable": True} | options)
            _, error = await asyncio.gather(bus.publish("t", 7, durable=True), refused, return_exceptions=True)
            assert isinstance(error, expected)
            assert (await anext(events)).body == 7
    assert await read_events(bus, "q") == [("t", 7)] * 8


@on_node
async def test_invalid_subscriptions_are_refused(node):
    for topic, expected in [
        ("a*", covey.UsageError),
        ("*.a", covey.UsageError),
        (None, covey.UsageError),
        ("", covey.BadArguments),
        ("€" * 255, covey.TooLarge),
        ("registry.*", covey.Denied),
        ("controller.x", covey.Denied),
    ]:
        with pytest.raises(expected):
            await node.bus.queue("q").subscribe(topic)
    assert (await call_queue(node.bus).stats()).queues == []


class Stamping(covey.Middleware):
    def __init__(self):
        self.seen = []

    @contextmanager
    def outgoing(self, message):
        self.seen.append((message.kind, message.topic))
        message.headers["stamp"] = "s"
        yield


@on_node
async def test_middleware_sees_one_event_whose_headers_reach_jobs_and_subscribers(node):
    middleware = Stamping()
    received = asyncio.Queue()

    async def handle(body, job):
        received.put_nowait((body, dict(job.headers)))

    queue = node.bus.queue("q")
    await queue.subscribe("t")
    async with (
        covey.connect(node.state, middleware=[middleware]) as bus,
        node.bus.subscribe("t") as events,
        queue.work(handle),
    ):
        body = [1]
        with covey.headers({"tenant": "a"}):
            publishing = asyncio.create_task(bus.publish("t", body, durable=True, cause="c"))
        await asyncio.sleep(0)
        body.clear()
        await publishing
        event = await anext(events)
        assert await received.get() == ([1], {"tenant": "a", "stamp": "s"})
    assert (event.body, event.cause, event.headers) == ([1], "c", {"tenant": "a", "stamp": "s", DURABLE_HEADER: "1"})
    assert middleware.seen == [("event", "t")]


def test_a_plain_event_on_any_node_reaches_each_subscribed_queue_once(cluster):
    first, second = cluster(2)

    async def main():
        await second.bus.publish("order.old", 0)
        for queue, topic in (("q", "order.*"), ("q", "*"), ("r", "order.paid")):
            await second.bus.queue(queue).subscribe(topic)
        await second.bus.publish("order.placed", 1, durable=True)
        for bus, body in ((second.bus, 2), (first.bus, 3)):
            await bus.publish("order.paid", body)
            await asyncio.sleep(1)
        assert await read_events(first.bus, "q") == [("order.placed", 1), ("order.paid", 2), ("order.paid", 3)]
        assert await read_events(first.bus, "r") == [("order.paid", 2), ("order.paid", 3)]
        assert await read_findings(second.bus, "doctor.events_not_durable") == []

    first.run(main())


@on_node
async def test_a_flood_of_plain_events_is_reported_for_a_while_and_stops_no_durable_event(node, monkeypatch):
    monkeypatch.setattr(plain_events, "REPORT_SECONDS", 30.0)
    monkeypatch.setattr(plain_events, "MAX_JOBS_PER_SECOND", 200)
    bus = node.bus
    await bus.queue("q").subscribe("t")
    for number in range(30_000):
        await bus.publish("t", number)
    await bus.publish("t", "durable", durable=True)
    await asyncio.sleep(3)
    (finding,) = await read_findings(bus, "doctor.events_not_durable")
    assert "too fast" in finding.message
    assert not (await bus.call("bus", "subscriptions", topic="t"))["subscriptions"]
    await asyncio.sleep(plain_events.PAUSE_SECONDS)
    assert 1 < await bus.queue("q").purge() < 1000
    await bus.publish("t", "later")
    await asyncio.sleep(30)
    assert await read_events(bus, "q") == [("t", "later")]
    assert await read_findings(bus, "doctor.events_not_durable") == []


@on_node
async def test_a_change_of_the_dispatcher_is_reported_only_for_a_topic_with_plain_events(node):
    bus = node.bus
    for topic in ("plain", "durable"):
        await bus.queue("q").subscribe(topic)
    await bus.call("dcm", "plugin_restart", name="covey-queue")
    await bus.publish("durable", 1, durable=True)
    await asyncio.sleep(1)
    await bus.publish("durable", 2, durable=True)
    await bus.publish("plain", 3)
    await asyncio.sleep(1)
    (finding,) = await read_findings(bus, "doctor.events_not_durable")
    assert finding.subject == "plain" and "dispatcher changed" in finding.message


@on_node
async def test_an_abandoned_subscription_is_reported_with_the_command_that_ends_it(node):
    await node.bus.queue("audit").subscribe("order.*")
    await node.bus.publish("order.placed", None, durable=True)
    assert await read_findings(node.bus, "doctor.jobs_waiting") == []
    await asyncio.sleep(65)
    (finding,) = await read_findings(node.bus, "doctor.jobs_waiting")
    assert "order.* seems abandoned" in finding.message
    assert "`covey queue unsubscribe audit`" in finding.hint


@on_node
async def test_only_a_running_worker_restores_what_its_connection_has_subscribed(node):
    bus = node.bus

    async def read_topics_later():
        await asyncio.sleep(10)
        return [topic for queue in (await call_queue(bus).stats()).queues for topic in queue.topics or ()]

    await bus.queue("q").subscribe("before")
    await call_queue(bus).subscribe(queue="q", topic="foreign")
    async with bus.queue("q").work(lambda body: None):
        await bus.queue("q").subscribe("during")
        await bus.queue("q").subscribe("ended")
        await bus.queue("q").unsubscribe("ended")
        await call_queue(bus).unsubscribe(queue="q")
        assert await read_topics_later() == ["before", "during"]
    await call_queue(bus).unsubscribe(queue="q")
    assert await read_topics_later() == []
