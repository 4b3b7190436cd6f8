"""The running processes, read from /proc.

psutil is not used for this: it does not give the kernel's name for a process, and it takes a process whose main thread
has exited for a zombie.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import psutil

MAX_COMMAND_LENGTH = 4096
"""Maximum command line length to match, since any local user controls this input."""

NAME_LENGTH = 15
"""The kernel truncates process names to this many bytes."""

_LEFT = (FileNotFoundError, ProcessLookupError)
"""What reading /proc raises once a process has exited."""


class ProcessEntry:
    """A process. Raises OSError if it cannot be read."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._folder = Path(f"/proc/{pid}")
        before, _, after = (self._folder / "stat").read_bytes().rpartition(b")")
        fields = after.split()
        self._name = before.partition(b"(")[2]
        self._main_thread_exited = fields[0] in (b"Z", b"X")
        self.alive = not self._main_thread_exited or int(fields[17]) > 1  # num_threads

    def has_name(self, name: bytes) -> bool:
        """Match as `ps -C` does, except where the command line shows that a truncated name ends differently."""
        if self._name == name:
            return True
        if len(self._name) != NAME_LENGTH or not name.startswith(self._name):
            return False
        programs = [word.rpartition(b"/")[2] for word in self._arguments[:3]]  # interpreter, its option, script
        full = [one for one in programs if one.startswith(self._name) and one != self._name]
        return not full or any(one == name or one.startswith((name + b" ", name + b":")) for one in full)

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
        with suppress(*_LEFT):
            folders = [self._folder]
            if self._main_thread_exited:
                folders = [one for one in (self._folder / "task").iterdir() if one.name != str(self.pid)]
            for folder in folders:
                with suppress(*_LEFT), (folder / name).open("rb") as file:
                    return file.read(4 * MAX_COMMAND_LENGTH)
        return b""


def list_processes() -> Iterator[ProcessEntry]:
    """Yield every process that this user can see, except zombies."""
    for pid in psutil.pids():
        try:
            one = ProcessEntry(pid)
        except (*_LEFT, PermissionError):
            continue
        if one.alive:
            yield one
