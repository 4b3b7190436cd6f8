"""The controller `process` with real processes that the tests start."""

import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.controllers.api.base import Resource
from covey.controllers.builtin import process as module
from covey.controllers.builtin.process import Process
from covey.controllers.runtime.options import create_controller
from covey.errors import BadAttribute, Failed, PluginError
from covey.testing import check_controller

MARKER = uuid.uuid4().hex
"""Appears only in the command lines of the processes that these tests start."""

WATCH = {"marked": {"command": f"*sleep* {MARKER}"}, "nobody": {"name": f"no-{MARKER[:8]}"}}

Start = Callable[..., psutil.Process]


@pytest.fixture
def start() -> Iterator[Start]:
    """Return a function that starts an idle process with `MARKER` in its command line."""
    with ExitStack() as stack:

        def start_process(*arguments: str, own_group: bool = True) -> psutil.Process:
            command = [sys.executable, "-S", "-c", "input('ready')", "sleeper", *arguments, MARKER]
            result = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=own_group
            )
            stack.enter_context(result)
            stack.callback(result.kill)
            assert result.stdout is not None and result.stdout.read(1)  # Until then, it may have no command line.
            return psutil.Process(result.pid)

        yield start_process


def read(controller: Any, name: str) -> dict[str, Any]:
    found: dict[str, Any] = controller.read(Resource("Process", {"Name": name}, "x"))
    return found


def test_matches_are_counted_and_an_entry_without_any_has_count_zero(start: Start) -> None:
    first, second = start(), start()
    found = {
        resource["key"]["Name"]: resource["attributes"] for resource in check_controller(Process, {"watch": WATCH})
    }
    assert found["nobody"] == {
        "ProcessName": WATCH["nobody"]["name"],
        "Pattern": None,
        "Count": 0,
        "Pids": [],
        "CpuPercent": None,
        "Memory": 0,
        "StartTime": None,
    }
    attributes = found["marked"]
    assert (attributes["Count"], attributes["Pids"], attributes["CpuPercent"]) == (
        2,
        sorted([first.pid, second.pid]),
        None,
    )
    assert attributes["Pattern"] == WATCH["marked"]["command"] and attributes["ProcessName"] is None
    assert attributes["Memory"] > 2**20
    assert attributes["StartTime"].startswith("20")
    named = create_controller(Process, {"watch": {"me": {"name": psutil.Process().name()}}})
    assert os.getpid() in read(named, "me")["Pids"]


def test_cpu_percent_covers_the_time_since_the_previous_read(monkeypatch: pytest.MonkeyPatch) -> None:
    controller: Any = create_controller(Process, {"watch": WATCH})
    now = iter([10.0, 10.1, 20.0, 20.2])
    monkeypatch.setattr(module.time, "monotonic", lambda: next(now))
    first, second = (7, 1.0), (8, 2.0)  # A process is identified by its pid and start time, because pids are reused.
    samples = [{first: 5.0}, {first: 5.0}, {first: 8.0, second: 1.0}, {first: 99.0}]
    assert [controller._cpu_percent("marked", used) for used in samples] == [None, None, 40.0, 40.0]


def test_signal_reaches_all_matches_but_never_the_daemon(start: Start) -> None:
    controller: Any = create_controller(Process, {"watch": WATCH})
    resource = Resource("Process", {"Name": "marked"}, "x")
    for invalid in ("TREM", "0", "99", "-9"):
        with pytest.raises(BadAttribute, match="there is no signal"):
            controller.signal(resource, Signal=invalid)
    first, second = start(), start()
    assert controller.signal(resource, Signal="SIGCONT") == {"Sent": 2}
    assert controller.signal(resource, Signal=str(int(signal.SIGKILL))) == {"Sent": 2}
    gone, alive = psutil.wait_procs([first, second], timeout=30)
    assert len(gone) == 2 and not alive
    assert read(controller, "marked")["Count"] == 0
    assert controller.signal(resource, Signal="TERM") == {"Sent": 0}
    ours, other = start(own_group=False), start()
    with pytest.raises(Failed, match=f"process {ours.pid} belongs to this node's daemon"):
        controller.signal(resource, Signal="KILL")
    assert ours.is_running() and other.is_running()


