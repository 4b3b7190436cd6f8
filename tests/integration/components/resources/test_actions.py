"""Long actions on complete in-process nodes: queueing, progress, cancellation, history and draining."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.components.resources.rpc import action_history, change_router
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.nodes.job_controller import Jobs

__all__ = ["clock", "cluster"]

pytestmark = pytest.mark.slow


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Jobs]:
    created = Jobs(tmp_path)
    monkeypatch.syspath_prepend(created.site)
    yield created
    created.release("1", "2")
    sys.modules.pop("covey_jobs", None)


def start_nodes(cluster: Callable[..., HostedCluster], jobs: Jobs, count: int) -> list[HostedNode]:
    nodes = list(cluster(count, controllers=jobs.settings))
    for node in nodes:
        node.call("resources", "refresh", timeout=60)
    return nodes


@pytest.fixture
def node(jobs: Jobs, cluster: Callable[..., HostedCluster]) -> HostedNode:
    return start_nodes(cluster, jobs, 1)[0]


def job_arguments(action: str, tag: str = "", key: str = "a", **options: Any) -> dict[str, Any]:
    return {"cls": "Job", "key": key, "action": action, "arguments": {"Tag": tag} if tag else {}, **options}


def start_action(node: HostedNode, action: str, tag: str, **options: Any) -> str:
    """Start a detached action and wait until its code runs."""
    run: str = node.call("resources", "run", detach=True, **job_arguments(action, tag, **options))["run"]
    assert node.call("resources", "action_wait", run=run, after=0, wait=30, timeout=60)["reports"]
    return run


def wait_for_end(node: HostedNode, run: str) -> dict[str, Any]:
    result: dict[str, Any] = node.call("resources", "action_wait", run=run, wait=30, timeout=60)
    assert result["ended"], result
    return result


async def wait_for_states(node: HostedNode, *states: str) -> None:
    async with asyncio.timeout(60):
        while True:
            if tuple(entry["state"] for entry in (await node.bus.call("resources", "actions"))["items"]) == states:
                return
            await asyncio.sleep(0.01)


def test_a_detached_action_reports_progress_and_keeps_its_result(node: HostedNode, jobs: Jobs) -> None:
    run = start_action(node, "Plain", "1")
    (item,) = node.call("resources", "actions", limit=0)["items"]
    assert (item["run"], item["state"], item["key"]) == (run, "running", {"Name": "a"})
    assert item["progress"] == {"message": "working on 1", "fraction": 0.25}
    jobs.release("1")
    result = wait_for_end(node, run)
    assert (result["state"], result["result"]) == ("done", {"Tag": "1"})
    assert [entry["message"] for entry in result["reports"]] == ["working on 1", "finishing"]
    assert node.call("resources", "actions", limit=0)["items"] == []
    assert node.call("resources", "action_cancel", run=run)["state"] == "done"


@pytest.mark.parametrize(("action", "marks"), [("Plain", ["end-1"]), ("Async", ["cleaned-1", "end-1"])])
def test_a_cancelled_action_cleans_up(node: HostedNode, jobs: Jobs, action: str, marks: list[str]) -> None:
    run = start_action(node, action, "1")
    for _ in range(2):
        node.call("resources", "action_cancel", run=run)
    result = wait_for_end(node, run)
    assert (result["state"], result["error"]["code"]) == ("cancelled", "resource.cancelled")
    assert jobs.marks == ["begin-1", *marks]


def test_an_action_that_ignores_cancellation_ends_with_its_result(node: HostedNode, jobs: Jobs) -> None:
    run = start_action(node, "Deaf", "1")
    assert node.call("resources", "action_cancel", run=run)["state"] == "cancelling"
    jobs.release("1")
    assert wait_for_end(node, run)["result"] == {"Tag": "1"}


def test_a_queued_action_can_be_cancelled_and_an_invalid_one_is_refused_at_once(node: HostedNode, jobs: Jobs) -> None:
    first = start_action(node, "Plain", "1")
    second = node.call("resources", "run", detach=True, **job_arguments("Plain", "2"))
    assert second["state"] == "queued"
    with pytest.raises(covey.BadAttribute):
        node.call("resources", "run", detach=True, **job_arguments("Plain"))
    node.call("resources", "action_cancel", run=second["run"])
    jobs.release("1", "2")
    assert [wait_for_end(node, run)["state"] for run in (first, second["run"])] == ["done", "cancelled"]
    assert jobs.marks == ["begin-1", "end-1"]


@pytest.mark.parametrize("count", [1, 2], ids=["local", "forwarded"])
def test_queued_work_is_dropped_when_its_caller_gives_up(
    jobs: Jobs, cluster: Callable[..., HostedCluster], count: int
) -> None:
    node = start_nodes(cluster, jobs, count)[-1]
    first = start_action(node, "Plain", "1", of_node=1)
    with pytest.raises(covey.Timeout):
        node.call("resources", "set", cls="Job", key="a", of_node=1, values={"Level": 1}, timeout=1.0)

    async def disconnect() -> None:
        async with covey.connect(node.state) as bus:
            call = asyncio.ensure_future(
                bus.call("resources", "run", job_arguments("Plain", "2", of_node=1), timeout=300)
            )
            await wait_for_states(node, "running", "queued")
            call.cancel()
        await wait_for_states(node, "running", "cancelled")

    node.run(disconnect())
    jobs.release("1", "2")
    assert wait_for_end(node, first)["state"] == "done"
    node.call("resources", "run", **job_arguments("Plain", "1", of_node=1))
    assert jobs.marks == ["begin-1", "end-1"] * 2


def test_any_node_finds_lists_and_cancels_an_action(jobs: Jobs, cluster: Callable[..., HostedCluster]) -> None:
    first, second = start_nodes(cluster, jobs, 2)
    runs = [start_action(node, "Async", str(node.number), of_node=node.number) for node in (first, second)]
    assert [item["run"] for item in first.call("resources", "actions")["items"]] == runs
    assert [item["run"] for item in first.call("resources", "actions", of_node=2)["items"]] == runs[1:]
    for node, run in zip((second, first), runs, strict=True):
        node.call("resources", "action_cancel", run=run)
        assert wait_for_end(node, run)["state"] == "cancelled"
    with pytest.raises(covey.NotFound):
        first.call("resources", "action_wait", run="unheard-of")


def test_a_retry_never_runs_beside_an_action_that_timed_out(node: HostedNode, jobs: Jobs) -> None:
    with pytest.raises(covey.Timeout):
        node.call("resources", "run", **job_arguments("Late", "1"))
    jobs.release("2")
    with pytest.raises(covey.Retry, match="earlier Late of this resource timed out but is still running") as refusal:
        node.call("resources", "run", **job_arguments("Plain", "2"))
    assert "`covey plugin restart jobs --node n1`" in refusal.value.hint
    with pytest.raises(covey.Retry):
        node.call("resources", "set", cls="Job", key="a", values={"Level": 1})
    node.call("resources", "run", **job_arguments("Plain", "2", key="b"))
    assert jobs.marks == ["begin-1", "begin-2", "end-2"]
    jobs.release("1")
    while "end-1" not in jobs.marks:
        node.clock.advance(0.01)
    assert node.call("resources", "run", **job_arguments("Plain", "2"))["result"] == {"Tag": "2"}


def test_retry_from_an_action_reaches_the_caller_after_one_attempt(node: HostedNode, jobs: Jobs) -> None:
    with pytest.raises(covey.Retry, match="locked"):
        node.call("resources", "run", **job_arguments("Busy"))
    node.clock.advance("5m")
    assert jobs.marks == ["busy"]


def test_only_the_caller_sees_secret_results(node: HostedNode) -> None:
    result = node.call("resources", "run", **job_arguments("Issue", arguments={"Password": "hunter22"}))
    assert result["result"] == {"Key": "issued-s3cr3t", "Url": "db://u:hunter22@host", "Uses": 3}
    (item,) = node.call("resources", "actions")["items"]
    assert item["result"] == {"Key": "<redacted>", "Url": "<redacted>", "Uses": 3}
    detached = node.call("resources", "run", detach=True, **job_arguments("Issue", arguments={"Password": "hunter22"}))
    assert detached["warnings"] == ["Key is sensitive, so a detached run does not keep it"]


@pytest.mark.smoke
def test_the_history_and_detached_actions_are_bounded(
    node: HostedNode, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(action_history, "MAX_FINISHED_RUNS", 2)
    monkeypatch.setattr(change_router, "MAX_DETACHED_RUNS", 1)
    running = start_action(node, "Plain", "1", key="b")
    with pytest.raises(covey.Overloaded):
        node.call("resources", "run", detach=True, **job_arguments("Busy"))
    jobs.release("2")
    for number in range(3):
        node.call("resources", "run", request_id=f"request-{number}", **job_arguments("Plain", "2"))
    assert [entry["run"] for entry in node.call("resources", "actions")["items"]] == [running, "request-1", "request-2"]


def test_a_hosted_node_waits_for_an_action_beyond_the_default_timeout(node: HostedNode, jobs: Jobs) -> None:
    def jump() -> None:
        node.clock.loop.now += 60
        node.clock.loop.call_later(0.05, jobs.release, "1")

    async def later() -> None:
        await wait_for_states(node, "running")
        jump()

    waiting = node.clock.loop.create_task(later())
    assert node.call("resources", "run", **job_arguments("Plain", "1"))["result"] == {"Tag": "1"}
    waiting.result()
