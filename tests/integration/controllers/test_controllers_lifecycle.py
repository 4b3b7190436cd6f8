"""Hooks, reports, deadlines and threads of a real controller on a node in this process."""

import sqlite3
import subprocess
import threading
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import covey
import pytest
from covey.controllers.api.base import MAX_RESOURCES
from covey.controllers.api.reporter import Reports
from covey.controllers.runtime import runner
from covey.testing import HostedNode, check_controller
from support.nodes.box_controller import Boxes, Start, rows, stack, start
from support.waiting import block_until

__all__ = ["stack", "start"]  # fixtures


def weights(node: HostedNode, **more: Any) -> dict[str, Any]:
    return {name: row["attributes"].get("Weight") for name, row in rows(node, **more).items()}


@pytest.mark.slow
def test_set_up_is_retried_and_reports_arrive_without_a_poll(start: Start, stack: ExitStack) -> None:
    calls: list[Any] = []

    class Pushing(Boxes):
        def start(self) -> None:
            calls.append("a method of a released controller")

        @covey.setup
        async def listen(self, reporter: covey.Reporter) -> None:
            calls.append(reporter)
            if len(calls) == 1:
                raise covey.Retry("not yet")

        @covey.teardown
        def release(self) -> None:
            calls.append("released")

    node = start(Pushing, poll="2h")
    assert weights(node) == {"a": 7200} and len(calls) == 2

    def report() -> None:
        for weight in range(1000):
            calls[1].changed("Box", {"Name": "a"}, Weight=weight)
        calls[1].found(covey.Found("Box", key={"Name": "b"}))

    thread = threading.Thread(target=report)
    thread.start()
    thread.join()
    node.clock.advance(1)
    assert weights(node) == {"a": 999, "b": 7200}
    calls[1].gone("Box", {"Name": "a"})
    node.clock.advance(1)
    assert weights(node) == {"b": 7200}
    stack.close()
    assert calls[2:] == ["released"]


@pytest.mark.slow
def test_actions_see_defaults_and_set_values_after_a_missed_discovery(start: Start) -> None:
    class Flaky(Boxes): ...

    node = start(Flaky)

    def reported_keep() -> Any:
        return node.call("resources", "run", cls="Box", key="a", action="Tell")["result"]["Keep"]

    assert reported_keep() == 7
    node.call("resources", "set", cls="Box", key="a", values={"Keep": 90})
    for Flaky.names in (("a",), (), ("a",)):
        node.call("resources", "refresh")
    assert reported_keep() == rows(node)["a"]["attributes"]["Keep"] == 90


@pytest.mark.slow
def test_hung_reads_are_not_repeated_and_the_controller_keeps_working(start: Start, stack: ExitStack) -> None:
    release, started = threading.Event(), []

    class Hanging(Boxes):
        names = tuple("abcdefg")

        def discover(self) -> Any:
            return [
                found.with_deadlines(read=0.1) if found.key["Name"] != "a" else found for found in super().discover()
            ]

        def read(self, resource: covey.Resource) -> Any:
            if resource.key["Name"] != "a":
                started.append(resource.key["Name"])
                release.wait()
            return {"Weight": 1}

    stack.callback(release.set)
    node = start(Hanging)
    block_until(lambda: node.clock.advance(0.1) or len(started) >= 6, "the reads to hang")
    node.clock.advance(30)
    assert weights(node, fresh=True) == {"a": 1, **dict.fromkeys("bcdefg")} and sorted(started) == list("bcdefg")
    assert "has not returned yet" in rows(node)["b"]["reason"]
    assert node.call("resources", "refresh")[0]["state"] == "done"
    assert node.call("resources", "run", cls="Box", key="a", action="Tell")["result"] == {"Keep": 7}


