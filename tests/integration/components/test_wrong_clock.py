"""One wrong clock decides nothing: the queue's time, schedules, backups and silences, on nodes with a virtual clock."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.components.daemon.process import test_harness
from covey.components.daemon.process.test_harness import Clock, HostedCluster, HostedNode
from covey.components.dcm.status import absences
from covey.testing import clock, cluster
from support.http_receiver import Receiver, http_receiver
from support.nodes.wrong_clocks import wrong_clocks

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]

DAY = 86_400.0
ERRORS = (-3 * DAY, 30 * DAY)


@pytest.fixture(autouse=True)
def errors(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, float]]:
    """The seconds by which each node's clock is ahead. The test itself always has the right time."""
    running_node, run_node = ContextVar("running_node", default=""), test_harness.run_node

    async def run_named_node(config: Any, *arguments: Any) -> None:
        running_node.set(config.node.name)
        await run_node(config, *arguments)

    monkeypatch.setattr(test_harness, "run_node", run_named_node)
    with wrong_clocks(running_node) as errors:
        yield errors


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def advance_until(node: HostedNode, holds: Callable[[], object]) -> None:
    for _ in range(120):
        if holds():
            return
        node.clock.advance(0.5)
    raise AssertionError("the condition does not hold after a minute")


def primary(node: HostedNode) -> int | None:
    return node.call("registry", "status")["primary"]


def queue_error(node: HostedNode) -> float:
    """Return by how many whole minutes the queue's time is wrong."""
    time = node.call("covey-queue", "jobs", queue="chores")["cutoff"]["time"]
    return round((time - covey.now().timestamp()) / 60)


def minutes_from_now(timestamp: str) -> int:
    return round((datetime.fromisoformat(timestamp) - covey.now()).total_seconds() / 60)


def alerted(node: HostedNode) -> list[str]:
    conditions = node.call("resources", "condition_ls", built_in=True)
    (condition,) = (each for each in conditions if each["name"] == "clock-wrong")
    return sorted(alert["key"]["Name"] for alert in condition["fired"])


def nightly_jobs(node: HostedNode) -> list[tuple[str, str]]:
    return [(job["id"], job["state"]) for job in node.call("covey-queue", "jobs", queue="nightly")["jobs"]]


def start_nightly_app(node: HostedNode, runs: list[str]) -> asyncio.Task[None]:
    """Start an app whose next slot is in about twelve hours."""
    app, is_ready = covey.App("shop"), asyncio.Event()

    @app.job("nightly", cron=f"0 {(datetime.now(UTC) + timedelta(hours=12)).hour} * * *")
    async def nightly(job: covey.RunningJob) -> None:
        runs.append(job.id)

    async def run() -> None:
        async with app.running(node.state):
            is_ready.set()
            await asyncio.Future()

    task = node.clock.loop.create_task(run())
    node.run(is_ready.wait())
    return task


