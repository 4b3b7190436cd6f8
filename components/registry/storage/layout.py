"""The file names of a replica, and how a new replica is written and swapped in.

A new replica is built in `registry.new` and renamed into place, so a crash never leaves a partial one. The most
recently replaced replica is kept as `registry.damaged`. The component's README describes each file.
"""

from __future__ import annotations

import os
import re
import shutil
import uuid
from collections.abc import Sequence
from pathlib import Path

import msgspec

from ....config.atomic_files import sync_directory
from ..state import records
from .contents import Identity
from .durable_files import names, write_aside
from .wal_segments import FIRST_SERIAL, End, SegmentHead, encode_batch, encode_head, path_of
from .wal_sync_mark import NAME as MARK_NAME
from .wal_sync_mark import MarkFile, Synced

IDENTITY = "identity"
HARD_STATE = "hard-state"
DISTRUSTED = "distrusted"
KEPT = ".damaged"
UNREADABLE = "snapshot-unreadable"
_SNAPSHOT = re.compile(r"snapshot-(\d{20})")


def folder_of(folder: Path) -> Path:
    """Return the registry directory inside a cluster's directory."""
    return folder / "configuration" / "registry"


def snapshot_path(folder: Path, index: int) -> Path:
    """Return the path of the snapshot at `index`."""
    return folder / f"snapshot-{index:020d}"


def is_snapshot(path: Path) -> bool:
    """Whether the path names a finished snapshot file."""
    return _SNAPSHOT.fullmatch(path.name) is not None


def snapshot_indexes(folder: Path) -> list[int]:
    """Return the indexes of the snapshots in the folder, newest first."""
    found = (_SNAPSHOT.fullmatch(name) for name in names(folder))
    return sorted((int(match[1]) for match in found if match), reverse=True)


def end_of_snapshot(snapshot: bytes) -> End:
    """Return the end of a log that consists only of this encoded snapshot."""
    index = records.index_of(snapshot)
    return End(index, records.payload_of(snapshot)[: records.DIGEST_BYTES], index)


def write_copy(
    folder: Path, cluster_id: str, gen: int, hard_state: bytes, snapshot: bytes | None, log: Sequence[bytes]
) -> None:
    """Durably write a replica with new ids into an empty directory: `snapshot`, if any, followed by `log`."""
    begin = end_of_snapshot(snapshot) if snapshot else End(0, records.START, 0)
    salt = os.urandom(16)
    head = SegmentHead(cluster_id, gen, salt, FIRST_SERIAL, begin.chain, None)
    data = encode_head(head, begin.last + 1)
    if log:
        data += encode_batch(1, begin.last + 1, log, salt)
    if snapshot:
        write_aside(snapshot_path(folder, begin.last), snapshot)
    write_aside(path_of(folder, FIRST_SERIAL), data)
    end = begin.follow(log)
    MarkFile.create(folder / MARK_NAME, Synced(end.last, FIRST_SERIAL, len(data), end.chain))
    write_aside(folder / HARD_STATE, hard_state)
    payload = msgspec.msgpack.encode(Identity(cluster_id, gen, str(uuid.uuid4()), str(uuid.uuid4())))
    identity = records.encode(records.IDENTITY, 0, 0, payload, records.SEED[records.IDENTITY])
    write_aside(folder / IDENTITY, identity)


def make_aside(folder: Path) -> Path:
    """Create the empty staging directory for `folder`."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    remove_aside(folder)
    aside = _aside_of(folder)
    aside.mkdir(mode=0o700)
    return aside


def remove_aside(folder: Path) -> None:
    """Remove the staging directory."""
    shutil.rmtree(_aside_of(folder), ignore_errors=True)


def kept_of(folder: Path) -> Path:
    """Return the quarantine directory for `folder`."""
    return folder.with_name(folder.name + KEPT)


def remove_kept(folder: Path) -> None:
    """Remove the quarantined replica, unless it is the only one."""
    if folder.exists() and kept_of(folder).exists():
        shutil.rmtree(kept_of(folder))


def take_place(folder: Path) -> None:
    """Durably rename the staging directory to `folder`, quarantining any existing replica."""
    if folder.exists():
        remove_kept(folder)
        folder.rename(kept_of(folder))
        sync_directory(folder.parent)
    _aside_of(folder).rename(folder)
    for made in (folder.parent, folder.parent.parent):
        sync_directory(made)


def _aside_of(folder: Path) -> Path:
    return folder.with_name(folder.name + ".new")
