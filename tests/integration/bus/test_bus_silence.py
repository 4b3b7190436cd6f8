"""Silence is explained: an undefined node and a crashed provider are reported, and a busy provider shows progress."""

import asyncio
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from support.bus.local_broker import LocalBroker, break_connection, hold_reconnect, local  # noqa: F401
from support.waiting import wait_until


@pytest.mark.slow
async def test_undefining_a_node_ends_only_the_subscriptions_to_that_node(folder: Path) -> None:
    brokers = Brokers(folder)
    try:
        for number in (1, 2):
            await brokers.start(number)
        broker = brokers.running[1][0]
        broker.configure(broker.router.directory.node, {2: broker.router.directory.peers[2]})
        async with (
            covey.connect(folder / "1") as bus,
            bus.subscribe("news", node=2) as of_one,
            bus.subscribe("news", node="all") as of_all,
        ):
            broker.configure(broker.router.directory.node, {})
            with pytest.raises(covey.UnknownNode):
                await asyncio.wait_for(anext(of_one), 5)
            await bus.publish("news", "more")
            assert (await anext(of_all)).body == "more"
            broker.router.check_invariants()
    finally:
        for number in list(brokers.running):
            await brokers.stop(number)


@pytest.mark.parametrize(("how", "crashes", "lines"), [("send", True, 1), ("send", False, 0), ("call", True, 0)])
async def test_the_crash_of_an_unshared_provider_that_got_sends_is_logged(
    local: LocalBroker,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
    how: str,
    crashes: bool,
    lines: int,
) -> None:
    async with covey.connect(local.folder) as provider, provider.serve("shop", {"work": lambda: None}):
        await getattr(local.bus, how)("shop", "work")
        await local.bus.call("shop", "ping")
        if crashes:
            reconnect = hold_reconnect(provider)
            break_connection(provider)
            await wait_until(lambda: "shop" not in local.broker.router.directory.services)
            reconnect.set()
            await provider.welcomed.wait()
    assert caplog.text.count("one-way requests lost") == lines


@pytest.mark.parametrize("method", ["block", "block_first", "block_last"])
@pytest.mark.parametrize("how", ["send", "call"])
async def test_a_provider_is_heard_between_handlers_that_block_its_loop(
    local: LocalBroker,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    how: str,
    method: str,
) -> None:
    silences: list[int] = []  # After each handler, the seconds since the provider's last message.
    last_message_at = 0
    loop = asyncio.get_running_loop()
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + len(silences))  # Each handler takes a second.

    def block() -> None:
        silences.append(len(silences) + 1 - last_message_at)

    async def block_first() -> None:
        block()
        await asyncio.sleep(0)

    async def block_last() -> None:
        await asyncio.sleep(0)
        block()

    def put(header: bytes, body: bytes) -> None:
        nonlocal last_message_at
        last_message_at = len(silences)
        real_put(header, body)

    handlers = {"block": block, "block_first": block_first, "block_last": block_last}
    async with covey.connect(local.folder) as provider, provider.serve("shop", handlers):
        real_put = provider._outbox.connection.put
        monkeypatch.setattr(provider._outbox.connection, "put", put)
        options = {"timeout": 60} if how == "call" else {}
        await asyncio.gather(*(getattr(local.bus, how)("shop", method, **options) for _ in range(6)))
        await local.bus.call("shop", "ping", timeout=60)
        await wait_until(lambda: len(silences) == 6)
    assert max(silences) < 3
    assert not local.counters["read_refused"]
