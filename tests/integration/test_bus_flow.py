"""Real sockets: many at once, last values, readers that sleep, a broker that comes again."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.bus.messages import Header, Kind
from covey.bus.rpc.client import connect
from covey.bus.rpc.service import verb
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport import flow_control
from support.bus.local_broker import delay_reconnect
from support.nodes.with_fake_dcm import story


class Store:
    """A service with a verb that runs at once and one that waits."""

    def __init__(self) -> None:
        self.asked = 0

    @verb()
    def add(self, *, number: int) -> int:
        """Add one."""
        self.asked += 1
        return number + 1

    @verb()
    async def later(self, *, number: int) -> int:
        """Add one, a little later."""
        await asyncio.sleep(0)
        return number + 1


def settings(folder: Path) -> BrokerSettings:
    return BrokerSettings(f"{folder}/run")


@story
async def test_each_of_many_calls_at_once_gets_its_own_answer(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as author, connect(folder) as bus:
        async with author.serve("store", Store()):
            for name in ("add", "later"):
                got = await asyncio.gather(*(bus.call("store", name, number=number) for number in range(900)))
                assert got == list(range(1, 901))
            mixed: list[Any] = await asyncio.gather(
                *(bus.call("store", "add", number=n if n % 7 else "seven") for n in range(500)), return_exceptions=True
            )
            for number, result in enumerate(mixed):
                if number % 7:
                    assert result == number + 1
                else:
                    assert isinstance(result, errors.BadArguments)
        assert not bus._calls


@story
async def test_what_one_turn_says_to_one_service_is_one_message_and_so_are_the_answers(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as author, connect(folder) as bus:
        said: list[Header] = []
        route = broker.router.from_client

        def from_client(key: Any, header: Header, body: Any, now: float) -> Any:
            if header.kind is not Kind.CONTROL:
                said.append(header)
            return route(key, header, body, now)

        monkeypatch.setattr(broker.router, "from_client", from_client)
        async with author.serve("store", Store()):
            calls = (
                bus.call(
                    "store",
                    ("add", "ping", "no such")[number % 3],
                    timeout=5 + number,
                    **{"number": 1} if not number % 3 else {},
                )
                for number in range(12)
            )
            got = await asyncio.gather(*calls, return_exceptions=True)
        assert (
            got[:2] == [2, {"service": "store"}] and isinstance(got[2], errors.NoVerb) and len(set(map(str, got))) == 3
        )
        assert [(header.kind, header.count) for header in said] == [(Kind.REQUEST, 12), (Kind.ERROR, 12)]
        said.clear()
        async with author.subscribe("app.*") as events:
            for number in range(12):
                await bus.publish(f"app.{number // 6}", number)
            assert [(await anext(events)).body for _ in range(12)] == list(range(12))
        assert [(header.topic, header.count) for header in said] == [("app.0", 6), ("app.1", 6)]


@story
async def test_who_comes_late_hears_the_last_word_of_a_program_that_is_gone(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run", reserved=("groups",))), connect(folder) as late:
        for number in range(3):
            async with connect(folder) as bus:
                await bus.publish("app.mode", number)
        async with connect(folder, name="groups", component=True) as component:
            await component.publish("groups.state", "as it was")
        async with late.subscribe("*") as events:
            await late.publish("app.other", "now")
            heard = [event async for event in until_body(events, "now")]
        told = [(event.topic, event.body, event.welcome) for event in heard if not event.topic.startswith("bus.")]
        assert told == [("app.mode", 2, True), ("app.other", "now", False)]


async def until_body(events: Any, last: Any) -> Any:
    async for event in events:
        yield event
        if event.body == last:
            return


@story
async def test_what_readers_are_told_to_miss_is_counted(folder: Path) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as bus, bus.subscribe("app.x") as events:
        await bus.publish("app.x", 1)
        assert (await anext(events)).missed == 0
        run, last = bus._sequences["app.x"]
        bus._sequences["app.x"] = run, last + 7  # as if a link or a broker had lost them
        await bus.publish("app.x", 2)
        assert (await anext(events)).missed == 7
        async with asyncio.timeout(10):
            while broker.router.counters["events_missed"] != 7:  # noqa: ASYNC110 - nobody is told
                await asyncio.sleep(0.01)


@story
async def test_who_asks_without_end_is_told_so_and_each_call_ends(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as author, connect(folder) as bus:
        gate = asyncio.Event()

        async def wait() -> bool:
            return await gate.wait()

        async with author.serve("slow", {"wait": wait}):
            calls = [asyncio.ensure_future(bus.call("slow", "wait", timeout=60)) for _ in range(1500)]
            done, _ = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            assert all(isinstance(each.exception(), errors.Overloaded) for each in done)
            gate.set()
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert results.count(True) == 1000
            assert all(result is True or isinstance(result, errors.Overloaded) for result in results)


@story
async def test_a_reader_that_keeps_up_loses_nothing_however_much_it_is(folder: Path) -> None:
    async with (
        run_broker(settings(folder)) as (broker, _),
        connect(folder) as speaker,
        connect(folder) as bus,
        bus.subscribe("app.x") as events,
    ):
        total, got = 4 * flow_control.WINDOW_MESSAGES, 0

        async def speak() -> None:
            for number in range(1, total + 1):
                await speaker.publish("app.x", number)
                if number % 10 == 0:
                    await asyncio.sleep(0)  # so that they are many messages, more than the window holds

        speaking = asyncio.ensure_future(speak())
        async for event in events:
            got += 1
            assert (event.body, event.sequence, event.missed) == (got, got, 0)
            if got == total:
                break
        await speaking
        status = await bus.call("bus", "status")
        assert status["counters"].get("events_dropped", 0) == 0
        assert broker.router.counters["events_delivered"] >= total


@story
async def test_a_late_reader_is_told_the_last_value_of_each_source(folder: Path) -> None:
    async with (
        run_broker(settings(folder)),
        connect(folder) as one,
        connect(folder) as two,
        connect(folder) as bus,
        bus.subscribe("app.*") as early,
    ):
        for number in range(5):
            await one.publish("app.x", ["one", number])
        await two.publish("app.x", ["two", 0])
        await one.publish("app.y", ["one", "y"])
        for _ in range(7):
            assert not (await anext(early)).welcome
        async with bus.subscribe("app.*") as late:
            told = [await anext(late) for _ in range(3)]
            assert all(event.welcome and not event.missed for event in told)
            found = sorted((event.topic, event.body, event.sequence) for event in told)
            assert found == [("app.x", ["one", 4], 5), ("app.x", ["two", 0], 1), ("app.y", ["one", "y"], 1)]
            await one.publish("app.x", "news")
            for reader in (early, late):  # the early one is not told again what it has read
                news = await anext(reader)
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


@pytest.mark.parametrize("leaves", [False, True], ids=["", "whose source is gone"])
@story
async def test_a_sleeping_reader_hurts_nobody_and_wakes_to_how_things_stand(folder: Path, leaves: bool) -> None:
    pipe = asyncio.subprocess.PIPE
    async with run_broker(settings(folder)), connect(folder) as bus, bus.subscribe("app.x") as events:
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", SLEEPER, str(folder), stdout=pipe)
        assert child.stdout
        try:
            assert await child.stdout.readline() == b"ready\n"
            os.kill(child.pid, signal.SIGSTOP)
            total = 3 * flow_control.WINDOW_BYTES // 20_000
            async with connect(folder) if leaves else nullcontext(bus) as source:
                for number in range(1, total + 1):
                    await source.publish("app.x", ["last" if number == total else "one", bytes(20_000)])
                    assert (await anext(events)).missed == 0
            dropped = (await bus.call("bus", "status"))["counters"]["events_dropped"]
            assert dropped > total / 3
            os.kill(child.pid, signal.SIGCONT)
            got, missed = map(int, (await child.stdout.readline()).split())
            assert got + missed == total
            assert missed == dropped - 1  # one of the dropped, the last, was told again
            await child.wait()
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()


@story
async def test_readers_go_on_when_the_broker_comes_again(folder: Path) -> None:
    first = Broker(settings(folder))
    await first.start()
    async with connect(folder) as bus, connect(folder) as speaker, bus.subscribe("app.x") as events:
        await speaker.publish("app.x", "before")
        assert (await anext(events)).body == "before"
        first.close()
        second = Broker(settings(folder))
        await second.start()
        while sum(bool(party.subscriptions) for party in second.router.clients.values()) < 1:  # noqa: ASYNC110 - nobody is told
            await asyncio.sleep(0.01)
        while len(second.router.clients) < 2:  # noqa: ASYNC110 - the speaker, too
            await asyncio.sleep(0.01)
        await speaker.publish("app.x", "after")
        event = await anext(events)
        assert (event.body, event.sequence, event.missed) == ("after", 2, 0)
        async with connect(folder) as late, late.subscribe("app.*") as found:
            told = await anext(found)
            assert (told.body, told.sequence, told.welcome) == ("after", 2, True)
        second.close()


@story
async def test_a_late_joiner_hears_how_things_stand_also_from_a_broker_that_was_started_again(folder: Path) -> None:
    first = Broker(settings(folder))
    await first.start()
    async with connect(folder, name="speaker") as speaker, connect(folder) as early, early.subscribe("app.*") as events:
        for number in range(3):
            await speaker.publish("app.x", number)
        await speaker.publish("app.y", "y")
        assert [(await anext(events)).body for _ in range(4)] == [0, 1, 2, "y"]
        first.close()
        second = Broker(settings(folder))
        await second.start()
        while len(second.router.fanout.retained.events) < 2 or len(second.router.clients) < 2:  # noqa: ASYNC110 - nobody is told
            await asyncio.sleep(0.01)
        async with connect(folder) as late, late.subscribe("app.*") as found:
            told = sorted(
                [(event.topic, event.body, event.sequence) for event in [await anext(found) for _ in range(2)]]
            )
            assert told == [("app.x", 2, 3), ("app.y", "y", 1)]
        await speaker.publish("app.x", "new")
        assert (await anext(events)).body == "new", "the others are not told again"
        second.close()


@story
async def test_parties_keep_the_names_that_a_broker_gave_them_and_tell_the_next_one_how_things_stand(
    folder: Path,
) -> None:
    """They came back under each other's names, and events were told as missed that the other party had said."""
    first = Broker(settings(folder))
    await first.start()
    async with (
        connect(folder) as reader,
        connect(folder) as one,
        connect(folder) as two,
        reader.subscribe("app.*") as events,
    ):
        for number in range(9):
            await (one if number < 6 else two).publish("app.x", number)
        assert [(await anext(events)).body for _ in range(9)] == list(range(9))
        names = one.name, two.name
        delay_reconnect(one, 0.1)
        first.close()
        second = Broker(settings(folder))
        await second.start()
        async with connect(folder) as late, late.subscribe("app.x") as stands:
            assert sorted([(await anext(stands)).body, (await anext(stands)).body]) == [5, 8]
            assert late.name not in names and (one.name, two.name) == names
        await reader.publish("app.new", "new")
        assert (await anext(events)).body == "new"
        second.close()


@story
async def test_a_subscription_the_broker_does_not_take_says_why(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as bus:
        with pytest.raises(errors.UsageError, match="cannot subscribe"):
            async with bus.subscribe("app.*.x"):
                pass
        async with bus.subscribe("app.x") as events:
            await bus.publish("app.x", 1)
            assert (await anext(events)).body == 1
