"""The way between a broker and the parties of its own process."""

from __future__ import annotations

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


class End(BaseException):
    """What Python, or a test, stops a program with."""


def test_no_broker_in_this_process_is_said() -> None:
    async def story() -> None:
        with pytest.raises(NoDaemon, match="in this process"):
            async with connect(endpoint="inproc://covey-broker-0-0"):
                pass

    asyncio.run(story())


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[Broker]:
    """A broker in this process, for half a minute at most."""
    broker = Broker(BrokerSettings(folder=str(folder)))
    await broker.start()
    try:
        async with asyncio.timeout(30):
            yield broker
    finally:
        broker.close()


def test_a_thread_with_a_loop_of_its_own_comes_by_the_socket(tmp_path: Path) -> None:
    async def ask(endpoint: str) -> Any:
        async with connect(endpoint=endpoint) as bus:
            return await bus.call("echo", "say", word="hello")

    async def story() -> None:
        async with (
            running(tmp_path) as broker,
            connect(endpoint=broker.endpoint) as bus,
            bus.serve("echo", {"say": lambda word: word}),
        ):
            assert await ask(broker.endpoint) == "hello"
            assert await asyncio.to_thread(lambda: asyncio.run(ask(broker.endpoint))) == "hello"

    asyncio.run(story())


def test_a_verb_that_stops_with_what_is_no_exception_is_answered(tmp_path: Path) -> None:
    def end() -> None:
        raise End

    async def story() -> None:
        told: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, about: told.append(about["exception"]))
        gone: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        gone.cancel()
        async with (
            running(tmp_path) as broker,
            connect(endpoint=broker.endpoint) as bus,
            bus.serve("s", {"gone": gone.result, "end": end}),
        ):
            for verb, name in (("gone", "CancelledError"), ("end", "End")):
                with pytest.raises(InternalError, match=name):
                    await bus.call("s", verb)
            assert await bus.call("s", "ping") == {"service": "s"}
            assert [type(each) for each in told] == [End]

    asyncio.run(story())


def test_a_party_that_says_too_much_at_once_is_told_and_leaves_in_order(tmp_path: Path) -> None:
    async def story() -> None:
        async with running(tmp_path) as broker:
            async with connect(endpoint=broker.endpoint, name="leaver") as bus:
                with pytest.raises(Overloaded):
                    for number in range(
                        2 * MAX_QUEUED_MESSAGES
                    ):  # of so many destinations some leave before the turn ends
                        await bus.send(f"nobody{number}", "hear")
            for _ in range(1000):
                if not broker.router.clients:
                    break
                await asyncio.sleep(0.01)
            async with connect(endpoint=broker.endpoint, name="leaver"):
                pass

    asyncio.run(story())


def test_a_closed_broker_hears_nobody_any_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        heard: list[object] = []
        async with running(tmp_path) as broker:
            async with connect(endpoint=broker.endpoint):
                broker.close()
                monkeypatch.setattr(broker.router, "from_client", lambda *what: heard.append(what) or [])
            await asyncio.sleep(0.01)
            assert not heard

    asyncio.run(story())
