"""When a node stops or is killed, the descendants of its running commands end too."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

PROGRAM = """
import os, sys, threading
from covey.controllers.commands import subprocesses as commands
words = ["sh", "-c", 'setsid sleep 1000 & echo $! > "$1"; wait', "sh", sys.argv[1]]
more = {"env": dict(os.environ), "timeout": 60}
threading.Thread(target=commands.run_command, args=(words,), kwargs=more, daemon=True).start()
print(open(sys.argv[1]).read(), flush=True)  # This blocks until the command writes its child's pid.
"""


@pytest.mark.parametrize("end", ["", "os.kill(os.getpid(), 9)"], ids=["stopped", "killed"])
def test_the_descendants_of_a_command_end_with_the_process_that_ran_it(tmp_path: Path, end: str) -> None:
    pid_pipe = tmp_path / "told"
    os.mkfifo(pid_pipe)
    words = [sys.executable, "-c", PROGRAM + end, str(pid_pipe)]
    result = subprocess.run(words, check=not end, capture_output=True, text=True, timeout=60)
    pid = int(result.stdout)
    try:
        psutil.Process(pid).wait(timeout=30)
    except psutil.NoSuchProcess:
        pass
