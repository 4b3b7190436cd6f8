"""The guard's log, and its records of what it has started. A thread writes them, since the disk may hang."""

import logging
import queue
import threading
from collections.abc import Callable
from functools import partial
from logging.handlers import RotatingFileHandler
from pathlib import Path
from urllib.parse import quote

import covey
import msgspec
from covey.components.management.failover.model.messages import Plan
from covey.components.records.failover import ResourceRef
from covey.components.records.guard_files import START_SUFFIX, StartSummary, read_start_records

log = logging.getLogger("covey.failover.guard")

LOG_BYTES = 1024 * 1024

MAX_QUEUED_LOG_LINES = 10_000
"""Further lines are dropped until the disk responds."""

FLUSH_TIMEOUT_SECONDS = 2.0


class StartRecord(StartSummary, frozen=True):
    """The plan with which a service is active, and the resources that a guard started itself.

    `had_processes` means that the start left processes running that the guard can find.
    """

    plan: Plan
    started: frozenset[ResourceRef]
    had_processes: bool
    version: int = 1


class _QueuedLog(logging.Handler):
    def __init__(self, jobs: queue.SimpleQueue[Callable[[], object]], path: Path) -> None:
        super().__init__()
        self._jobs = jobs
        self._file = RotatingFileHandler(path, maxBytes=LOG_BYTES, backupCount=1, delay=True)

    def emit(self, record: logging.LogRecord) -> None:
        if self._jobs.qsize() < MAX_QUEUED_LOG_LINES:
            self._jobs.put(partial(self._file.emit, logging.makeLogRecord({"msg": self.format(record)})))


class GuardFiles:
    """The files in the guard's `directory`. Only the constructor waits for the disk."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._jobs: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self.log = _QueuedLog(self._jobs, directory / "guard.log")
        self._boot_id = covey.read_host_boot_id()
        self._records = read_start_records(directory, StartRecord)
        self._closed = threading.Event()
        threading.Thread(target=self._write, name="files", daemon=True).start()

    def load_record(self, service: str) -> StartRecord | None:
        """Return what a previous guard has left active since the host booted."""
        record = self._records.get(self._path(service))
        return record if record is not None and record.boot_id == self._boot_id else None

    def save_record(self, service: str, plan: Plan, started: frozenset[ResourceRef], had_processes: bool) -> None:
        """Remember that a service is active."""
        path = self._path(service)
        record = StartRecord(self._boot_id, plan, started, had_processes)
        if self._records.get(path) != record:
            self._records[path] = record
            self._jobs.put(partial(covey.write_atomic, path, msgspec.json.encode(record), mode=0o600, sync=False))

    def delete_record(self, service: str) -> None:
        """Remember that a service is stopped."""
        if self._records.pop(self._path(service), None) is not None:
            self._jobs.put(partial(self._path(service).unlink, missing_ok=True))

    def close(self) -> None:
        """Wait briefly for what has yet to be written, and end the thread."""
        self._jobs.put(self._closed.set)
        self._closed.wait(FLUSH_TIMEOUT_SECONDS)

    def _path(self, service: str) -> Path:
        return self.directory / f"{quote(service, safe='')}{START_SUFFIX}"

    def _write(self) -> None:
        while not self._closed.is_set():
            try:
                self._jobs.get()()
            except OSError as error:
                log.warning("cannot record what has been started: %s", error)
