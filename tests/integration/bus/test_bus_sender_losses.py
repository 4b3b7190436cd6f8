"""When a connection or a link ends, the sender learns which of its requests are lost, in doubt, or were never sent."""

import asyncio
from pathlib import Path

import covey
import pytest
from covey.bus.rpc.calls import unconfirmed_sends
from covey.bus.rpc.client import connect
from covey.bus.transport import ipc
from support.bus.brokers import Brokers
from support.bus.local_broker import LocalBroker, break_connection, local  # noqa: F401
from support.waiting import wait_until


def logged_losses(caplog: pytest.LogCaptureFixture) -> list[tuple[object, ...]]:
    """Return the count and the topic of each warning."""
    return [tuple(record.args or ())[:2] for record in caplog.records if "one-way requests lost" in record.msg]


def stop_reading(local: LocalBroker, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setattr(local.broker.local.sockets._bus, "_on_message", lambda *_: None)


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_unconfirmed_sends_are_logged_at_a_disconnect(
    local: LocalBroker,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    is_flushed: bool,
) -> None:
    with monkeypatch.context() as patch:
        stop_reading(local, patch)
        await local.bus.send("shop", "work")
        call = asyncio.create_task(local.bus.call("shop", "ask"))
        await asyncio.sleep(0)
        await local.bus.publish("news", None)
        for _ in range(4):
            await local.bus.send("shop", "work")
        if is_flushed:
            local.bus.flush()
        break_connection(local.bus)
        assert logged_losses(caplog) == [(5, "shop.work")]
    with pytest.raises(covey.ConnectionLost):
        await call


@pytest.mark.parametrize("component", [False, True])
async def test_a_users_unconfirmed_sends_are_logged_at_close(
    local: LocalBroker,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    component: bool,
) -> None:
    monkeypatch.setattr(ipc, "SHORT_CLOSE_TIMEOUT_SECONDS", 0.01)
    async with connect(local.folder, name="sender", component=component) as bus:
        stop_reading(local, monkeypatch)
        for _ in range(900):
            await bus.send("shop", "work")
    assert logged_losses(caplog) == ([] if component else [(900, "shop.work")])


@pytest.mark.parametrize("end", ["disconnect", "close"])
async def test_confirmed_sends_are_not_logged(
    local: LocalBroker,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    end: str,
) -> None:
    if end == "close":
        monkeypatch.setattr(unconfirmed_sends, "CONFIRM_AFTER_SECONDS", 3600)
    runs: list[None] = []
    async with local.bus.serve("shop", {"work": lambda: runs.append(None)}):
        async with covey.connect(local.folder) as bus:
            await bus.send("shop", "work")
            if end == "disconnect":
                await wait_until(lambda: bus._outbox.connection._confirmed_bytes > 0)
                break_connection(bus)
        await wait_until(lambda: runs)
    assert logged_losses(caplog) == []


async def test_a_stopping_broker_logs_sends_that_wait_for_a_search(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    brokers = Brokers(folder)
    await brokers.start(1)
    monkeypatch.setattr(brokers.running[1][0].router.exchange.locator, "_probe", lambda *_: [])
    async with covey.connect(folder / "1") as bus:
        await bus.send("shop", "work", node="any")
    await brokers.stop(1)
    assert logged_losses(caplog) == [(1, "shop.work")]


async def test_a_call_that_a_broken_link_never_wrote_did_not_run(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started = asyncio.Event()

    async def work() -> None:
        started.set()
        await asyncio.Event().wait()

    brokers = Brokers(folder)
    for number in (1, 2):
        await brokers.start(number)
    links = brokers.running[1][0].peers.links
    try:
        async with (
            covey.connect(folder / "1") as caller,
            covey.connect(folder / "2") as provider,
            provider.serve("shop", {"work": work}),
        ):
            written = asyncio.create_task(caller.call("shop", "work", node=2))
            await started.wait()
            (link,) = links.links.values()
            monkeypatch.setattr(link, "_connect", lambda address: None)
            link._on_failure(link._connection, "connection closed", False)
            queued = asyncio.create_task(caller.call("shop", "work", node=2))
            await asyncio.sleep(0)
            await caller.call("bus", "ping")
            links.remove(link.key, "it is gone")
            errors = await asyncio.gather(written, queued, return_exceptions=True)
            assert [(error.code, error.may_have_run) for error in errors] == [
                ("bus.unreachable", True),
                ("bus.unreachable", False),
            ]
    finally:
        for number in (1, 2):
            await brokers.stop(number)
