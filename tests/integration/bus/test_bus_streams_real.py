"""Streams between real processes, with the real timeouts: faults, memory and `covey call`."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import covey
import psutil
import pytest
from support.bus.brokers import Brokers, cluster
from support.waiting import wait_until

pytestmark = pytest.mark.system

PROVIDER = """
import itertools, os, signal, sys, tempfile, time, covey

def numbers(count: int | None = None, size: int = 0, pause: float = 0):
    with tempfile.NamedTemporaryFile(dir=sys.argv[2], prefix=f"{os.getpid()}-"):  # It exists while this is open.
        for number in itertools.islice(itertools.count(), count):
            yield [number, bytes(size)]
            if pause:
                time.sleep(pause)

def replay(items: list, binary: bool = False, fails: bool = False):
    yield from (bytes(item) if binary else item for item in items)
    if fails:
        raise covey.NotFound("no more")

with covey.connect_sync(sys.argv[1]) as bus:
    with bus.serve("source", {"numbers": numbers, "replay": replay}, shared="cluster", concurrency=20):
        print("ready", flush=True)
        signal.pause()
"""

READER = """
import sys, covey

with covey.connect_sync(sys.argv[1]) as bus:
    print("ready", flush=True)
    sys.stdin.readline()
    with bus.stream("source", "numbers", size=int(sys.argv[2]), node="any") as stream:
        print(next(stream)[0], flush=True)
        sys.stdin.readline()
        print(all(next(stream)[0] == number for number in range(1, 300)), flush=True)
        sys.stdin.readline()
"""

Start = Callable[..., Awaitable[Any]]
PIPE = asyncio.subprocess.PIPE


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    """Yield a function that starts a program, and waits until it is ready."""
    processes = []

    async def start_program(program: str, *arguments: object) -> asyncio.subprocess.Process:
        command = sys.executable, "-Pc", program, *map(str, arguments)
        processes.append(process := await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
        assert await process.stdout.readline() == b"ready\n"
        return process

    yield start_program
    for process in processes:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def proceed(reader: Any) -> bytes:
    reader.stdin.write(b"\n")
    return await reader.stdout.readline()


async def check_stream(bus: covey.Connection, count: int) -> str:
    """Read a stream, check that it is whole or a prefix with an error, and return which."""
    received = []
    try:
        async with bus.stream("source", "numbers", count=count, size=2000, pause=0.001, node="any") as stream:
            async for number, _ in stream:
                assert number == len(received)
                received.append(number)
    except covey.CoveyError:
        return "broken"
    assert len(received) == count
    return "whole"


@pytest.mark.parametrize("seed", [2])
async def test_faults_leave_no_false_end_and_no_open_generator(
    folder: Path, tmp_path: Path, start: Start, seed: int
) -> None:
    random, brokers = Random(seed), Brokers(folder)
    await brokers.start(1)
    await brokers.start(2)
    providers = [await start(PROVIDER, folder / node, tmp_path) for node in "122"]
    readings: list[asyncio.Task[str]] = []
    async with covey.connect(folder / "1") as bus:
        for fault in random.sample(["cancel", "kill", "kill reader", "partition", "restart"], 5):
            readings += [asyncio.create_task(check_stream(bus, random.choice([5, 500, 2000]))) for _ in range(6)]
            await asyncio.sleep(random.uniform(0.01, 0.4))
            if fault == "cancel":
                for reading in random.sample(readings[-6:], 4):
                    reading.cancel()
            elif fault == "kill":
                providers.pop(random.randrange(len(providers))).kill()
            elif fault == "kill reader":
                reader = await start(READER, folder / "2", 100)
                await proceed(reader)
                with suppress(ProcessLookupError):
                    reader.kill()
            elif fault == "partition":
                await bus.call("bus", "cut", out=["127.1.0.2"], into=["127.1.0.2"])
                await asyncio.sleep(random.choice([1, 6]))
                await bus.call("bus", "heal")
            else:
                await brokers.stop(2)
                await brokers.start(2)
        await asyncio.wait(readings)
        assert {reading.result() for reading in readings if not reading.cancelled()} == {"whole", "broken"}
        await wait_until(lambda: not any(list(tmp_path.glob(f"{provider.pid}-*")) for provider in providers))
    await brokers.stop(1)
    await brokers.stop(2)


async def test_a_provider_that_hangs_breaks_the_stream(folder: Path, tmp_path: Path, start: Start) -> None:
    async with cluster(folder, 1) as (bus,):
        provider = await start(PROVIDER, folder / "1", tmp_path)
        async with bus.stream("source", "numbers", pause=0.01) as stream:
            provider.send_signal(signal.SIGSTOP)
            with pytest.raises(covey.Timeout, match="silent"):
                _ = [item async for item in stream]
        provider.send_signal(signal.SIGCONT)
        await wait_until(lambda: not list(tmp_path.iterdir()))


@pytest.mark.extended
async def test_a_reader_that_sleeps_for_a_minute_costs_little_memory(
    folder: Path, tmp_path: Path, start: Start
) -> None:
    async def measure(state: Path, size: int) -> int:
        provider, reader = await start(PROVIDER, state, tmp_path), await start(READER, state, size)
        processes = [psutil.Process(provider.pid), psutil.Process(reader.pid)]
        before = sum(process.memory_info().rss for process in processes)
        assert await proceed(reader) == b"0\n"
        await asyncio.sleep(60)
        growth = sum(process.memory_info().rss for process in processes) - before
        assert await proceed(reader) == b"True\n"
        return growth

    async with cluster(folder / "a", 1), cluster(folder / "b", 1):
        growths = await asyncio.gather(measure(folder / "a/1", 100), measure(folder / "b/1", 1_000_000))
    assert max(growths) < 20_000_000, growths


@pytest.mark.parametrize(
    ("arguments", "output", "code"),
    [
        (['items=["a\\n", {"b": 1}]'], b'a\n{"b": 1}\n', 0),
        (["items=[[255, 0], [10, 1]]", "binary=true"], b"\xff\x00\n\x01", 0),
        (["items=[1]", "-o", "json"], b'{"item": 1}\n', 0),
        (["items=[1]", "fails=true"], b"1\n", 4),
    ],
)
async def test_the_command_prints_the_items(
    folder: Path, tmp_path: Path, start: Start, arguments: list[str], output: bytes, code: int
) -> None:
    async with cluster(folder, 1):
        await start(PROVIDER, folder / "1", tmp_path)
        command = Path(sys.executable).with_name("covey"), "--state", folder / "1", "call", "source", "replay"
        process = await asyncio.create_subprocess_exec(*command, *arguments, stdout=PIPE)
        assert (await process.communicate())[0] == output
        assert process.returncode == code
