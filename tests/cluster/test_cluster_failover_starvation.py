"""What covey starts neither starves it nor escapes its guard, on a real daemon."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import psutil
import pytest
from support.failover.flags import CLASS, Flags, failover
from support.waiting import block_until

pytestmark = pytest.mark.cluster

PIDS_HIERARCHY = Path("/sys/fs/cgroup/pids")
"""That of cgroup v1, in which a process can be limited without leaving its service's cgroup."""

RELOAD = "Reload: [sh, -c, 'setsid sleep 1000 >/dev/null 2>&1 & echo $! >new; mv new reloaded']"


@contextmanager
def refusing_tasks(processes: list[psutil.Process]) -> Iterator[None]:
    """Keep processes in a new cgroup in which they can start neither a thread nor a process."""
    (own,) = [line for line in Path("/proc/self/cgroup").read_text().splitlines() if ":pids:" in line]
    parent = PIDS_HIERARCHY / own.partition(":pids:/")[2]
    cgroup = parent / f"covey-test-{os.getpid()}"

    def move(pids, target: Path) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                (target / "cgroup.procs").write_text(str(pid))

    def remove() -> bool:
        move((cgroup / "cgroup.procs").read_text().split(), parent)
        with suppress(OSError):
            cgroup.rmdir()
        return not cgroup.exists()

    cgroup.mkdir()
    try:
        (cgroup / "pids.max").write_text("1")
        move([process.pid for process in processes], cgroup)
        yield
    finally:
        block_until(remove, "the cgroup to be empty")


def start_with_priority(flags: Flags) -> None:
    """Start the node with a negative nice value, if this user may."""
    node = flags.cluster[1]
    node.python = sys.executable  # A fork server would not pass this thread's priority on.
    before = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, -1)
    try:
        flags.cluster.up()
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, before)


def test_what_on_change_starts_has_no_priority_and_is_killed_at_a_task_limit(start_flags) -> None:
    flags = start_flags(1, "process", up=False)
    described = CLASS.replace("      Stop: {", "      Reload: {summary: Leave a daemon.}\n      Stop: {")
    (flags.folder / "flag.yaml").write_text(f"{described}        {RELOAD}\n")
    start_with_priority(flags)
    node = flags.cluster[1]
    file = Path(flags.file())
    failover(node, "define", str(file))
    flags.wait(node, "running", "n1")
    site = {
        "class": "File",
        "values": {"Path": str(flags.folder / "site"), "Content": "x"},
        "on_change": [{"class": "Flag", "key": "a", "action": "Reload"}],
    }
    text = json.dumps(json.loads(file.read_text()) | {"resources": {"site": site}})
    node.call("dcm", "cluster_apply", text=text, timeout=60)
    block_until((flags.folder / "reloaded").exists, "the action")
    left = psutil.Process(int((flags.folder / "reloaded").read_text()))

    daemon = {name: psutil.Process(pid) for pid, name in node.processes().items() if name.startswith("covey:")}
    outside = [
        each for each in psutil.process_iter(["cwd", "name"]) if each.info["cwd"] == str(node.state / "failover")
    ]
    (guard,) = [each for each in outside if not each.info["name"].startswith("covey-")]
    (worker,) = [each for each in outside if each.info["name"] == "covey-worker"]
    granted = psutil.Process(node.pid).nice()
    assert {each.nice() for each in (guard, daemon["covey:liveness"], daemon["covey:failover"])} == {granted}
    assert {each.nice() for each in (left, worker, daemon["covey:resources"])} == {max(granted, 0)}

    limited = [guard, psutil.Process(node.pid), *daemon.values()]
    with refusing_tasks(limited) if os.access(PIDS_HIERARCHY, os.W_OK) else nullcontext():
        assert failover(node, "stop", "web")["state"] == "stopped"
    block_until(lambda: not left.is_running(), "the end of what the action has left")
    assert all(each.is_running() for each in limited)
