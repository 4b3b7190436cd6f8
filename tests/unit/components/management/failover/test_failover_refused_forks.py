"""A script's word that a resource is inactive does not count if tasks or memory were short meanwhile."""

import asyncio
import os
import subprocess
import sys
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.components.management.failover.host import memory_shortage, refused_forks
from covey.components.management.failover.lines import encode_line
from covey.components.management.failover.model.worker_messages import Heartbeat, Perform, Result
from covey.components.management.failover.worker import server
from covey.components.records.failover import ResourceRef


@pytest.mark.parametrize(
    ("memberships", "counts", "total"),
    [
        ("8:pids:/unit\n0::/other\n", {"v1/unit/pids.events": 3}, 3),
        ("0::/slice/unit/service\n", {"v2/slice/unit/pids.events": 3}, 3),
        ("0::/slice/unit\n", {"v2/slice/pids.events.local": 3, "v2/slice/pids.events": 50}, 3),
        ("0::/\n", {"v2/pids.events": 3}, 3),
        ("0::/unit\n", {"v2/other/pids.events": 3}, 0),
        ("", {}, 0),
    ],
)
def test_only_the_limits_on_this_process_count(tmp_path, monkeypatch, memberships, counts, total) -> None:
    for name, count in counts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"max {count}\n")
    paths = dict(line.split(":", 2)[1:] for line in memberships.splitlines())
    monkeypatch.setattr(refused_forks, "read_cgroups", lambda: paths)
    monkeypatch.setattr(refused_forks, "V1_ROOT", tmp_path / "v1")
    monkeypatch.setattr(refused_forks, "cgroup_root", lambda: tmp_path / "v2")
    assert refused_forks.count_refused_forks() == total


@pytest.mark.parametrize(
    ("controller", "operation", "outcome", "refusals", "reported"),
    [
        ("exec", "verify", "stopped", 0, "stopped"),
        ("exec", "verify", "stopped", 1, "failed"),
        ("ocf", "verify", "unknown", 1, "failed"),
        ("ocf", "probe", "missing", 1, "failed"),
        ("ocf", "monitor", "stopped", 1, "failed"),
        ("ocf", "monitor", "running", 1, "running"),
        ("ocf", "stop", "stopped", 1, "stopped"),
        ("service", "verify", "stopped", 1, "stopped"),
    ],
)
@pytest.mark.parametrize("counter", ["count_refused_forks", "count_oom_kills"])
async def test_the_worker_doubts_only_a_script_that_finds_nothing(
    monkeypatch, counter, controller, operation, outcome, refusals, reported
) -> None:
    monkeypatch.setattr(server, counter, Mock(side_effect=[7, 7 + refusals]))
    assert await report(monkeypatch, controller, operation, outcome) == [reported]


@pytest.mark.parametrize("before_and_after", [(True, False), (False, True)])
@pytest.mark.parametrize(("outcome", "reported"), [("stopped", "failed"), ("running", "running")])
@pytest.mark.parametrize("check", ["is_near_task_limit", "is_near_commit_limit"])
async def test_the_worker_doubts_a_script_near_a_limit(monkeypatch, check, before_and_after, outcome, reported) -> None:
    monkeypatch.setattr(server, check, Mock(side_effect=before_and_after))
    assert await report(monkeypatch, "ocf", "verify", outcome) == [reported]


@pytest.mark.parametrize(
    ("max_threads", "max_pid", "is_near"), [(116, 32768, False), (115, 32768, True), (32768, 415, True)]
)
def test_the_limits_of_the_host(tmp_path, monkeypatch, max_threads, max_pid, is_near) -> None:
    monkeypatch.setattr(refused_forks, "PROC", tmp_path)
    assert not refused_forks.is_near_task_limit(), "the files are missing"
    (tmp_path / "sys/kernel").mkdir(parents=True)
    (tmp_path / "loadavg").write_text("0.10 0.20 0.30 2/100 4321\n")
    (tmp_path / "sys/kernel/threads-max").write_text(f"{max_threads}\n")
    (tmp_path / "sys/kernel/pid_max").write_text(f"{max_pid}\n")
    assert refused_forks.is_near_task_limit() is is_near


@pytest.mark.parametrize(("accounting", "free", "is_near"), [(2, 32768, False), (2, 32767, True), (0, -5000, False)])
def test_the_commit_limit_counts_only_with_strict_accounting(tmp_path, monkeypatch, accounting, free, is_near) -> None:
    monkeypatch.setattr(memory_shortage, "PROC", tmp_path)
    assert not memory_shortage.is_near_commit_limit(), "the files are missing"
    (tmp_path / "sys/vm").mkdir(parents=True)
    (tmp_path / "sys/vm/overcommit_memory").write_text(f"{accounting}\n")
    (tmp_path / "meminfo").write_text(f"CommitLimit:    900000 kB\nCommitted_AS:   {900000 - free} kB\n")
    assert memory_shortage.is_near_commit_limit() is is_near


def test_the_kills_of_the_oom_killer_are_counted(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(memory_shortage, "PROC", tmp_path)
    assert memory_shortage.count_oom_kills() == 0, "the file is missing"
    (tmp_path / "vmstat").write_text("drop_slab 5\noom_kill 3\nnuma_pte_updates 0\n")
    assert memory_shortage.count_oom_kills() == 3


UNDER_A_USER_LIMIT = """
import os, resource, subprocess
from covey.components.management.failover.host.refused_forks import is_near_task_limit

def try_limit(tasks):
    resource.setrlimit(resource.RLIMIT_NPROC, (tasks, 100))
    script = subprocess.run(["/bin/sh", "-c", "exec 2>/dev/null; echo running | /bin/cat"], capture_output=True)
    print(script.stdout.decode().strip() or "nothing", is_near_task_limit())

try_limit(2)
os.setuid(61234)  # A user without other processes.
try_limit(2)
try_limit(20)
"""


@pytest.mark.slow
@pytest.mark.skipif(os.getuid() != 0, reason="needs root, to become another user")
def test_the_limit_of_a_user_is_noticed_when_it_silences_a_script() -> None:
    output = subprocess.check_output([sys.executable, "-c", UNDER_A_USER_LIMIT], text=True)
    assert output.splitlines() == ["running False", "nothing True", "running False"]


async def report(monkeypatch, controller, operation, outcome) -> list[str]:
    """Return the outcomes that a worker reports for a step that has this outcome."""
    monkeypatch.setattr(server.Worker, "_perform", AsyncMock(return_value=Result(1, outcome)))
    reader = asyncio.StreamReader()
    reader.feed_data(encode_line(Perform(1, operation, ResourceRef("Flag", "a"), {"controller": controller})))
    outcomes = []

    def receive(line: bytes) -> None:
        message = msgspec.json.decode(line, type=Result | Heartbeat)
        if isinstance(message, Result):
            outcomes.append(message.outcome)
            reader.feed_eof()

    await server.Worker(Mock(write=receive, is_closing=lambda: False), 0, 0).serve(reader)
    return outcomes
