"""The bus on real sockets: concurrent calls, retained events, stalled subscribers and broker restarts."""

import asyncio
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.bus.messages import Envelope, Kind
from covey.bus.rpc.client import connect
from covey.bus.rpc.services.service import verb
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport import flow_control
from support.bus.local_broker import hold_reconnect
from support.waiting import wait_until


class Store:
    """A service with one plain and one async method."""

    def __init__(self) -> None:
        self.calls = 0

    @verb()
    def add(self, *, number: int) -> int:
        """Add one."""
        self.calls += 1
        return number + 1

    @verb()
    async def later(self, *, number: int) -> int:
        """Add one, a little later."""
        await asyncio.sleep(0)
        return number + 1


def settings(folder: Path) -> BrokerSettings:
    return BrokerSettings(f"{folder}/run")


async def test_each_of_many_concurrent_calls_gets_its_own_response(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as provider, connect(folder) as bus:
        async with provider.serve("store", Store()):
            for name in ("add", "later"):
                results = await asyncio.gather(*(bus.call("store", name, number=number) for number in range(900)))
                assert results == list(range(1, 901))
            mixed: list[Any] = await asyncio.gather(
                *(bus.call("store", "add", number=n if n % 7 else "seven") for n in range(500)), return_exceptions=True
            )
            for number, result in enumerate(mixed):
                if number % 7:
                    assert result == number + 1
                else:
                    assert isinstance(result, errors.BadArguments)
        assert not bus._calls


async def test_under_load_requests_of_one_iteration_and_their_responses_are_one_message_each(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as provider, connect(folder) as bus:
        sent: list[Envelope] = []
        route = broker.router.from_client

        def from_client(key: Any, envelope: Envelope, body: Any, now: float, *rest: Any) -> Any:
            if envelope.kind is not Kind.CONTROL:
                sent.append(envelope)
            return route(key, envelope, body, now, *rest)

        monkeypatch.setattr(broker.router, "from_client", from_client)
        async with provider.serve("store", Store()):
            await asyncio.gather(*(bus.call("store", "ping") for _ in range(12)))  # Both ends are now busy.
            sent.clear()
            calls = (
                bus.call(
                    "store",
                    ("add", "ping", "no such")[number % 3],
                    timeout=5 + number,
                    **{"number": 1} if not number % 3 else {},
                )
                for number in range(12)
            )
            results = await asyncio.gather(*calls, return_exceptions=True)
        assert (
            results[:2] == [2, {"service": "store"}]
            and isinstance(results[2], errors.NoVerb)
            and len(set(map(str, results))) == 3
        )
        assert [(envelope.kind, envelope.count) for envelope in sent] == [(Kind.REQUEST, 12), (Kind.ERROR, 12)]
        sent.clear()
        async with provider.subscribe("app.*") as events:
            for number in range(12):
                await bus.publish(f"app.{number // 6}", number)
            assert [(await anext(events)).body for _ in range(12)] == list(range(12))
        assert [(envelope.topic, envelope.count) for envelope in sent] == [("app.0", 6), ("app.1", 6)]


async def test_a_late_subscriber_gets_the_last_event_of_a_disconnected_publisher(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run", reserved=("groups",))), connect(folder) as late:
        for number in range(3):
            async with connect(folder) as bus:
                await bus.publish("app.mode", number)
        async with connect(folder, name="groups", component=True) as component:
            await component.publish("groups.state", "as it was")
        async with late.subscribe("*") as events:
            await late.publish("app.other", "now")
            received = [event async for event in until_body(events, "now")]
        initial = [(event.topic, event.body, event.welcome) for event in received if not event.topic.startswith("bus.")]
        assert initial == [("app.mode", 2, True), ("app.other", "now", False)]


async def until_body(events: Any, last: Any) -> Any:
    async for event in events:
        yield event
        if event.body == last:
            return


async def test_events_reported_as_missed_are_counted_by_the_broker(folder: Path) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as bus, bus.subscribe("app.x") as events:
        await bus.publish("app.x", 1)
        assert (await anext(events)).missed == 0
        run, last = bus._sequences["app.x"]
        bus._sequences["app.x"] = run, last + 7  # As if a link or a broker had lost them.
        await bus.publish("app.x", 2)
        assert (await anext(events)).missed == 7
        await wait_until(lambda: broker.router.counters["events_missed"] == 7)


async def test_calls_beyond_the_concurrency_limit_fail_and_all_calls_complete(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as provider, connect(folder) as bus:
        gate = asyncio.Event()

        async def wait() -> bool:
            return await gate.wait()

        async with provider.serve("slow", {"wait": wait}):
            calls = [asyncio.ensure_future(bus.call("slow", "wait", timeout=60)) for _ in range(1500)]
            await wait_until(lambda: sum(call.done() for call in calls) >= 500)
            assert all(isinstance(call.exception(), errors.Overloaded) for call in calls if call.done())
            gate.set()
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert results.count(True) == 1000
            assert all(result is True or isinstance(result, errors.Overloaded) for result in results)


@pytest.mark.slow
async def test_a_subscriber_that_keeps_up_loses_nothing(folder: Path) -> None:
    async with (
        run_broker(settings(folder)) as (broker, _),
        connect(folder) as publisher,
        connect(folder) as bus,
        bus.subscribe("app.x") as events,
    ):
        total, count = 4 * flow_control.WINDOW_MESSAGES, 0

        async def publish_all() -> None:
            for number in range(1, total + 1):
                await publisher.publish("app.x", number)
                if number % 10 == 0:
                    await asyncio.sleep(0)  # This makes more messages than the window holds.

        publishing = asyncio.ensure_future(publish_all())
        async for event in events:
            count += 1
            assert (event.body, event.sequence, event.missed) == (count, count, 0)
            if count == total:
                break
        await publishing
        status = await bus.call("bus", "status")
        assert status["counters"].get("events_dropped", 0) == 0
        assert broker.router.counters["events_delivered"] >= total


async def test_a_late_subscriber_gets_the_last_event_of_each_source(folder: Path) -> None:
    async with (
        run_broker(settings(folder)),
        connect(folder) as first_source,
        connect(folder) as second_source,
        connect(folder) as bus,
        bus.subscribe("app.*") as early,
    ):
        for number in range(5):
            await first_source.publish("app.x", ["one", number])
        await second_source.publish("app.x", ["two", 0])
        await first_source.publish("app.y", ["one", "y"])
        for _ in range(7):
            assert not (await anext(early)).welcome
        async with bus.subscribe("app.*") as late:
            initial = [await anext(late) for _ in range(3)]
            assert all(event.welcome and not event.missed for event in initial)
            summaries = sorted((event.topic, event.body, event.sequence) for event in initial)
            assert summaries == [("app.x", ["one", 4], 5), ("app.x", ["two", 0], 1), ("app.y", ["one", "y"], 1)]
            await first_source.publish("app.x", "news")
            for subscriber in (early, late):  # The early subscriber gets no repeat of what it has read.
                news = await anext(subscriber)
                assert (news.body, news.sequence, news.missed, news.welcome) == ("news", 6, 0, False)


SLEEPER = """
import asyncio, sys
from covey.bus.rpc.client import connect
async def main():
    async with connect(sys.argv[1]) as bus, bus.subscribe("app.x") as events:
        print("ready", flush=True)
        got = missed = 0
        async for event in events:
            got, missed = got + 1, missed + event.missed
            if event.body[0] == "last":
                print(got, missed, flush=True)
                break
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [False, True], ids=["", "whose source is gone"])
async def test_a_stopped_subscriber_affects_nobody_else_and_catches_up(folder: Path, leaves: bool) -> None:
    pipe = asyncio.subprocess.PIPE
    async with run_broker(settings(folder)), connect(folder) as bus, bus.subscribe("app.x") as events:
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", SLEEPER, str(folder), stdout=pipe)
        assert child.stdout
        try:
            assert await child.stdout.readline() == b"ready\n"
            os.kill(child.pid, signal.SIGSTOP)
            size = 500_000  # Each event takes a round trip, which is slow on a busy host.
            total = 3 * flow_control.WINDOW_BYTES // size
            async with connect(folder) if leaves else nullcontext(bus) as source:
                for number in range(1, total + 1):
                    await source.publish("app.x", ["last" if number == total else "one", bytes(size)])
                    assert (await anext(events)).missed == 0
            dropped = (await bus.call("bus", "status"))["counters"]["events_dropped"]
            assert dropped > total / 3
            os.kill(child.pid, signal.SIGCONT)
            count, missed = map(int, (await child.stdout.readline()).split())
            assert count + missed == total
            assert missed == dropped - 1  # The last dropped event was redelivered.
            await child.wait()
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()


async def test_subscriptions_continue_after_a_broker_restart(folder: Path) -> None:
    first = Broker(settings(folder))
    await first.start()
    async with connect(folder) as bus, connect(folder) as publisher, bus.subscribe("app.x") as events:
        await publisher.publish("app.x", "before")
        assert (await anext(events)).body == "before"
        first.close()
        second = Broker(settings(folder))
        await second.start()
        clients = second.router.clients.values()
        await wait_until(lambda: len(clients) >= 2 and any(client.subscriptions for client in clients))
        await publisher.publish("app.x", "after")
        event = await anext(events)
        assert (event.body, event.sequence, event.missed) == ("after", 2, 0)
        async with connect(folder) as late, late.subscribe("app.*") as late_events:
            initial = await anext(late_events)
            assert (initial.body, initial.sequence, initial.welcome) == ("after", 2, True)
        second.close()


async def test_a_restarted_broker_has_the_retained_events_of_its_publishers(folder: Path) -> None:
    first = Broker(settings(folder))
    await first.start()
    async with (
        connect(folder, name="speaker") as publisher,
        connect(folder) as early,
        early.subscribe("app.*") as events,
    ):
        for number in range(3):
            await publisher.publish("app.x", number)
        await publisher.publish("app.y", "y")
        assert [(await anext(events)).body for _ in range(4)] == [0, 1, 2, "y"]
        first.close()
        second = Broker(settings(folder))
        await second.start()
        await wait_until(lambda: len(second.router.fanout.retained.events) >= 2 and len(second.router.clients) >= 2)
        async with connect(folder) as late, late.subscribe("app.*") as late_events:
            initial = sorted(
                [(event.topic, event.body, event.sequence) for event in [await anext(late_events) for _ in range(2)]]
            )
            assert initial == [("app.x", 2, 3), ("app.y", "y", 1)]
        await publisher.publish("app.x", "new")
        assert (await anext(events)).body == "new", "existing subscribers get no repeat"
        second.close()


async def test_clients_keep_their_assigned_names_across_a_broker_restart(
    folder: Path,
) -> None:
    """Otherwise one client's sequence numbers would be taken for another's, and show as a gap."""
    first = Broker(settings(folder))
    await first.start()
    async with (
        connect(folder) as subscriber,
        connect(folder) as first_source,
        connect(folder) as second_source,
        subscriber.subscribe("app.*") as events,
    ):
        for number in range(9):
            await (first_source if number < 6 else second_source).publish("app.x", number)
        assert [(await anext(events)).body for _ in range(9)] == list(range(9))
        names = first_source.name, second_source.name
        reconnection = hold_reconnect(first_source)
        first.close()
        second = Broker(settings(folder))
        await second.start()
        async with connect(folder) as late, late.subscribe("app.x") as late_events:
            assert (await anext(late_events)).body == 8
            reconnection.set()  # The clients return in the opposite order.
            assert (await anext(late_events)).body == 5
            assert late.name not in names and (first_source.name, second_source.name) == names
        await subscriber.publish("app.new", "new")
        assert (await anext(events)).body == "new"
        second.close()


async def test_a_rejected_subscription_raises_the_reason(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as bus:
        with pytest.raises(errors.UsageError, match="cannot subscribe"):
            async with bus.subscribe("app.*.x"):
                pass
        async with bus.subscribe("app.x") as events:
            await bus.publish("app.x", 1)
            assert (await anext(events)).body == 1
