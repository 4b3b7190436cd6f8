"""Groups on real daemons: the `covey group` subcommands, the example program and the benchmark."""

import asyncio
import json
import os
import runpy
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey import errors
from covey.testing import Cluster, Node
from support.waiting import wait_until

pytestmark = pytest.mark.cluster

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


class RunningProgram:
    """A program on one node's bus, whose output is read line by line."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        assert process.stdout is not None
        self.out = process.stdout

    async def read_line(self) -> str:
        return (await self.out.readline()).decode().strip()

    async def read_until(self, text: str) -> None:
        """Read up to the first line that contains `text`."""
        while text not in (line := await self.read_line()):
            assert line, f"exited before it printed {text!r}"


@asynccontextmanager
async def running(node: Node, *command: str) -> AsyncIterator[RunningProgram]:
    environment = {**os.environ, "COVEY_STATE": str(node.state)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-W", "error", *command, stdout=asyncio.subprocess.PIPE, env=environment
    )
    try:
        yield RunningProgram(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def test_the_two_phase_example_switches_all_members_or_none(shared: Cluster) -> None:
    program = str(EXAMPLES / "two_phase_switch.py")
    async with running(shared[1], program) as one, running(shared[2], program) as two:
        for member in (one, two):
            assert await member.read_line() == "ready"
        async with running(shared[3], program, "42") as switch:
            assert await switch.read_line() == "all switched to 42"
        for member in (one, two):
            assert [await member.read_line() for _ in range(2)] == ["prepared for 42", "switched to 42"]
        async with running(shared[2], program, "off") as switch:
            assert "off is not a number" in await switch.read_line()
        for member in (one, two):
            assert await member.read_line() == "unchanged: off was rejected"


def test_the_benchmark_produces_all_its_figures(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The figures themselves are not checked."""
    monkeypatch.syspath_prepend(str(EXAMPLES.parent / "bench"))
    bench = runpy.run_path(str(EXAMPLES.parent / "bench" / "groups.py"))
    crowd = asyncio.run(bench["measure"](shared, SimpleNamespace(count=0, members=0, groups=2)))
    assert crowd["2 groups"]["one_each_heard_s"] > 0 and crowd["2 groups"]["failed_s"] > 0
    results = asyncio.run(bench["measure"](shared, SimpleNamespace(count=30, kills=1, deaths=0, members=0, groups=0)))
    assert results["joins"]["one_group_per_s"] > 0 and results["vote_two_phases_ms"]["n"] == 3
    assert results["strong"]["seen_by_all_per_s"] > 0 and results["fast"]["seen_by_all_per_s"] > 0
    assert {where: timing["n"] for where, timing in results["failure_leave_ms"].items()} == {
        "same_node": 1,
        "other_nodes": 2,
    }
    assert "failure_leave_ms" in bench["format_report"](results)


async def test_the_group_subcommands_work_together(shared: Cluster) -> None:
    command = ("-m", "covey.cli", "-o", "json", "group")
    async with (
        running(shared[1], *command, "watch", "test.verbs") as watch,
        running(shared[2], *command, "join", "test.verbs", "--value", "v1", "--vote", "reject") as member,
    ):
        joined = json.loads(await member.read_line())
        assert (joined["kind"], joined["who"][0]["node"]) == ("joined", 2)
        name = joined["who"][0]["member"]

        async def covey(*arguments: str) -> Any:
            return await asyncio.to_thread(shared[3].covey, "-o", "json", "group", *arguments)

        async def covey_data(*arguments: str) -> Any:
            result = await covey(*arguments)
            assert result.code == 0, result
            return result.data

        assert await covey_data("state", "test.verbs") == {"name": "test.verbs", "state": "v1"}
        await covey_data("state", "test.verbs", "v2")
        await covey_data("broadcast", "test.verbs", "hello")
        rejected = await covey("propose", "test.verbs", "stop", "--deadline", "60s")
        assert rejected.code == 5 and rejected.error["code"] == "groups.rejected"
        [vote] = await covey_data("transcript", "test.verbs")
        assert (vote["outcome"], vote["votes"][0]["vote"], vote["votes"][0]["how"]) == (
            "rejected",
            "reject",
            "voted",
        )
        logs = [node.state / "dcm" / "logs" / "audit.log" for node in shared]
        await wait_until(
            lambda: any('"group_vote"' in log.read_text() and "test.verbs" in log.read_text() for log in logs),
            "the vote to appear in an audit log",
        )
        status = await covey_data("show", "test.verbs")
        assert status["members"][0]["member"] == name and status["phase"] == "idle"
        assert (await covey("expel", "test.verbs", "nobody", "--yes")).code == 4
        events = [json.loads(await member.read_line()) for _ in range(4)]

        # The watch may still be starting, and prints only what happens afterwards.
        first_watched = asyncio.ensure_future(watch.read_line())
        while not (await asyncio.wait([first_watched], timeout=0.1))[0]:
            await covey_data("broadcast", "test.verbs", "ping")
            assert json.loads(await member.read_line())["body"] == "ping"
        await covey_data("expel", "test.verbs", name, "--reason", "enough", "--yes")
        events.append(json.loads(await member.read_line()))
        assert [(e["kind"], e["body"]) for e in events] == [
            ("state", "v1"),
            ("state", "v2"),
            ("message", "hello"),
            ("rejected", "stop"),
            ("expelled", "enough"),
        ]
        refused = json.loads(await member.read_line())
        assert refused["error"]["code"] == errors.Refused.code
        assert await member.process.wait() == 5
        await watch.read_until('"expelled"')
