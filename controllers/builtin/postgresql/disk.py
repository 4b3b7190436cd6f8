"""Watches the disks of a data directory. A server answers queries from memory while they hang or are full."""

import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

from covey.errors import Failed

from .directory import PROBE, DataDirectory

PROBE_INTERVAL_SECONDS = 1.0
TIMEOUT_SECONDS = 5.0

MIN_FREE_BYTES = 16 << 20
"""The default size of a WAL segment."""


class Disk:
    """Writes to the disks in a thread, which never ends while one of them hangs."""

    def __init__(self, data: DataDirectory) -> None:
        self._data = data
        self._probe = threading.Thread()
        self._probe_started = 0.0

    @property
    def hangs(self) -> bool:
        """Whether the last write is overdue."""
        return self._probe.is_alive() and time.monotonic() - self._probe_started >= TIMEOUT_SECONDS

    def check(self) -> None:
        """Raise Failed if the last write is overdue. Otherwise begin the next one, if it is time for that."""
        if self.hangs:
            raise Failed(f"a write to {self._data.path} has not finished in {TIMEOUT_SECONDS:.0f} s")
        if not self._probe.is_alive() and time.monotonic() - self._probe_started > PROBE_INTERVAL_SECONDS:
            probe = threading.Thread(target=self._write, name="disk probe", daemon=True)
            self._probe_started = time.monotonic()
            probe.start()
            self._probe = probe

    def require(self) -> None:
        """Wait for a recent write, so that a call fails rather than hangs in one of its own."""
        self.check()
        self._probe.join(self._probe_started + TIMEOUT_SECONDS - time.monotonic())
        self.check()

    def warnings(self) -> Iterator[str]:
        """Report a full disk. That is no reason to stop the server, which an operator may need to free some space."""
        for directory in (self._data.path, self._data.wal):
            with suppress(OSError):
                if shutil.disk_usage(directory).free < MIN_FREE_BYTES:
                    yield f"the disk of {directory} is full, so writes can fail: free some space"
                    return

    def _write(self) -> None:
        for directory in (self._data.path, self._data.wal):
            with suppress(OSError), self._data.as_owner():  # PostgreSQL itself reacts to a disk that reports errors.
                descriptor = os.open(directory / PROBE, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
                try:
                    os.write(descriptor, b"\n")
                finally:
                    os.close(descriptor)
