"""Logging that cannot block, because a journal or a disk that hangs must not delay heartbeats and renewals.

The caller encodes a record, since that reads its context variables and its arguments. A thread writes the bytes.
"""

import logging
import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from covey.plugins.log_handlers import encode_or_explain

MAX_QUEUED_BYTES = 4 * 1024 * 1024
"""Further lines are dropped and counted until the destination accepts some."""

DRAIN_TIMEOUT_SECONDS = 1.0


class QueuedLog(logging.Handler):
    """A handler for one destination. Its thread lasts as long as the process, since a plugin may close any handler.

    The caller waits up to `wait_seconds` for its line to be written, unless the destination is behind already.
    """

    def __init__(
        self, encode: Callable[[logging.LogRecord], bytes], write: Callable[[bytes], None], wait_seconds: float = 0.0
    ) -> None:
        super().__init__()
        self._wait_seconds = wait_seconds
        self._encode = encode
        self._write = write
        self._pid = os.getpid()
        self._changed = threading.Condition()  # Guards the attributes below.
        self._lines: deque[bytes] = deque()  # The first one stays here while it is being written.
        self._queued_bytes = 0
        self._dropped = 0
        threading.Thread(target=self._write_lines, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line, or drop it if the queue is full."""
        line = encode_or_explain(self._encode, record)
        if self._is_forked():
            self._try_write(line)
            return
        with self._changed:
            is_behind = bool(self._lines)
            if self._queued_bytes < MAX_QUEUED_BYTES:
                self._enqueue(line)
            else:
                self._dropped += 1
        if self._wait_seconds and not is_behind:
            self.drain(self._wait_seconds)

    def drain(self, timeout: float = DRAIN_TIMEOUT_SECONDS) -> None:
        """Wait until the queued lines are written, for at most `timeout` seconds."""
        if not self._is_forked():
            with self._changed:
                self._changed.wait_for(lambda: not self._lines, timeout)

    def _is_forked(self) -> bool:
        """Return whether this is a process that a plugin has forked, which lacks the writer thread."""
        return os.getpid() != self._pid

    def _enqueue(self, line: bytes) -> None:
        self._lines.append(line)
        self._queued_bytes += len(line)
        self._changed.notify_all()

    def _write_lines(self) -> None:
        """Write the queued lines for ever. Once the queue is under half full, log how many lines were dropped."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                line = self._lines[0]
            self._try_write(line)
            with self._changed:
                self._queued_bytes -= len(self._lines.popleft())
                if self._dropped and self._queued_bytes < MAX_QUEUED_BYTES // 2:
                    self._enqueue(self._encode_warning(f"dropped {self._dropped} lines, because the log was too slow"))
                    self._dropped = 0
                self._changed.notify_all()

    def _try_write(self, line: bytes) -> None:
        with suppress(OSError):  # The disk is full, or the reader has gone.
            self._write(line)

    def _encode_warning(self, message: str) -> bytes:
        return self._encode(logging.LogRecord(__name__, logging.WARNING, __file__, 0, message, None, None))
