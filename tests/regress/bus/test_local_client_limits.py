"""Any user could stop a broker for seconds, or take its memory: by connecting without end, by claiming large frames, by
thousands of empty ones. And a party's connection outlived it in a child that it had forked."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from covey.bus.rpc.client import connect, find_endpoint
from covey.bus.server import local_sockets
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import NameTaken
from support.bus.local_broker import until
from support.bus.raw_zmtp import handshake, opening

CHILD = """
import asyncio, os, sys, time
from covey.bus.rpc.client import connect

async def party():
    async with connect(endpoint=sys.argv[1], name="mother"):
        if os.fork() == 0:
            time.sleep(30)
            os._exit(0)
        print("forked", flush=True)
        await asyncio.sleep(30)

asyncio.run(party())
"""


@asynccontextmanager
async def broker_at(folder: Path) -> AsyncIterator[Broker]:
    async with asyncio.timeout(30), run_broker(BrokerSettings(str(folder / "run"))) as (broker, _):
        yield broker


def run(story: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await story()

    asyncio.run(main())


@contextmanager
def strangers(folder: Path, count: int) -> Iterator[list[socket.socket]]:
    """Connect so many, who say nothing but what ZeroMQ says."""
    with ExitStack() as stack:
        found = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(count)]
        for each in found:
            each.connect(str(folder / "run" / "bus.sock"))
            each.send(opening(b"DEALER"))
        yield found


def test_many_who_connect_leave_the_loop_to_others_and_the_oldest_gives_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_sockets, "file_limit", lambda: 65536)  # with a low one, connecting needs this loop to run

    async def story() -> None:
        async with broker_at(tmp_path) as broker:
            with strangers(tmp_path, local_sockets.MAX_UNREGISTERED + 50) as many:
                await until(lambda: broker.router.counters["malformed silent"] == 50)
                async with connect(tmp_path) as bus:
                    assert await bus.call("bus", "ping")
                assert len(broker._local._unregistered[broker._local._bus]) <= local_sockets.MAX_UNREGISTERED
                many[0].settimeout(10)
                with suppress(ConnectionResetError):
                    while many[0].recv(1000):
                        pass

    run(story)


def test_thousands_of_empty_frames_do_not_hold_up_a_call(tmp_path: Path) -> None:
    async def story() -> None:
        async with broker_at(tmp_path) as broker, connect(tmp_path) as bus:
            with ExitStack() as stack:
                flood = [stack.enter_context(await handshake(tmp_path / "run" / "bus.sock")) for _ in range(10)]
                said = 0
                for each in flood:
                    each.setblocking(False)
                    with suppress(BlockingIOError):
                        for _ in range(20):
                            said += each.send(b"\x00\x00" * 4000) // 2
                await until(lambda: broker.router.counters["malformed"])
                await bus.call("bus", "ping")
                assert 0 < broker.router.counters["malformed"] < said / 2, "all of it was handled first"

    run(story)


def test_a_child_that_was_forked_does_not_keep_its_dead_mother_on_the_bus(tmp_path: Path) -> None:
    async def story() -> None:
        async with broker_at(tmp_path) as broker, connect(tmp_path) as bus, bus.subscribe("bus.party") as parties:
            endpoint = f"ipc://{tmp_path}/run/bus.sock"
            mother = await asyncio.create_subprocess_exec(
                sys.executable, "-c", CHILD, endpoint, stdout=subprocess.PIPE, process_group=0
            )
            assert mother.stdout
            try:
                assert await mother.stdout.readline() == b"forked\n"
                mother.kill()
                async for event in parties:
                    if event.body["party"] == "mother" and event.body["state"] == "gone":
                        break
                assert "mother" not in [party.name for party in broker.router.clients.values()]
            finally:
                os.killpg(mother.pid, signal.SIGKILL)
                await mother.communicate()  # to the end of its pipe, too

    run(story)


def test_a_second_party_of_that_name_is_refused_in_the_same_process_too(tmp_path: Path) -> None:
    async def story() -> None:
        async with broker_at(tmp_path), connect(tmp_path, name="twin") as first:
            with pytest.raises(NameTaken):
                async with connect(tmp_path, name="twin"):
                    pass
            assert await first.call("bus", "ping")

    run(story)


def test_a_broker_without_room_for_another_connection_holds_up_nobody(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    with socket.socket(socket.AF_UNIX) as listening, socket.socket(socket.AF_UNIX) as first:
        listening.bind(str(tmp_path / "run" / "bus.sock"))
        listening.listen(0)
        first.connect(str(tmp_path / "run" / "bus.sock"))
        assert find_endpoint(tmp_path).endswith("run/bus.sock")  # it waited for ever
