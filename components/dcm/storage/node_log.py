"""The node log: a JSON lines file shared by all processes, read by `covey log show`.

Each line is one unsynced write. A process that finds the file full rotates it under a lock, and the others notice the
new inode. Write errors are ignored, since standard error receives the same lines.
"""

import fcntl
import json
import logging
import os
import stat
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from covey.bus.rpc.services.service import current_cause
from covey.bus.text.control_characters import escape_controls, indented_lines
from covey.bus.text.timestamps import format_time
from covey.components import SERVICE_PACKAGES
from covey.config.secrets.known_secrets import scrub
from covey.plugins.log_handlers import SOURCE, TRACEBACK, read_extra

from .store import make_directory

MAX_FILE_BYTES = 2 * 1024 * 1024
"""Bytes per file; `ROTATED_FILES` rotated files are retained."""

ROTATED_FILES = 3

MAX_TEXT_LENGTH = 8000
"""Maximum characters of a message, a traceback or a value in `extra`."""

MAX_RESPONSE_BYTES = 1024 * 1024
"""Maximum bytes of lines per response."""

# O_NONBLOCK prevents a hang if the path is a named pipe.
_OPEN_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK

LEVELS = ("debug", "info", "warning", "error", "critical")


_LINE_START = b'{"at":"'
_INITIAL_ZONE = time.tzname


class ScrubbingFormatter(logging.Formatter):
    """Removes known secrets from formatted records, and keeps users' text from acting on a terminal or a log reader."""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:
        """Add the offset from UTC if the program has changed its time zone, as Django does."""
        offset = "" if time.tzname == _INITIAL_ZONE else time.strftime("%z", time.localtime(record.created))
        return super().formatTime(record, datefmt) + offset

    def format(self, record: logging.LogRecord) -> str:
        """Format a record with its traceback. Only its first line is not indented."""
        text = super().format(record)
        if trace := getattr(record, TRACEBACK, ""):
            text += f"\n{trace}"
        first, _, rest = scrub(text).partition("\n")
        return "\n".join([escape_controls(first), *indented_lines(rest)])


def encode_record(record: logging.LogRecord, process: str, *, with_extra: bool = False) -> bytes:
    """Encode a log record as a JSON object. `cause` is the trace id of the request being handled, if any.

    The node log has no `extra`, because its readers accept only strings.
    """
    # The process "node" is the supervisor or a whole inline node, so only the logger tells the component.
    component = _component_name(record.name) if process == "node" else process
    entry: dict[str, object] = {
        "at": format_time(record.created),
        "component": getattr(record, SOURCE, component),
        "level": record.levelname.lower(),
        "message": _sanitize(record.getMessage())[:MAX_TEXT_LENGTH],
        "logger": record.name,
    }
    if cause := current_cause.get():
        entry["cause"] = cause
    traceback_text = getattr(record, TRACEBACK, record.exc_text)  # Another process may have formatted it.
    if record.exc_info and record.exc_info[0]:
        traceback_text = "".join(traceback.format_exception(*record.exc_info))
    if traceback_text:
        entry["trace"] = _sanitize(traceback_text)[-MAX_TEXT_LENGTH:]
    if with_extra and (extra := read_extra(record)):
        entry["extra"] = {_sanitize(str(name)): _to_json_value(value) for name, value in extra.items()}
    text = msgspec.json.encode(entry).decode()
    if not text.isprintable():  # JSON allows some characters that terminals obey, or that readers take for line breaks.
        text = "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text)
    return text.encode()


def _to_json_value(value: object) -> object:
    """Return a value without known secrets. What JSON cannot encode, or is too long, becomes text."""
    with suppress(Exception):  # A program's object can raise anything.
        text = _sanitize(json.dumps(value, default=str, ensure_ascii=False, allow_nan=False))
        return msgspec.json.decode(text[:MAX_TEXT_LENGTH])
    with suppress(Exception):
        return _sanitize(str(value))[:MAX_TEXT_LENGTH]
    return "(no text)"


