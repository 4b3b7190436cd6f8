"""What a caller learns about its requests: responses arrive, and `may_have_run` agrees with the handlers' records."""

import asyncio
import json
import os
from contextlib import AsyncExitStack
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import covey
import pytest
import zmq
from support.bus.brokers import Brokers, cluster
from support.bus.local_broker import LocalBroker, local  # noqa: F401
from support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.parametrize("node", [1, 2])
async def test_fifty_replies_of_a_megabyte_reach_a_busy_caller(
    folder: Path, node: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(1_000_000)
    brokers = Brokers(folder)
    async with AsyncExitStack() as stack:
        for number in (1, 2):
            await brokers.start(number)
            stack.push_async_callback(brokers.stop, number)
        counters = brokers.running[1][0].router.counters
        async with (
            covey.connect(folder / "1") as caller,
            covey.connect(folder / str(node)) as provider,
            provider.serve("files", {"fetch": lambda: data}),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(caller, "_send_ack", lambda: None)  # To the broker, it has stopped reading.
                calls = asyncio.gather(*(caller.call("files", "fetch", node=node, timeout=60) for _ in range(50)))
                await wait_until(lambda: counters["replies"] >= 50)
            caller._send_ack()
            assert await calls == [data] * 50


@pytest.mark.slow
async def test_an_error_says_whether_the_handler_may_have_run(folder: Path) -> None:
    runs: list[str] = []

    async def work(how: str) -> Any:
        runs.append(how)
        if how == "raise":
            raise covey.Overloaded("the handler's own")
        if how == "relay":
            await provider.call("nobody", "work")
        return bytes(20_000_000) if how == "large" else object()

    cases = [
        (covey.TooLarge, "shop", "work", "large", 2),
        (covey.CoveyError, "shop", "work", "object", 2),
        (covey.Overloaded, "shop", "work", "raise", 2),
        (covey.NoService, "shop", "work", "relay", 2),
        (covey.TooLarge, "shop", "work", bytes(20_000_000), 2),
        (covey.UsageError, "shop", "work", object(), 2),
        (covey.BadArguments, "shop", "work", 1, 2),
        (covey.NoVerb, "shop", "rest", "", 2),
        (covey.NoService, "shop", "work", "", 1),
        (covey.NoService, "nobody", "work", "", 2),
        (covey.Unreachable, "shop", "work", "", 3),
        (covey.UnknownNode, "shop", "work", "", 4),
    ]
    async with cluster(folder, 2) as (caller, provider), provider.serve("shop", {"work": work}):
        provider.relays_errors = True
        for expected, service, method, how, node in cases:
            runs.clear()
            with pytest.raises(expected) as raised:
                await caller.call(service, method, how=how, node=node)
            assert raised.value.may_have_run is bool(runs), raised.value


async def test_every_json_error_has_the_field(local: LocalBroker) -> None:  # noqa: F811
    def fail() -> None:
        raise covey.Overloaded("the handler's own")

    socket = local.socket(zmq.REQ, "bus")
    async with local.bus.serve("shop", {"fail": fail}):
        for topic in (b"shop.fail", b"shop.rest", b"nobody.fail", b"invalid"):
            await socket.send(topic)
            _, error = await socket.recv_multipart()
            assert json.loads(error)["may_have_run"] is (topic == b"shop.fail")


async def test_the_broker_logs_lost_sends_in_two_lines(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with cluster(folder, 1) as (bus,):
        for _ in range(5):
            await bus.send("nobody", "work")
            await bus.call("bus", "ping")
    lines = [record for record in caplog.records if "'nobody.work'" in record.getMessage()]
    assert [record.args[0] for record in lines] == [1, 4]


@pytest.mark.slow
async def test_sends_to_a_stopped_node_or_left_in_a_stopping_broker_are_logged(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def count_logged() -> int:
        return sum(record.args[0] for record in caplog.records if "'shop.work'" in record.getMessage())

    gate = asyncio.Event()
    brokers = Brokers(folder)
    for number in (1, 2):
        await brokers.start(number)
    await brokers.stop(2)
    async with covey.connect(folder / "1") as bus:
        await bus.send("shop", "work", node=2)
        await wait_until(lambda: count_logged() == 1)
        async with bus.serve("shop", {"work": gate.wait}, shared=True, concurrency=1):
            for _ in range(5):
                await bus.send("shop", "work")
            await bus.call("shop", "ping")
            await brokers.stop(1)
            gate.set()
            assert count_logged() == 1 + 4


@pytest.mark.slow
async def test_a_lost_cancellation_is_not_logged_as_a_lost_send(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    started = asyncio.Event()

    async def work() -> None:
        started.set()
        await asyncio.Event().wait()

    brokers = Brokers(folder)
    for number in (1, 2):
        await brokers.start(number)
    async with (
        covey.connect(folder / "1") as caller,
        covey.connect(folder / "2") as provider,
        provider.serve("shop", {"work": work}, drain=0),
    ):
        call = asyncio.create_task(caller.call("shop", "work", node=2))
        await started.wait()
        call.cancel()
        await asyncio.wait([call])
        await caller.call("bus", "ping")
        for number in (1, 2):  # The link closes before its delayed acknowledgement.
            await brokers.stop(number)
    assert "one-way requests lost" not in caplog.text


@pytest.mark.slow
async def test_a_burst_of_sends_to_a_busy_service_runs_in_order(local: LocalBroker) -> None:  # noqa: F811
    gate = asyncio.Event()
    runs: list[int] = []

    async def work(number: int) -> None:
        await gate.wait()
        runs.append(number)

    async with local.bus.serve("shop", {"work": work}, concurrency=1, drain=60):
        for number in range(1500):
            await local.bus.send("shop", "work", number=number)
        await local.bus.call("shop", "ping")
        gate.set()
    assert runs == list(range(1500))


async def test_a_blocking_connection_isolates_contexts_and_marks_refusals(local: LocalBroker) -> None:  # noqa: F811
    user = ContextVar("user", default="nobody")

    def swap(name: str) -> str:
        return str(user.set(name).old_value)

    def program() -> None:
        with covey.connect_sync(local.folder) as bus:
            user.set("server")
            with bus.serve("shop", {"swap": swap}):
                assert [bus.call("shop", "swap", name=name) for name in "ab"] == ["server"] * 2
        with pytest.raises(covey.ConnectionLost) as raised:
            bus.call("shop", "swap")
        assert not raised.value.may_have_run

    await asyncio.to_thread(program)


def test_nothing_has_run_without_a_daemon(tmp_path) -> None:
    with pytest.raises(covey.NoDaemon) as caught:
        covey.connect_sync(tmp_path)
    assert not caught.value.may_have_run
