"""Lets a new primary archive the WAL that its predecessors had not archived.

PostgreSQL's standbys treat all WAL that they receive as archived, so the loss of a primary would leave a gap in the
archive. To prevent that, the primary publishes its `Backlog` in a file, and each replica stores a copy of that. A
replica that has been promoted *inherits* the files of its stored backlog: it hands them to `Archiver`.

A stored backlog is a few seconds old, so a file can be archived twice, but none is left out. All of this runs in the
background, and never delays a promotion.
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from covey.errors import Failed

from .aside import Aside
from .background import Background
from .directory import BACKLOG_FILE
from .server import Server
from .source import connect_to_upstream, read_file
from .wal import Log, is_log_file, parse_lsn, timeline_of

INTERVAL_SECONDS = 2.0

SPARE_AFTER_SECONDS = 15.0
"""The age at which a replica makes a *spare* copy of an unarchived segment, since a restartpoint may remove it."""


class Backlog(msgspec.Struct, frozen=True):
    """The WAL files that may be missing from the archive: the `files`, the `current` segment, and all later ones."""

    current: str
    files: frozenset[str]
    version: int = 1

    def __contains__(self, name: str) -> bool:
        return name >= self.current or name in self.files


def _decode(text: str) -> Backlog | None:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(text, type=Backlog)
    return None


class BacklogTracker:
    """Publishes, copies or inherits the backlog, according to the server's role."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._data = server.data
        self._aside = Aside(server.data)
        self._file = server.data.path / BACKLOG_FILE
        self._background = Background(INTERVAL_SECONDS)

    def poll(self, state: dict[str, str]) -> list[str]:
        """Go on in the background with a row of the state query, and return the alerts."""
        return self._background.poll(lambda: self._run(state))

    def _run(self, state: dict[str, str]) -> list[str]:
        try:
            self.update(state)
        except (Failed, OSError) as error:
            reason = error.message if isinstance(error, Failed) else error.strerror
            return [f"a change of the primary can leave a gap in the archive: {reason}"]
        return []

    def update(self, state: dict[str, str]) -> None:
        """Do what is due. With `archive_mode = always`, each replica archives all WAL by itself."""
        if not self._data.identity().term:
            return
        if state["archive_mode"] != "on":
            self._store(None)
        elif state["recovering"] == "t":
            self._update_replica(state)
        elif state["segment"]:
            self._update_primary(state)

    def _load(self) -> Backlog | None:
        return _decode(self._data.read(self._file))

    def _store(self, backlog: Backlog | None) -> None:
        """Store a backlog, and remove the spare copies that it does not need."""
        if backlog is None:
            self._data.remove(self._file)
        else:
            self._data.write(self._file, msgspec.json.encode(backlog, order="deterministic").decode())
        spares = self._aside.spare_wal().glob("*")
        self._data.remove(*(file for file in spares if backlog is None or file.name not in backlog))

    def _list_marked(self, mark: str) -> list[str]:
        return sorted(filter(is_log_file, (file.stem for file in self._data.wal.glob(f"archive_status/*.{mark}"))))

    # --- a replica --------------------------------------------------------------------------------------------

    def _update_replica(self, state: dict[str, str]) -> None:
        """A replica marks each complete file as done. While it has none that is unarchived, it needs no connection."""
        backlog = self._load()
        complete = self._list_marked("done")
        may_have_shrunk = backlog is None or backlog.files or any(name in backlog for name in complete)
        if may_have_shrunk and state["receiver"] == "streaming":
            # If the primary does not respond, the older backlog stays, which includes the present one.
            with suppress(Failed), connect_to_upstream(self._server.options, state["source"]) as session:
                backlog = _decode(read_file(session, BACKLOG_FILE))
                self._store(backlog)
        if backlog is not None:
            # The segment that is still being received can have the mark too, as after an interrupted promotion.
            log = Log.local(self._data.wal, int(state["segment_bytes"]))
            received = parse_lsn(state["received"])
            self._make_spares([name for name in complete if name in backlog and log.ends_before(name, received)])

    def _make_spares(self, names: list[str]) -> None:
        """Spare copies take at most half of the free space, so that a failing archive does not stop the replicas."""
        directory = self._aside.spare_wal()
        used_bytes = sum(file.stat().st_size for file in directory.glob("*"))
        for name in names:
            with suppress(FileNotFoundError):
                found = (self._data.wal / name).stat()
                if time.time() - found.st_mtime < SPARE_AFTER_SECONDS or (directory / name).exists():
                    continue
                self._aside.create(directory)
                used_bytes += found.st_size
                if used_bytes > shutil.disk_usage(directory).free or not self._aside.has_room():
                    return
                self._aside.copy_wal(name, directory)

    # --- a primary --------------------------------------------------------------------------------------------

    def _update_primary(self, state: dict[str, str]) -> None:
        stored, current = self._load(), state["segment"]
        if stored is not None and timeline_of(stored.current) != timeline_of(current):
            self._inherit(stored, state)
        # A file is kept before it loses its mark, so the marks are listed first.
        ready = self._list_marked("ready")
        kept = filter(is_log_file, (file.name for file in self._aside.kept_wal().glob("*")))
        self._store(Backlog(current, frozenset([*ready, *kept])))

    def _inherit(self, backlog: Backlog, state: dict[str, str]) -> None:
        """Take over the backlog of the earlier timelines, and record which of its files this copy no longer has."""
        log = Log.local(self._data.wal, int(state["segment_bytes"]))
        names = log.list_ancestors_files(timeline_of(state["segment"]), backlog.current, backlog.files)
        if not names:
            return
        self._aside.create(self._aside.kept_wal())
        missing = [name for name in names if not self._take_over(name, bool(state["archive_library"]))]
        if missing:
            self._data.write(self._aside.kept_wal() / f"gap-{missing[0]}-{missing[-1]}", "\n".join([*missing, ""]))

    def _take_over(self, name: str, has_library: bool) -> bool:
        """See to it that a file will be archived, and return whether this copy has it."""
        ready = self._data.wal / "archive_status" / f"{name}.ready"
        kept, spare = self._aside.kept_wal(), self._aside.spare_wal() / name
        if ready.exists() or (kept / name).exists():
            return True
        if has_library and (self._data.wal / name).exists():  # Only PostgreSQL can call an archive_library.
            self._data.write(ready, "")
            self._data.remove(ready.with_suffix(".done"))
            return (self._data.wal / name).exists()
        with suppress(FileNotFoundError):
            if spare.exists():
                self._aside.move(spare, kept)
            else:
                self._aside.copy_wal(name, kept)
            return True
        return False


def describe_gaps(directory: Path) -> Iterator[str]:
    """Yield an alert for each gap that is recorded in a directory of kept WAL. Only an operator can end that."""
    for record in sorted(directory.glob("gap-*-*")):
        first, _, last = record.name.removeprefix("gap-").partition("-")
        yield (
            f"the archive may lack the WAL from {first} to {last}, which this copy no longer had at its promotion: "
            f"take a new base backup unless the archive has it, and then remove {record}"
        )
