"""The *console*, the standard error that a node was started with, and the format of the lines on it.

Subprocesses, C libraries and a failing interpreter write plain text to descriptor 2. With `log.format: json`, that
descriptor is therefore a pipe to the *relay*, a process that wraps each line in JSON. Log records bypass the relay.
"""

import fcntl
import logging
import os
import signal
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import NoReturn

from covey.components.dcm.storage.node_log import MAX_TEXT_LENGTH, ScrubbingFormatter, encode_record
from covey.components.system.prctl import set_process_name
from covey.plugins import journal, log_handlers

STDERR_DESCRIPTOR = 2

descriptor = STDERR_DESCRIPTOR
"""The console's descriptor in this process."""


def is_json() -> bool:
    """Return whether the log is JSON. Only `switch_to_json` moves the console away from descriptor 2."""
    return descriptor != STDERR_DESCRIPTOR


class ConsoleLog(logging.Handler):
    """Writes to the console's descriptor. A blocked file object would hold a lock that the exit needs."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process
        layout = f"%(asctime)s %({log_handlers.SOURCE})s %(levelname)s %(name)s: %(message)s"
        self._text_formatter = ScrubbingFormatter(layout, defaults={log_handlers.SOURCE: process})
        self._is_journal = journal.is_connected(descriptor)
        # A full pipe takes a long line in pieces, and another process's line between them would make it invalid JSON.
        self._needs_lock = is_json() and stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFIFO, stat.S_IFSOCK)

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record."""
        with suppress(OSError):  # The reader has gone.
            self.write(log_handlers.encode_or_explain(self.encode, record))

    def encode(self, record: logging.LogRecord) -> bytes:
        """Return a record in the console's format."""
        if is_json():
            text = encode_record(record, self._process, with_extra=True).decode()
        else:
            text = self._text_formatter.format(record)
        if self._is_journal:
            text = journal.with_priority(text, record.levelno)
        return f"{text}\n".encode(errors="backslashreplace")

    def write(self, line: bytes) -> None:
        """Write an encoded record. Blocks, and raises OSError."""
        with _excluding_other_processes() if self._needs_lock else nullcontext():
            while line:
                line = line[os.write(descriptor, line) :]


@contextmanager
def _excluding_other_processes() -> Iterator[None]:
    """Lock the console, so that the node's other processes do not write to it during the block."""
    with suppress(OSError):  # Where a pipe cannot be locked, the line is still written.
        fcntl.lockf(descriptor, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.lockf(descriptor, fcntl.LOCK_UN)


def switch_to_json(process: str = "node") -> None:
    """Start the relay and log JSON from now on, under the name `process`.

    Call this before locking the state directory, or else the relay would inherit that lock.
    """
    global descriptor
    if is_json():
        return
    sys.stderr.flush()
    descriptor = os.dup(STDERR_DESCRIPTOR)
    log_handlers.install(ConsoleLog(process))
    read_end, write_end = os.pipe()
    starter = os.fork()
    if starter == 0:
        os.close(write_end)
        _detach_relay(read_end, process)
    with suppress(ChildProcessError):  # There is no status if the node was started with SIGCHLD ignored.
        _, status = os.waitpid(starter, 0)
        if status:
            raise OSError("cannot start the process that writes standard error as JSON")
    os.dup2(write_end, STDERR_DESCRIPTOR)
    os.close(read_end)
    os.close(write_end)


def restore_stderr() -> None:
    """Point descriptor 2 at the console again, for a program that replaces this process."""
    if is_json():
        os.dup2(descriptor, STDERR_DESCRIPTOR)


def _detach_relay(pipe: int, process: str) -> NoReturn:
    """Fork the relay and exit, so that init adopts the relay and later reaps it.

    The daemon cannot be the parent: the relay can outlast a restart, and the new daemon would not know to reap it.
    """
    code = os.EX_OSERR
    try:
        if os.fork() == 0:
            _run_relay(pipe, process)
        code = os.EX_OK
    finally:
        os._exit(code)


def _run_relay(pipe: int, process: str) -> NoReturn:
    """Write each line from a pipe to the console as JSON, until all writers have closed the pipe.

    A program that the node has started may still write after the node has exited. So the relay ignores stop signals.
    """
    try:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        os.setpgid(0, 0)
        set_process_name("covey:stderr")
        output = ConsoleLog(process)
        with os.fdopen(pipe, encoding="utf-8", errors="replace") as lines:
            while line := lines.readline(MAX_TEXT_LENGTH):
                if text := line.rstrip():
                    output.emit(logging.LogRecord("stderr", logging.WARNING, "", 0, text, None, None))
    finally:
        os._exit(0)  # Skip the atexit hooks, which were inherited from the node.
