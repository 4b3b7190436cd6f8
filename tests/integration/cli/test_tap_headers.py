"""Headers from the command line through a real broker to traces, recordings, replays and support bundles."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest
from covey.bus.messages import NodeInfo
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.interface import call_broker
from covey.cli.support.traffic import encode_recording, read_envelopes
from covey.testing import run_covey

pytestmark = pytest.mark.slow

TRACE = "5c1d07e2a9b34f6880d1c2e3f4a5b697"
TRACEPARENT = f"00-{TRACE}-1a2b3c4d5e6f7081-01"


async def test_headers_are_traced_recorded_and_replayed_but_not_bundled(folder: Path) -> None:
    async def covey(*words: str) -> Any:
        result = await asyncio.to_thread(run_covey, ["-o", "json", *words], {**os.environ, "COVEY_STATE": str(folder)})
        assert result.code == 0, result.err
        return json.JSONDecoder().raw_decode(result.out)[0]

    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), connect(folder) as bus:
        broker.configure(NodeInfo(1, "n1"), {})
        await covey("call", "bus", "ping", "--header", f"traceparent={TRACEPARENT}")
        step = await covey("tap", "--trace", TRACE, "--node", "1", "--payload")
        assert (step["topic"], step["answer"], step["headers"]) == ("bus.ping", "reply", {"traceparent": TRACEPARENT})
        async with asyncio.timeout(30), bus.subscribe("bus.tapped") as audited:
            assert (await anext(audited)).body["filter"] == f'cause == "{TRACE}"'
        words = ["--state", str(folder), "tap", "--trace", "older", "--node", "1"]
        assert "has nothing older" in (await asyncio.to_thread(run_covey, words, dict(os.environ))).err

        await covey("publish", "app.mode", "night", "--header", "tenant=acme=1")
        listed = await asyncio.to_thread(run_covey, [*words[:3], "--last", "1m", "--brief"], dict(os.environ))
        assert " app.mode " in listed.out and listed.out.count(" ping ") == 1  # That of `covey call`.
        assert (await covey("subscribe", "app.mode", "--count", "1"))["headers"] == {"tenant": "acme=1"}
        await covey("tap", "snap", f"{folder}/a.pcapng")
        await covey("tap", "play", f"{folder}/a.pcapng", "-s", '"tenant" in headers', "--into", "1")
        async with asyncio.timeout(30), bus.subscribe("app.mode") as events:
            replayed = await anext(event async for event in events if event.source == "replay@1")
        assert replayed.headers == {"tenant": "acme=1"}

        bundled = encode_recording({1: await read_envelopes(call_broker(bus), 1, 1000)}, {1: "n1"})
        assert b"app.mode" in bundled
        assert b"acme" not in bundled
