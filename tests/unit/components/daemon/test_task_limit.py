"""The daemon and the guard keep working while the kernel refuses new threads and processes."""

import asyncio
import errno
import os
import signal
import socket
import subprocess
import threading
from types import SimpleNamespace
from unittest.mock import Mock, patch

import psutil
import pytest
from covey.bus import threads
from covey.components.daemon.process.control_channel import read_lines, write_line
from covey.components.daemon.process.supervisor import MAX_CRASHES, Supervisor
from covey.components.management.failover.guard.launcher import Launcher
from covey.components.management.failover.host.processes import Targets
from covey.components.system.thread_reserve import PoolWithReserve


def refusing_threads():
    return patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))


def test_a_job_without_a_thread_runs_once_on_the_reserve() -> None:
    calls = []
    with PoolWithReserve() as pool:
        with refusing_threads():
            pool.submit(calls.append, "first").result(60)
            assert isinstance(pool.submit(int, "x").exception(60), ValueError)
        pool.submit(calls.append, "second")
    assert calls == ["first", "second"]


async def test_detached_work_waits_for_a_thread(monkeypatch) -> None:
    monkeypatch.setattr(threads, "THREAD_RETRY_SECONDS", 0)
    with refusing_threads():
        work = asyncio.create_task(threads.run_detached(lambda: 7, "test"))
        await asyncio.sleep(0)
    assert await work == 7


async def test_a_kill_needs_no_new_thread() -> None:
    launcher = Launcher()
    with psutil.Popen(["cat"], stdin=subprocess.PIPE) as process, refusing_threads():
        assert await launcher.kill(Targets(roots=[process])) == (1, [])
        assert process.wait() == -signal.SIGKILL
    await launcher.close()


def test_a_refused_fork_does_not_end_the_supervisor(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "fork", Mock(side_effect=OSError(errno.EAGAIN, "no tasks")))
    supervisor = Supervisor(SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path)))
    supervisor._start_process("controllers")
    assert supervisor._unreported_crashes[0]["reason"] == "its process cannot be started: no tasks"
    supervisor._restart(supervisor._start_broker)
    assert len(supervisor._scheduled) == 1


@pytest.mark.parametrize(("spare_tasks", "ends"), [(3, False), (100, True)])
def test_crashes_end_the_node_only_if_it_has_tasks_to_spare(tmp_path, spare_tasks: int, ends: bool) -> None:
    supervisor = Supervisor(SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path)))
    for _ in range(MAX_CRASHES + 1):
        forks = [*range(1, spare_tasks + 1), OSError(errno.EAGAIN, "no tasks")]
        with patch("os.fork", side_effect=forks), patch("os.waitpid"):
            supervisor._on_dcm_exit(-signal.SIGABRT, "killed by SIGABRT", stop_requested=False)
    assert supervisor._ended == ends


def test_a_restarted_broker_that_exits_before_it_is_ready_does_not_end_the_node(tmp_path) -> None:
    supervisor = Supervisor(SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path)))
    with patch("os.fork", side_effect=OSError(errno.EAGAIN, "no tasks")):
        supervisor._schedule_restart("broker", "exit code 1", supervisor._start_broker)
    ((_, restart),) = supervisor._scheduled
    supervisor._pids["broker"] = os.getpid()
    with patch.object(supervisor, "_fork"), patch("os.kill"):
        restart()
    assert not supervisor._ended


def test_a_dcm_that_exits_with_lines_unread_does_not_end_the_supervisor() -> None:
    link, dcm = socket.socketpair()
    with link:
        write_line(link, {"exited": "dcm"})
        dcm.close()
        assert next(read_lines(link)) == []
