"""`covey tap` as a process: broker restarts, bursts and closed pipes."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from covey.bus.capture import tap as taps
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import Overloaded, UsageError
from support.waiting import wait_until

PIPE = asyncio.subprocess.PIPE


@asynccontextmanager
async def running(folder: Path, *words: str, stdout: int = PIPE) -> AsyncIterator[asyncio.subprocess.Process]:
    command = [sys.executable, "-m", "covey.cli", "--state", str(folder), *words]
    process = await asyncio.create_subprocess_exec(*command, stdout=stdout, stderr=PIPE)
    try:
        async with asyncio.timeout(120):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@pytest.mark.slow
async def test_a_recording_continues_after_a_broker_restart(folder: Path) -> None:
    file = folder / "a.pcapng"

    async with AsyncExitStack() as stack:
        async with run_broker(BrokerSettings(f"{folder}/run")):
            words = ["tap", "body.level > 2", "--write", str(file), "--count", "2"]
            tap = await stack.enter_async_context(running(folder, *words))
            await wait_until(file.exists)
        async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
            await wait_until(lambda: broker.taps)
            for level in (3, 1, 4):
                await bus.publish("app.after", {"level": level})
            stdout, err = await tap.communicate()
    assert tap.returncode == 0 and b"gap on node" in err
    last = json.loads(stdout)
    assert last["summary"]["matched"] == last["summary"]["shown"] == 2
    assert [gap["counted"] for gap in last["gaps"]] == [False]
    async with running(folder, "tap", "read", str(file), "--payload") as read:
        first, second, end = map(json.loads, (await read.communicate())[0].splitlines())
    assert (first["body"], second["body"]) == ({"level": 3}, {"level": 4})
    assert [first["gap"]] == end["gaps"] == last["gaps"] and "gap" not in second


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--buffer", "--write"])
async def test_a_burst_is_kept_whole(option: str, folder: Path) -> None:
    count = taps.DEFAULT_BUFFER_RECORDS * 3 // 2
    value = "16MB" if option == "--buffer" else str(folder / "a.pcapng")

    async with (
        run_broker(BrokerSettings(f"{folder}/run")) as (broker, _),
        connect(folder) as bus,
        running(folder, "tap", "app.*", option, value, "--count", str(count)) as tap,
    ):
        await wait_until(lambda: broker.taps)
        await bus.call("bus", "ping")
        tap.send_signal(signal.SIGSTOP)
        for number in range(count):
            await bus.publish("app.burst", "x" * 100)
            if number % 1000 == 999:
                await bus.call("bus", "ping")
        tap.send_signal(signal.SIGCONT)
        stdout, _ = await tap.communicate()
    summary = json.loads(stdout.splitlines()[-1])["summary"]
    assert summary["matched"] == summary["shown"] == count


@pytest.mark.slow
@pytest.mark.parametrize("words", [("tap", "--topic", "quiet"), ("subscribe", "quiet")])
async def test_a_quiet_stream_ends_when_its_pipe_is_closed(words: tuple[str, ...], folder: Path) -> None:
    reading, writing = os.pipe()
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _):
        async with running(folder, *words, "-o", "table", stdout=writing) as process:
            os.close(writing)
            assert process.stderr and b"Ctrl-C" in await process.stderr.readline()
            os.close(reading)
            _, err = await process.communicate()
        assert (process.returncode, err) == (141, b"")
        assert not broker.taps


def test_the_broker_bounds_buffers_and_leases() -> None:
    broker_taps = taps.Taps()
    with pytest.raises(UsageError):
        broker_taps.attach(taps.TapOptions(buffer=taps.MAX_BUFFER_BYTES + 1), 0.0)
    for _ in range(2):
        broker_taps.attach(taps.TapOptions(buffer=taps.MAX_BUFFER_BYTES, lease=1e9), 0.0)
    with pytest.raises(Overloaded):
        broker_taps.attach(taps.TapOptions(buffer=1000), 0.0)
    broker_taps.sweep(taps.MAX_LEASE_SECONDS - 1)
    assert broker_taps
    broker_taps.sweep(taps.MAX_LEASE_SECONDS + 1)
    assert not broker_taps
