"""Slow and full disks for the nodes of this process, made by wrapping the system calls that write."""

import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from covey.bus.virtual_clock import VirtualClockLoop

MAX_REAL_DELAY_SECONDS = 5.0
"""Releases a thread whose timer cannot fire, because the event loop is waiting for that thread."""


class Disks:
    """Every sync takes `sync_seconds` of virtual time, and writes below the directories in `full` fail."""

    def __init__(self, loop: VirtualClockLoop) -> None:
        self.sync_seconds = 0.0
        self.full: set[Path] = set()
        self._loop = loop
        self._loop_thread = threading.current_thread()

    @contextmanager
    def installed(self) -> Iterator[None]:
        wrappers = [
            (os, "fsync", self._sync),
            (os, "fdatasync", self._sync),
            (os, "pwrite", self._write),
            (os, "write", self._write),
            (shutil, "disk_usage", self._disk_usage),
        ]
        with ExitStack() as stack:
            for module, name, wrapper in wrappers:
                stack.enter_context(patch.object(module, name, partial(wrapper, getattr(module, name))))
            yield

    def _sync(self, sync: Callable[[int], None], descriptor: int) -> None:
        if self.sync_seconds and threading.current_thread() is not self._loop_thread:
            elapsed = threading.Event()
            self._loop.call_soon_threadsafe(self._begin_delay, elapsed)
            elapsed.wait(MAX_REAL_DELAY_SECONDS)
        sync(descriptor)

    def _begin_delay(self, elapsed: threading.Event) -> None:
        """Let the clock skip ahead while a thread waits for nothing else."""

        def end() -> None:
            self._loop.awaited_threads += 1
            elapsed.set()

        self._loop.awaited_threads -= 1
        self._loop.call_later(self.sync_seconds, end)

    def _write(self, write: Callable[..., int], descriptor: int, data: bytes, *offset: int) -> int:
        path = Path(f"/proc/self/fd/{descriptor}")
        if self.full and self._is_full(path.readlink()) and not (offset and _overwrites(path, len(data), *offset)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(descriptor, data, *offset)

    def _disk_usage(self, disk_usage: Callable[[Any], Any], path: Any) -> Any:
        usage = disk_usage(path)
        return usage._replace(used=usage.total, free=0) if self._is_full(Path(path)) else usage

    def _is_full(self, path: Path) -> bool:
        return any(path.is_relative_to(directory) for directory in tuple(self.full))


def _overwrites(path: Path, size: int, offset: int) -> bool:
    """Return whether a write replaces data, which needs no space. Preallocated zeros count as used up."""
    with path.open("rb") as file:
        present = os.pread(file.fileno(), size, offset)
    return len(present) == size and any(present)
