"""The connection between a broker and the clients in its own process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from covey.bus.rpc.client import connect
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.transport.inproc import MAX_QUEUED_MESSAGES
from covey.errors import InternalError, NoDaemon, Overloaded
from support.waiting import wait_until


class Exit(BaseException):
    """Stands for SystemExit or KeyboardInterrupt."""


async def test_connecting_to_an_unknown_inproc_endpoint_raises() -> None:
    with pytest.raises(NoDaemon, match="in this process"):
        async with connect(endpoint="inproc://covey-broker-0-0"):
            pass


@asynccontextmanager
async def running_broker(directory: Path) -> AsyncIterator[Broker]:
    """A broker in this process, for half a minute at most."""
    broker = Broker(BrokerSettings(str(directory)))
    await broker.start()
    try:
        async with asyncio.timeout(30):
            yield broker
    finally:
        broker.close()


async def test_a_client_on_another_loop_uses_the_socket(tmp_path: Path) -> None:
    async def call_echo(endpoint: str) -> Any:
        async with connect(endpoint=endpoint) as bus:
            return await bus.call("echo", "say", word="hello")

    async with (
        running_broker(tmp_path) as broker,
        connect(endpoint=broker.endpoint) as bus,
        bus.serve("echo", {"say": lambda word: word}),
    ):
        assert await call_echo(broker.endpoint) == "hello"
        assert await asyncio.to_thread(lambda: asyncio.run(call_echo(broker.endpoint))) == "hello"


async def test_a_handler_that_raises_a_base_exception_still_gets_a_response(tmp_path: Path) -> None:
    def end() -> None:
        raise Exit

    exceptions: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: exceptions.append(context["exception"]))
    cancelled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    cancelled.cancel()
    async with (
        running_broker(tmp_path) as broker,
        connect(endpoint=broker.endpoint) as bus,
        bus.serve("s", {"gone": cancelled.result, "end": end}),
    ):
        for verb, name in (("gone", "CancelledError"), ("end", "Exit")):
            with pytest.raises(InternalError, match=name):
                await bus.call("s", verb)
        assert await bus.call("s", "ping") == {"service": "s"}
        assert [type(exception) for exception in exceptions] == [Exit]


@pytest.mark.slow
async def test_a_client_that_floods_the_queue_gets_overloaded_and_disconnects_cleanly(tmp_path: Path) -> None:
    async with running_broker(tmp_path) as broker:
        async with connect(endpoint=broker.endpoint, name="leaver") as bus:
            with pytest.raises(Overloaded):
                # With this many destinations, some batches are sent before the iteration ends.
                for number in range(2 * MAX_QUEUED_MESSAGES):
                    await bus.send(f"nobody{number}", "hear")
        await wait_until(lambda: not broker.router.clients)
        async with connect(endpoint=broker.endpoint, name="leaver"):
            pass


async def test_a_closed_broker_routes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[object] = []
    async with running_broker(tmp_path) as broker:
        async with connect(endpoint=broker.endpoint):
            broker.close()
            monkeypatch.setattr(broker.router, "from_client", lambda *arguments: received.append(arguments) or [])
        await asyncio.sleep(0.01)
        assert not received
