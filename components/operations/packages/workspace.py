"""The temporary directory of one build, and the programs that run in it. Nothing of either outlasts the build."""

import asyncio
import os
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
from covey.bus.threads import run_detached

from .history import without_git_location

BUILD_DATE = "315532800"
"""1980, the earliest date in a zip file. With a fixed date, equal sources give equal wheels."""

PROGRESS_SECONDS = 3.0
MAX_SHOWN_LINES = 40
MAX_LINE_CHARACTERS = 500

_CAUSE = re.compile(r"(ERROR|Error|error|cause): (?!ResolutionImpossible|subprocess-exited)| depends on ")
_URL_USER = re.compile(r"(?<=://)[^/\s]*@")
_URL_QUERY = re.compile(r"(https?://[^\s?]*\?)\S+")
_TERMINAL_CONTROL = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class ToolFailed(Exception):
    """The program `name` has failed. `output` has its last lines, without credentials."""

    def __init__(self, name: str, output: list[str]) -> None:
        self.name = name
        self.output = output

    def summarize(self) -> str:
        """Return one line with those of the output that look like causes."""
        causes = [line.strip() for line in self.output if _CAUSE.search(line)] or self.output[-1:]
        return f"{self.name} cannot build the package: {' '.join(causes)[:MAX_LINE_CHARACTERS]}"


class Workspace:
    """An existing directory, which the caller removes. `report` gets the latest output of a slow program."""

    def __init__(self, directory: Path, report: Callable[[str], None]) -> None:
        self.directory = directory
        self._report = report
        self._log = directory / "output"
        self._temporary = directory / "tmp"
        self._temporary.mkdir()

    def write_lines(self, name: str, lines: Sequence[str]) -> str:
        """Write a file, and return its URL. uv would split a path at its spaces."""
        (self.directory / name).write_text("\n".join([*lines, ""]))
        return (self.directory / name).as_uri()

    async def write[T](self, work: Callable[[], T]) -> T:
        """Run blocking work that writes here. A cancellation waits for it, or it would undo the removal."""
        task = asyncio.create_task(run_detached(work, "build"))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            await asyncio.gather(task, return_exceptions=True)
            raise

    async def run(self, name: str, command: Sequence[str], cwd: Path | None = None) -> None:
        """Run the program `name`. Raises ToolFailed."""
        with self._log.open("wb") as log:
            process = self._start(command, cwd, log.fileno())
        waiting = asyncio.create_task(run_detached(process.wait, "build"))
        try:
            while not (await asyncio.wait([waiting], timeout=PROGRESS_SECONDS))[0]:
                self._report(": ".join([name, *self._read_output()[-1:]]))
        finally:
            if not waiting.done():
                _kill_tree(process.pid)
                await waiting
        if process.returncode:
            raise ToolFailed(name, self._read_output()[-MAX_SHOWN_LINES:])

    def _start(self, command: Sequence[str], cwd: Path | None, output: int) -> subprocess.Popen[bytes]:
        # uvloop's subprocesses take no umask, and the modes of the files in a wheel depend on it.
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=cwd, env=self._environment, umask=0o022
        )

    @property
    def _environment(self) -> Mapping[str, str]:
        return without_git_location(os.environ) | {"SOURCE_DATE_EPOCH": BUILD_DATE, "TMPDIR": str(self._temporary)}

    def _read_output(self) -> list[str]:
        text = _TERMINAL_CONTROL.sub("", self._log.read_text(errors="replace"))
        text = hide_credentials(text).replace(str(self.directory), "...")
        return [line.rstrip()[:MAX_LINE_CHARACTERS] for line in text.splitlines() if line.strip()]


def hide_credentials(text: str) -> str:
    """Return a text without the users, passwords and queries of its URLs. Each of them may be a token."""
    return _URL_QUERY.sub(r"\1****", _URL_USER.sub("****@", text))


def _kill_tree(pid: int) -> None:
    """Kill a process with its descendants. They share the caller's group, so that git can ask for a password."""
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        process.suspend()  # A process that is stopped cannot start another.
        for child in process.children():
            _kill_tree(child.pid)
        process.kill()
