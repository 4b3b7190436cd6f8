"""Backup files: the full registry state in one self-describing file.

A file is a header line, `covey-backup FORMAT DIGEST {…}`, followed by a snapshot record. The format is the store's: 1
until the cluster grants its first lease, then 2. The digest covers the header's JSON, which holds the record's size and
digest. The file is written under a temporary name and then hard-linked, because a link never replaces an existing file.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from ....config.atomic_files import write_atomic
from ....errors import BackupDamaged, CoveyError, Refused
from ..keys import unpack_value
from ..raft.replay import recover
from ..settings import FORMAT, Settings
from ..state import records
from ..state.store import Store
from ..storage.contents import Loaded

WORD = "covey-backup"
LINE_BYTES = 4096
"""Maximum header length. A typical header has about 400 bytes."""


class Label(msgspec.Struct, frozen=True):
    """A backup's header. `taken_at` is an RFC 3339 time from the host that wrote it."""

    cluster_id: str
    cluster_name: str
    incarnation: tuple[int, int, int]
    revision: int
    keys: int
    taken_at: str
    size: int
    digest: str


class Backup(msgspec.Struct, frozen=True):
    """A verified backup. `chain` is the digest of its last log entry."""

    label: Label
    store: Store
    chain: bytes


def definition(store: Store) -> dict[str, Any]:
    """Return the cluster id and name recorded in a store."""
    item = store.get("/cluster/definition")
    found = unpack_value(item.value) if item else {}
    return {"id": store.cluster_id, "name": str(found.get("name", "")) if isinstance(found, dict) else ""}


def check_absent(path: Path) -> None:
    """Raise `Refused` if the path exists or its directory does not."""
    if path.exists() or path.is_symlink():
        raise Refused(f"{path} exists", "nothing was written; choose another path or move the existing file")
    if not path.parent.is_dir():
        raise Refused(f"directory {path.parent} does not exist", "nothing was written; create the directory first")


def write(path: Path, record: bytes, taken_at: str) -> Label:
    """Verify a snapshot record, write it as a backup and return the header.

    Raises `BackupDamaged` if the record is corrupt; otherwise fails like `write_new`.
    """
    check_absent(path)
    label, line = header(record, taken_at, str(path))
    write_new(path, line, record)
    return label


def header(record: bytes, taken_at: str, name: str) -> tuple[Label, bytes]:
    """Verify a snapshot record and return its header, also as the line that precedes it. Raises `BackupDamaged`."""
    store, _ = _opened(record, name, 0)
    label = _label(store, record, taken_at)
    said = msgspec.json.encode(label)
    return label, f"{WORD} {store.format} {_digest(said)} ".encode() + said + b"\n"


def write_new(path: Path, *parts: bytes) -> None:
    """Create a file atomically and durably. Raises `Refused` if it exists, `CoveyError` on an I/O error."""
    try:
        write_atomic(path, *parts, mode=0o600, replace=False)
    except FileExistsError:
        raise Refused(f"{path} exists", "nothing was written; choose another path or move the existing file") from None
    except OSError as why:
        raise CoveyError(
            f"{path} cannot be written: {why.strerror or why}",
            "no file was created; choose a writable location with free space",
        ) from None


def read(path: Path, settings: Settings | None = None) -> Backup:
    """Read a backup and verify its checksums, state hash and header. Raises `BackupDamaged`."""
    try:
        with path.open("rb") as file:
            return read_from(file, str(path), settings)
    except OSError as why:
        reason = why.strerror or why
        raise BackupDamaged(
            f"{path} cannot be read: {reason}", "use a file created by `covey registry backup`"
        ) from None


def read_from(file: BinaryIO, path: str, settings: Settings | None = None) -> Backup:
    """Like `read`, for an open file that messages call `path`. Also raises OSError."""
    line = file.readline(LINE_BYTES)
    label = _read_line(path, line)
    data = file.read()
    if len(data) != label.size:
        more = "truncated" if len(data) < label.size else "too long"
        raise BackupDamaged(
            f"{path} is {more}: {len(data)} bytes follow the header, expected {label.size}", _ANOTHER, path=path
        )
    store, chain = _opened(data, path, len(line), settings)
    found = _label(store, data, label.taken_at)
    if found != label:
        wrong = [name for name in Label.__struct_fields__ if getattr(found, name) != getattr(label, name)]
        raise BackupDamaged(f"{path}: the header does not match the contents: {', '.join(wrong)}", _ANOTHER)
    if not line.startswith(f"{WORD} {store.format} ".encode()):
        raise BackupDamaged(f"{path}: the header does not match the contents: format", _ANOTHER)
    return Backup(label, store, chain)


_ANOTHER = "nothing was changed; use another copy of the file or another backup"


def _read_line(path: str, line: bytes) -> Label:
    with contextlib.suppress(UnicodeDecodeError, ValueError, msgspec.MsgspecError):
        word, number, digest, said = line.rstrip(b"\n").split(b" ", 3)
        if word.decode() == WORD and digest.decode() == _digest(said):
            if not 1 <= int(number) <= FORMAT:
                raise BackupDamaged(
                    f"{path} has format {number.decode()}; this version reads formats 1 to {FORMAT}", _ANOTHER
                )
            return msgspec.json.decode(said, type=Label)
    what = "the header is corrupt" if line.startswith(WORD.encode()) else "not a registry backup"
    raise BackupDamaged(f"{path}: {what}", _ANOTHER, path=path)


def _opened(data: bytes, path: str, offset: int, settings: Settings | None = None) -> tuple[Store, bytes]:
    try:
        record = records.decode_only(data, records.SNAPSHOT)
    except records.BadRecord as bad:
        place = f"{path} is corrupt at byte {offset + bad.position}"
        raise BackupDamaged(f"{place}: {bad.reason}", _ANOTHER, path=path) from None
    found = recover(Loaded(snapshot=record), settings or Settings(), path)
    if found.damaged:
        raise BackupDamaged(f"{path}: {found.damaged[0].reason}", _ANOTHER, path=path)
    return found.store, found.chain


def _label(store: Store, record: bytes, taken_at: str) -> Label:
    cluster = definition(store)
    incarnation = (store.gen, store.epoch, store.index)
    digest = records.digest(record).hex()
    return Label(cluster["id"], cluster["name"], incarnation, store.revision, len(store), taken_at, len(record), digest)


def _digest(said: bytes) -> str:
    return records.digest_of(b"backup", said).hex()
