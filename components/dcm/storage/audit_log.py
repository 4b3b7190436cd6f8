"""The audit log: who requested which operation, when, and with what outcome.

Entries are JSON lines, synced on append and hash-chained across rotated files, so `verify` detects removed, changed or
reordered lines. A line truncated by a crash stays in place; the next entry reports it and chains to it.
"""

import hashlib
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from covey.bus.text.timestamps import format_time
from covey.config.atomic_files import sync_directory

INITIAL_DIGEST = "0" * 32

_STRING_FIELDS = ("at", "who", "what", "outcome", "previous")
"""String fields that every entry has."""


class ChainBreak(NamedTuple):
    """A break in the hash chain."""

    path: Path
    line: int
    reason: str


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _parse_entry(line: bytes) -> dict[str, Any] | None:
    """Parse a line; return None if it is not a valid entry."""
    try:
        entry = msgspec.json.decode(line)
        msgspec.msgpack.encode(entry)  # A value that no response can carry would hide all other entries.
    except msgspec.DecodeError, UnicodeError, RecursionError, OverflowError:
        return None
    complete = isinstance(entry, dict) and all(isinstance(entry.get(name), str) for name in _STRING_FIELDS)
    valid = complete and isinstance(entry.get("uid"), int | None) and isinstance(entry.get("with", {}), dict)
    return entry if valid else None


class AuditLog:
    """A node's audit log. Blocking and thread-safe."""

    def __init__(
        self,
        path: Path,
        *,
        max_bytes: int = 4 * 1024 * 1024,
        rotated_files: int = 4,
        clock: Callable[[], str] = lambda: format_time(time.time()),
    ) -> None:
        self._path = path
        self._max_bytes = max_bytes
        self._rotated_files = rotated_files
        self._clock = clock
        self._lock = threading.Lock()
        self._previous_digest: str | None = None

    def files(self) -> list[Path]:
        """Return the existing files, oldest first."""
        rotated = [self._path.with_name(f"{self._path.name}.{number}") for number in range(self._rotated_files, 0, -1)]
        return [path for path in [*rotated, self._path] if path.exists()]

    def append(self, who: str, uid: int | None, what: str, outcome: str, **details: Any) -> None:
        """Write and sync one entry. `outcome` is a word such as "done", or an error code. Raises OSError."""
        with self._lock:
            try:
                if self._previous_digest is None:
                    self._previous_digest = self._resume_chain()
                self._rotate_if_full()
                self._write_entry(who, uid, what, outcome, details)
            except OSError:
                # Part of the line may have been written. The next call detects and reports that.
                self._previous_digest = None
                raise

    def entries(self) -> Iterator[dict[str, Any]]:
        """Yield every valid entry, oldest first."""
        for _, _, line in self._read_lines():
            entry = _parse_entry(line)
            if entry is not None:
                yield entry

    def verify(self) -> list[ChainBreak]:
        """Return all breaks in the hash chain."""
        breaks: list[ChainBreak] = []
        previous: str | None = None
        for path, number, line in self._read_lines():
            entry = _parse_entry(line)
            if entry is None:
                breaks.append(ChainBreak(path, number, "the line is truncated or invalid"))
            # The first line cannot be checked, because its predecessor may have been rotated away.
            elif previous is not None and entry["previous"] != previous:
                breaks.append(ChainBreak(path, number, "the line before it was changed, removed or moved"))
            previous = _digest(line)
        return breaks

    def _read_lines(self) -> Iterator[tuple[Path, int, bytes]]:
        """Yield the lines of all files, oldest first. The files are opened together, so a rotation hides none."""
        with ExitStack() as stack:
            with self._lock:
                opened = [(path, stack.enter_context(path.open("rb"))) for path in self.files()]
            for path, file in opened:
                for number, line in enumerate(file, 1):
                    yield path, number, line.removesuffix(b"\n")

    def _resume_chain(self) -> str:
        """Return the digest that the next entry chains to. Terminate and report a truncated last line."""
        files = self.files()
        if not files:
            return INITIAL_DIGEST
        data = files[-1].read_bytes()
        last = data.splitlines()[-1] if data else b""
        intact = data.endswith(b"\n")
        # An invalid last line is damage even if it ends in a newline, but an empty file is not.
        if _parse_entry(last) is None:
            intact = not data
        if intact:
            # If the newest file is empty, the chain continues from the file before it.
            return _digest(last) if last else self._digest_of_rotated(files)
        line = data.count(b"\n")
        if not data.endswith(b"\n"):
            line += 1
            self._append_bytes(b"\n")
        self._previous_digest = _digest(last)
        self._write_entry("dcm", None, "audit.damaged", "found", {"file": files[-1].name, "line": line})
        return self._previous_digest

    def _digest_of_rotated(self, files: list[Path]) -> str:
        older = files[-2].read_bytes().splitlines() if len(files) > 1 else []
        return _digest(older[-1]) if older else INITIAL_DIGEST

    def _write_entry(self, who: str, uid: int | None, what: str, outcome: str, details: dict[str, Any]) -> None:
        entry: dict[str, Any] = {"at": self._clock(), "who": who, "uid": uid, "what": what, "outcome": outcome}
        if details:
            entry["with"] = details
        entry["previous"] = self._previous_digest
        line = json.dumps(entry, ensure_ascii=False, default=str).encode()
        self._append_bytes(line + b"\n")
        self._previous_digest = _digest(line)

    def _append_bytes(self, data: bytes) -> None:
        new = not self._path.exists()
        _append_durably(self._path, data)
        if new:
            sync_directory(self._path.parent)

    def _rotate_if_full(self) -> None:
        if not self._path.exists() or self._path.stat().st_size < self._max_bytes:
            return
        for number in range(self._rotated_files - 1, 0, -1):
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
