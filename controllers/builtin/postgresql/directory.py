"""A data directory: its owner, the identity of its data, and the files that covey keeps in it."""

import ctypes
import errno
import hashlib
import json
import os
import pwd
import re
import shutil
import struct
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from covey.config.atomic_files import sync_directory, write_atomic
from covey.errors import Failed

SHUT_DOWN_AS_PRIMARY_STATE = 1
SHUT_DOWN_STATES = (SHUT_DOWN_AS_PRIMARY_STATE, 2)
SHUTTING_DOWN_STATE = 3
ARCHIVE_RECOVERY_STATE = 5  # A running standby.
PRODUCTION_STATE = 6  # A running primary.
"""Values of `DBState` in pg_control."""

CLONE = "covey.clone"
"""The subdirectory of the data directory, and of `pg_wal`, that receives a clone."""

FALLBACK_FILE = "covey.conf"
"""Repeats the settings that protect a primary's commits, since `ALTER SYSTEM RESET ALL` removes them elsewhere."""

BACKLOG_FILE = "covey.backlog"
"""Says which WAL the primary has not archived. See `backlog.py`."""

PLACEHOLDER = "# covey has skipped this timeline, because the archive has one of that number.\n"
"""The content of a history file that only reserves its number. See `timelines.py`."""

PROBE = "covey.probe"
"""The file that is written to test a disk."""

FSTAB = Path("/etc/fstab")

_IDENTITY_FILE = "covey.json"
_IDENTITY_VERSION = 2
"""Version 1 has neither `version` nor `role`."""

_REJOIN_MARKER = "covey.rejoining"
_LOST_AND_FOUND = "lost+found"

_SETRESUID = {"x86_64": 117, "aarch64": 147, "riscv64": 147, "powerpc64le": 164, "s390x": 208, "arm": 208, "i686": 208}
_AT_FDCWD = -100
_STATX_INO_AND_BTIME = 0x900
_libc = ctypes.CDLL(None, use_errno=True)

_Role = Literal["primary", "replica", "promoted by hand"]
"""The role that covey last gave the data, or that it has found the data promoted by somebody else."""


class _Control(NamedTuple):
    """Fields of pg_control. `checkpoint` is the offset of the last checkpoint record, and `timeline` its timeline."""

    system_identifier: int = 0
    state: int = 0
    checkpoint: int = 0
    timeline: int = 0


@dataclass(frozen=True)
class Identity:
    """The fields of `InstanceStatus` that describe the data."""

    data_id: str = ""
    origin: str = ""
    term: int = 0
    shutdown: tuple[int, int] | None = None
    promoted_by_hand: bool = False


