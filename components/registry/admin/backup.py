"""Backup files: the full registry state in one self-describing file.

A file is a header line, `covey-backup FORMAT DIGEST {…}`, followed by a snapshot record. The format is the store's: 1
until the cluster grants its first lease, then 2. A stale backup adds 100. The digest covers the header's JSON, which
holds the record's size and digest.

The file is written under a temporary name and then hard-linked, because a link never replaces an existing file.
"""

import contextlib
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.components.interfaces.registry import Consistency
from covey.components.records.registry_keys import unpack_value
from covey.components.registry.raft.replay import recover
from covey.components.registry.settings import NEWEST_FORMAT, Settings
from covey.components.registry.state import records
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Loaded
from covey.config.atomic_files import write_atomic
from covey.errors import BackupDamaged, CoveyError, Refused

MAGIC = "covey-backup"
MAX_HEADER_BYTES = 4096
"""Maximum header length. A typical header has about 400 bytes."""

STALE_FORMAT_OFFSET = 100


class BackupHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """A backup's header. `taken_at` is an RFC 3339 time from the host that wrote it.

    A stale backup is one replica's state, which may lack writes that were acknowledged before that time.
    """

    cluster_id: str
    cluster_name: str
    incarnation: tuple[int, int, int]
    revision: int
    keys: int
    taken_at: str
    size: int
    digest: str
    consistency: Consistency = "linear"


class Backup(msgspec.Struct, frozen=True):
    """A verified backup, with the digest of its last log entry."""

    header: BackupHeader
    store: Store
    last_digest: bytes


def cluster_definition(store: Store) -> dict[str, Any]:
    """Return the cluster id and name recorded in a store."""
    item = store.get("/cluster/definition")
    with contextlib.suppress(*DECODE_ERRORS):
        value = unpack_value(item.value) if item else {}
        return {"id": store.cluster_id, "name": str(value.get("name", "")) if isinstance(value, dict) else ""}
    return {"id": store.cluster_id, "name": ""}


def check_absent(path: Path) -> None:
    """Raise `Refused` if the path exists or its directory does not."""
    if path.exists() or path.is_symlink():
        raise Refused(f"{path} exists", "nothing was written; choose another path or move the existing file")
    if not path.parent.is_dir():
        raise Refused(f"directory {path.parent} does not exist", "nothing was written; create the directory first")


def write(path: Path, record: bytes, taken_at: str, consistency: Consistency = "linear") -> BackupHeader:
    """Verify a snapshot record, write it as a backup and return the header.

    Raises `BackupDamaged` if the record is corrupt; otherwise fails like `write_new`.
    """
    check_absent(path)
    header, line = make_header(record, taken_at, str(path), consistency)
    write_new(path, line, record)
    return header


def make_header(
    record: bytes, taken_at: str, name: str, consistency: Consistency = "linear"
) -> tuple[BackupHeader, bytes]:
    """Verify a snapshot record and return its header, also as the line that precedes it. Raises `BackupDamaged`."""
    store, _ = _decode_snapshot(record, name, 0)
    if consistency == "stale" and not store.cluster_id:
        raise Refused("this server's replica has no data yet", "run this on another registry server")
    header = _describe_store(store, record, taken_at, consistency)
    header_json = msgspec.json.encode(header)
    return (
        header,
        f"{MAGIC} {_file_format(store, header)} {_header_digest(header_json)} ".encode() + header_json + b"\n",
    )


def write_new(path: Path, *parts: bytes) -> None:
    """Create a file atomically and durably. Raises `Refused` if it exists, `CoveyError` on an I/O error."""
    try:
        write_atomic(path, *parts, mode=0o600, replace=False)
    except FileExistsError:
        raise Refused(f"{path} exists", "nothing was written; choose another path or move the existing file") from None
    except OSError as error:
        raise CoveyError(
            f"{path} cannot be written: {error.strerror or error}",
            "no file was created; choose a writable location with free space",
        ) from None


