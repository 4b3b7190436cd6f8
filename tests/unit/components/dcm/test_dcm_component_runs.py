"""Component runs: an idle process is reused in the next cluster, and one that does not stop is killed."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.dcm.lifecycle.component_runs import ComponentRuns
from covey.components.dcm.node.spawner import Exit
from covey.errors import CoveyError


class Spawner:
    """Records which processes were started and stopped."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.broken = False

    async def start(self, name: str) -> None:
        if self.broken:
            raise CoveyError("no process can be made")
        self.calls.append(f"start {name}")

    async def stop(self, name: str, deadline: float) -> None:
        self.calls.append(f"stop {name}")

    async def exits(self) -> AsyncIterator[Exit]:
        await asyncio.Event().wait()
        yield Exit("", 0)


async def follow_runs(runs: ComponentRuns, name: str, history: list[str]) -> None:
    """Poll for the desired run, as `child.run_component` does."""
    boot_id = "one"
    while True:
        history.append(boot_id)
        boot_id = await runs.poll(name, boot_id)


async def test_a_process_is_reused_between_runs_and_stopped_if_it_does_not_comply() -> None:
    spawner, history = Spawner(), list[str]()
    runs = ComponentRuns(spawner)
    await runs.begin("liveness", "one")
    running = asyncio.ensure_future(follow_runs(runs, "liveness", history))
    await asyncio.sleep(0)
    await runs.end("liveness", 5.0, keep=True)
    assert runs.idle == ["liveness"]
    await runs.begin("liveness", "two")
    await asyncio.sleep(0)
    await runs.end("liveness", 5.0, keep=True)
    assert history == ["one", "", "two", ""]
    assert spawner.calls == ["start liveness"]
    await runs.stop_idle(1.0)
    assert runs.idle == []
    running.cancel()

    # This process never polls, because it hangs or has not got that far.
    await runs.begin("groups", "one")
    await runs.end("groups", 0.01, keep=True)
    await runs.begin("groups", "two")
    poll = asyncio.ensure_future(runs.poll("groups", "two"))
    await asyncio.sleep(0)
    # This time it has polled once, but does not end its run.
    await runs.end("groups", 0.01, keep=True)
    runs.forget("groups")
    await runs.end("groups", 1.0, keep=False)
    poll.cancel()
    groups = [call for call in spawner.calls if "groups" in call]
    assert groups == ["start groups", "stop groups", "start groups", "stop groups", "stop groups"]

    spawner.broken = True
    with pytest.raises(CoveyError):
        await runs.begin("resources", "two")
    spawner.broken = False
    await runs.begin("resources", "two")
    assert spawner.calls[-1] == "start resources"


def test_a_process_that_stops_polling_is_reported_as_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.components.dcm.lifecycle.component_runs.POLL_SECONDS", 0.02)
    monkeypatch.setattr("covey.components.dcm.lifecycle.component_runs.POLL_GRACE_SECONDS", 0.2)

    async def scenario() -> None:
        runs = ComponentRuns(Spawner())
        for name in ("hangs", "goes on", "is gone"):
            await runs.begin(name, "one")
            assert await runs.poll(name, "one") == "one"
        follower = asyncio.ensure_future(follow_runs(runs, "goes on", []))
        runs.forget("is gone")
        assert await asyncio.wait_for(runs.silent.get(), 10) == "hangs"
        assert runs.silent.empty()
        follower.cancel()

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())
