"""The audit log: who requested which operation, when, and with what outcome.

Entries are JSON lines, synced on append and hash-chained across rotated files, so `verify` detects removed, changed or
reordered lines. A line truncated by a crash stays in place; the next entry reports it and chains to it.
"""

from __future__ import annotations

import datetime
import hashlib
import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ....config.atomic_files import sync_directory

START = "0" * 32

_TEXTS = ("at", "who", "what", "outcome", "previous")
"""String fields that every entry has."""


class Break(NamedTuple):
    """A break in the hash chain."""

    path: Path
    line: int
    reason: str


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _entry(line: bytes) -> dict[str, Any] | None:
    """Parse a line; return None if it is not a valid entry."""
    try:
        entry = msgspec.json.decode(line)  # refuses what no message can carry, too
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
    whole = isinstance(entry, dict) and all(isinstance(entry.get(name), str) for name in _TEXTS)
    sound = whole and isinstance(entry.get("uid"), int | None) and isinstance(entry.get("with", {}), dict)
    return entry if sound else None


def _utc() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class AuditLog:
    """A node's audit log. Blocking and thread-safe."""

    def __init__(
        self, path: Path, *, limit: int = 4 * 1024 * 1024, keep: int = 4, clock: Callable[[], str] = _utc
    ) -> None:
        self._path = path
        self._limit = limit
        self._keep = keep
        self._clock = clock
        self._lock = threading.Lock()
        self._previous: str | None = None

    def files(self) -> list[Path]:
        """Return the existing files, oldest first."""
        rotated = [self._path.with_name(f"{self._path.name}.{number}") for number in range(self._keep, 0, -1)]
        return [path for path in [*rotated, self._path] if path.exists()]

    def append(self, who: str, uid: int | None, what: str, outcome: str, **particulars: Any) -> None:
        """Write and sync one entry. `outcome` is "done" or an error code. Raises OSError."""
        with self._lock:
            try:
                if self._previous is None:
                    self._previous = self._resume()
                self._rotate()
                self._write(who, uid, what, outcome, particulars)
            except OSError:
                self._previous = None  # a part of the line may be there: the next call looks and says so
                raise

    def entries(self) -> Iterator[dict[str, Any]]:
        """Yield every valid entry, oldest first."""
        for _, _, line in self._lines():
            entry = _entry(line)
            if entry is not None:
                yield entry

    def verify(self) -> list[Break]:
        """Return all breaks in the hash chain."""
        breaks: list[Break] = []
        previous: str | None = None
        for path, number, line in self._lines():
            entry = _entry(line)
            if entry is None:
                breaks.append(Break(path, number, "the line is truncated or invalid"))
            elif previous is not None and entry["previous"] != previous:
                breaks.append(Break(path, number, "the line before it was changed, removed or moved"))
            previous = _digest(line)
        return breaks

    def _lines(self) -> Iterator[tuple[Path, int, bytes]]:
        """Return the lines of all files, oldest first. All are opened at once: none is missed when they are rotated."""
        with ExitStack() as stack:
            with self._lock:
                opened = [(path, stack.enter_context(path.open("rb"))) for path in self.files()]
            for path, file in opened:
                for number, line in enumerate(file, 1):
                    yield path, number, line.removesuffix(b"\n")

    def _resume(self) -> str:
        """Find the digest to go on from; end and report a line that was cut short."""
        found = self.files()
        if not found:
            return START
        data = found[-1].read_bytes()
        last = data.splitlines()[-1] if data else b""
        whole = data.endswith(b"\n")
        if _entry(last) is None:
            whole = not data
        if whole:
            return _digest(last) if last else self._before_empty(found)
        line = data.count(b"\n")
        if not data.endswith(b"\n"):
            line += 1
            self._put(b"\n")
        self._previous = _digest(last)
        self._write("dcm", None, "audit.damaged", "found", {"file": found[-1].name, "line": line})
        return self._previous

    def _before_empty(self, found: list[Path]) -> str:
        older = found[-2].read_bytes().splitlines() if len(found) > 1 else []
        return _digest(older[-1]) if older else START

    def _write(self, who: str, uid: int | None, what: str, outcome: str, particulars: dict[str, Any]) -> None:
        entry: dict[str, Any] = {"at": self._clock(), "who": who, "uid": uid, "what": what, "outcome": outcome}
        if particulars:
            entry["with"] = particulars
        entry["previous"] = self._previous
        line = json.dumps(entry, ensure_ascii=False, default=str).encode()
        self._put(line + b"\n")
        self._previous = _digest(line)

    def _put(self, data: bytes) -> None:
        new = not self._path.exists()
        _append_durably(self._path, data)
        if new:
            sync_directory(self._path.parent)

    def _rotate(self) -> None:
        if not self._path.exists() or self._path.stat().st_size < self._limit:
            return
        for number in range(self._keep - 1, 0, -1):
            older = self._path.with_name(f"{self._path.name}.{number}")
            if older.exists():
                older.replace(self._path.with_name(f"{self._path.name}.{number + 1}"))
        self._path.replace(self._path.with_name(f"{self._path.name}.1"))
        sync_directory(self._path.parent)


def _append_durably(path: Path, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_APPEND, 0o640)
    try:
        while data:
            data = data[os.write(descriptor, data) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
