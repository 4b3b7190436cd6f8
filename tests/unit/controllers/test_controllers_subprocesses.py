"""External commands: the output limit, timeouts, and the children that a command leaves running."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from covey.controllers.api.base import Failed, Node
from covey.controllers.commands import subprocesses

ENV = subprocesses.environment(Node())


def test_output_is_limited_to_16_mib_unless_configured() -> None:
    limit = 16 * 1024 * 1024
    assert len(subprocesses.run_command(["head", "-c", str(limit), "/dev/zero"], env=ENV, timeout=60).output) == limit
    with pytest.raises(Failed, match=f"exceeded {limit} bytes"):
        subprocesses.run_command(["head", "-c", str(limit + 1), "/dev/zero"], env=ENV, timeout=60)
    with pytest.raises(Failed, match=r"exceeded 1024 bytes.*max_output"):
        subprocesses.run_command(["sh", "-c", "yes >&2"], env=ENV, timeout=60, max_output=1024)


def test_input_larger_than_a_pipe_neither_blocks_nor_escapes_the_timeout() -> None:
    input_text = "x" * 1_000_000
    assert subprocesses.run_command(["cat"], env=ENV, timeout=60, input=input_text).output == input_text
    assert subprocesses.run_command(["true"], env=ENV, timeout=60, input=input_text).code == 0
    with pytest.raises(Failed, match="timed out") as caught:
        subprocesses.run_command(["sleep", "1000"], env=ENV, timeout=0.2, input=input_text)
    assert caught.value.details["timed_out"]


def test_a_program_that_has_run_a_command_exits_without_a_warning() -> None:
    program = "from covey.controllers.commands.subprocesses import run_command as r; r(['true'], env={}, timeout=60)"
    result = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, text=True, check=True)
    assert result.stderr == ""


def test_a_background_child_can_print_after_the_caller_has_exited(tmp_path: Path) -> None:
    for name in ("go", "done"):
        os.mkfifo(tmp_path / name)
    script = "(read x < go; head -c 300000 /dev/zero; a=$?; head -c 300000 /dev/zero >&2; echo $a $? > done) &"
    program = (
        "import os, sys; from covey.controllers.commands import subprocesses;"
        "subprocesses.run_command(['sh', '-c', sys.argv[1]], env=os.environ, timeout=60, directory=sys.argv[2])"
    )
    subprocess.run([sys.executable, "-c", program, script, str(tmp_path)], check=True, timeout=60)
    result = subprocess.run(
        ["sh", "-c", "echo > go; cat done"], cwd=tmp_path, capture_output=True, timeout=60, check=True
    )
    assert result.stdout == b"0 0\n"