class LogFile(logging.Handler):
    """A logging handler that appends to the shared node log."""

    def __init__(self, path: Path, process: str) -> None:
        super().__init__()
        self._path = path
        self._process = process
        self._fd = -1
        with suppress(OSError):
            make_directory(path.parent)

    def emit(self, record: logging.LogRecord) -> None:
        """Append a line."""
        # The disk is full, or the message does not match its arguments.
        with suppress(OSError, ValueError, TypeError):
            self.append(self.encode(record))

    def encode(self, record: logging.LogRecord) -> bytes:
        """Return the line for a record."""
        return encode_record(record, self._process) + b"\n"

    def append(self, line: bytes) -> None:
        """Write an encoded line. Blocks, and raises OSError."""
        os.write(self._writable_fd(), line)

    def close(self) -> None:
        self.acquire()
        try:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd = -1
        finally:
            self.release()
        super().close()

    def _writable_fd(self) -> int:
        """Return a descriptor of the current log file, rotating it first if it is full."""
        while True:
            if self._fd < 0:
                self._fd = os.open(self._path, _OPEN_FLAGS, 0o640)
            status = os.fstat(self._fd)
            if status.st_size < MAX_FILE_BYTES and _inode(self._path) == status.st_ino:
                return self._fd
            fcntl.flock(self._fd, fcntl.LOCK_EX)
            try:
                # No other process has rotated the file meanwhile.
                if _inode(self._path) == status.st_ino:
                    for index in range(ROTATED_FILES - 1, 0, -1):
                        with suppress(FileNotFoundError):
                            _rotated_path(self._path, index).replace(_rotated_path(self._path, index + 1))
                    self._path.replace(_rotated_path(self._path, 1))
            finally:
                # This also releases the lock.
                os.close(self._fd)
                self._fd = -1


def read_log(path: Path, matches: Callable[[Mapping[str, Any]], Any], last: int, after: str = "") -> dict[str, Any]:
    """Return the `last` matching `lines`, oldest first, and the cursor `next`.

    With the cursor `after`, return the first matches that follow it, so that polling misses no retained line.
    """
    entries: deque[tuple[int, dict[str, Any]]] = deque()
    size, cursor = 0, after
    for next_cursor, line in _lines_after(path, after):
        cursor, entry = next_cursor, _parse_line(line)
        if entry is None or not matches(entry):
            continue
        entries.append((len(line), entry))
        size += len(line)
        # With a cursor the oldest matches are wanted, so reading stops. Without one, they make room for newer ones.
        if after and (len(entries) == last or size > MAX_RESPONSE_BYTES):
            break
        while len(entries) > last or size > MAX_RESPONSE_BYTES:
            size -= entries.popleft()[0]
    return {"lines": [entry for _, entry in entries], "next": cursor}


def _lines_after(path: Path, after: str) -> Iterator[tuple[str, bytes]]:
    """Yield each complete line after a cursor, oldest first, with the cursor that follows it: `INODE:OFFSET`."""
    with ExitStack() as stack:
        files: dict[str, BinaryIO] = {}
        for candidate in (path, *(_rotated_path(path, index) for index in range(1, ROTATED_FILES + 1))):
            # Open the newest first, so that a file that is being rotated is seen twice instead of missed.
            with suppress(FileNotFoundError):
                if not stat.S_ISREG(candidate.stat().st_mode):
                    continue
                file = stack.enter_context(candidate.open("rb"))
                files.setdefault(str(os.fstat(file.fileno()).st_ino), file)
        oldest_first = list(reversed(files))
        cursor_inode, _, offset = after.partition(":")
        # A file that is shorter than the offset is a new one that reuses the inode.
        if cursor_inode in files and int(offset) <= os.fstat(files[cursor_inode].fileno()).st_size:
            files[cursor_inode].seek(int(offset))
            oldest_first = oldest_first[oldest_first.index(cursor_inode) :]
        for inode in oldest_first:
            position = files[inode].tell()
            for line in files[inode]:
                # A line without a newline is still being written.
                if line.endswith(b"\n"):
                    position += len(line)
                    yield f"{inode}:{position}", line


def _parse_line(line: bytes) -> dict[str, Any] | None:
    """Parse a line, or return None if it is invalid. On a full disk, a partial line may precede it."""
    try:
        entry = msgspec.json.decode(line[max(line.rfind(_LINE_START), 0) :], type=dict[str, str])
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None
    return entry if {"at", "component", "level", "message", "logger"} <= entry.keys() else None


def _rotated_path(path: Path, index: int) -> Path:
    return path.with_name(f"{path.name}.{index}")


def _inode(path: Path) -> int | None:
    """Return a file's inode number, or None if it does not exist."""
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _sanitize(text: str) -> str:
    """Return valid Unicode text without known secrets."""
    return scrub(text).encode(errors="replace").decode()


def _component_name(logger: str) -> str:
    """Return the component that a logger belongs to, for a node that is one process (`isolation: inline`)."""
    if logger.startswith("covey.plugins.builtin."):
        return logger.split(".")[3]
    first, second, third, *_ = *logger.replace(".components.management.", ".components.").split("."), "", ""
    if first != "covey":
        return "node"
    if second == "components":
        return next((name for name, packages in SERVICE_PACKAGES.items() if third in packages), third or "node")
    return {"bus": "broker", "controllers": "controllers"}.get(second, "node")
