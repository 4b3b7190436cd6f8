"""Subscriptions on the client: gaps, retained events and bounds. These tests use no socket."""

import asyncio
import time
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import SUBSCRIBE, UNSUBSCRIBE, Envelope, Kind, Lookback, Subscribe, Subscribed, Tally
from covey.bus.rpc.events import subscription
from covey.bus.rpc.events.subscription import Event, Subscription, Subscriptions


class FakeBroker:
    """Records the control messages of one client's subscriptions, and delivers events to them."""

    def __init__(self) -> None:
        self.received: list[tuple[str, Subscribe]] = []
        self.subscriptions = Subscriptions(self.receive)

    def receive(self, topic: str, body: bytes) -> None:
        self.received.append((topic, msgspec.msgpack.decode(body, type=Subscribe)))

    def open(self, topic: str, node: int = 0) -> Subscription:
        opened = self.subscriptions.add(topic, node)
        self.subscriptions.confirm(opened._receiver.spec)
        return opened

    def publish(self, topic: str, first: int, *bodies: Any, source: str = "x@1", welcome: bool = False) -> None:
        envelope = Envelope(Kind.EVENT, source=source, topic=topic, count=len(bodies), sequence=first, welcome=welcome)
        self.subscriptions.deliver(envelope, codec.join_items([codec.encode_item(body) for body in bodies]))


@pytest.fixture
def broker() -> FakeBroker:
    fake = FakeBroker()
    fake.subscriptions.configure(1)
    return fake


async def read(events: Subscription, count: int) -> list[tuple[Any, int, int, bool]]:
    delivered = [await anext(events) for _ in range(count)]
    return [(event.body, event.sequence, event.missed, event.welcome) for event in delivered]


