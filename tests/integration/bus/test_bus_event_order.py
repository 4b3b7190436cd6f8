"""Events reach `bus.subscribe` over a SUB socket, in order, and without loss."""

import asyncio
import random

import pytest
import zmq
from covey.bus.rpc.client import connect
from covey.bus.rpc.events import subscription
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport import ipc
from support.bus.local_broker import local
from support.waiting import wait_until

__all__ = ["local"]  # A fixture.


async def test_updates_use_the_sub_socket_and_state_uses_the_dealer(local, monkeypatch):
    over_sub, original = [], ipc.IpcConnection._on_feed_message
    monkeypatch.setattr(
        ipc.IpcConnection,
        "_on_feed_message",
        lambda self, frames, last: (over_sub.append(frames[2]), original(self, frames, last)),
    )
    await local.bus.publish("app.x", 1)
    async with local.bus.subscribe("app.x") as events:
        await wait_until(lambda: local.broker.local.sockets._feeds)
        await local.bus.publish("app.x", 2)
        assert [(await anext(events)).body for _ in range(2)] == [1, 2]
    assert over_sub == [b"\x02"]
    assert local.bus._outbox.connection._feed.raw.type == zmq.SUB


async def test_one_publisher_keeps_its_order_across_topics(local):
    rng = random.Random(1)
    topics = ["job.start", "job.stop"] * 2
    topics += [topic for _ in range(60) for topic in [f"job.{rng.randrange(4)}"] * rng.choice([1, 2, 150])]
    async with connect(local.folder) as reader, reader.subscribe("job.*") as events:
        for number, topic in enumerate(topics):
            await local.bus.publish(topic, number)
        received = [await anext(events) for _ in topics]
    assert [(event.body, event.topic) for event in received] == list(enumerate(topics))


@pytest.mark.slow
@pytest.mark.parametrize("where", ["client", "broker"])
async def test_a_slow_subscriber_keeps_the_order_and_counts_what_it_missed(local, monkeypatch, where):
    rng, received, total = random.Random(2), [], 400
    async with connect(local.folder) as reader, reader.subscribe("job.*") as events:
        if where == "client":
            monkeypatch.setattr(subscription, "MAX_QUEUED_EVENTS", 8)
        else:
            reader._is_registered = False  # It stops acknowledging, so the broker's window fills.
        for number in range(total):
            await local.bus.publish(f"job.{rng.randrange(5)}", [number, bytes(rng.choice([0, 200_000]))])
            await local.bus.call("bus", "ping")
            if where == "client" and number % 5 == 4:
                received.append(await anext(events))
        reader._is_registered = True
        reader._send_ack()
        while sum(1 + event.missed for event in received) < total:
            received.append(await anext(events))
    numbers = [event.body[0] for event in received]
    assert numbers == sorted(numbers) and numbers[-1] == total - 1
    assert len(received) < total == sum(1 + event.missed for event in received)


async def test_an_event_published_before_a_reply_arrives_first(local):
    async def work():
        await local.bus.publish("job.done", bytes(500_000))

    async with local.bus.serve("job", {"work": work}), connect(local.folder) as caller:
        events = caller.subscribe("job.done")
        for _ in range(30):
            await caller.call("job", "work")
            assert len(events._receiver._queue) == 1
            await anext(events)


@pytest.mark.slow
async def test_a_cancelled_receive_loses_nothing(local):
    received, cancelled = [], 0
    async with local.bus.subscribe("app.x") as events:
        for number in range(500):
            await local.bus.publish("app.x", number)
            task = asyncio.ensure_future(anext(events))
            for _ in range(number % 12):
                await asyncio.sleep(0)
            task.cancel()
            try:
                received.append((await task).body)
            except asyncio.CancelledError:
                cancelled += 1
        while received[-1:] != [499]:
            received.append((await anext(events)).body)
    assert cancelled and received == list(range(500))


async def test_a_broken_sub_connection_is_repaired(local):
    async with connect(local.folder) as reader, reader.subscribe("app.x") as events:
        await wait_until(lambda: local.broker.local.sockets._feeds)
        (feed,) = local.broker.local.sockets._feeds
        feed.descriptor.shutdown()
        await local.bus.publish("app.x", "current")
        assert (await anext(events)).body == "current"
        await wait_until(lambda: set(local.broker.local.sockets._feeds) - {feed})


async def test_a_publisher_that_outruns_the_broker_waits_and_closing_delivers_the_rest(local):
    sent = ipc.MAX_UNCONFIRMED_BYTES // 1_000_000 + 5
    async with connect(local.folder) as source:
        for _ in range(sent):  # The broker is on this loop, so it reads only while `publish` waits.
            await source.publish("app.x", bytes(1_000_000))
    assert [event["sequence"] for event in await local.bus.call("bus", "retained", topic="app.x")] == [sent]


async def test_the_longest_state_directory_still_has_all_sockets(folder):
    state = folder / ("x" * (107 - len(f"{folder}//run/bus.sock")))
    async with (
        asyncio.timeout(30),
        run_broker(BrokerSettings(f"{state}/run")) as (broker, _),
        connect(state) as bus,
    ):
        bus.subscribe("app.x")
        await wait_until(lambda: broker.local.sockets._feeds)
        assert (state / "run" / "publish.sock").is_socket()
