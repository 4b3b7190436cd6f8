"""The tap and the latency figures show the failures of replies that are streams."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import covey
import pytest
from support.bus.brokers import cluster
from support.waiting import wait_until


async def tail(fails: bool = False) -> AsyncIterator[int]:
    yield 1
    if fails:
        raise covey.NotFound("the file is gone")
    await asyncio.Event().wait()


async def run_command(state: Path, *words: str) -> list[Any]:
    command = sys.executable, "-Pm", "covey.cli", "--state", str(state), *words, "-o", "json"
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return [json.loads(output)] if "hist" in words else [json.loads(line) for line in output.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize(("node", "shared"), [("1", True), ("2", True), ("2", False)])
async def test_a_start_that_expires_and_a_broken_stream_count_as_failures(
    folder: Path, node: str, shared: bool
) -> None:
    async def has_expired() -> bool:
        histogram = (await bus.call("bus", "latencies"))["logs.tail"]
        return histogram["errors"] + histogram["unanswered"] == 2

    async with (
        cluster(folder, 2) as (bus, _),
        covey.connect(folder / node) as worker,
        worker.serve("logs", {"tail": tail}, shared=shared, concurrency=1, drain=0),
    ):
        with pytest.raises(covey.NotFound):
            async with bus.stream("logs", "tail", fails=True, node=int(node)) as lines:
                _ = [line async for line in lines]
        async with bus.stream("logs", "tail", node=int(node)):  # It takes the only slot.
            with pytest.raises(covey.Timeout):
                async with bus.stream("logs", "tail", node=int(node), timeout=0.2):
                    pass
            await wait_until(has_expired, timeout=10)
            pairs = await run_command(folder / "1", "tap", "--last", "1m", "--pairs", "--topic", "logs.*")
            [hist] = await run_command(folder / "1", "tap", "hist")
    outcomes = [pair.get("error", {}).get("code", pair["answer"]) for pair in pairs if "answer" in pair]
    assert outcomes == [covey.NotFound.code, covey.Timeout.code, "awaited"]
    [row] = [row for row in hist["data"] if row["topic"].startswith("logs.")]
    assert (row["topic"], row["count"]) == ("logs.tail", 2)
    # The broker queues the requests of a shared service. Any other queues its own, and responds with the timeout.
    assert (row["errors"], row["unanswered"]) == ((1, 1) if shared else (2, 0))
