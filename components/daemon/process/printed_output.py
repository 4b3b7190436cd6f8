"""Send what plugins print to the node log, where it is attributed, scrubbed and rotated like any other line.

Only `sys.stdout` and `sys.stderr` are replaced. Subprocesses and C libraries still write to the daemon's own streams.
"""

import io
import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

from covey.config.secrets.known_secrets import scrub
from covey.plugins import log_handlers

MAX_LINE_BYTES = 1024 * 1024
"""Bytes of an unfinished line after which it is logged anyway."""

_emitting = threading.local()


class _LogStream(io.RawIOBase):
    """Logs each complete line. Threads have separate buffers, because `print` writes a line in several pieces."""

    def __init__(self, name: str, level: int, original: TextIO) -> None:
        self.name = f"<{name}>"
        self._log = logging.getLogger(name)
        self._level = level
        self._original = original
        self._unfinished: dict[int, bytes] = {}

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Return the original descriptor, for `subprocess.run(..., stdout=sys.stdout)`."""
        return self._original.fileno()

    def write(self, data: Any, /) -> int:
        # A log handler that writes to this stream would loop forever.
        if getattr(_emitting, "active", False):
            self._original.write(scrub(bytes(data).decode(errors="replace")))
            return len(data)
        thread = threading.get_ident()
        lines, _, rest = (self._unfinished.pop(thread, b"") + bytes(data)).rpartition(b"\n")
        self._emit(lines)
        if len(rest) > MAX_LINE_BYTES:
            self._emit(rest)
        elif rest:
            self._unfinished[thread] = rest
        return len(data)

    def flush(self) -> None:
        self._emit(self._unfinished.pop(threading.get_ident(), b""))

    def flush_all(self) -> None:
        """Log the unfinished lines of all threads."""
        while self._unfinished:
            self._emit(self._unfinished.popitem()[1])

    def _emit(self, data: bytes) -> None:
        """Log each line of `data` that is not blank."""
        if not data:
            return
        # The plugin that printed this may have reconfigured logging, which removes the node's handlers or disables this
        # logger. The lines would then be missing from the node's log.
        log_handlers.restore()
        _emitting.active = True
        try:
            for line in scrub(data.decode(errors="replace")).splitlines():
                if line.strip():
                    self._log.log(self._level, "%s", line)
        finally:
            _emitting.active = False


@contextmanager
def redirect_to_log() -> Iterator[None]:
    """Log standard output as `info` and standard error as `warning`. Set up logging first."""
    streams = _LogStream("stdout", logging.INFO, sys.stdout), _LogStream("stderr", logging.WARNING, sys.stderr)
    output, errors = (io.TextIOWrapper(stream, "utf-8", "backslashreplace", write_through=True) for stream in streams)
    try:
        with redirect_stdout(output), redirect_stderr(errors):
            yield
    finally:
        for stream in streams:
            stream.flush_all()
