"""Archives the WAL that PostgreSQL would only remove: what a former primary has left, and a new one has inherited."""

import fcntl
import logging
import os
import re
import shlex
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from covey.controllers.commands.subprocesses import CommandResult
from covey.errors import Failed

from .aside import Aside
from .background import Background
from .backlog import describe_gaps
from .server import Killed, Server
from .session import poll

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 3.0

_OVERWRITE_CHECK = re.compile(r"(?:test|\[) +! +-[ef] +(\S*%f[^\s;&]*)")
"""Finds the destination in a command that refuses any file which the archive has, as PostgreSQL's example does."""


class Archiver:
    """Takes over the files that PostgreSQL has marked `.ready`, while it has no archiver of its own."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._data = server.data
        self._aside = Aside(server.data)
        self._background = Background(INTERVAL_SECONDS)
        self._alerts: list[str] = []
        self._was_killed = False
        """Whether a program of the last run was killed."""

    def poll(self) -> list[str]:
        """Go on archiving in the background, and return the alerts."""
        return self._background.poll(self._archive_and_keep)

    def _archive_and_keep(self) -> list[str]:
        """Archive before copying aside: a former primary's worker is soon killed, so new files wait for a later run.

        A stop kills the programs of a run, which says nothing about the archive. So only a repeated kill is reported.
        """
        alerts = []
        is_killed = False
        for step in (self._archive_kept, self.keep_unarchived):
            try:
                step()
            except (Failed, OSError) as error:
                is_killed |= isinstance(error, Killed)
                reason = error.message if isinstance(error, Failed) else error.strerror
                alerts.append(f"the archive may lack {self._describe_kept()}: {reason}")
        with suppress(OSError):
            alerts += describe_gaps(self._aside.kept_wal())
        if self._was_killed or not is_killed:
            self._alerts = alerts
        self._was_killed = is_killed
        return self._alerts

    def _list_kept(self) -> list[Path]:
        return sorted(self._aside.kept_wal().glob("[0-9A-F]*"))

    def _describe_kept(self) -> str:
        with suppress(OSError):
            if files := self._list_kept():
                return f"the WAL from {files[0].name} to {files[-1].name}, which this host keeps"
        return "WAL that this host has"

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
        directory = self._aside.kept_wal()
        self._aside.create(directory)
        with _locked(self._aside.path):
            for mark in self._ready_marks():
                with suppress(FileNotFoundError):
                    self._aside.copy_wal(mark.stem, directory)
                if self._server.find("archiver"):  # The server has become the primary again.
                    self._data.remove(directory / mark.stem)
                    return
                with self._data.as_owner():
                    mark.rename(mark.with_suffix(".done"))

    def discard_marks(self) -> None:
        """Remove the marks that pg_rewind has copied from the primary, which archives those files itself."""
        self._data.remove(*self._ready_marks())

    def _archive_kept(self) -> None:
        if not self._list_kept() or not self._data.identity().term:
            return
        with _locked(self._aside.kept_wal()):
            for file in self._list_kept():
                if not (self._data.wal / "archive_status" / f"{file.name}.ready").exists():
                    self._archive(file)
                    self._data.remove(file)

    def _archive(self, file: Path) -> None:
        """As for PostgreSQL, the command runs in the data directory, and `%p` is a relative path without quotes."""
        command = self._server.configured("archive_command")
        path = os.path.relpath(file.resolve(), self._data.path.resolve())
        if not command or self._server.configured("archive_library") or shlex.quote(path) != path:
            raise Failed(f"covey cannot use archive_command here: archive the files in {file.parent}, and remove them")
        values = {"%p": path, "%f": file.name}
        with self._marked_ready(file):
            result = self._run_shell(command, values)
        if result.code == 0 or self._is_refused_duplicate(command, values):
            return
        log.warning("archive_command has failed for %s: %s", file, (result.errors or result.output).strip())
        remedy = "see covey's log, and remove that file if the archive has it"
        raise Failed(f"archive_command exits with {result.code} for {file}; {remedy}")

    @contextmanager
    def _marked_ready(self, file: Path) -> Iterator[None]:
        """A command that archives asynchronously takes only the files that are marked as they are in `pg_wal`."""
        marks = file.with_name("archive_status")
        with self._data.as_owner():
            marks.mkdir(mode=0o700, exist_ok=True)
            (marks / f"{file.name}.ready").touch()
        try:
            yield
        finally:
            self._data.remove(marks)

    def _is_refused_duplicate(self, command: str, values: dict[str, str]) -> bool:
        """Return whether the archive has the same content already. Both a former and a new primary may send a file."""
        check = _OVERWRITE_CHECK.search(command)
        return check is not None and self._run_shell(f"cmp -s %p {check[1]}", values).code == 0

    def _run_shell(self, command: str, values: dict[str, str]) -> CommandResult:
        result = self._server.run_shell(command, values)
        if result.code == -signal.SIGKILL:
            raise Killed("archive_command was killed")
        return result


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
