"""Forked processes exit normally, so plugins keep their clean-up, and their parents stay safe to fork."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from covey.testing import Cluster, running_cluster
from support.nodes.fake_packages import put_controller

PLUGIN = """
import atexit, logging.handlers, pathlib
folder = pathlib.Path(os.environ["CLEANUP_FOLDER"])
atexit.register((folder / "hook").write_text, "hook")
file = (folder / "file").open("w")
file.write("file")
log = logging.getLogger("tidy")
log.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler(folder / "log")))
log.warning("log")
"""

CRASH = """
import atexit, sys, threading, types
from covey.components.daemon.process import supervisor

def work():
    {before}
    raise ValueError("boom")

parent = supervisor.Supervisor(types.SimpleNamespace(node=types.SimpleNamespace(state_dir=sys.argv[1])))
parent._fork("plugin", work)
while parent._pids:
    parent._run_once()
print(parent._unreported_crashes[0]["reason"])
"""


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_controller_cleans_up_when_the_node_stops(tmp_path: Path, isolation: str) -> None:
    put_controller(tmp_path, "tidy", "return []", before=PLUGIN)
    environment = {"PYTHONPATH": str(tmp_path), "CLEANUP_FOLDER": str(tmp_path)}
    with running_cluster(isolation=isolation, environment=environment) as cluster:
        node = cluster[1]
        node.wait_ready()
        assert not (tmp_path / "hook").exists()
        assert (tmp_path / "file").read_text() == (tmp_path / "log").read_text() == ""
        assert node.stop() == 0
    for name in ("hook", "file", "log"):
        assert (tmp_path / name).read_text().strip() == name


@pytest.mark.parametrize(
    ("before", "output"),
    [
        ("atexit.register(print, 'hook')", "hook\nexit code 1"),
        (
            "supervisor.child.STOP_TIMEOUT_SECONDS = 0.1; threading.Thread(target=threading.Event().wait).start()",
            "killed by SIGALRM",
        ),
    ],
    ids=["hook runs", "stuck thread"],
)
def test_a_crashed_process_exits_and_is_reported(tmp_path: Path, before: str, output: str) -> None:
    command = [sys.executable, "-P", "-c", CRASH.format(before=before), str(tmp_path)]
    assert subprocess.check_output(command, text=True, timeout=60).startswith(f"{output}: ValueError: boom")


STUCK_JOB = """
    import asyncio
    async def main():
        asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)
        raise ValueError("boom")
    supervisor.child.STOP_TIMEOUT_SECONDS = 0.1
    supervisor.child.run_until_terminated(main())
"""


def test_a_crashed_process_exits_although_its_loop_waits_for_a_thread(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", CRASH.format(before=STUCK_JOB), str(tmp_path)]
    assert subprocess.check_output(command, text=True, timeout=60).startswith("killed by SIGALRM")


def test_forking_processes_have_no_thread_and_no_zeromq_context(shared: Cluster) -> None:
    supervisor = psutil.Process(shared[1].pid)
    for pid in (supervisor.pid, supervisor.ppid()):  # its parent is the fork server
        assert psutil.Process(pid).num_threads() == 1
        # A context starts threads only with its first socket, but owns an eventfd from the start.
        assert not [fd for fd in Path(f"/proc/{pid}/fd").iterdir() if "eventfd" in str(fd.resolve())]
