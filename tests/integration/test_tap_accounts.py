"""A tap at full speed: what its reader or its file does not get is counted to the message. What is there is played."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from covey.bus.capture import capture_file
from covey.bus.codec import encode_item
from covey.bus.rpc.client import Client, connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.testing import run_covey

COUNT = 100_000

LISTENER = """
import asyncio, covey
async def main():
    async with covey.connect() as bus, bus.subscribe("app.*") as heard, bus.subscribe("replay.end") as over:
        async for last in over:
            break
        for _ in range(last.body["events"]):
            event = await anext(heard)
            print(event.topic, event.source, event.sequence, event.body)
asyncio.run(main())
"""


def started(folder: Path, *words: str) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "COVEY_STATE": str(folder)}
    command = [sys.executable, "-m", "covey.cli", *words]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


async def attached(bus: Client) -> None:
    async with asyncio.timeout(30), bus.subscribe("bus.tap") as told:
        async for event in told:
            if event.body["on"]:
                return


async def flood(bus: Client, topic: str, count: int) -> None:
    for number in range(count):
        await bus.publish(topic, {"n": number, "text": "x" * 50})
        if number % 500 == 0:
            await bus.call("bus", "ping")  # the broker has them


def summary(line: bytes | str) -> dict[str, int]:
    found: dict[str, int] = json.loads(line)["summary"]
    assert found["matched"] == sum(found[name] for name in ("shown", "dropped", "undecodable", "sampled_out"))
    return found


def test_a_slow_terminal_and_100_000_messages(folder: Path) -> None:
    async def story() -> None:
        async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
            tap = started(folder, "tap", "--topic", "app.*", "-o", "json")
            try:
                await attached(bus)
                await flood(bus, "app.flood", COUNT)  # nobody reads what the tap prints meanwhile
                tap.send_signal(signal.SIGINT)
                out, _ = await asyncio.to_thread(tap.communicate, timeout=60)
            finally:
                tap.kill()
                tap.wait()
            *lines, last = out.splitlines()
            found = summary(last)
            assert found["matched"] == COUNT and found["shown"] == len(lines) and found["dropped"] > 0

    asyncio.run(story())


def test_a_tap_that_was_stopped_until_its_lease_ended_goes_on_and_says_so(folder: Path) -> None:
    async def story() -> None:
        async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
            tap = started(folder, "tap", "--topic", "app.*", "-o", "json")
            assert tap.stdout
            try:
                await attached(bus)
                await flood(bus, "app.before", 10)
                lines = [await asyncio.to_thread(tap.stdout.readline) for _ in range(10)]
                broker.taps.sweep(float("inf"))
                broker.announce_taps()
                await flood(bus, "app.meanwhile", 10)
                await attached(bus)
                await flood(bus, "app.after", 5)
                tap.send_signal(signal.SIGINT)
                out, problems = await asyncio.to_thread(tap.communicate, timeout=60)
            finally:
                tap.kill()
                tap.wait()
            *more, last = out.splitlines()
            topics = [json.loads(line)["topic"] for line in (*lines, *more)]
            assert topics == ["app.before"] * 10 + ["app.after"] * 5
            assert summary(last)["shown"] == 15
            assert b"the tap stalled" in problems and tap.returncode == 0

    asyncio.run(story())


def test_what_a_recording_misses_is_in_it_and_it_plays_the_same_twice(folder: Path) -> None:
    async def story() -> None:
        async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
            words = ["--topic", "app.*", "-o", "json", "--write", str(folder / "x.pcapng"), "--segment", "300kB"]
            words += ["--buffer", "2MB"]
            tap = started(folder, "tap", *words)
            try:
                await attached(bus)
                tap.send_signal(signal.SIGSTOP)  # so that some are surely missed
                await flood(bus, "app.first", 20_000)
                tap.send_signal(signal.SIGCONT)
                await flood(bus, "app.second", 5_000)
                tap.send_signal(signal.SIGINT)
                out, _ = await asyncio.to_thread(tap.communicate, timeout=60)
            finally:
                tap.kill()
                tap.wait()
            found = summary(out.splitlines()[-1])
            assert found["matched"] == 25_000 and found["dropped"] > 0
            judge(sorted(folder.glob("x*.pcapng"), key=lambda path: path.stat().st_mtime_ns), found)

    asyncio.run(story())
    played(folder, "x-2.pcapng")


def test_at_a_node_nothing_is_told_that_components_would_believe(folder: Path) -> None:
    async def story() -> None:
        settings = BrokerSettings(f"{folder}/run", reserved=("liveness",))
        async with run_broker(settings), connect(folder) as bus, bus.subscribe("*") as heard:
            body = encode_item({"view": 9})
            for topic, told in (("liveness.view", False), ("controller.x", False), ("app.alarm", True)):
                assert await bus.call("bus", "tap_play", topic=topic, body=body) is told
            async for event in heard:
                if event.source == "replay@0":
                    assert (event.topic, event.body) == ("app.alarm", {"view": 9})
                    return

    asyncio.run(story())


def judge(segments: list[Path], found: dict[str, int]) -> None:
    """Each segment can be read by itself, and together they have all that was shown and say how many were dropped."""
    assert len(segments) > 1
    lost = there = 0
    for path in segments:
        with path.open("rb") as file:
            seen: list[Any] = list(capture_file.read(file))
        assert seen[0].is_metadata and seen[0].message.header.topic == capture_file.STATE_TOPIC
        lost += sum(one.lost for one in seen)
        there += sum(not one.is_metadata for one in seen)
    assert (there, lost) == (found["shown"], found["dropped"])


def played(folder: Path, name: str) -> None:
    """A program hears the same from a segment both times."""
    listener = folder / "listener.py"
    listener.write_text(LISTENER)
    words = ["tap", "play", str(folder / name), "--speed", "1000x", "--", sys.executable, str(listener)]
    first, second = (run_covey(words, os.environ) for _ in range(2))
    assert first.code == second.code == 0, first.err
    assert first.out == second.out and len(first.out.splitlines()) > 500
