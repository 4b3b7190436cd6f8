"""Archives the WAL that a former primary had not archived. As a standby, PostgreSQL would only remove it."""

from __future__ import annotations

import fcntl
import logging
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ....errors import Failed
from .aside import Aside
from .background import Background
from .server import Server
from .session import poll

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 3.0

RESERVED_BYTES = 256 << 20
"""The space that kept WAL leaves free on its disk, which may be the host's root file system."""


class Archiver:
    """Takes over the files that PostgreSQL has marked `.ready`, while it has no archiver of its own."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._data = server.data
        self._aside = Aside(server.data)
        self._background = Background(INTERVAL_SECONDS)

    def poll(self) -> list[str]:
        """Go on archiving in the background, and return the alerts."""
        return self._background.poll(self._archive_and_keep)

    def _archive_and_keep(self) -> list[str]:
        """Archive before copying aside: a former primary's worker is soon killed, so new files wait for a later run."""
        alerts = []
        for step in (self._archive_kept, self.keep_unarchived):
            try:
                step()
            except (Failed, OSError) as error:
                reason = error.message if isinstance(error, Failed) else error.strerror
                alerts.append(f"WAL from its time as the primary is missing from the archive: {reason}")
        return alerts

    def _directory(self) -> Path:
        """The name has the system identifier, so that the files never reach the archive of another database."""
        return self._aside.path / f"wal-{self._data.origin()}"

    def _ready_marks(self) -> list[Path]:
        return sorted(self._data.wal.glob("archive_status/*.ready"))

    def keep_unarchived(self) -> None:
        """Copy the files that are marked `.ready` to `DATA.covey`, and mark them as done.

        Data in term 0 is skipped: covey has never run it, so its marks may be those of the server it was copied from.
        """
        if not self._ready_marks() or not self._data.identity().term or self._server.find("archiver"):
            return
        if self._server.configured("archive_mode") == "off":
            return
        directory = self._directory()
        self._aside.create(directory)
        with _locked(self._aside.path):
            for mark in self._ready_marks():
                if shutil.disk_usage(directory).free < RESERVED_BYTES:
                    raise Failed(f"{directory} needs more free space to keep WAL that is not archived")
                file = self._data.wal / mark.stem
                if file.exists():
                    self._aside.copy(file, directory)
                if self._server.find("archiver"):  # The server has become the primary again.
                    self._data.remove(directory / file.name)
                    return
                with self._data.as_owner():
                    mark.rename(mark.with_suffix(".done"))

    def discard_marks(self) -> None:
        """Remove the marks that pg_rewind has copied from the primary, which archives those files itself."""
        self._data.remove(*self._ready_marks())

    def _archive_kept(self) -> None:
        directory = self._directory()
        if not any(directory.glob("[0-9A-F]*")) or not self._data.identity().term:
            return
        with _locked(directory):
            for file in sorted(directory.glob("[0-9A-F]*")):
                if not (self._data.wal / "archive_status" / f"{file.name}.ready").exists():
                    self._archive(file)
                    self._data.remove(file)

    def _archive(self, file: Path) -> None:
        """As for PostgreSQL, the command runs in the data directory, and `%p` is a relative path without quotes."""
        command = self._server.configured("archive_command")
        path = os.path.relpath(file.resolve(), self._data.path.resolve())
        if not command or self._server.configured("archive_library") or shlex.quote(path) != path:
            raise Failed(f"covey cannot use archive_command here: archive the files in {file.parent}, and remove them")
        values = {"%p": path, "%f": file.name, "%%": "%"}
        result = self._server.run_shell(re.sub("%[pf%]", lambda match: values[match[0]], command))
        if result.code != 0:
            log.warning("archive_command has failed for %s: %s", file, result.errors.strip())
            raise Failed(f"archive_command exits with {result.code} for {file}; see covey's log")


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Exclude other threads, and other processes, since the instance changes its worker together with its role."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for _ in poll(interval=0.05):
            with suppress(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
        yield
    finally:
        os.close(descriptor)