def read(path: Path, settings: Settings | None = None) -> Backup:
    """Read a backup and verify its checksums, state hash and header. Raises `BackupDamaged`."""
    try:
        with path.open("rb") as file:
            return read_from(file, str(path), settings)
    except OSError as error:
        reason = error.strerror or error
        raise BackupDamaged(
            f"{path} cannot be read: {reason}", "use a file created by `covey registry backup`"
        ) from None


def read_from(file: BinaryIO, path: str, settings: Settings | None = None) -> Backup:
    """Like `read`, for an open file that messages call `path`. Also raises OSError."""
    line = file.readline(MAX_HEADER_BYTES)
    header = _parse_header(path, line)
    data = file.read()
    if len(data) != header.size:
        defect = "truncated" if len(data) < header.size else "too long"
        raise BackupDamaged(
            f"{path} is {defect}: {len(data)} bytes follow the header, expected {header.size}", _DAMAGED_HINT, path=path
        )
    store, last_digest = _decode_snapshot(data, path, len(line), settings)
    actual = _describe_store(store, data, header.taken_at, header.consistency)
    if actual != header:
        mismatched = [name for name in BackupHeader.__struct_fields__ if getattr(actual, name) != getattr(header, name)]
        raise BackupDamaged(f"{path}: the header does not match the contents: {', '.join(mismatched)}", _DAMAGED_HINT)
    if not line.startswith(f"{MAGIC} {_file_format(store, header)} ".encode()):
        raise BackupDamaged(f"{path}: the header does not match the contents: format", _DAMAGED_HINT)
    return Backup(header, store, last_digest)


def read_header(file: BinaryIO, path: str) -> BackupHeader:
    """Read only the header, without verifying the contents. Raises `BackupDamaged` or OSError."""
    return _parse_header(path, file.readline(MAX_HEADER_BYTES))


def _file_format(store: Store, header: BackupHeader) -> int:
    return store.format + (STALE_FORMAT_OFFSET if header.consistency == "stale" else 0)


_DAMAGED_HINT = "nothing was changed; use another copy of the file or another backup"


def _parse_header(path: str, line: bytes) -> BackupHeader:
    with contextlib.suppress(*DECODE_ERRORS):
        magic, format, digest, header_json = line.rstrip(b"\n").split(b" ", 3)
        if magic.decode() == MAGIC and digest.decode() == _header_digest(header_json):
            if not any(1 <= int(format) - offset <= NEWEST_FORMAT for offset in (0, STALE_FORMAT_OFFSET)):
                raise BackupDamaged(
                    f"{path} has format {format.decode()}; this version reads formats 1 to {NEWEST_FORMAT}",
                    _DAMAGED_HINT,
                )
            return msgspec.json.decode(header_json, type=BackupHeader)
    reason = "the header is corrupt" if line.startswith(MAGIC.encode()) else "not a registry backup"
    raise BackupDamaged(f"{path}: {reason}", _DAMAGED_HINT, path=path)


def _decode_snapshot(data: bytes, path: str, offset: int, settings: Settings | None = None) -> tuple[Store, bytes]:
    try:
        record = records.decode_single(data, records.SNAPSHOT)
    except records.BadRecord as error:
        location = f"{path} is corrupt at byte {offset + error.position}"
        raise BackupDamaged(f"{location}: {error.reason}", _DAMAGED_HINT, path=path) from None
    recovered = recover(Loaded(snapshot=record), settings or Settings(), path)
    if recovered.damaged:
        raise BackupDamaged(f"{path}: {recovered.damaged[0].reason}", _DAMAGED_HINT, path=path)
    return recovered.store, recovered.last_digest


def _describe_store(store: Store, record: bytes, taken_at: str, consistency: Consistency) -> BackupHeader:
    cluster = cluster_definition(store)
    incarnation = (store.generation, store.epoch, store.index)
    digest = records.digest_of(record).hex()
    return BackupHeader(
        cluster["id"],
        cluster["name"],
        incarnation,
        store.revision,
        len(store),
        taken_at,
        len(record),
        digest,
        consistency,
    )


def _header_digest(header_json: bytes) -> str:
    return records.compute_digest(b"backup", header_json).hex()
