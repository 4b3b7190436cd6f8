"""The running processes, read from /proc.

psutil is not used for this: it does not give the kernel's name for a process, and it takes a process whose main thread
has exited for a zombie.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import psutil

MAX_COMMAND_LENGTH = 4096
"""Maximum command line length to match, since any local user controls this input."""

MAX_NAME_BYTES = 15
"""The kernel truncates process names to this many bytes."""

_EXITED_ERRORS = (FileNotFoundError, ProcessLookupError)
"""What reading /proc raises once a process has exited."""


class ProcessEntry:
    """A process. Raises OSError if it cannot be read."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._directory = Path(f"/proc/{pid}")
        before, _, after = (self._directory / "stat").read_bytes().rpartition(b")")
        fields = after.split()
        self._name = before.partition(b"(")[2]
        self._main_thread_exited = fields[0] in (b"Z", b"X")
        self.alive = not self._main_thread_exited or int(fields[17]) > 1  # That field is `num_threads`.

    def has_name(self, name: bytes) -> bool:
        """Match as `ps -C` does, except where the command line shows that a truncated name ends differently."""
        if self._name == name:
            return True
        if len(self._name) != MAX_NAME_BYTES or not name.startswith(self._name):
            return False
        programs = [word.rpartition(b"/")[2] for word in self._arguments[:3]]  # Interpreter, option and script.
        longer_names = [program for program in programs if program.startswith(self._name) and program != self._name]
        return not longer_names or any(
            program == name or program.startswith((name + b" ", name + b":")) for program in longer_names
        )

    @cached_property
    def command(self) -> str:
        """The arguments joined by spaces. Each byte that is not UTF-8 is one surrogate character."""
        return b" ".join(self._arguments).decode(errors="surrogateescape")[:MAX_COMMAND_LENGTH]

    def memory(self) -> int:
        """Return the resident memory in bytes."""
        fields = self._read("statm").split()
        return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if fields else 0

    @cached_property
    def _arguments(self) -> list[bytes]:
        return self._read("cmdline").removesuffix(b"\0").split(b"\0")

    def _read(self, name: str) -> bytes:
        """Read the start of a file that only a running thread has. Returns nothing if the process has exited."""
        with suppress(*_EXITED_ERRORS):
            directories = [self._directory]
            if self._main_thread_exited:
                directories = [task for task in (self._directory / "task").iterdir() if task.name != str(self.pid)]
            for directory in directories:
                with suppress(*_EXITED_ERRORS), (directory / name).open("rb") as file:
                    return file.read(4 * MAX_COMMAND_LENGTH)
        return b""


def list_processes() -> Iterator[ProcessEntry]:
    """Yield every process that this user can see, except zombies."""
    for pid in psutil.pids():
        try:
            entry = ProcessEntry(pid)
        except (*_EXITED_ERRORS, PermissionError):
            continue
        if entry.alive:
            yield entry
