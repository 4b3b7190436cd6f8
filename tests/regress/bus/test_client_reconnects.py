"""Sources that come and go: their names could be stolen, their last words were not the last, and a program that was
started again and said as much as before had said nothing."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect, opened
from covey.bus.rpc.subscription import Subscription
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from support.bus.local_broker import break_connection, delay_reconnect, until
from support.nodes.with_fake_dcm import free_port, story


def settings(folder: Path) -> BrokerSettings:
    return BrokerSettings(f"{folder}/run")


async def until_end(events: Subscription) -> list[Any]:
    """Return the bodies up to `end`."""
    found = []
    async for event in events:
        if event.body == "end":
            return found
        found.append(event.body)
    return found


async def last_words(bus: Client, node: int | None = None) -> list[Any]:
    """What a late joiner hears of a topic."""
    async with bus.subscribe("app.mode", node=node) as events:
        await asyncio.sleep(0.1)
        return [
            event.body for event in [await anext(events) for _ in range(sum(h.count for h, _, _ in events._waiting))]
        ]


@story
async def test_the_last_word_is_that_of_who_spoke_last(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as late:
        async with connect(folder) as first:
            await first.publish("app.mode", "old")
            await first.call("bus", "ping")
            async with connect(folder) as second:
                await second.publish("app.mode", "new")
            assert await last_words(late) == ["old", "new"], "the latest comes last"
            break_connection(first)
            await first.welcomed.wait()
        assert await last_words(late) == ["new"]
    async with run_broker(settings(folder)), connect(folder) as late:
        assert await last_words(late) == ["new"], "it outlives the broker"


@story
async def test_after_a_restart_the_last_word_is_still_that_of_who_spoke_last(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        broker, _ = await (one := run_broker(settings(folder))).__aenter__()
        broker.configure(NodeInfo(0, "n"), {})
        b, a, late = [await stack.enter_async_context(connect(folder)) for _ in range(3)]
        for party, word in ((a, "a"), (b, "b")):
            await party.publish("app.mode", word)
            await party.call("bus", "ping")
        async with connect(folder) as program:
            await program.publish("app.mode", "c")
        assert await last_words(late) == ["a", "b", "c"]
        reader = await stack.enter_async_context(connect(folder))
        events = await stack.enter_async_context(reader.subscribe("app.*"))
        assert [(await anext(events)).body for _ in "abc"] == ["a", "b", "c"]
        delay_reconnect(reader, 0.3)
        await one.__aexit__(None, None, None)
        broker, _ = await stack.enter_async_context(run_broker(settings(folder)))
        parties = broker.router.clients.values()
        await until(lambda: len(parties) >= 4 and sum(party.published for party in parties) == 2)
        await late.call("bus", "ping")
        broker.configure(NodeInfo(7, "n", "i", "c1", "lab", "b"), {})  # told after those were there
        assert await last_words(late) == ["a", "b", "c"]
        assert {source for _, source, _ in broker.router.fanout.retained.events} >= {f"{a.name}@7", f"{b.name}@7"}
        async with connect(folder) as program:
            for number in range(5):
                await program.publish("app.new", number)
        told = await anext(events)
        assert (told.body, told.missed) == (4, 4), "it began while the reader had no broker"


@story
async def test_who_is_gone_on_another_node_is_known_there(folder: Path) -> None:
    port = free_port()
    async with AsyncExitStack() as stack:
        for number, other in ((1, 2), (2, 1)):
            place = BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port)
            broker, _ = await stack.enter_async_context(run_broker(place))
            peers = {other: Peer(f"n{other}", (f"127.1.0.{other}:{port}",))}
            broker.configure(NodeInfo(number, f"n{number}", f"i{number}", "c1", "lab", "b"), peers)
        here = await stack.enter_async_context(connect(folder / "1"))
        reader = await stack.enter_async_context(connect(folder / "1"))
        events = await stack.enter_async_context(reader.subscribe("app.mode", node=2))
        for number in range(5):
            async with connect(folder / "2") as program:
                await program.publish("app.mode", number)
        assert [(await anext(events)).body for _ in range(5)] == list(range(5))
        assert await last_words(here, 2) == [4]


@story
async def test_a_program_that_was_started_again_is_not_taken_for_the_one_before(folder: Path) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as bus, bus.subscribe("app.*") as events:
        for word in ("old", "new"):
            async with connect(folder, name="svc") as program:
                for number in range(3):
                    await program.publish("app.mode", f"{word}{number}")
        told = [await anext(events) for _ in range(6)]
        assert [event.sequence for event in told] == [1, 2, 3] * 2 and not any(event.missed for event in told)
        assert broker.router.counters["events_missed"] == 0


@story
async def test_a_name_belongs_to_who_was_given_it(folder: Path) -> None:
    one = run_broker(settings(folder))
    await one.__aenter__()
    async with connect(folder) as honest:
        name = honest.name
        delay_reconnect(honest, 0.2)
        await one.__aexit__(None, None, None)
        async with run_broker(settings(folder)):
            thief = Client(f"ipc://{folder}/run/bus.sock")
            thief.name = name  # as it says in its hello
            async with opened(thief):
                honest.welcomed.clear()
                await honest.welcomed.wait()
                assert (honest.name, thief.name) == (name, "client-2.1")


@story
async def test_who_is_not_taken_back_asks_now_and_then_and_is_some_day(folder: Path) -> None:
    one = run_broker(settings(folder))
    await one.__aenter__()
    async with connect(folder) as old, old.serve("store", {"get": lambda: "old"}), old.subscribe("app.x"):
        delay_reconnect(old, 0.2)
        await one.__aexit__(None, None, None)
        async with run_broker(settings(folder)) as (broker, _), connect(folder) as new:
            async with new.serve("store", {"get": lambda: "new"}):
                await asyncio.sleep(1.0)
                assert 1 <= broker.router.counters["hello_refused"] <= 2, "it was asked thousands of times"
            await new.wait_for_service("store")
            assert await new.call("store", "get") == "old"


@story
async def test_a_reader_of_other_nodes_is_not_deaf_after_its_broker_was_started_again(folder: Path) -> None:
    port = free_port()
    place = [BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port) for number in (1, 2)]
    nodes = [NodeInfo(number, f"n{number}", f"i{number}", "c1", "lab", "b") for number in (1, 2)]
    peers = [{3 - number: Peer("", (f"127.1.0.{3 - number}:{port}",))} for number in (1, 2)]
    one = run_broker(place[0])
    broker, _ = await one.__aenter__()
    async with run_broker(place[1]) as (two, _), connect(folder / "2") as far, connect(folder / "1") as bus:
        broker.configure(nodes[0], peers[0])
        two.configure(nodes[1], peers[1])
        async with bus.subscribe("app.*", node=2) as there, bus.subscribe("app.*", node=1) as here:
            await far.publish("app.x", 1)
            await bus.publish("app.y", 1)
            assert [(await anext(there)).body, (await anext(here)).body] == [1, 1]
            await one.__aexit__(None, None, None)
            await far.publish("app.x", 2)
            await far.publish("app.x", 3)
            async with run_broker(place[0]) as (again, _):
                await until_known(again, bus.name)
                again.configure(nodes[0], peers[0])  # as the DCM does, a little later
                event = await anext(there)
                assert (event.body, event.missed) == (3, 1)
                await bus.publish("app.y", 2)
                assert (await anext(here)).body == 2


async def until_known(broker: Broker, name: str) -> None:
    """Wait until a party is back, and has said what it wants."""
    while not any(party.name == name and party.subscriptions for party in broker.router.clients.values()):  # noqa: ASYNC110
        await asyncio.sleep(0.001)


@story
async def test_what_the_old_broker_took_along_is_told_as_missed(folder: Path) -> None:
    """Also when nobody has heard of that source before."""
    one = run_broker(settings(folder))
    await one.__aenter__()
    async with connect(folder) as reader, connect(folder) as source, reader.subscribe("app.*") as events:
        await asyncio.sleep(0.2)
        reader._outbox.connection._handled = -1  # nothing more is delivered on this connection
        for number in range(5):
            await source.publish("app.x", number)
        await source.call("bus", "ping")
        await one.__aexit__(None, None, None)
        async with run_broker(settings(folder)):
            event = await anext(events)
            assert (event.body, event.missed, event.welcome) == (4, 4, False)
