"""No local user can stall a broker or exhaust its memory, and a forked child does not keep a connection open."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from covey.bus.rpc.client import connect
from covey.bus.rpc.local_endpoint import find_endpoint
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.local import local_sockets
from covey.errors import NameTaken
from support.bus.raw_zmtp import handshake, opening
from support.waiting import wait_until

CHILD = """
import asyncio, os, sys, time
from covey.bus.rpc.client import connect

async def main():
    async with connect(endpoint=sys.argv[1], name="parent"):
        if os.fork() == 0:
            time.sleep(30)
            os._exit(0)
        print("forked", flush=True)
        await asyncio.sleep(30)

asyncio.run(main())
"""


@asynccontextmanager
async def running_broker(folder: Path) -> AsyncIterator[Broker]:
    async with asyncio.timeout(30), run_broker(BrokerSettings(str(folder / "run"))) as (broker, _):
        yield broker


@contextmanager
def unregistered_connections(folder: Path, count: int) -> Iterator[list[socket.socket]]:
    """Open connections that send only ZeroMQ's greeting."""
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(count)]
        for connection in connections:
            connection.connect(str(folder / "run" / "bus.sock"))
            connection.send(opening(b"DEALER"))
        yield connections


async def test_the_oldest_unregistered_connections_are_closed_beyond_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With a low limit, connecting would need this loop to run.
    monkeypatch.setattr(local_sockets, "file_limit", lambda: 65536)

    async with running_broker(tmp_path) as broker:
        with unregistered_connections(tmp_path, local_sockets.MAX_UNREGISTERED + 50) as many:
            await wait_until(lambda: broker.router.counters["malformed silent"] == 50)
            async with connect(tmp_path) as bus:
                assert await bus.call("bus", "ping")
            assert len(broker.local.sockets._unregistered[broker.local.sockets._bus]) <= local_sockets.MAX_UNREGISTERED
            many[0].settimeout(10)
            with suppress(ConnectionResetError):
                while many[0].recv(1000):
                    pass


@pytest.mark.slow
async def test_thousands_of_empty_frames_do_not_hold_up_a_call(tmp_path: Path) -> None:
    async with running_broker(tmp_path) as broker, connect(tmp_path) as bus:
        with ExitStack() as stack:
            flood = [stack.enter_context(await handshake(tmp_path / "run" / "bus.sock")) for _ in range(10)]
            frame_count = 0
            for connection in flood:
                connection.setblocking(False)
                with suppress(BlockingIOError):
                    for _ in range(20):
                        frame_count += connection.send(b"\x00\x00" * 4000) // 2
            await wait_until(lambda: broker.router.counters["malformed"])
            await bus.call("bus", "ping")
            assert 0 < broker.router.counters["malformed"] < frame_count / 2, "all of it was handled first"


@pytest.mark.slow
async def test_a_forked_child_does_not_keep_its_dead_parent_on_the_bus(tmp_path: Path) -> None:
    async with running_broker(tmp_path) as broker, connect(tmp_path) as bus, bus.subscribe("bus.party") as events:
        endpoint = f"ipc://{tmp_path}/run/bus.sock"
        parent = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CHILD, endpoint, stdout=subprocess.PIPE, process_group=0
        )
        assert parent.stdout
        try:
            assert await parent.stdout.readline() == b"forked\n"
            parent.kill()
            async for event in events:
                if event.body["party"] == "parent" and event.body["state"] == "gone":
                    break
            assert "parent" not in [client.name for client in broker.router.clients.values()]
        finally:
            os.killpg(parent.pid, signal.SIGKILL)
            await parent.communicate()  # This also reads its pipe to the end.


async def test_a_duplicate_name_is_refused_within_one_process(tmp_path: Path) -> None:
    async with running_broker(tmp_path), connect(tmp_path, name="twin") as first:
        with pytest.raises(NameTaken):
            async with connect(tmp_path, name="twin"):
                pass
        assert await first.call("bus", "ping")


def test_finding_a_broker_with_a_full_backlog_does_not_block(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    with socket.socket(socket.AF_UNIX) as listening, socket.socket(socket.AF_UNIX) as first:
        listening.bind(str(tmp_path / "run" / "bus.sock"))
        listening.listen(0)
        first.connect(str(tmp_path / "run" / "bus.sock"))
        assert find_endpoint(tmp_path).endswith("run/bus.sock")  # It must not block.