@pytest.mark.slow
def test_a_controller_that_stays_hung_gets_a_new_instance(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "HANG_PATIENCE_SECONDS", (0.0, 0.0))
    commands: list[subprocess.Popen[bytes]] = []

    class Hanging(Boxes):
        def discover(self) -> Any:
            return [found.with_deadlines(read=0.1) for found in super().discover()]

        def read(self, resource: covey.Resource) -> Any:
            if not commands:
                commands.append(subprocess.Popen(["sleep", "1000"]))
                commands[0].wait()
            return {"Weight": 1}

    node = start(Hanging)
    block_until(lambda: node.clock.advance(1) or (commands and commands[0].returncode), "the command to be killed")
    block_until(lambda: node.clock.advance(1) or weights(node) == {"a": 1}, "a read to succeed")
    [record] = node.state.rglob("core/*.json")
    assert "read still hangs 0 s after its deadline (at " in record.read_text()


@pytest.mark.slow
def test_a_fresh_read_that_raises_gone_removes_the_resource(start: Start) -> None:
    class Vanishing(Boxes):
        def read(self, resource: covey.Resource) -> Any:
            if not self.names:
                raise covey.Gone
            return {"Weight": 1}

    node = start(Vanishing)
    Vanishing.names = ()
    shown = node.call("resources", "show", cls="Box", key="a", fresh=True)
    assert shown["gone"] and shown["warnings"] == [] and rows(node) == {}


@pytest.mark.slow
def test_a_single_threaded_controller_can_keep_a_sqlite_connection(start: Start, stack: ExitStack) -> None:
    closed = []

    @covey.single_threaded
    class Database(Boxes):
        names = tuple("abcdef")

        def __init__(self) -> None:
            self.connection = sqlite3.connect(":memory:")

        def read(self, resource: covey.Resource) -> Any:
            return {"Weight": self.connection.execute("select 3").fetchone()[0]}

        async def run(self, resource: covey.Resource, action: str, arguments: dict[str, Any]) -> Any:
            return {"Keep": self.connection.execute("select 4").fetchone()[0]}

        @covey.teardown
        def release(self) -> None:
            closed.append(self.connection.close())

    assert len(check_controller(Database)) == 6
    node = start(Database)
    assert set(weights(node, fresh=True).values()) == {3}
    assert node.call("resources", "run", cls="Box", key="a", action="Tell")["result"] == {"Keep": 4}
    stack.close()
    assert len(closed) == 2


@pytest.mark.slow
def test_deadlines_and_the_clock_reach_the_node(start: Start) -> None:
    class Slow(Boxes):
        @covey.discovery_deadline
        def discovery_timeout(self) -> timedelta:
            return timedelta(minutes=2)

        def discover(self) -> Any:
            yield covey.Found("Box", key={"Name": "a"}).with_deadlines(read=20, actions={"Tell": timedelta(days=1)})

        def read(self, resource: covey.Resource) -> Any:
            return {"Weight": int(covey.now().timestamp())}

    node = start(Slow)
    calls = [{}, {"cls": "Box"}, {"cls": "Box", "key": "a", "action": "Tell"}]
    assert [node.call("resources", "deadline", **each) for each in calls] == [120, 21, 86400]
    before = weights(node, fresh=True)["a"]
    node.clock.jump("30d")
    node.clock.advance("1m")
    assert 60 <= weights(node, fresh=True)["a"] - before - 30 * 86400 < 90


@pytest.mark.parametrize("seconds", [0, -1, 86401, float("nan"), "10s", True])
def test_an_invalid_deadline_is_refused(seconds: Any) -> None:
    with pytest.raises(ValueError, match="at most 86400 s"):
        covey.Found("Box", key={}).with_deadlines(read=seconds)


def test_the_check_of_a_controller_applies_the_limit_of_resources() -> None:
    class Many(Boxes):
        def discover(self) -> Any:
            return [covey.Found("Box", key={"Name": "a"})] * (MAX_RESOURCES + 1)

    with pytest.raises(AssertionError, match="the limit is 50000"):
        check_controller(Many)


async def test_reports_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.controllers.api.reporter.MAX_RESOURCES", 10)

    reports = Reports()
    for name in range(25):
        covey.Reporter(reports).gone("Box", {"Name": name})
    taken, lost = reports.take(100)

    assert lost and len(taken) <= 10
