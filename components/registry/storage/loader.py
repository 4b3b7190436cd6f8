"""Loads and verifies a replica's files without modifying them.

The log is checked against the sync mark, and snapshots against the log. A corrupt snapshot is tolerated if the state
can be replayed without it. Any corruption of the log other than a torn tail marks the replica as damaged.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from covey.components.registry.state import records

from .contents import Damage, Identity, Loaded
from .layout import DISTRUSTED_FILE, HARD_STATE_FILE, IDENTITY_FILE, snapshot_indexes, snapshot_path
from .wal_segments import Scan, scan_segments, segment_path
from .wal_sync_mark import SYNC_MARK_FILE as MARK_NAME
from .wal_sync_mark import MarkFile


def load(directory: Path, cluster_id: str) -> tuple[Loaded, Scan | None]:
    """Load a replica. The `Scan` is None if the replica is damaged or missing."""
    damaged: list[Damage] = []
    repaired: list[Damage] = []
    if not directory.is_dir():
        return Loaded(damaged=(Damage(str(directory), 0, "the replica's directory is missing"),)), None
    if (directory / DISTRUSTED_FILE).exists():
        damaged.append(
            Damage(str(directory / DISTRUSTED_FILE), 0, "this replica lost entries that it had acknowledged")
        )
    identity = _read_identity(directory, cluster_id, damaged)
    hard_state = _read_record_file(directory / HARD_STATE_FILE, records.HARD_STATE, damaged)
    voted_for = _decode(directory / HARD_STATE_FILE, hard_state, records.decode_vote, damaged)
    mark, _, mark_damage = MarkFile.read(directory / MARK_NAME)
    (repaired if mark else damaged).extend(mark_damage)
    if identity is None or mark is None or hard_state is None or voted_for is None:
        return Loaded(identity=identity, damaged=tuple(damaged)), None
    log_scan = scan_segments(directory, identity.cluster_id, identity.generation, mark)
    damaged.extend(log_scan.damaged)
    repaired.extend(log_scan.torn)
    snapshot = None if damaged else _choose_snapshot(directory, log_scan, damaged, repaired)
    if damaged:
        return Loaded(identity=identity, damaged=tuple(damaged)), None
    base = snapshot.index if snapshot else 0
    entries = tuple(record for record in log_scan.entries if record.index > base)
    current_term = max(hard_state.term, entries[-1].term if entries else 0, snapshot.term if snapshot else 0)
    loaded = Loaded(
        identity,
        current_term,
        voted_for=voted_for if hard_state.term == current_term else 0,
        commit_index=max(base, log_scan.commit_index),
        snapshot=snapshot,
        entries=entries,
        repaired=tuple(repaired),
    )
    return loaded, log_scan


def _read_record_file(path: Path, kind: int, damaged: list[Damage]) -> records.Record | None:
    try:
        # Slicing the payload out of a large snapshot would hold the GIL for the whole copy.
        with path.open("rb") as file:
            length = max(path.stat().st_size - records.HEADER.size - records.DIGEST_BYTES, 0)
            record = records.decode_parts(file.read(records.HEADER.size), file.read(length), file.read(), kind)
        return record or records.decode_single(path.read_bytes(), kind)  # This raises an error that names the defect.
    except FileNotFoundError:
        damaged.append(Damage(str(path), 0, "the file is missing"))
    except records.BadRecord as error:
        damaged.append(Damage(str(path), error.position, error.reason))
    return None


def _decode[T](
    path: Path, record: records.Record | None, decode: Callable[[records.Record], T], damaged: list[Damage]
) -> T | None:
    """Decode the payload of a file's record. None means that either is damaged."""
    try:
        return decode(record) if record else None
    except records.BadRecord as error:
        damaged.append(Damage(str(path), error.position, error.reason))
        return None


def _read_identity(directory: Path, cluster_id: str, damaged: list[Damage]) -> Identity | None:
    record = _read_record_file(directory / IDENTITY_FILE, records.IDENTITY, damaged)
    identity = _decode(directory / IDENTITY_FILE, record, partial(records.decode_payload, expected=Identity), damaged)
    if identity is not None and identity.cluster_id != cluster_id:
        reason = f"it belongs to cluster {identity.cluster_id}, this node's cluster is {cluster_id}"
        damaged.append(Damage(str(directory / IDENTITY_FILE), 0, reason))
        return None
    return identity


def _choose_snapshot(
    directory: Path, log_scan: Scan, damaged: list[Damage], repaired: list[Damage]
) -> records.Record | None:
    """Return the newest intact snapshot that the log continues. None is needed while the log starts at entry 1.

    A snapshot that does not match the log may be left from a crash during its installation, before the log restarted.
    """
    unusable: list[Damage] = []
    for index in snapshot_indexes(directory):
        if log_scan.starts_log and index < log_scan.first_index - 1:
            break  # This and all older snapshots predate the installed one.
        path = snapshot_path(directory, index)
        record = _read_record_file(path, records.SNAPSHOT, unusable)
        if record is None:
            continue
        if record.index != index or log_scan.digest_at(index) != record.payload[: records.DIGEST_BYTES]:
            unusable.append(Damage(str(path), 0, "it does not belong to this log: it was renamed or moved"))
            continue
        repaired.extend(unusable)
        return record
    if log_scan.first_index == 1:
        repaired.extend(unusable)
        return None
    if not unusable:
        reason = f"the log begins with entry {log_scan.first_index} and no snapshot covers the earlier entries"
        unusable.append(Damage(str(segment_path(directory, log_scan.segments[0].serial)), 0, reason))
    damaged.extend(unusable)
    return None