def test_a_primary_whose_clock_steps_hands_over_and_decides_nothing(
    cluster: Start, errors: dict[str, float], receiver: Receiver, tmp_path: Path
) -> None:
    first, _, _ = cluster(nodes=3)
    for number in (2, 3):
        first.call("registry", "define_server", server=number)
    settings = {
        "backups": {"daily": {"directory": str(tmp_path), "every": "24h"}},
        "responses": {
            "pager": {"webhook": {"url": receiver.url, "format": "alertmanager"}, "on": "both", "repeat": "5m"}
        },
        "conditions": {
            "clock-wrong": {"responses": ["pager"]},
            "noisy": {"class": "NodeHealth", "event": "ClockSkew != 0", "responses": ["pager"]},
        },
    }
    first.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **settings}))
    first.call("resources", "condition_silence", name="noisy", seconds=3600, reason="maintenance")
    runs: list[str] = []
    app = start_nightly_app(first, runs)
    delayed = first.run(first.bus.queue("chores").put(delay=3600))
    advance_until(first, lambda: len(list(tmp_path.glob("*.backup"))) == 3)
    advance_until(first, lambda: nightly_jobs(first))
    backups = sorted(tmp_path.iterdir())
    slots = nightly_jobs(first)
    first.clock.advance("2s")  # The first node has been alone, and has yet to compare its clock.

    for error in ERRORS:
        errors["n1"] = error
        assert queue_error(first) == 0  # The node has yet to notice the step.
        advance_until(first, lambda: receiver.accepted() and primary(first) in (2, 3))
        assert alerted(first) == ["n1"]
        ((start,),) = receiver.accepted()
        assert start["labels"]["alertname"] == "clock-wrong"
        assert minutes_from_now(start["startsAt"]) == 0 < minutes_from_now(start["endsAt"]) < 60
        silence = first.call("resources", "condition_silence", name="node-down", seconds=600, reason="reboot")
        assert minutes_from_now(silence["until"]) == 10
        assert len(first.call("resources", "condition_silences")) == 2
        first.clock.advance("11s")  # The app checks its schedule, and each report begins a round of backups.
        assert not first.call("backups", "ls")[0]["overdue"]
        errors["n1"] = 0
        advance_until(first, lambda: len(receiver.accepted()) == 2)
        assert alerted(first) == []
        first.call("registry", "hand_over", to=1)  # This is refused while the node avoids the leadership.
        receiver.requests.clear()
        assert first.run(delayed.state()) == "delayed"
        assert sorted(tmp_path.iterdir()) == backups
    assert nightly_jobs(first) == slots
    assert runs == []
    app.cancel()
    first.run(asyncio.wait([app]))


def test_a_sole_server_that_starts_with_a_wrong_clock_takes_the_time_of_the_other_nodes(
    cluster: Start, errors: dict[str, float]
) -> None:
    errors["n1"] = 30 * DAY
    first, _, _ = cluster(nodes=3)
    first.run(first.bus.queue("chores").put())
    advance_until(first, lambda: alerted(first) == ["n1"] and queue_error(first) == 0)
    assert primary(first) == 1


def test_of_two_nodes_the_one_whose_clock_steps_alerts_and_keeps_its_time(
    cluster: Start, errors: dict[str, float]
) -> None:
    first, _ = cluster(nodes=2)
    first.call("registry", "define_server", server=2)
    first.run(first.bus.queue("chores").put())
    first.clock.advance("2s")
    errors["n1"] = 30 * DAY
    advance_until(first, lambda: alerted(first) == ["n1"])
    first.clock.advance("2s")
    assert queue_error(first) == 0 and primary(first) == 1
    errors["n2"] = 30 * DAY
    advance_until(first, lambda: alerted(first) == [])
    assert queue_error(first) == 30 * 24 * 60


def test_a_single_node_follows_its_clock_at_once(cluster: Start, errors: dict[str, float]) -> None:
    (node,) = cluster()
    node.run(node.bus.queue("chores").put())
    errors["n1"] = DAY
    assert queue_error(node) == 24 * 60
    node.clock.advance("3s")
    assert alerted(node) == []


@pytest.mark.parametrize(("wrong", "error"), [("n1", 30 * DAY), ("n3", 30 * DAY), ("n3", -3 * DAY)])
def test_a_stopped_daemon_has_its_time_to_return_whichever_clock_is_wrong(
    cluster: Start, errors: dict[str, float], wrong: str, error: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _, third = cluster(nodes=3)
    first.clock.advance("2s")
    errors[wrong] = error
    advance_until(first, lambda: alerted(first) == [wrong])
    third.call("dcm", "node_offline", wait=True, operator=False, timeout=60)  # A stopping daemon leaves like this.
    assert [node["state"] for node in first.call("dcm", "node_assess")] == ["online", "online", "offline"]
    monkeypatch.setattr(absences, "RESTART_GRACE_SECONDS", 5.0)
    first.clock.advance("6s")
    assert [node["state"] for node in first.call("dcm", "node_assess")] == ["online", "online", "down"]
