"""Clients that are written from docs/reference/wire.md and use the full protocol without the covey library."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import covey
import pytest
import zmq
import zmq.asyncio
from covey import errors
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from msgspec import msgpack
from support.bus.brokers import cluster

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "zeromq" / "serve.py"


@asynccontextmanager
async def example_server(state: Path) -> AsyncIterator[asyncio.StreamReader]:
    process = await asyncio.create_subprocess_exec(sys.executable, EXAMPLE, state, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout
        yield process.stdout
    finally:
        process.terminate()
        await process.wait()


@pytest.mark.slow
async def test_the_example_serves_every_form_of_request(folder: Path) -> None:
    async with cluster(folder, 2) as (local, remote), example_server(folder / "1") as output:
        assert await output.readline() == b"serving\n"
        await remote.wait_for_service("text", node="any")
        assert [method["verb"] for method in await local.call("text", "describe")] == ["upper"]
        assert await remote.call("text", "upper", text="compressed" * 1000, node=1) == "COMPRESSED" * 1000
        assert await asyncio.gather(*(local.call("text", "upper", text=text) for text in "ab")) == ["A", "B"]
        with covey.headers({"locale": "tr"}):
            assert await remote.call("text", "upper", text="i", node=1) == "İ"
        mixed = await asyncio.gather(
            local.send("text", "upper", text="one-way"),
            local.call("text", "upper", text="a"),
            local.call("text", "upper", text=1),
            local.call("text", "lower"),
            return_exceptions=True,
        )
        assert (mixed[:2], list(map(type, mixed[2:]))) == ([None, "A"], [errors.BadArguments, errors.NoVerb])
        for _ in range(10):  # This is more than the broker sends without an acknowledgement.
            assert len(await local.call("text", "upper", text="x" * 4_000_000)) == 4_000_000
        assert (await local.call("bus", "status"))["losses"] == {}


async def test_the_example_serves_again_after_a_broker_restart(folder: Path) -> None:
    async with example_server(folder) as output:
        for _ in range(2):
            async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), covey.connect(folder) as bus:
                assert await output.readline() == b"serving\n"
                for _ in range(2):
                    assert await bus.call("text", "upper", text="x" * 300_000) == "X" * 300_000
                assert not broker.router.counters["read_refused"]


class Dealer:
    def __init__(self, socket: zmq.asyncio.Socket) -> None:
        self._socket = socket

    async def control(self, topic: str, body: Any) -> tuple[int, str, Any]:
        await self._socket.send_multipart([b"\x02" + msgpack.encode([5, [], "", "", topic]), msgpack.encode(body)])
        return await self.receive()

    async def receive(self) -> tuple[int, str, Any]:
        frame, body = await self._socket.recv_multipart()
        envelope = msgpack.decode(frame[1:])
        return envelope[0], envelope[4], msgpack.decode(body)


@pytest.mark.parametrize("number", [1, 2])
async def test_a_subscription_may_name_its_node_and_an_invalid_one_gets_an_error(folder: Path, number: int) -> None:
    async with cluster(folder, 2) as buses:
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.connect(f"ipc://{folder}/1/run/bus.sock")
            client = Dealer(socket)
            await client.control("hello", {})
            for node, code in (("n9", errors.UnknownNode.code), (1.5, errors.UsageError.code)):
                kind, topic, error = await client.control("subscribe", {"topic": "app.*", "node": node})
                assert (kind, topic, error["code"]) == (3, "subscribe", code)
            _, topic, confirmation = await client.control("subscribe", {"topic": "app.*", "node": f"n{number}"})
            assert (topic, confirmation["node"]) == ("subscribed", number)
            await buses[number - 1].publish("app.x", 7)
            assert await client.receive() == (4, "app.x", 7)
