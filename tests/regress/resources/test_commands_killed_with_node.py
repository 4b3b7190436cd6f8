"""A node that was stopped or killed while a command ran left behind what that command had started."""

from __future__ import annotations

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
print(open(sys.argv[1]).read(), flush=True)  # waits for whoever writes
"""


@pytest.mark.parametrize("end", ["", "os.kill(os.getpid(), 9)"], ids=["stopped", "killed"])
def test_what_a_command_started_ends_with_the_process(tmp_path: Path, end: str) -> None:
    told = tmp_path / "told"
    os.mkfifo(told)
    words = [sys.executable, "-c", PROGRAM + end, str(told)]
    ended = subprocess.run(words, check=not end, capture_output=True, text=True, timeout=60)
    pid = int(ended.stdout)
    try:
        psutil.Process(pid).wait(timeout=30)
    except psutil.NoSuchProcess:
        pass
