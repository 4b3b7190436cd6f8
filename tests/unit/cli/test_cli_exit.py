"""The CLI exits through normal interpreter shutdown, so plugin commands can clean up."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PLUGIN = """
import atexit, logging.handlers, pathlib, sys
import click, covey

@click.command("finish")
@click.argument("how")
def finish(how):
    atexit.register(pathlib.Path("atexit").write_text, "ran")
    log = logging.getLogger("finish")
    log.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("log")))
    log.warning("buffered")
    sys.stdout.write("out")
    sys.stderr.write("err")
    if how == "error":
        raise covey.NotFound("no such thing")
    if how == "interrupt":
        raise KeyboardInterrupt
    if how == "exit":
        sys.exit(42)

@covey.hookimpl
def covey_commands():
    return [finish]
"""


def run_plugin_command(directory: Path, arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the plugin's command in a new process; `arguments` may include shell redirections."""
    (directory / "finish.py").write_text(PLUGIN)
    info = directory / "finish-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: finish\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[covey]\nfinish = finish\n")
    environment = {**os.environ, "PYTHONPATH": str(directory), "PYTHONUNBUFFERED": ""}
    command = ["sh", "-c", f'exec "$0" -m covey.cli finish {arguments}', sys.executable]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(("how", "code"), [("return", 0), ("error", 4), ("interrupt", 130), ("exit", 42)])
def test_atexit_hooks_run_and_logs_are_flushed(tmp_path: Path, how: str, code: int) -> None:
    result = run_plugin_command(tmp_path, how)
    assert (result.returncode, result.stdout) == (code, "out"), result.stderr
    assert (tmp_path / "log").read_text() == "buffered\n"
    assert (tmp_path / "atexit").read_text() == "ran"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code"),
    [("return >/dev/full", 1), ("interrupt >/dev/full", 130), ("exit >/dev/full", 42), ("return 2>/dev/full", 0)],
)
def test_unwritable_output_does_not_fail_shutdown(tmp_path: Path, arguments: str, code: int) -> None:
    result = run_plugin_command(tmp_path, arguments)
    assert result.returncode == code, result.stderr
    assert "Exception ignored" not in result.stderr
    assert (tmp_path / "atexit").read_text() == "ran"
