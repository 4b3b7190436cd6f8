"""What a controller starts without `run_command` ends with its process, unless it has its own session."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support.running import is_running
from support.waiting import block_until

PROGRAM = """
import os, subprocess, sys
from covey.controllers.commands.orphans import kill_descendants_at_exit
owns_group = sys.argv[1] == "True"
kill_descendants_at_exit(owns_group=owns_group)
for options in [{"start_new_session": True}, {"process_group": 0}, {"env": {} if owns_group else None}]:
    print(subprocess.Popen(["/bin/sleep", "100"], stdout=subprocess.DEVNULL, **options).pid, flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("owns_group", [True, False], ids=["process", "inline"])
def test_only_a_process_with_its_own_session_outlives_a_killed_controller(owns_group: bool) -> None:
    words = [sys.executable, "-c", PROGRAM, str(owns_group)]
    result = subprocess.run(words, check=False, stdout=subprocess.PIPE, timeout=60, process_group=0)
    server, *orphans = map(int, result.stdout.split())
    try:
        assert len(orphans) == 2
        block_until(lambda: not any(map(is_running, orphans)), "the orphans to end")
        assert is_running(server)
    finally:
        psutil.Process(server).kill()


POOL = """
import multiprocessing, os, sys
from multiprocessing.shared_memory import SharedMemory
from covey.controllers.commands.orphans import kill_descendants_at_exit
import psutil
kill_descendants_at_exit(owns_group=sys.argv[1] == "True")
pool = multiprocessing.get_context("fork").Pool(1)
pool.apply_async(os.system, ["exec sleep 100 >/dev/null"])  # A busy worker does not end by itself.
memory = SharedMemory(create=True, size=1)
print(memory.name, *(child.pid for child in psutil.Process().children(recursive=True)), flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("owns_group", [True, False], ids=["process", "inline"])
def test_the_shared_memory_of_a_killed_program_with_a_pool_is_freed(owns_group: bool) -> None:
    words = [sys.executable, "-c", POOL, str(owns_group)]
    result = subprocess.run(words, check=False, capture_output=True, text=True, timeout=60, process_group=0)
    name, *children = result.stdout.split()
    memory = Path("/dev/shm", name)
    try:
        assert len(children) >= 2
        block_until(lambda: not any(is_running(int(pid)) for pid in children), "the children to end")
        assert not memory.exists()
    finally:
        memory.unlink(missing_ok=True)
