"""The lock that allows one daemon per state directory.

Forked children inherit it, so a new daemon never overlaps with the children of a killed one.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from covey.bus.polling import Poll

from .store import make_directory

LOCK_TIMEOUT_SECONDS = 2.0
"""Seconds to wait for the processes of a daemon that was just killed."""


class StateLock:
    """Context manager. `holder` is None if the lock was acquired, otherwise the holder's pid (0 if unknown)."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = -1
        self.holder: int | None = None

    @property
    def stop_hint(self) -> str:
        """The advice to stop the holder. It never says `kill 0`, which would signal the user's own processes."""
        return f"stop it first: kill {self.holder}" if self.holder else "stop it first"

    def __enter__(self) -> StateLock:
        make_directory(self._path.parent, is_open=True)
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        for _ in Poll(0.02, timeout=LOCK_TIMEOUT_SECONDS):
            with suppress(BlockingIOError):
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
        else:
            self.holder = _parse_pid(os.pread(self._fd, 32, 0))
            return self
        with suppress(OSError):  # Whatever the umask is, `covey doctor` of any user can then name a hung daemon.
            os.fchmod(self._fd, 0o644)
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)


def lock_holder(lock: Path) -> str:
    """Return the pid that holds a lock file, or "" if it is free."""
    try:
        handle = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return os.pread(handle, 32, 0).decode(errors="replace").strip() or "unknown"
    finally:
        os.close(handle)
    return ""


def _parse_pid(text: bytes) -> int:
    try:
        return int(text)
    except ValueError:
        return 0