async def test_a_gap_is_reported_with_the_next_event(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    broker.publish("app.x", 5, "a", "b")
    broker.publish("app.x", 10, "c", "d")
    broker.publish("app.x", 12, "e")
    assert await read(events, 5) == [
        ("a", 5, 0, False),
        ("b", 6, 0, False),
        ("c", 10, 3, False),
        ("d", 11, 0, False),
        ("e", 12, 0, False),
    ]


async def test_new_topics_hide_no_gap_of_an_active_one(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "MAX_SOURCES", 2)
    events = broker.open("app.*")
    for topic, sequence in (("app.x", 1), ("app.job1", 1), ("app.x", 2), ("app.job2", 1), ("app.x", 5)):
        broker.publish(topic, sequence, None)
    assert (await read(events, 5))[-1] == (None, 5, 2, False)


async def test_a_restarted_source_is_not_a_gap(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    broker.publish("app.x", 500, "old")
    broker.publish("app.x", 1, "new")
    broker.publish("app.x", 7, "source two", source="y@1")
    assert await read(events, 3) == [("old", 500, 0, False), ("new", 1, 0, False), ("source two", 7, 0, False)]


async def test_a_retained_event_is_delivered_once(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    broker.publish("app.x", 8, "a", "b", "c", welcome=True)  # Only the last item of a retained batch counts.
    broker.publish("app.x", 11, "d")
    broker.publish("app.x", 11, "d", welcome=True)  # This was sent for another subscription of the client.
    broker.publish("app.x", 12, "e")
    assert await read(events, 3) == [("c", 10, 0, True), ("d", 11, 0, False), ("e", 12, 0, False)]


async def test_after_a_loss_the_retained_event_reports_the_missed_count(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    broker.publish("app.x", 1, "a")
    broker.publish("app.x", 900, "b", welcome=True)
    assert await read(events, 2) == [("a", 1, 0, False), ("b", 900, 898, False)]


async def test_a_slow_subscriber_is_bounded_and_ends_with_the_last_event(
    broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "MAX_QUEUED_EVENTS", 10)

    events, other = broker.open("app.x"), broker.open("app.*")
    for first in range(1, 101, 4):
        broker.publish("app.x", first, *range(first, first + 4))
        await read(other, 4)  # A fast subscription of the same client loses nothing.
    broker.publish("app.x", 1, "y", source="y@1")
    delivered = await read(events, 8 + 1 + 1)
    assert [body for body, *_ in delivered] == [1, 2, 3, 4, 5, 6, 7, 8, 100, "y"]
    assert delivered[-2] == (100, 100, 91, False)
    broker.publish("app.x", 101, 101)
    assert await read(events, 1) == [(101, 101, 0, False)]


async def test_a_slow_subscriber_is_bounded_in_bytes(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "MAX_QUEUED_BYTES", 1000)

    events = broker.open("app.*")
    broker.publish("app.large", 1, bytes(5000))  # A single message always fits.
    for number in range(1, 200):
        broker.publish(f"app.{number}", 1, bytes(300))
    assert events._receiver._queued_bytes <= 5000 + 2000 + 400
    assert len((await anext(events)).body) == 5000
    delivered = 0
    while events._receiver._queue or events._receiver._overflow:
        delivered += 1
        await anext(events)
    assert 0 < delivered < 20
    assert events._receiver._queued_bytes == 0 and events._receiver._queued_events == 0


async def test_events_reach_only_the_subscriptions_of_their_topic_and_node(broker: FakeBroker) -> None:
    subscribers = {
        name: broker.open(topic, node)
        for name, topic, node in (
            ("x", "app.x", 0),
            ("below", "app.*", 0),
            ("all", "*", 0),
            ("far", "app.x", 3),
            ("own number", "app.x", 1),
        )
    }
    broker.publish("app.x", 1, "here")
    broker.publish("app.xy", 1, "xy")
    broker.publish("app.x", 1, "there", source="x@3")
    broker.publish("app.x", 1, "elsewhere", source="x@4")
    broker.publish("app.x", 1, "before the join", source="x@0")
    bodies = {}
    for name, subscriber in subscribers.items():
        await subscriber.aclose()
        bodies[name] = [event.body async for event in subscriber]
    assert bodies == {
        "x": ["here", "before the join"],
        "below": ["here", "xy", "before the join"],
        "all": ["here", "xy", "before the join"],
        "far": ["there"],
        "own number": ["here", "before the join"],
    }


async def test_only_closing_the_last_identical_subscription_unsubscribes(broker: FakeBroker) -> None:
    first, second = broker.open("app.x"), broker.open("app.x")
    await first.aclose()
    await first.aclose()
    assert [(verb, spec.topic, spec.node) for verb, spec in broker.received] == [(SUBSCRIBE, "app.x", 0)] * 2
    await second.aclose()
    assert broker.received[2:] == [(UNSUBSCRIBE, Subscribe("app.x"))]
    other = broker.open("app.y")
    broker.received.clear()
    other._receiver.started_at -= 60
    broker.subscriptions.resubscribe(7.0)
    ((verb, spec),) = broker.received
    assert (verb, spec.topic) == (SUBSCRIBE, "app.y") and 7.0 <= spec.since < 60
    assert spec.gap_start(spec.sent_at + 3600) == spec.sent_at - spec.since, "the time of arrival does not matter"


async def test_a_rejected_subscription_raises_and_ends(broker: FakeBroker) -> None:
    events = broker.subscriptions.add("app.x", 0)
    waiting = asyncio.ensure_future(anext(events))
    await asyncio.sleep(0)
    broker.subscriptions.confirm(events._receiver.spec, errors.Overloaded("too many"))
    with pytest.raises(errors.Overloaded):
        await waiting
    with pytest.raises(errors.Overloaded):
        await events.ready()


async def test_an_unconfirmed_subscription_times_out(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "CONFIRM_TIMEOUT_SECONDS", 0.01)

    events = broker.subscriptions.add("app.x", 0)
    with pytest.raises(errors.Timeout, match="confirm"):
        async with events:
            pass
    assert broker.received[-1] == (UNSUBSCRIBE, Subscribe("app.x"))


async def test_a_waiting_subscriber_ends_when_the_client_closes(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    waiting = asyncio.ensure_future(anext(events, None))
    await asyncio.sleep(0)
    broker.subscriptions.close()
    assert await waiting is None


@pytest.mark.parametrize(("body", "count"), [(b"\xc1", 1), (b"\x92\1", 2), (b"\x92\1\2", 3), (b"\1", 2), (b"", 1)])
async def test_events_that_do_not_decode_are_dropped_and_stop_nothing(
    broker: FakeBroker, body: bytes, count: int
) -> None:
    events = broker.open("app.x")
    broker.subscriptions.deliver(Envelope(Kind.EVENT, source="x@1", topic="app.x", count=count, sequence=1), body)
    broker.publish("app.x", 9, "good")
    assert await anext(events) == Event("app.x", "good", "x@1", 9, missed=8)


async def test_a_loss_that_both_a_tally_and_a_sequence_number_reveal_counts_once(broker: FakeBroker) -> None:
    events = broker.subscriptions.add("app.*")
    broker.subscriptions.handle_confirmation(Subscribed("app.*", tally=Tally("app.*", 0, 7, 100, 50)))
    broker.publish("app.x", 1, "a")
    broker.subscriptions.handle_tallies([Tally("app.*", 0, 7, 106, 60)])
    assert events.missed == 5
    broker.publish("app.x", 5, "b")
    assert await read(events, 2) == [("a", 1, 0, False), ("b", 5, 3, False)]
    assert (events.missed, events.missed_is_exact) == (5, True)


@pytest.mark.parametrize("skew", [-3600, 0, 3600])
async def test_only_an_event_from_before_the_subscription_is_welcome_whatever_the_clocks(
    broker: FakeBroker, skew: int
) -> None:
    events = broker.subscriptions.add("app.*", 2)
    await asyncio.sleep(0.002)
    now = int((time.time() + skew) * 1e6)
    tally = Tally("app.*", 2, now, 0, now)
    broker.subscriptions.handle_confirmation(Subscribed("app.*", 2, tally=tally, lookback=Lookback(now - 2000, -1)))
    for topic, at in (("app.old", now - 600_000_000), ("app.new", now - 1000)):
        envelope = Envelope(Kind.EVENT, source="x@2", topic=topic, sequence=1, welcome=True, at=at)
        broker.subscriptions.deliver(envelope, codec.encode_item(topic))
    broker.subscriptions.handle_tallies([tally])
    assert await read(events, 2) == [("app.old", 1, 0, True), ("app.new", 1, 0, False)]
    assert events.missed == 0


async def test_each_event_has_its_trace_id(broker: FakeBroker) -> None:
    events = broker.open("app.x")
    items = [codec.encode_item(body) for body in "ab"]
    envelope = Envelope(Kind.EVENT, source="x@1", topic="app.x", count=2, sequence=1, causes=("one", "two"))
    broker.subscriptions.deliver(envelope, codec.join_items(items))
    broker.subscriptions.deliver(
        msgspec.structs.replace(envelope, sequence=3, causes=("same",)), codec.join_items(items)
    )
    broker.subscriptions.deliver(msgspec.structs.replace(envelope, sequence=7, welcome=True), codec.join_items(items))
    assert [(await anext(events)).cause for _ in range(5)] == ["one", "two", "same", "same", "two"]
