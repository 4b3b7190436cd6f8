"""The tap shows the failures of event handlers, and a replay says which events it has skipped."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.messages import NodeInfo
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import Refused
from covey.testing import run_covey
from support.bus.samples import tap_state

pytestmark = pytest.mark.slow


async def tap(folder: Path, *words: str) -> Any:
    return await asyncio.to_thread(run_covey, ["--state", str(folder), "-o", "json", "tap", *words], dict(os.environ))


def handle(body: object) -> None:
    json.loads("")


async def test_a_flood_of_failures_is_summed_with_the_handlers_line(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
        broker.configure(NodeInfo(1, "n1"), {})
        failures = covey.EventFailures(bus, handle)
        event = covey.Event("order.placed", None, "till@1", 1, cause="till@1#1")
        for _ in range(1000):
            try:
                handle(event.body)
            except ValueError as error:
                failures.add(event, error)
        failures.flush()
        assert "orphan_reply" not in (await bus.call("bus", "status"))["counters"]
        result = await tap(folder, "--last", "1m", "--node", "1", 'outcome == "failed"')
    *entries, _ = map(json.loads, result.out.splitlines())
    assert [(each["type"], each["from"], each["what"], each["cause"]) for each in entries] == [
        ("event", "till@1", "order.placed", "till@1#1")
    ] * 6
    messages = [each["error"]["message"] for each in entries]
    assert messages == [record.message for record in caplog.records if record.exc_info]
    assert all(each.endswith(f"test_tap_events.py:{handle.__code__.co_firstlineno + 1})") for each in messages)
    assert "995 more events" in messages[-1]


@pytest.mark.parametrize(
    ("topics", "exit_code", "reason"),
    [
        (["greeter.tick", "order.placed"], Refused.exit_code, "skipped the events of greeter"),
        (["liveness.view"], Refused.exit_code, "skipped the events of liveness"),
        (["liveness.view", "order.placed"], 0, "skipped the events of liveness"),
        (["unrecorded", "order.placed"], Refused.exit_code, "1 event without a recorded body"),
    ],
)
async def test_a_replay_on_a_node_explains_what_it_skips(
    folder: Path, topics: list[str], exit_code: int, reason: str
) -> None:
    segments = Segments(folder / "a.pcapng")
    segments.open({1: tap_state(1)})
    for topic in topics:
        body = None if topic == "unrecorded" else b"\x01"
        segments.write(Record(1.0, 1, "out", "event", "sender@1", "", topic, 0, "", 1, body))
    segments.close()
    async with run_broker(BrokerSettings(f"{folder}/run", reserved=("greeter", "liveness"))) as (broker, _):
        broker.configure(NodeInfo(1, "n1"), {})
        result = await tap(folder, "play", f"{folder}/a.pcapng", "--into", "1")
    assert result.code == exit_code
    assert reason in (result.out if exit_code else result.err)
