"""The files of scheduled backups. The functions block, and raise CoveyError or OSError.

A file is named `SCHEDULE@NODE.TIME.CLUSTER.SEQUENCE.backup`, where CLUSTER is the start of the cluster's id. Nodes,
schedules and clusters can therefore share a directory.
"""

import os
import re
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from covey.bus.threads import run_detached, thread_policy
from covey.components.dcm.settings import FREE_SPACE_LIMITS_BYTES
from covey.components.registry import administration
from covey.config.atomic_files import sync_directory
from covey.errors import BackupDamaged, CoveyError, Refused

from .interface import BackupFile

CLUSTER_ID_CHARACTERS = 8
READ_BACK_CHUNK_BYTES = 1024 * 1024

NOBODY_UID = 65534
"""The owner of root's files on an NFS export with `root_squash`."""

_NAME = r"(?P<schedule>[\w.-]+)@(?P<node>[\w.-]+)\.\d{8}T\d{6}Z\.(?P<cluster>[\w-]+)\.(?P<sequence>\d{1,18})\.backup"
_FILE_NAME = re.compile(_NAME, re.ASCII)
_TEMPORARY_NAME = re.compile(rf"\.{_NAME}\.[0-9a-f]+\.new", re.ASCII)


async def call_detached[Result](function: Callable[..., Result], *arguments: object) -> Result:
    """Call a function on a thread of its own, so that a hung NFS mount blocks neither other work nor the exit."""
    with thread_policy.get().waiting():
        return await run_detached(lambda: function(*arguments), "backups")


class Series(NamedTuple):
    """The backups that one node writes for one schedule of one cluster."""

    directory: Path
    schedule: str
    node: str
    cluster_id: str

    def list_files(self) -> list[BackupFile]:
        """Return the files whose name and header both belong to this series, newest first."""
        described = (_describe(self.directory / match.string) for match in self._match_names(_FILE_NAME))
        own = [file for file in described if file and file.cluster_id == self.cluster_id]
        return sorted(own, key=lambda file: file.sequence, reverse=True)

    def write(self, record: bytes, taken_at: str, state_dir: Path) -> BackupFile:
        """Verify a snapshot record, write it durably, and read it back. A failure leaves no file."""
        header, line = administration.make_header(record, taken_at, "the registry's snapshot")
        if header.cluster_id != self.cluster_id:
            raise Refused("the node has moved to another cluster")
        check_directory(self.directory, state_dir)
        _create_directory(self.directory)
        for leftover in self._match_names(_TEMPORARY_NAME):
            (self.directory / leftover.string).unlink(missing_ok=True)
        _check_space(self.directory, state_dir, len(record))
        sequence = max((int(match["sequence"]) for match in self._match_names(_FILE_NAME)), default=0) + 1
        time, cluster = re.sub("[-:]", "", taken_at[:19]), self.cluster_id[:CLUSTER_ID_CHARACTERS]
        path = self.directory / f"{self.schedule}@{self.node}.{time}Z.{cluster}.{sequence}.backup"
        administration.write_new(path, line, record)
        try:
            _read_back(path, line, record)
        except CoveyError, OSError:
            path.unlink(missing_ok=True)
            raise
        return _as_file(path, header, len(line) + len(record))

    def _match_names(self, pattern: re.Pattern[str]) -> Iterator[re.Match[str]]:
        own = (self.schedule, self.node, self.cluster_id[:CLUSTER_ID_CHARACTERS])
        with suppress(FileNotFoundError):
            for path in self.directory.iterdir():
                if (match := pattern.fullmatch(path.name)) and match.group("schedule", "node", "cluster") == own:
                    yield match


def list_directory(directory: Path) -> tuple[list[BackupFile], list[str]]:
    """Return the backups of all nodes and clusters, scheduled or not, newest first, and the paths of unreadable ones.

    A cluster's files are in the order of its history, which does not depend on the clocks of the writers. Clusters
    share no history, so they are ordered by the time of their newest file.
    """
    try:
        paths = [path for path in sorted(directory.iterdir()) if not _TEMPORARY_NAME.fullmatch(path.name)]
    except OSError as error:
        raise BackupDamaged(f"{directory} cannot be read: {error.strerror}", "check the path and your user") from None
    described = {path: _describe(path) for path in paths}
    files = sorted(filter(None, described.values()), key=lambda file: (file.incarnation, file.taken_at), reverse=True)
    newest = {file.cluster_id: file.taken_at for file in reversed(files)}
    files.sort(key=lambda file: (newest[file.cluster_id], file.cluster_id), reverse=True)
    return files, [str(path) for path, file in described.items() if file is None and path.suffix == ".backup"]