def test_the_guard_and_the_parts_of_a_daemon_are_not_signalled(start: Start) -> None:
    controller, resource = create_controller(Process, {"watch": WATCH}), Resource("Process", {"Name": "marked"}, "x")
    guard = start("covey.components.management.failover.guard")
    with pytest.raises(Failed, match=f"process {guard.pid} belongs"):
        controller.signal(resource, Signal="KILL")
    guard.kill()
    guard.wait()
    rename = "import sys; open('/proc/self/comm', 'w').write('covey:broker'); print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-S", "-c", rename, "sleeper", MARKER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as broker:
        broker.stdout.readline()
        with pytest.raises(Failed, match=f"process {broker.pid} belongs"):
            controller.signal(resource, Signal="KILL")


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Callable[..., int]]:
    """`script(name)` runs a script with that name until the test ends, and returns its pid."""
    with ExitStack() as stack:

        def run_script(name: str, text: str = "#!/bin/sh\necho; read line\n") -> int:
            (tmp_path / name).write_text(text)
            (tmp_path / name).chmod(0o755)
            process = stack.enter_context(
                subprocess.Popen([tmp_path / name], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            stack.callback(process.kill)
            assert process.stdout is not None and process.stdout.readline()
            return process.pid

        yield run_script


def pids(**watch: str) -> list[int]:
    return list(read(create_controller(Process, {"watch": {"it": watch}}), "it")["Pids"])


def ps(name: str) -> list[int]:
    result = subprocess.run(["ps", "-C", name, "-o", "pid="], capture_output=True, check=False)
    return [int(word) for word in result.stdout.split()]


needs_ps = pytest.mark.skipif(not shutil.which("ps"), reason="needs procps")


@needs_ps
def test_a_script_with_a_long_name_is_found_as_ps_finds_it(script: Callable[..., int]) -> None:
    name = f"{MARKER[:8]}-report-worker"
    worker = script(name)
    for wanted, found in ((name, [worker]), (name[:15], [worker]), (name[:14], [])):
        assert pids(name=wanted) == ps(wanted) == found
    script(f"{MARKER[:8]}-report-mailer")
    assert pids(name=name) == [worker], "another script must not be counted or signalled in its place"


@needs_ps
def test_a_process_whose_main_thread_exited_is_running(script: Callable[..., int]) -> None:
    code = "threading.Thread(target=sys.stdin.read).start(); print(flush=True); ctypes.CDLL(None).pthread_exit(None)"
    name = f"{MARKER[:8]}-threaded-worker"
    pid = script(name, f"#!{os.path.realpath(sys.executable)} -S\nimport ctypes, sys, threading\n{code}\n")
    deadline = time.monotonic() + 30
    while psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert pids(name=name) == pids(command=f"*/{name}") == ps(name) == [pid]
    assert read(create_controller(Process, {"watch": {"it": {"name": name}}}), "it")["Memory"] > 2**20


def test_a_zombie_is_not_counted(script: Callable[..., int]) -> None:
    pid = script(f"z{MARKER[:8]}", "#!/bin/sh\necho\n")
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert pids(name=f"z{MARKER[:8]}") == []


def test_non_utf8_names_and_command_lines_are_matched(script: Callable[..., int]) -> None:
    pid = script(f"{MARKER[:8]}\udcff) x")
    assert pids(name=rf"{MARKER[:8]}\xff) x") == [pid]
    assert pids(command=rf"*/{MARKER[:8]}\xff*") == pids(command=f"*/{MARKER[:8]}?) x") == [pid]
    truncated_name_pid = script(f"{MARKER[:14]}éa")
    assert pids(name=f"{MARKER[:14]}éa") == [truncated_name_pid]


def test_all_option_errors_are_reported_together() -> None:
    with pytest.raises(PluginError) as caught:
        create_controller(Process, {"watch": {"a": {"name": "x", "command": "y"}, "b": {"command": "a$"}}, "wach": {}})
    for expected_text in (
        "exactly one of 'name' and 'command'",
        "'a$' looks like a regular expression",
        "did you mean 'watch'?",
    ):
        assert expected_text in caught.value.message
