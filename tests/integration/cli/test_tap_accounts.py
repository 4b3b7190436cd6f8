"""Under full load, every message that a tap's reader or file does not get is counted, and recordings replay."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.bus import codec
from covey.bus.capture import capture_file
from covey.bus.codec import encode_item
from covey.bus.messages import Envelope, Kind, NodeInfo
from covey.bus.rpc.client import Client, connect
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.testing import run_covey
from support.waiting import wait_until

pytestmark = pytest.mark.slow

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


def start_covey(folder: Path, *words: str) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "COVEY_STATE": str(folder)}
    command = [sys.executable, "-m", "covey.cli", *words]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


async def wait_for_tap(bus: Client) -> None:
    async with asyncio.timeout(30), bus.subscribe("bus.tap") as events:
        async for event in events:
            if event.body["on"]:
                return


async def flood(bus: Client, topic: str, count: int) -> None:
    for number in range(count):
        await bus.publish(topic, {"n": number, "text": "x" * 50})
        if number % 500 == 0:
            await bus.call("bus", "ping")  # This waits until the broker has them.


def summary(line: bytes | str) -> dict[str, int]:
    totals: dict[str, int] = json.loads(line)["summary"]
    assert totals["matched"] == sum(totals[name] for name in ("shown", "dropped", "undecodable", "sampled_out"))
    return totals


async def test_a_slow_reader_accounts_for_all_of_100_000_messages(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
        tap = start_covey(folder, "tap", "--topic", "app.*", "-o", "json")
        try:
            await wait_for_tap(bus)
            await flood(bus, "app.flood", COUNT)  # Nothing reads the tap's output meanwhile.
            tap.send_signal(signal.SIGINT)
            stdout, _ = await asyncio.to_thread(tap.communicate, timeout=60)
        finally:
            tap.kill()
            tap.wait()
        *lines, last = stdout.splitlines()
        totals = summary(last)
        assert totals["matched"] == COUNT and totals["shown"] == len(lines) and totals["dropped"] > 0


async def test_a_tap_whose_lease_expired_reattaches_and_reports_the_stall(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
        tap = start_covey(folder, "tap", "--topic", "app.*", "-o", "json")
        assert tap.stdout
        try:
            await wait_for_tap(bus)
            await flood(bus, "app.before", 10)
            lines = [await asyncio.to_thread(tap.stdout.readline) for _ in range(10)]
            tap.send_signal(signal.SIGSTOP)  # It must not reattach before the next events have passed.
            await wait_until(lambda: psutil.Process(tap.pid).status() == psutil.STATUS_STOPPED)
            broker.taps.sweep(float("inf"))
            broker.announce_taps()
            await flood(bus, "app.meanwhile", 10)
            await bus.call("bus", "ping")
            tap.send_signal(signal.SIGCONT)
            await wait_for_tap(bus)
            await flood(bus, "app.after", 5)
            lines += [await asyncio.to_thread(tap.stdout.readline) for _ in range(5)]
            tap.send_signal(signal.SIGINT)
            stdout, problems = await asyncio.to_thread(tap.communicate, timeout=60)
        finally:
            tap.kill()
            tap.wait()
        *more, last = stdout.splitlines()
        topics = [json.loads(line)["topic"] for line in (*lines, *more)]
        assert topics == ["app.before"] * 10 + ["app.after"] * 5
        assert summary(last)["shown"] == 15
        assert b"the tap stalled" in problems and tap.returncode == 0


async def test_a_table_warns_if_the_flight_recorder_has_evicted_messages(folder: Path) -> None:
    async def notes() -> bytes:
        tap = start_covey(folder, "tap", "--last", "10m", "--count", "1", "-o", "table")
        return (await asyncio.to_thread(tap.communicate, timeout=60))[1]

    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _):
        assert b"holds" not in await notes()
        envelope = Envelope(Kind.EVENT, topic="app.large")
        for _ in range(200):
            broker.recorder.record(
                time.monotonic(), "in", envelope, codec.encode_envelope(envelope), "app@1", bytes(60_000)
            )
        assert b"the flight recorder of this node holds the last" in await notes()


@pytest.mark.extended
async def test_a_recording_counts_its_losses_and_replays_identically(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
        words = ["--topic", "app.*", "-o", "json", "--write", str(folder / "x.pcapng"), "--segment", "300kB"]
        words += ["--buffer", "2MB"]
        tap = start_covey(folder, "tap", *words)
        try:
            await wait_for_tap(bus)
            tap.send_signal(signal.SIGSTOP)  # This ensures that some are dropped.
            await flood(bus, "app.first", 20_000)
            tap.send_signal(signal.SIGCONT)
            await flood(bus, "app.second", 5_000)
            await wait_until(lambda: count_fetches(broker), "a fetch, by which time it handles SIGINT")
            tap.send_signal(signal.SIGINT)
            stdout, _ = await asyncio.to_thread(tap.communicate, timeout=60)
        finally:
            tap.kill()
            tap.wait()
        totals = summary(stdout.splitlines()[-1])
        assert totals["matched"] == 25_000 and totals["dropped"] > 0
        check_segments(sorted(folder.glob("x*.pcapng"), key=lambda path: path.stat().st_mtime_ns), totals)
    await asyncio.to_thread(check_replay_is_repeatable, folder, "x-2.pcapng")


async def test_replay_on_a_node_skips_the_topics_of_components(folder: Path) -> None:
    settings = BrokerSettings(f"{folder}/run", reserved=("liveness",))
    async with run_broker(settings), connect(folder) as bus, bus.subscribe("*") as received:
        body = encode_item({"view": 9})
        for topic, is_published in (("liveness.view", False), ("controller.x", False), ("app.alarm", True)):
            assert await bus.call("bus", "tap_play", topic=topic, body=body) is is_published
        async for event in received:
            if event.source == "replay@0":
                assert (event.topic, event.body) == ("app.alarm", {"view": 9})
                return


def check_segments(segments: list[Path], totals: dict[str, int]) -> None:
    """Check that each segment is readable alone, and that together they account for all shown and dropped messages."""
    assert len(segments) > 1
    lost = stored = 0
    for path in segments:
        with path.open("rb") as file:
            messages: list[Any] = list(capture_file.read(file))
        assert messages[0].is_metadata and messages[0].message.envelope.topic == capture_file.STATE_TOPIC
        lost += sum(recorded.lost for recorded in messages)
        stored += sum(not recorded.is_metadata for recorded in messages)
    assert (stored, lost) == (totals["shown"], totals["dropped"])


def check_replay_is_repeatable(folder: Path, name: str) -> None:
    """Check that a program receives the same events from two replays of a segment."""
    listener = folder / "listener.py"
    listener.write_text(LISTENER)
    words = ["tap", "play", str(folder / name), "--speed", "1000x", "--", sys.executable, str(listener)]
    first, second = (run_covey(words, os.environ) for _ in range(2))
    assert first.code == second.code == 0, first.err
    assert first.out == second.out and len(first.out.splitlines()) > 500


async def test_a_tap_on_a_starting_node_continues_under_its_number(tmp_path: Path) -> None:
    """The broker and its clients are renamed when the node learns its number, which is no outage."""
    async with run_broker(BrokerSettings(str(tmp_path / "run"))) as (broker, _), connect(state=tmp_path) as bus:
        with start_covey(tmp_path, "tap", "app.*", "--count", "1") as tap:
            try:
                await wait_for_tap(bus)
                broker.configure(NodeInfo(3, "n3"), {})
                await wait_until(lambda: bus.node.number == 3, "the node's number")
                # Two more fetches, so that one of them was made under the new name.
                fetches = count_fetches(broker)
                await wait_until(lambda: count_fetches(broker) >= fetches + 2, "the tap to fetch again")
                await bus.publish("app.started", {})
                out, err = await asyncio.to_thread(tap.communicate)
            finally:
                tap.kill()
    message, totals = map(json.loads, out.splitlines())
    assert message["node"] == 3 and "gaps" not in totals, err


def count_fetches(broker: Broker) -> int:
    histogram = broker.router.exchange.latencies.state().get("bus.tap_next")
    return sum(count for _, count in histogram.steps) if histogram else 0
