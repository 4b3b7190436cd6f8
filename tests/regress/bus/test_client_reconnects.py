"""Clients that reconnect keep their names, and retained events and sequence numbers stay correct across restarts."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect, opened
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import NameTaken
from support.bus.local_broker import break_connection, hold_reconnect
from support.nodes.with_fake_dcm import free_port
from support.waiting import wait_until


def settings(folder: Path) -> BrokerSettings:
    return BrokerSettings(f"{folder}/run")


async def retained_bodies(bus: Client, node: int | None = None) -> list[Any]:
    """Return the retained bodies that a new subscriber gets."""
    async with bus.subscribe("app.mode", node=node) as events:
        await bus.call("bus", "ping", node=node)  # Its response follows the retained events.
        return [
            event.body
            for event in [await anext(events) for _ in range(sum(message.count for message in events._receiver._queue))]
        ]


async def test_the_newest_retained_event_survives_its_publisher_and_the_broker(folder: Path) -> None:
    async with run_broker(settings(folder)), connect(folder) as late:
        async with connect(folder) as first:
            await first.publish("app.mode", "old")
            await first.call("bus", "ping")
            async with connect(folder) as second:
                await second.publish("app.mode", "new")
            assert await retained_bodies(late) == ["old", "new"], "the latest comes last"
            break_connection(first)
            await first.welcomed.wait()
        assert await retained_bodies(late) == ["new"]
    async with run_broker(settings(folder)), connect(folder) as late:
        assert await retained_bodies(late) == ["new"], "it outlives the broker"


async def test_retained_events_keep_their_order_after_a_broker_restart(folder: Path) -> None:
    async with AsyncExitStack() as stack:
        broker, _ = await (first_broker := run_broker(settings(folder))).__aenter__()
        broker.configure(NodeInfo(0, "n"), {})
        b, a, late = [await stack.enter_async_context(connect(folder)) for _ in range(3)]
        for client, word in ((a, "a"), (b, "b")):
            await client.publish("app.mode", word)
            await client.call("bus", "ping")
        async with connect(folder) as program:
            await program.publish("app.mode", "c")
        assert await retained_bodies(late) == ["a", "b", "c"]
        reader = await stack.enter_async_context(connect(folder))
        events = await stack.enter_async_context(reader.subscribe("app.*"))
        assert [(await anext(events)).body for _ in "abc"] == ["a", "b", "c"]
        reconnection = hold_reconnect(reader)
        await first_broker.__aexit__(None, None, None)
        broker, _ = await stack.enter_async_context(run_broker(settings(folder)))
        clients = broker.router.clients.values()
        await wait_until(lambda: len(clients) >= 4 and sum(client.published for client in clients) == 2)
        await late.call("bus", "ping")
        # The broker gets its number after the clients have reconnected.
        broker.configure(NodeInfo(7, "n", "i", "c1", "lab", "b"), {})
        assert await retained_bodies(late) == ["a", "b", "c"]
        assert {source for _, source, _ in broker.router.fanout.retained.events} >= {f"{a.name}@7", f"{b.name}@7"}
        async with connect(folder) as program:
            for number in range(5):
                await program.publish("app.new", number)
        reconnection.set()
        event = await anext(events)
        assert (event.body, event.missed) == (4, 4), "the source started while the subscriber was disconnected"


async def test_a_late_remote_subscriber_gets_no_events_of_superseded_sources(folder: Path) -> None:
    port = free_port()
    async with AsyncExitStack() as stack:
        for number, other in ((1, 2), (2, 1)):
            broker_settings = BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port)
            broker, _ = await stack.enter_async_context(run_broker(broker_settings))
            peers = {other: Peer(f"n{other}", (f"127.1.0.{other}:{port}",))}
            broker.configure(NodeInfo(number, f"n{number}", f"i{number}", "c1", "lab", "b"), peers)
        late = await stack.enter_async_context(connect(folder / "1"))
        reader = await stack.enter_async_context(connect(folder / "1"))
        events = await stack.enter_async_context(reader.subscribe("app.mode", node=2))
        for number in range(5):
            async with connect(folder / "2") as program:
                await program.publish("app.mode", number)
        assert [(await anext(events)).body for _ in range(5)] == list(range(5))
        assert await retained_bodies(late, 2) == [4]


async def test_a_restarted_publisher_starts_a_new_run_without_a_gap(folder: Path) -> None:
    async with run_broker(settings(folder)) as (broker, _), connect(folder) as bus, bus.subscribe("app.*") as events:
        for word in ("old", "new"):
            async with connect(folder, name="svc") as program:
                for number in range(3):
                    await program.publish("app.mode", f"{word}{number}")
        received = [await anext(events) for _ in range(6)]
        assert [event.sequence for event in received] == [1, 2, 3] * 2 and not any(event.missed for event in received)
        assert broker.router.counters["events_missed"] == 0


async def test_an_assigned_name_cannot_be_claimed_without_its_proof(folder: Path) -> None:
    first_broker = run_broker(settings(folder))
    await first_broker.__aenter__()
    async with connect(folder) as honest:
        name = honest.name
        reconnection = hold_reconnect(honest)
        await first_broker.__aexit__(None, None, None)
        async with run_broker(settings(folder)):
            thief = Client(f"ipc://{folder}/run/bus.sock")
            thief.name = name  # Its hello claims this name.
            async with opened(thief):
                honest.welcomed.clear()
                reconnection.set()
                await honest.welcomed.wait()
                assert (honest.name, thief.name) == (name, "client-2.1")


async def test_a_rejected_reconnection_is_retried_until_it_succeeds(folder: Path, monkeypatch) -> None:
    monkeypatch.setattr("covey.bus.rpc.services.registrar.RESTORE_RETRY_SECONDS", 0.2)
    first_broker = run_broker(settings(folder))
    await first_broker.__aenter__()
    async with connect(folder) as old, old.serve("store", {"get": lambda: "old"}), old.subscribe("app.x"):
        reconnection = hold_reconnect(old)
        await first_broker.__aexit__(None, None, None)
        async with run_broker(settings(folder)) as (broker, _), connect(folder) as new:
            async with new.serve("store", {"get": lambda: "new"}):
                reconnection.set()
                started_at = time.monotonic()
                await wait_until(lambda: broker.router.counters["hello_refused"] >= 4)
                assert time.monotonic() - started_at > 0.2, "retries are spaced out"
            await new.wait_for_service("store")
            assert await new.call("store", "get") == "old"


@pytest.mark.slow
async def test_remote_subscriptions_resume_after_a_broker_restart(folder: Path) -> None:
    port = free_port()
    broker_settings = [BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port) for number in (1, 2)]
    nodes = [NodeInfo(number, f"n{number}", f"i{number}", "c1", "lab", "b") for number in (1, 2)]
    peers = [{3 - number: Peer("", (f"127.1.0.{3 - number}:{port}",))} for number in (1, 2)]
    first_broker = run_broker(broker_settings[0])
    broker, _ = await first_broker.__aenter__()
    async with (
        run_broker(broker_settings[1]) as (second_broker, _),
        connect(folder / "2") as remote,
        connect(folder / "1") as bus,
    ):
        broker.configure(nodes[0], peers[0])
        second_broker.configure(nodes[1], peers[1])
        async with bus.subscribe("app.*", node=2) as remote_events, bus.subscribe("app.*", node=1) as local_events:
            await remote.publish("app.x", 1)
            await bus.publish("app.y", 1)
            assert [(await anext(remote_events)).body, (await anext(local_events)).body] == [1, 1]
            await first_broker.__aexit__(None, None, None)
            await remote.publish("app.x", 2)
            await remote.publish("app.x", 3)
            async with run_broker(broker_settings[0]) as (again, _):
                clients = again.router.clients.values()
                await wait_until(lambda: any(client.name == bus.name and client.subscriptions for client in clients))
                again.configure(nodes[0], peers[0])  # The DCM configures a broker a little after it starts.
                event = await anext(remote_events)
                assert (event.body, event.missed) == (3, 1)
                await bus.publish("app.y", 2)
                assert (await anext(local_events)).body == 2


async def test_events_lost_with_the_old_broker_are_reported_as_missed(folder: Path, monkeypatch) -> None:
    """This holds even for a source that the subscriber has never received from, and if it resubscribes late."""
    first_broker = run_broker(settings(folder))
    await first_broker.__aenter__()
    async with connect(folder) as reader, connect(folder) as source, reader.subscribe("app.*") as events:
        await reader.call("bus", "ping")
        send, delayed = reader._subscriptions._send_control, []
        monkeypatch.setattr(reader._subscriptions, "_send_control", lambda *message: delayed.append(message))
        connection = reader._outbox.connection
        connection._handled = -1  # Nothing more is delivered on this connection.
        with monkeypatch.context() as patch:
            patch.setattr(connection, "_on_drained", lambda: None)  # The client would take it as a sign of life.
            for number in range(5):
                await source.publish("app.x", number)
            await source.call("bus", "ping")
            await first_broker.__aexit__(None, None, None)
            await wait_until(lambda: connection._handled == 0, "the reset of the connection")
        async with run_broker(settings(folder)):
            await wait_until(lambda: delayed)
            await asyncio.sleep(0.2)  # This exceeds every margin of the client.
            send(*delayed[0])
            event = await anext(events)
            assert (event.body, event.missed, event.welcome) == (4, 4, False)


async def test_a_name_that_was_taken_during_a_restart_fails_only_its_service(folder: Path) -> None:
    first_broker = run_broker(settings(folder))
    await first_broker.__aenter__()
    async with (
        connect(folder) as old,
        old.serve("lost", {"get": lambda: "old"}) as lost,
        old.serve("kept", {"get": lambda: "old"}) as kept,
    ):
        connection = old._outbox.connection
        reconnect, connection._connect = connection._connect, lambda: None
        await first_broker.__aexit__(None, None, None)
        await wait_until(lambda: old._disconnected)
        async with run_broker(settings(folder)), connect(folder) as new, new.serve("lost", {"get": lambda: "new"}):
            reconnect()
            await new.wait_for_service("kept")
            assert [await old.call(name, "get") for name in ("lost", "kept")] == ["new", "old"]
            assert (type(lost.error), kept.error) == (NameTaken, None)
