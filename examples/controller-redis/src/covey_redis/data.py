"""The identity of the data in a server's directory, which is kept beside the data so that a wipe removes both."""

import hashlib
import json
import os
import tempfile
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import covey

RECORD_NAME = "covey.json"

Files = dict[str, tuple[int, int, int]]
"""The inode, size and modification time of files, by relative path."""


@dataclass(frozen=True)
class Record:
    """What failover knows a copy by. `saved` is the digest of the files that hold all of its data, or empty."""

    data_id: str = ""
    origin: str = ""
    term: int = 0
    saved: str = ""


def digest(*parts: object) -> str:
    """Return a valid data id. It begins with a letter, so that no client takes it for a number in INFO."""
    return "r" + hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:31]


class DataDirectory:
    """A server's data directory on one node."""

    def __init__(self, path: Path, node: str) -> None:
        self._path, self._node = path, node

    def files(self) -> Files:
        """Return every file that may hold data, including one that is being written."""
        files = {}
        for path in self._path.rglob("*"):
            with suppress(FileNotFoundError):
                if path.is_file() and not path.name.startswith(RECORD_NAME):
                    status = path.stat()
                    files[str(path.relative_to(self._path))] = (status.st_ino, status.st_size, status.st_mtime_ns)
        return files

    def complete_files(self) -> Files:
        """Return the files that Redis could load."""
        return {name: status for name, status in self.files().items() if not Path(name).name.startswith("temp-")}

    def load(self) -> Record | None:
        """Return the stored record, or None if the data has never been replicated."""
        try:
            return Record(**json.loads((self._path / RECORD_NAME).read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, TypeError, ValueError) as error:
            raise covey.Failed(f"cannot read {self._path / RECORD_NAME}: {error}") from None

    def store(self, record: Record) -> None:
        """Replace the record durably."""
        try:
            if record == self.load():
                return
            # The directory belongs to Redis, so a fixed name could be a link to any file.
            with tempfile.NamedTemporaryFile("w", dir=self._path, prefix=RECORD_NAME, delete=False) as file:
                json.dump(asdict(record), file)
                file.flush()
                os.fsync(file.fileno())
            Path(file.name).replace(self._path / RECORD_NAME)
            _sync_directory(self._path)
        except OSError as error:
            raise covey.Failed(f"cannot write {self._path / RECORD_NAME}: {error}") from None

    def while_running(self, run_id: str) -> Record:
        """Return the record of a running server. One that has none is a database of its own."""
        return self.load() or Record(digest(run_id), digest(run_id))

    def while_stopped(self) -> Record:
        """Return the record of a stopped server, with a new data id unless the files are known to hold everything."""
        record, files = self.load(), self.complete_files()
        if not files:
            return Record(term=record.term if record else 0)
        if record is None:
            return Record(digest(self._node, files), digest(self._node, files))
        if not record.data_id or record.saved == digest(files):
            return record
        return replace(record, data_id=digest(self._node, record.data_id, files), saved="")


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
