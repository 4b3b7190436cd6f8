"""Takes over the state directory at a node's start: creates it, locks it, and repairs the modes of its files."""

from __future__ import annotations

import logging
import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ....config.node import NodeConfig
from ....config.utilities.file_modes import is_repairable_key
from ....errors import AlreadyRunning, CoveyError
from ...alerts.conditions.sent_alerts import DIRECTORY_NAME as SENT_ALERTS_DIRECTORY
from ...dcm.storage.layout import Layout
from ...dcm.storage.lock import StateLock
from ...interfaces.failover import GUARD_DIRECTORY

log = logging.getLogger(__name__)

_CLUSTER_ID = "[0-9a-f]" * 32

OWN_DIRECTORIES = (
    "run",
    "quarantine",
    "files",
    "controllers",
    GUARD_DIRECTORY,
    SENT_ALERTS_DIRECTORY,
    _CLUSTER_ID,
    "dcm",
)
"""Patterns of the directories that covey creates in a state directory. Users and plugins may have others there."""


@contextmanager
def lock_state_directory(directory: Path) -> Iterator[None]:
    """Create the directory if necessary, and hold its lock. Raises AlreadyRunning, or CoveyError if it is unusable."""
    with ExitStack() as stack:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context(StateLock(Layout(directory).lock))
        except OSError as error:
            action = "write to" if os.path.isdir(directory) else "create"  # noqa: PTH112 (Path raises if denied)
            message = f"cannot {action} the state directory {directory}: {error.strerror or error}"
            raise CoveyError(message, _suggest_remedy(directory, error)) from None
        if lock.holder is not None:  # The id of another process that has the lock.
            hint = f"{lock.stop_hint}, or stop its container"
            raise AlreadyRunning(f"process {lock.holder} is already running on {directory}", hint)
        yield


def _suggest_remedy(directory: Path, error: OSError) -> str:
    if not isinstance(error, PermissionError):
        return "see state_dir in the node's file; a container needs a writable volume there"
    uid = os.geteuid()
    path = shlex.quote(str(directory))
    return (
        f"the daemon runs as uid {uid}: as root, run `mkdir -p {path} && chown -R {uid} {path}`; "
        "in Kubernetes, mount a volume there and set `fsGroup` in the pod's securityContext"
    )


def repair_modes(config: NodeConfig) -> None:
    """Restore the modes of the key and the state files. Kubernetes' `fsGroup` opens them to a group at each mount."""
    key = config.security.key
    if key is not None and is_repairable_key(key.file, is_generated=config.generates_key):
        with suppress(OSError):  # Loading the key then reports its mode.
            mode = stat.S_IMODE(key.file.stat().st_mode)
            _restrict_mode(key.file, 0o600)
            log.warning("%s had mode %04o, so others could read the key; made it private again", key.file, mode)
    layout = Layout(config.node.state_dir)
    if count := repair_directories(layout):
        message = "%d files and folders in %s were writable by their group, as with fsGroup; repaired their modes"
        log.warning(message, count, layout.state_dir)


def repair_directories(layout: Layout) -> int:
    """Undo the effect of `fsGroup` on the modes in `OWN_DIRECTORIES`. Return the number of repaired paths.

    The sign of `fsGroup` is a node log that its group can write to. Without that sign, nothing is changed.
    """
    # A directory could not serve as the sign, since a lax umask makes directories group-writable too.
    marker = layout.node_log
    if not marker.is_file() or not marker.stat().st_mode & stat.S_IWGRP:
        return 0
    # The marker is repaired last, so that the next start repeats an interrupted repair.
    paths = sorted(_list_own_paths(layout), key=lambda path: path == marker)
    count = 0
    for path in paths:
        with suppress(OSError):  # Failover's guard may be running, and have removed the file.
            status = path.lstat()
            if _is_opened_to_group(status):
                _restrict_mode(path, _original_mode(status, is_log=path.parent == layout.logs))
                count += 1
    return count


def _list_own_paths(layout: Layout) -> Iterator[Path]:
    """Yield the directories that match `OWN_DIRECTORIES` and their contents, without following links."""
    for pattern in OWN_DIRECTORIES:
        for top in layout.state_dir.glob(pattern):
            if top.is_symlink():
                continue
            for directory, _, files in os.walk(top):
                yield Path(directory)
                yield from (Path(directory, name) for name in files)


def _is_opened_to_group(status: os.stat_result) -> bool:
    """Return whether this is a file or directory of the daemon's user that its group can write to."""
    if stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
        return False
    return status.st_uid == os.geteuid() and bool(status.st_mode & stat.S_IWGRP)


def _original_mode(status: os.stat_result, *, is_log: bool) -> int:
    """Return the mode that a file had before `fsGroup` changed its group bits.

    covey makes a log readable by its group. For any other file, the group has the same read and execute bits as others.
    """
    mode = stat.S_IMODE(status.st_mode)
    group_bits = stat.S_IRGRP if is_log else (mode & (stat.S_IROTH | stat.S_IXOTH)) << 3
    return mode & ~stat.S_IRWXG | group_bits


def _restrict_mode(path: Path, mode: int) -> None:
    """Clear each permission bit of a file that is not in `mode`.

    No bit is ever added, because a member of the group may just have put another file at this path.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        os.fchmod(descriptor, os.fstat(descriptor).st_mode & mode)
    finally:
        os.close(descriptor)