def check_directory(directory: Path, state_dir: Path) -> None:
    """Raise Refused if backups there would be lost with the state directory, or another user could replace them."""
    resolved = Path(os.path.realpath(directory))
    if resolved.is_relative_to(os.path.realpath(state_dir)) or directory.is_relative_to(state_dir):
        message = f"{directory} is inside the state directory {state_dir}, and would be lost with it"
        raise Refused(message, "choose another directory, such as /var/backups/covey")
    for path in dict.fromkeys((directory, *directory.parents, resolved, *resolved.parents)):
        try:
            status = path.lstat()
        except FileNotFoundError, NotADirectoryError:
            continue
        if status.st_uid not in (0, os.geteuid(), NOBODY_UID):
            message = f"{path} belongs to uid {status.st_uid}, who could replace the backups"
            raise Refused(message, "use a path that only root and the daemon's user can change")
        if not path.is_dir():
            problem = "is a symbolic link that leads to no directory" if path.is_symlink() else "is not a directory"
            raise Refused(f"{path} {problem}", "correct the path, or mount its file system")
        # The sticky bit protects the entries of a parent such as /tmp, but anybody could still add a backup.
        is_protected = status.st_mode & stat.S_ISVTX and path != resolved
        if stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_IWOTH and not is_protected:
            raise Refused(f"every user can write to {path}", "choose a private directory, such as /var/backups/covey")


def _create_directory(directory: Path) -> None:
    for path in (*reversed(directory.parents), directory):
        if not path.is_dir():
            path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(path.parent)


def _check_space(directory: Path, state_dir: Path, size: int) -> None:
    """Refuse a backup that does not fit, or that would take the last of the space that the registry needs."""
    is_shared = state_dir.exists() and directory.stat().st_dev == state_dir.stat().st_dev
    reserve = FREE_SPACE_LIMITS_BYTES[0] if is_shared else 0
    if (free := shutil.disk_usage(directory).free) < size + reserve:
        reason = f", and {reserve} are left for the state directory" if reserve else ""
        raise Refused(f"{directory} has {free} bytes free; a backup needs {size}{reason}")


def _read_back(path: Path, line: bytes, record: bytes) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # Read from the disk, not from the page cache.
        chunks = (record[at : at + READ_BACK_CHUNK_BYTES] for at in range(0, len(record), READ_BACK_CHUNK_BYTES))
        if file.read(len(line)) != line or any(file.read(len(chunk)) != chunk for chunk in chunks) or file.read(1):
            raise BackupDamaged(f"{path} differed from what was written when it was read back")


def _describe(path: Path) -> BackupFile | None:
    """Return None unless this is a regular file with an intact header and the right size.

    covey writes no links, so only a name that is not a scheduled backup's may be one.
    """
    with suppress(BackupDamaged, OSError):
        status = path.lstat() if _FILE_NAME.fullmatch(path.name) else path.stat()
        if stat.S_ISREG(status.st_mode):
            with path.open("rb") as file:
                header = administration.read_header(file, str(path))
                if file.tell() + header.size == status.st_size:
                    return _as_file(path, header, status.st_size)
    return None


def _as_file(path: Path, header: administration.BackupHeader, size: int) -> BackupFile:
    match = _FILE_NAME.fullmatch(path.name)
    return BackupFile(
        file=str(path),
        schedule=match["schedule"] if match else "",
        node=match["node"] if match else "",
        sequence=int(match["sequence"]) if match else 0,
        cluster_id=header.cluster_id,
        cluster_name=header.cluster_name,
        taken_at=header.taken_at,
        incarnation=header.incarnation,
        revision=header.revision,
        keys=header.keys,
        bytes=size,
    )
