"""Draining and stopping a controller's operations, and cancellation of the commands that they run."""

import asyncio
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.controllers.commands import subprocesses
from covey.controllers.runtime import operations as module
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.operations import Operations
from covey.plugins.tracebacks import PluginRoot
from support.waiting import wait_until


def start(operations: Operations, method: Callable[..., Any], key: str = "a") -> asyncio.Future[Any]:
    resource = covey.Resource("Job", {"Name": key}, key)
    executor = Executor("jobs", PluginRoot("jobs"))
    return asyncio.ensure_future(
        operations.call(executor, method, resource, name="Work", run=f"run-{key}", deadline=60)
    )


async def test_a_drain_waits_and_refuses_new_work_only_while_it_can_succeed() -> None:
    operations, release = Operations("jobs"), threading.Event()
    first = start(operations, lambda _: release.wait(60))
    await wait_until(operations.running)
    assert [operation.id for operation in await operations.drain(0, 60)] == ["run-a"]
    assert await start(operations, lambda _: "accepted", "b") == "accepted"
    draining = asyncio.ensure_future(operations.drain(60, 60))
    with pytest.raises(covey.Retry, match="about to stop"):
        await start(operations, lambda _: None, "b")
    release.set()
    assert await draining == []
    assert first.result() is True
    with pytest.raises(covey.Retry, match="about to stop"):
        await start(operations, lambda _: None)


async def test_a_thread_that_survives_a_restart_keeps_its_resource(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "CLEAN_UP_TIMEOUT_SECONDS", 0.01)

    before, started, release = Operations("jobs", state=str(tmp_path)), threading.Event(), threading.Event()
    uncancellable = start(before, lambda _: started.set() or release.wait(60))
    await wait_until(started.is_set)
    await before.stop()
    uncancellable.cancel()
    after = Operations("jobs", state=str(tmp_path))
    try:
        with pytest.raises(covey.Retry, match="still running"):
            await start(after, lambda _: None)
    finally:
        release.set()
    monkeypatch.setattr(module, "RELEASE_TIMEOUT_SECONDS", 60)
    assert await start(after, lambda _: "next") == "next"


async def test_cancelling_kills_a_command_but_not_the_clean_up(tmp_path: Path) -> None:
    def shell(script: str) -> None:
        subprocesses.run_command(["sh", "-c", script], env=os.environ, timeout=50, directory=tmp_path)

    def work(_: covey.Resource) -> None:
        try:
            shell("echo $$ > new; mv new pid; exec sleep 50")
        finally:
            shell("touch cleaned")

    operations = Operations("jobs")
    running = start(operations, work)
    await wait_until((tmp_path / "pid").exists)
    operations.cancel("run-a")
    with pytest.raises(covey.Cancelled, match="sh was killed"):
        await running

    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()
    assert (tmp_path / "cleaned").exists()


def test_progress_does_nothing_outside_an_action_but_checks_its_arguments() -> None:
    covey.progress("step", 0.5)
    assert covey.cancelled() is False
    with pytest.raises(TypeError, match="takes a message"):
        covey.progress(0.5, "step")  # type: ignore[arg-type]


async def test_the_deadline_of_a_read_kills_its_command() -> None:
    def read() -> None:
        subprocesses.run_command(["sleep", "1000"], timeout=1000)

    executor = Executor("jobs", PluginRoot("jobs"))
    with pytest.raises(covey.Timeout):
        await executor.call(read, deadline=0.05)
    await asyncio.wait_for(executor.wait_for_abandoned_calls(), 60)


@pytest.mark.parametrize(
    ("name", "may_restart"), [("set", True), ("undefine", False), ("restore", False), ("Import", False)]
)
async def test_a_restart_waits_for_a_call_that_may_delete_or_restore_data(name: str, may_restart: bool) -> None:
    operations, entered, release = Operations("jobs"), threading.Event(), threading.Event()

    def hang(_: covey.Resource) -> None:
        entered.set()
        release.wait(60)

    executor, resource = Executor("jobs", PluginRoot("jobs")), covey.Resource("Job", {"Name": "a"}, "a")
    call = asyncio.ensure_future(operations.call(executor, hang, resource, name=name, deadline=60))
    await wait_until(entered.is_set)
    assert not operations.close_if_idle()
    call.cancel()  # This abandons the call, as its deadline would.
    await asyncio.wait([call])
    assert operations.close_if_idle() is may_restart
    release.set()
    await wait_until(operations.close_if_idle)
    with pytest.raises(covey.Retry, match="about to stop"):
        await start(operations, lambda _: None)
