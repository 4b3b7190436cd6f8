"""A component's thread pool reports calls that hang, and ends their subprocesses."""

import asyncio
import signal
import subprocess
import threading

import pytest
from covey.components.daemon.hosting import thread_pool
from covey.errors import PluginError
from support.waiting import wait_until


async def test_a_full_pool_is_stuck_only_once_a_caller_has_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "THREAD_COUNT", 1)
    monkeypatch.setattr(thread_pool, "CHECK_SECONDS", 0.001)
    problems: asyncio.Queue[str] = asyncio.Queue()
    released = threading.Event()
    with thread_pool.ComponentPool(1) as pool:
        job = asyncio.get_running_loop().run_in_executor(pool, lambda: released.wait(30))
        watching = asyncio.create_task(pool.watch("it", problems.put_nowait))
        await asyncio.wait([watching], timeout=0.05)
        assert problems.empty() and pool.running
        job.cancel()
        assert "test_thread_pool.py:" in await problems.get()
        monkeypatch.setattr(thread_pool, "GIVE_UP_SECONDS", 0)
        with pytest.raises(PluginError, match="no free thread"):
            await watching
        released.set()


async def test_a_shutdown_kills_the_subprocess_that_a_thread_waits_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "STOP_GRACE_SECONDS", 0)
    children: list[subprocess.Popen[bytes]] = []

    def run() -> int:
        children.append(subprocess.Popen(["sleep", "30"]))
        return children[0].wait()

    with thread_pool.ComponentPool(1) as pool:
        job = pool.submit(run)
        await wait_until(lambda: children)
    assert job.result() == -signal.SIGKILL
