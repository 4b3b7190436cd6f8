"""The file names of a replica, and how a new replica is written and swapped in.

A new replica is built in `registry.new` and renamed into place, so a crash never leaves a partial one. The most
recently replaced replica is kept as `registry.damaged`. The component's README describes each file.
"""

import os
import re
import shutil
import uuid
from collections.abc import Sequence
from pathlib import Path

import msgspec
from covey.components.registry.state import records
from covey.config.atomic_files import sync_directory

from .contents import Identity
from .durable_files import list_names, write_durably
from .wal_segments import FIRST_SERIAL, LogEnd, SegmentHeader, encode_batch, encode_segment_header, segment_path
from .wal_sync_mark import SYNC_MARK_FILE as MARK_NAME
from .wal_sync_mark import MarkFile, SyncMark

IDENTITY_FILE = "identity"
HARD_STATE_FILE = "hard-state"
DISTRUSTED_FILE = "distrusted"
QUARANTINE_SUFFIX = ".damaged"
UNREADABLE_SNAPSHOT_FILE = "snapshot-unreadable"
_SNAPSHOT_NAME = re.compile(r"snapshot-(\d{20})")


def registry_directory(cluster_directory: Path) -> Path:
    """Return the registry directory inside a cluster's directory."""
    return cluster_directory / "configuration" / "registry"


def snapshot_path(directory: Path, index: int) -> Path:
    return directory / f"snapshot-{index:020d}"


def is_snapshot(path: Path) -> bool:
    """Whether the path names a finished snapshot file."""
    return _SNAPSHOT_NAME.fullmatch(path.name) is not None


def snapshot_indexes(directory: Path) -> list[int]:
    """Return the indexes of the snapshots in a directory, newest first."""
    matches = (_SNAPSHOT_NAME.fullmatch(name) for name in list_names(directory))
    return sorted((int(match[1]) for match in matches if match), reverse=True)


def end_of_snapshot(snapshot: bytes) -> LogEnd:
    """Return the end of a log that consists only of this encoded snapshot."""
    index = records.index_of(snapshot)
    return LogEnd(index, snapshot[records.HEADER.size : records.HEADER.size + records.DIGEST_BYTES], index)


def write_replica(
    directory: Path, cluster_id: str, generation: int, hard_state: bytes, snapshot: bytes | None, log: Sequence[bytes]
) -> None:
    """Durably write a replica with new ids into an empty directory: `snapshot`, if any, followed by `log`."""
    start = end_of_snapshot(snapshot) if snapshot else LogEnd(0, records.INITIAL_DIGEST, 0)
    salt = os.urandom(16)
    header = SegmentHeader(cluster_id, generation, salt, FIRST_SERIAL, start.digest, None)
    data = encode_segment_header(header, start.last_index + 1)
    if log:
        data += encode_batch(1, start.last_index + 1, log, salt)
    if snapshot:
        write_durably(snapshot_path(directory, start.last_index), snapshot)
    write_durably(segment_path(directory, FIRST_SERIAL), data)
    end = start.after(log)
    MarkFile.create(directory / MARK_NAME, SyncMark(end.last_index, FIRST_SERIAL, len(data), end.digest))
    write_durably(directory / HARD_STATE_FILE, hard_state)
    payload = msgspec.msgpack.encode(Identity(cluster_id, generation, str(uuid.uuid4()), str(uuid.uuid4())))
    identity = records.encode(records.IDENTITY, 0, 0, payload, records.SEEDS[records.IDENTITY])
    write_durably(directory / IDENTITY_FILE, identity)


def create_staging(directory: Path) -> Path:
    """Create the empty staging directory for `directory`."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    remove_staging(directory)
    staging = _staging_path(directory)
    staging.mkdir(mode=0o700)
    return staging


def remove_staging(directory: Path) -> None:
    shutil.rmtree(_staging_path(directory), ignore_errors=True)


def quarantine_path(directory: Path) -> Path:
    return directory.with_name(directory.name + QUARANTINE_SUFFIX)


def remove_quarantined(directory: Path) -> None:
    """Remove the quarantined replica, unless it is the only one."""
    if directory.exists() and quarantine_path(directory).exists():
        shutil.rmtree(quarantine_path(directory))


def activate_staging(directory: Path) -> None:
    """Durably rename the staging directory to `directory`, quarantining any existing replica."""
    if directory.exists():
        remove_quarantined(directory)
        directory.rename(quarantine_path(directory))
        sync_directory(directory.parent)
    _staging_path(directory).rename(directory)
    for parent in (directory.parent, directory.parent.parent):
        sync_directory(parent)


def _staging_path(directory: Path) -> Path:
    return directory.with_name(directory.name + ".new")