class DataDirectory:
    """The data directory of one instance. It need not exist."""

    def __init__(self, path: Path, node: str) -> None:
        self.path = path
        self.wal = path / "pg_wal"
        self._control = path / "global/pg_control"
        self._standby_signal = path / "standby.signal"
        self._tablespace_links = path / "pg_tblspc"
        self._node = node

    def owner(self) -> pwd.struct_passwd:
        """Return the user who runs the server, and whose name is that of the database's superuser."""
        uid = os.getuid()
        with suppress(FileNotFoundError):
            uid = uid or self.path.stat().st_uid
        try:
            return pwd.getpwuid(uid) if uid else pwd.getpwnam("postgres")
        except KeyError:
            raise Failed(f"there is no user to run the server in {self.path}", "install PostgreSQL") from None

    @contextmanager
    def as_owner(self) -> Iterator[None]:
        """Act as the owner in this thread, for peer authentication and so that root never follows the owner's links."""
        if os.geteuid() != 0:
            yield
            return
        owner = self.owner()
        _set_thread_user(owner.pw_uid, owner.pw_gid)
        try:
            yield
        finally:
            _set_thread_user(0, os.getegid())

    def identity(self) -> Identity:
        """Return the identity. Data that covey has never run, or that was copied here, has a derived id and term 0."""
        if self.is_rejoining() or not self._entries():
            return Identity()
        control = self._read_control()
        origin = str(control.system_identifier or "")
        shutdown = (control.timeline, control.checkpoint) if control.state == SHUT_DOWN_AS_PRIMARY_STATE else None
        try:
            place = _file_identity(self._control)
        except FileNotFoundError:
            place = ""
        # Another thread may be changing the role, so the signal must be absent both before and after the role is read.
        was_standby = self._standby_signal.exists()
        text = self.read(self.path / _IDENTITY_FILE)
        is_standby = was_standby or self._standby_signal.exists()
        with suppress(ValueError, KeyError):
            stored = json.loads(text)
            if (stored["place"], stored["origin"]) == (place, origin):
                role = stored.get("role")
                is_unprotected_primary = role == "primary" and self._has_replica_list_emptied_by_hand()
                has_served_alone = role == "replica" or is_unprotected_primary
                by_hand = role == "promoted by hand" or (has_served_alone and not is_standby)
                return Identity(stored["data_id"], origin, stored["term"], shutdown, by_hand)
        derived = hashlib.sha256(f"{self._node} {origin} {place} {text}".encode()).hexdigest()[:16]
        return Identity() if self.is_rejoining() else Identity(derived, origin, 0, shutdown)

    def _has_replica_list_emptied_by_hand(self) -> bool:
        """covey empties the list in `FALLBACK_FILE` first, so one that is empty only elsewhere is not its own work."""
        empty = "synchronous_standby_names = ''"
        if empty not in self.read(self.path / "postgresql.auto.conf").splitlines():
            return False
        fallback = self.read(self.path / FALLBACK_FILE)
        return bool(fallback) and empty not in fallback

    def store_term(self, term: int, role: _Role = "primary") -> None:
        """Raise the stored term, and record the role that the copy has in it."""
        identity = self.identity()
        if not identity.term:  # A restored backup has the backlog of the time at which it was taken.
            self.remove(self.path / BACKLOG_FILE)
        self._store_identity(identity.data_id, max(term, identity.term), role)

    def make_standby(self) -> None:
        """Make the next start a standby's. PostgreSQL removes the signal at a promotion, which reveals one by hand."""
        identity = self.identity()
        if identity.promoted_by_hand:
            self.store_term(identity.term, "promoted by hand")
        self.write(self._standby_signal, "")
        if identity.term and not identity.promoted_by_hand:
            self.store_term(identity.term, "replica")

    def remove_unused_placeholders(self) -> None:
        """Remove the placeholders that no timeline follows, as an interrupted promotion leaves them."""
        for history in sorted(self.wal.glob("*.history"), reverse=True):
            if self.read(history) != PLACEHOLDER:
                return
            self.remove(history)

    def _store_identity(self, data_id: str, term: int, role: _Role) -> None:
        # PostgreSQL updates pg_control in place, while a copy or a restore creates that file anew.
        stored = {"data_id": data_id, "term": term, "origin": self.origin(), "place": _file_identity(self._control)}
        self.write(self.path / _IDENTITY_FILE, json.dumps({"version": _IDENTITY_VERSION, **stored, "role": role}))

    @contextmanager
    def open_handle(self) -> Iterator[int]:
        """Yield a descriptor of the directory, for the server to inherit. See `private_path`."""
        descriptor = os.open(self.path, os.O_PATH | os.O_DIRECTORY)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def private_path(self, postmaster: int) -> Path:
        """Return a path of the directory that works only in that server, or the usual one if it has no handle."""
        with suppress(OSError):
            for descriptor in Path(f"/proc/{postmaster}/fd").iterdir():
                with suppress(OSError):
                    if descriptor.samefile(self.path):
                        return Path("/proc/self/fd", descriptor.name)
        return self.path

    def origin(self) -> str:
        """Return the database's system identifier, or nothing if the directory has none."""
        return str(self._read_control().system_identifier or "")

    def state(self) -> int:
        """Return the `DBState` in pg_control."""
        return self._read_control().state

    def _read_control(self) -> _Control:
        try:
            return _Control(*struct.unpack_from("@Q8xi0q8xQ8xI", self._control.read_bytes()))
        except FileNotFoundError, NotADirectoryError, struct.error:
            return _Control()

    def is_rejoining(self) -> bool:
        """Return whether the directory holds only the work of an unfinished rejoin."""
        return (self.path / _REJOIN_MARKER).is_fifo()

    def prepare(self) -> None:
        """Create the directory if necessary, and give the owner access to all of it, even if it is a mount point."""
        owner = self.owner()
        if not self.path.parent.exists():
            self.path.parent.mkdir(parents=True)
            self.path.parent.chmod(0o755)
        self.path.mkdir(mode=0o700, exist_ok=True)
        for directory in (self.path, self.path / _LOST_AND_FOUND):
            with suppress(FileNotFoundError):
                if directory.lstat().st_uid == 0:
                    os.chown(directory, owner.pw_uid, owner.pw_gid, follow_symlinks=False)
        with self.as_owner():
            if self.path.stat().st_mode & 0o027:
                self.path.chmod(0o700)

    def begin_rejoin(self) -> None:
        """Give up the identity durably. The marker is a FIFO, because pg_rewind removes every other kind of file."""
        self.prepare()
        with self.as_owner(), suppress(FileExistsError):
            os.mkfifo(self.path / _REJOIN_MARKER, 0o600)
        sync_directory(self.path)

    def finish_rejoin(self, term: int) -> None:
        """Give the data a new identity, as a standby."""
        self.write(self._standby_signal, "")
        self._store_identity(os.urandom(8).hex(), term, "replica")
        self.remove(self.path / _REJOIN_MARKER)
        sync_directory(self.path)

    def check_replaceable(self) -> None:
        """Raise Failed if new data would go to the wrong disk, or if the owner could not remove all of the old."""
        _require_mounted(self.path)
        _require_mounted(self.wal)
        owner = self.owner()
        for parent, names, _ in os.walk(self.path):
            for directory in (Path(parent, name) for name in names if name != _LOST_AND_FOUND):
                if not directory.is_symlink() and directory.stat().st_uid != owner.pw_uid:
                    raise Failed(f"{directory} does not belong to {owner.pw_name}", "move it away")

    def find_other_version(self) -> Path | None:
        """Return a stopped copy that covey has run, and whose path differs from this one only in the major version."""
        if not self.path.parent.name.isdigit():
            return None
        others = (version / self.path.name for version in sorted(self.path.parents[1].glob("[0-9]*")))
        managed = (other for other in others if other != self.path and (other / _IDENTITY_FILE).exists())
        return next((other for other in managed if not (other / "postmaster.pid").exists()), None)

    def check_backup(self) -> None:
        """Raise Failed if this is a backup without its first WAL segment, for which a standby would wait for ever."""
        segment = re.search(r"\(file (\w+)\)", self.read(self.path / "backup_label"))
        if segment and not (self.wal / segment[1]).exists():
            raise Failed(
                f"{self.path} holds a backup without its WAL, from {segment[1]} on",
                "copy that WAL to pg_wal, or empty the directory to get a clone",
            )

    def check_tablespace(self, location: Path, version: str) -> None:
        """Raise Failed unless a clone can use a tablespace's directory, which must have no files but this copy's."""
        if location.resolve().is_relative_to(self.path.resolve()):
            raise Failed(f"the primary has a tablespace in {location}, inside the data directory", "move it out")
        _require_mounted(location)
        try:
            with self.as_owner():
                location.mkdir(mode=0o700, parents=True, exist_ok=True)
                is_usable = location.stat().st_uid == os.geteuid()
        except PermissionError:
            is_usable = False
        if not is_usable:
            hint = f"create it as an empty directory that belongs to {self.owner().pw_name}"
            raise Failed(f"the primary has a tablespace in {location}, which cannot be used here", hint)
        own = {path.resolve() for path in self._tablespace_content(version)}
        if not own.issuperset(location.resolve().iterdir()):
            raise Failed(f"the primary has a tablespace in {location}, which has other files here", "move them away")

    def _tablespace_content(self, version: str) -> list[Path]:
        return list(self._tablespace_links.glob(f"*/PG_{version}_*"))

    def clear(self, tablespaces: Mapping[str, Path], version: str) -> None:
        """Remove the data, but keep the marker of the rejoin, and `pg_wal`, which may be on another disk.

        The links to the primary's `tablespaces`, by OID, show that what an interrupted clone leaves there is ours.
        """
        self.remove(*self._tablespace_content(version))
        self.remove(*(entry for entry in self._entries() if entry != self.wal))
        self.remove(*(entry for entry in self.wal.glob("*") if entry.name != _LOST_AND_FOUND))
        with self.as_owner():
            self.wal.mkdir(mode=0o700, exist_ok=True)
            self._tablespace_links.mkdir(mode=0o700)
            for oid, location in tablespaces.items():
                (self._tablespace_links / oid).symlink_to(location)
        sync_directory(self._tablespace_links)

    def move_in(self) -> None:
        """Move the parts of a finished clone to their places."""
        clone = self.path / CLONE
        self.remove(clone / self.wal.name)
        places = {self.wal / CLONE: self.wal, clone / "pg_tblspc": self._tablespace_links, clone: self.path}
        for source, destination in places.items():
            with self.as_owner():
                for entry in list(source.iterdir()):
                    if entry.name != _LOST_AND_FOUND:
                        entry.rename(destination / entry.name)
            self.remove(source)
            sync_directory(destination)

    def _entries(self) -> list[Path]:
        ignored = (_LOST_AND_FOUND, _REJOIN_MARKER, PROBE)
        try:
            return [entry for entry in self.path.iterdir() if entry.name not in ignored]
        except FileNotFoundError:
            return []

    def set_parameters(self, parameters: Mapping[str, str]) -> None:
        """Set parameters in postgresql.auto.conf, which takes precedence over the other files.

        ALTER SYSTEM may replace that file while the new one is being written, and then this begins again.
        """
        path = self.path / "postgresql.auto.conf"
        wanted = [f"{name} = {quote_parameter(value)}" for name, value in parameters.items()]
        while True:
            text = self.read(path)
            ours = [line for line in text.splitlines() if line.partition("=")[0].strip().lower() in parameters]
            if sorted(ours) == sorted(wanted):
                return
            others = [line for line in text.splitlines() if line not in ours]
            with suppress(FileExistsError):
                self.write(path, "\n".join([*others, *wanted, ""]), replacing=text)
                return

    def read(self, path: Path) -> str:
        """Return the text of one of the owner's files, or nothing if it is absent."""
        with self.as_owner(), suppress(FileNotFoundError):
            return path.read_bytes().decode(errors="surrogateescape")
        return ""

    def write(self, path: Path, text: str, mode: int = 0, replacing: str = "") -> None:
        """Replace one of the owner's files durably, unless it already has this text.

        Raises FileExistsError if the text that this is `replacing` is given, and the file no longer has that.
        """
        if path.exists() and self.read(path) == text:
            return
        with self.as_owner():
            mode = mode or (path if path.exists() else self._control).stat().st_mode & 0o777
            content = text.encode(errors="surrogateescape")
            expected = replacing.encode(errors="surrogateescape") or None
            try:
                write_atomic(path.resolve(), content, mode=mode, sole_writer=True, expected=expected)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not path.exists():
                    raise
                _overwrite(path, content)

    def remove(self, *paths: Path) -> None:
        """Remove files and directories of the owner."""
        with self.as_owner():
            for path in paths:
                if path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink(missing_ok=True)


