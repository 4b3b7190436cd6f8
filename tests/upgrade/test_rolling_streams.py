"""Streams work between this checkout and the previous release, in both directions."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import PREVIOUS

pytestmark = pytest.mark.long

OLD = 1
NEW = 2

RELEASED_BROKER = """
import asyncio, sys
from covey.bus.messages import NodeInfo, Peer
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker

async def main(folder, number, port):
    async with run_broker(BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port)) as (broker, _):
        peers = {n: Peer(f"n{n}", (f"127.1.0.{n}:{port}",)) for n in (1, 2) if n != number}
        broker.configure(NodeInfo(number, f"n{number}", f"id{number}", "c1", "lab", "boot"), peers)
        print("ready", flush=True)
        await asyncio.Future()

asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
"""

RELEASED_PROVIDER = """
import signal, sys, covey

def count():
    yield 1

with covey.connect_sync(sys.argv[1]) as bus, bus.serve("released", {"count": count}):
    print("ready", flush=True)
    signal.pause()
"""

RELEASED_READER = """
import sys, covey

with covey.connect_sync(sys.argv[1]) as bus, bus.stream("current", "count", node=int(sys.argv[2])) as stream:
    print("ready", list(stream), sep="\\n", flush=True)
"""


@asynccontextmanager
async def run_released(program: str, *arguments: object) -> AsyncIterator[asyncio.StreamReader]:
    command = PYTHONS[PREVIOUS], "-Pc", program, *map(str, arguments)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        assert await process.stdout.readline() == b"ready\n"
        yield process.stdout
    finally:
        process.kill()
        await process.communicate()


def count() -> Iterator[int]:
    yield 1


async def read(bus: covey.Connection, service: str, node: int) -> list[int]:
    async with bus.stream(service, "count", node=node) as stream:
        return [item async for item in stream]


async def test_each_version_reads_a_stream_of_the_other(folder: Path) -> None:
    brokers = Brokers(folder)
    await brokers.start(NEW)
    async with (
        run_released(RELEASED_BROKER, folder, OLD, brokers.port),
        run_released(RELEASED_PROVIDER, folder / str(OLD)),
        covey.connect(folder / str(NEW)) as new,
        new.serve("current", {"count": count}),
    ):
        assert await read(new, "released", OLD) == [1]
        async with run_released(RELEASED_READER, folder / str(OLD), NEW) as output:
            assert await output.readline() == b"[1]\n"
    await brokers.stop(NEW)
