"""A lab finds and kills its daemons and their children, and never mistakes another process for one."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from covey.cli.lab import processes
from covey.cli.lab.layout import Node
from covey.errors import LabFailed, Refused

# A parent with two children, which can die with it like a daemon's. Each child writes "x" once it runs.
DAEMON = """
import ctypes, os, signal, sys
def wait():
    while True:
        signal.pause()
for number in range(2):
    if os.fork() == 0:
        if sys.argv[1] == "follow":
            ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
        os.write(1, b"x")
        wait()
wait()
"""


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(1, tmp_path, 20400)


class Daemon:
    def __init__(self, node: Node, mode: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", DAEMON, mode], stdout=subprocess.PIPE, start_new_session=True
        )
        assert self.process.stdout is not None
        assert self.process.stdout.read(2) == b"xx"
        # Every release has stored field 22 of this file.
        self.started = int(Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[19])
        self.write(node)

    def write(self, node: Node, **change: object) -> None:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        record = {"pid": self.process.pid, "started": self.started, "boot": boot, **change}
        node.pid_file.write_text(json.dumps(record))


@pytest.fixture
def daemon(node: Node, request: pytest.FixtureRequest) -> Iterator[Daemon]:
    fake = Daemon(node, getattr(request, "param", "follow"))
    members = processes.daemon_processes(fake.process.pid)
    yield fake
    for member in members:
        with suppress(psutil.NoSuchProcess):
            member.handle.kill()
    fake.process.wait()
    assert fake.process.stdout is not None
    fake.process.stdout.close()


def test_daemon_is_found_through_its_pid_file(node: Node, daemon: Daemon) -> None:
    process_info = processes.find_daemon(node)
    assert process_info is not None
    assert process_info.pid == daemon.process.pid
    assert len(processes.daemon_processes(process_info.pid)) == 3
    with pytest.raises(Refused, match=str(process_info.pid)):
        processes.start(node)


@pytest.mark.parametrize("change", [{"started": 1}, {"boot": "another"}, {"pid": 2**22}, {"pid": None}])
def test_process_with_a_reused_pid_is_not_the_daemon(node: Node, daemon: Daemon, change: dict[str, object]) -> None:
    daemon.write(node, **change)
    assert processes.find_daemon(node) is None


def test_daemon_is_found_after_the_wall_clock_was_set(
    node: Node, daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes.write_pid_file(node, daemon.process.pid)
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: 1.0)
    assert json.loads(node.pid_file.read_text())["started"] == daemon.started
    assert processes.find_daemon(node) is not None


def test_missing_or_malformed_pid_file_means_not_running(node: Node) -> None:
    assert processes.find_daemon(node) is None
    node.pid_file.write_text("not json")
    assert processes.find_daemon(node) is None


def test_kill_waits_until_all_its_processes_are_gone(node: Node, daemon: Daemon) -> None:
    process_info = processes.find_daemon(node)
    assert process_info is not None
    members = processes.daemon_processes(process_info.pid)
    assert processes.kill(process_info) == 3
    for process in members:
        with suppress(psutil.NoSuchProcess):
            assert process.handle.status() == psutil.STATUS_ZOMBIE  # It has not been reaped by this test yet.
    assert processes.find_daemon(node) is None


@pytest.mark.parametrize("daemon", ["stay"], indirect=True)
def test_kill_reports_surviving_processes(node: Node, daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "CHILD_EXIT_TIMEOUT_SECONDS", 0.05)
    process_info = processes.find_daemon(node)
    assert process_info is not None
    with pytest.raises(LabFailed, match="2 of its 3 processes are still running"):
        processes.kill(process_info)


def test_stop_terminates_the_daemon_and_waits(node: Node, daemon: Daemon) -> None:
    process_info = processes.find_daemon(node)
    assert process_info is not None
    assert processes.stop_all([process_info], 5.0, lambda *_: False) == []
    assert processes.find_daemon(node) is None


def test_log_tail_covers_only_the_last_start(node: Node) -> None:
    node.log.write_text("--- lab: a\nold\n--- lab: b\nnew 1\nnew 2\n")
    assert processes.log_tail(node.log) == "    new 1\n    new 2"
    assert processes.log_tail(node.log, 1) == "    new 2"
    assert "No such file" in processes.log_tail(node.log.with_name("none"))


def test_process_name_with_parentheses_is_parsed(tmp_path: Path) -> None:
    program = tmp_path / "a) S 1 (b"
    program.symlink_to(sys.executable)
    child = subprocess.Popen([program, "-c", "input()"], stdin=subprocess.PIPE)
    started = processes.read_start_ticks(child.pid)
    child.communicate(b"\n")
    assert started >= processes.read_start_ticks(os.getpid()) > 0