def quote_parameter(value: str) -> str:
    """Quote a value for a configuration file or a connection string."""
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"


def _overwrite(path: Path, content: bytes) -> None:
    """Replace a file's content in its own blocks. A full disk must not keep commits waiting for a lost replica."""
    with path.open("r+b", buffering=0) as file:
        size = max(len(content), path.stat().st_size)
        os.posix_fallocate(file.fileno(), 0, size)  # This fails before anything is changed.
        file.write(content.ljust(size, b"\n"))
        os.fsync(file.fileno())
        file.truncate(len(content))


def _require_mounted(path: Path) -> None:
    """Raise Failed if `path` belongs on a volume that is not mounted, so that its data would go to another disk."""
    unmounted = _read_mount_points(FSTAB) - _read_mount_points(Path("/proc/self/mounts")) - {Path("/")}
    for mount_point in unmounted:
        if path.resolve().is_relative_to(mount_point):
            raise Failed(f"{mount_point} is in {FSTAB}, but is not mounted", "mount it")


def _read_mount_points(table: Path) -> set[Path]:
    """Return the mount points of a file in the format of fstab."""
    text = table.read_text(errors="replace") if table.exists() else ""
    names = re.findall(r"^[ \t]*[^#\s]+[ \t]+(/\S*)", text, re.MULTILINE)
    return {Path(name.replace("\\040", " ")) for name in names}


def _file_identity(path: Path) -> str:
    """Return a file's inode number and birth time. Inode numbers alone are reused."""
    result = ctypes.create_string_buffer(256)
    if _libc.statx(_AT_FDCWD, bytes(path), 0, _STATX_INO_AND_BTIME, result) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
    inode, seconds, nanoseconds = struct.unpack_from("=32xQ40xqI", result)
    return f"{inode}:{seconds}.{nanoseconds:09}"


def _set_thread_user(uid: int, gid: int) -> None:
    """Set the effective user of this thread. `os.seteuid` would change all threads of the process."""
    machine = str(sysconfig.get_config_var("HOST_GNU_TYPE")).partition("-")[0]
    if machine not in _SETRESUID:
        raise Failed(f"covey cannot act as the database's owner on {machine}", "run covey as that user")
    _libc.setfsgid(gid)  # Only root may choose any group, so this comes first.
    if _libc.syscall(_SETRESUID[machine], -1, uid, -1) != 0:
        raise OSError(ctypes.get_errno(), f"cannot act as the user {uid}")
