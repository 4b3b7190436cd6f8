"""Runs shell command lines in a directory of their own, with a plugin that has the classes of the help's examples."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from covey.testing import Answer

from support.daemon_logs import following
from support.failover.flags import kill_guard, remove_cgroups

from .fake_packages import put_package
from .forked_cli import put_covey

TIMEOUT_SECONDS = 240

DESCRIPTION = """\
covey: 1
controller: gpu
classes:
  GpuDevice:
    version: 1
    key: [Name]
    attributes:
      Name: &name {type: string, kind: persistent}
      PowerLimit: {type: uint32, kind: persistent, writable: true, default: 100}
    actions:
      Reset: {arguments: {Hard: {type: bool}}}
      Echo: {arguments: &text {Text: {type: string}}, result: *text}
      BurnIn: {deadline: 5m}
  Lamp:
    version: 1
    key: [Name]
    attributes:
      Name: *name
      Brightness: {type: string, kind: persistent, writable: true, default: 'off'}
  Server:
    version: 1
    key: [Name]
    attributes:
      Name: *name
      Running: {type: bool, kind: dynamic}
    actions: {Start: {}, Stop: {}}
"""

CODE = """\
import asyncio
from pathlib import Path

import covey

DIRECTORY = Path(__file__).parents[2]


class Gpu(covey.Controller):
    description = "gpu.yaml"

    def __init__(self):
        self.lamps = set()

    def flag(self, server):
        # Failover runs a controller in processes of its own, so the state of a server cannot be kept in memory.
        return DIRECTORY / f"running.{self.node.name}.{server.key['Name']}"

    def discover(self):
        yield covey.Found("GpuDevice", key={"Name": "0"})
        yield from (covey.Found("Server", key={"Name": name}) for name in ("a", "b"))
        yield from (covey.Found("Lamp", key={"Name": name}) for name in list(self.lamps))

    def read(self, resource):
        return {"Running": self.flag(resource).exists()}

    def define(self, resource, values):
        self.lamps.add(resource.key["Name"])

    def set(self, resource, values):
        pass

    def undefine(self, resource):
        if (DIRECTORY / "stuck").exists():
            raise covey.Failed("it is screwed to the wall")
        self.lamps.discard(resource.key["Name"])

    @covey.action("GpuDevice", "Reset")
    def reset(self, resource, *, Hard):
        pass

    @covey.action("GpuDevice", "Echo")
    def echo(self, resource, *, Text):
        return {"Text": Text}

    @covey.action("GpuDevice", "BurnIn")
    async def burn_in(self, resource):
        await asyncio.Event().wait()

    @covey.action("Server", "Start")
    def start_server(self, resource):
        self.flag(resource).touch()

    @covey.action("Server", "Stop")
    def stop_server(self, resource):
        self.flag(resource).unlink(missing_ok=True)
"""

FUNCTIONS = r"""
set -eu -o pipefail

retry() {  # Repeat a command line until it succeeds.
    local deadline=$((SECONDS + 60))
    until eval "$1"; do
        test "$SECONDS" -lt "$deadline"
        sleep 0.2
    done
}

has() {  # Search the input. Unlike `grep -q`, this does not close the pipe early.
    grep -E -e "$1" >/dev/null
}

exits() {  # Require an exit code of a command.
    local code=0
    "${@:2}" || code=$?
    test "$code" = "$1"
}

follow() {  # Run an endless command until it prints a text, and require an exit code after Ctrl-C.
    local output=$(mktemp -p .)
    "${@:3}" >"$output" 2>&1 &
    local process=$!
    retry "has '$1' <$output || ! kill -0 $process"
    kill -INT "$process" || cat "$output"
    exits "$2" wait "$process"
    cat "$output"
}
"""


class Shell:
    """`covey` talks to the first node of the lab in this directory, and is forked from a preloaded parent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        files = {"fake_gpu/__init__.py": CODE, "fake_gpu/gpu.yaml": DESCRIPTION}
        put_package(directory / "site", "fake-gpu", files, {"gpu": "fake_gpu:Gpu"})
        put_covey(directory / "bin")
        self.environment = {
            **os.environ,
            "PATH": f"{directory / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(directory / "site"),
            "COVEY_STATE": str(directory / "covey-lab" / "n1"),
            "PYTEST_ADDOPTS": "",
        }

    def run(self, script: str) -> Answer:
        """Run a script up to its first failure, and end its background jobs. An internal error fails the test."""
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            process = subprocess.Popen(
                ["bash", "-c", FUNCTIONS + script],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
            with suppress(subprocess.TimeoutExpired):
                process.wait(TIMEOUT_SECONDS)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            out.seek(0)
            err.seek(0)
            answer = Answer(process.wait(), out.read().decode(errors="replace"), err.read().decode(errors="replace"))
        for sign in ("error[core.internal]", "internal error", "Traceback (most recent call last)"):
            assert sign not in answer.out + answer.err, answer.err
        return answer

    def check(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        answer = self.run(script)
        assert answer.code == 0, f"exit code {answer.code}\n{answer.out[-2000:]}\n{answer.err[-4000:]}"
        return answer.out


@contextmanager
def temporary_shell() -> Iterator[Shell]:
    """Yield a shell in an empty directory. Afterwards, stop its lab and the guards of its failover services."""
    with tempfile.TemporaryDirectory(prefix="cv") as name, following(Path(name)):
        shell = Shell(Path(name))
        try:
            yield shell
        finally:
            shell.run("test ! -e covey-lab/lab.yaml || covey lab down")
            for guard_directory in shell.directory.glob("covey-lab/*/failover"):
                kill_guard(guard_directory.parent)
                remove_cgroups(guard_directory.parent)
