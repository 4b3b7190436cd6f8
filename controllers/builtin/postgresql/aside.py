"""The files that must outlast a rewind or a clone: this host's configuration, and WAL that is not archived yet.

They are kept in the directory `DATA.covey`, since pg_rewind removes from the data directory what the primary lacks.
"""

import os
import shutil
from pathlib import Path

from covey.config.atomic_files import sync_directory, write_atomic
from covey.errors import Failed

from .directory import DataDirectory

RESERVED_BYTES = 256 << 20
"""The space that copies of WAL leave free on their disk, which may be the host's root file system."""

_CONFIG_SUFFIXES = (".conf", ".d", ".crt", ".crl", ".key", ".pem")


class Aside:
    """The directory beside one data directory."""

    def __init__(self, data: DataDirectory) -> None:
        self.path = data.path.with_name(f"{data.path.name}.covey")
        self._data = data
        self._config = self.path / "config"

    def create(self, directory: Path) -> None:
        """Create a subdirectory for the owner, unless it exists."""
        owner = self._data.owner()
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise Failed(f"{self.path} cannot be created: {error.strerror}", f"create it for {owner.pw_name}") from None
        if self.path.lstat().st_uid == 0:
            os.chown(self.path, owner.pw_uid, owner.pw_gid, follow_symlinks=False)
        with self._data.as_owner():
            directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self.path)
        sync_directory(self.path.parent)

    def kept_wal(self) -> Path:
        """Return the directory of the WAL that this host must archive.

        The name has the system identifier, so that the files never reach the archive of another database.
        """
        return self.path / f"wal-{self._data.origin()}"

    def spare_wal(self) -> Path:
        """Return the directory of a replica's copies of the WAL that its primary has not archived."""
        return self.path / f"spare-{self._data.origin()}"

    def has_room(self) -> bool:
        return shutil.disk_usage(self.path).free >= RESERVED_BYTES

    def copy_wal(self, name: str, directory: Path) -> None:
        """Copy a file of `pg_wal` durably. Raises FileNotFoundError if it is gone, and Failed if the disk is full."""
        source = self._data.wal / name
        with self._data.as_owner():
            content = source.read_bytes()
            source.stat()  # The server renames a segment before it writes to it again, so the content is intact.
            if not self.has_room():
                raise Failed(f"{directory} needs more free space to keep WAL that is not archived")
            write_atomic(directory / name, content, mode=0o600, sole_writer=True)

    def move(self, file: Path, directory: Path) -> None:
        """Move a file to another subdirectory durably."""
        with self._data.as_owner():
            file.rename(directory / file.name)
        sync_directory(directory)

    def keep_config(self) -> None:
        """Copy the settings and TLS files of the data directory, if it has any, in place of those kept earlier."""
        self.discard_config()
        if entries := [entry for entry in self._data.path.glob("*") if entry.suffix in _CONFIG_SUFFIXES]:
            self.create(self._config)
            for entry in entries:
                self.copy(entry, self._config)

    def restore_config(self) -> None:
        """Replace the files that have come from the primary with the kept ones."""
        for entry in self._config.glob("*"):
            self._data.remove(self._data.path / entry.name)
            self.copy(entry, self._data.path)

    def discard_config(self) -> None:
        self._data.remove(self._config)

    def copy(self, source: Path, directory: Path) -> None:
        """Copy a file, link or directory durably. Skip what the owner, and so the server, cannot read."""
        with self._data.as_owner():
            _copy(source, directory / source.name)


def _copy(source: Path, destination: Path) -> None:
    if source.is_symlink():
        destination.symlink_to(source.readlink())
    elif source.exists() and not os.access(source, os.R_OK, effective_ids=True):
        return
    elif source.is_dir():
        destination.mkdir(mode=source.stat().st_mode & 0o750)
        for entry in source.iterdir():
            _copy(entry, destination / entry.name)
    else:
        # PostgreSQL accepts a key that its group can read only from root, and the copy belongs to the owner.
        mode = source.stat().st_mode & (0o640 if source.stat().st_uid else 0o600)
        write_atomic(destination, source.read_bytes(), mode=mode, sole_writer=True)
    sync_directory(destination.parent)
