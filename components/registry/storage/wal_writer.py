"""The write-ahead log's writer thread, with group commit.

Every write and sync of the log runs here, so a stalled disk never stalls the event loop. Operations run in submission
order. Writes that queue up during one sync share the next.

A disk error stops the writer for good. A full disk does not: the failed batch is discarded, as is every write submitted
before the event loop learns of the failure, because those records are chained to it.
"""

import asyncio
import queue
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec
from covey.bus.threads import thread_policy

from .durable_files import NoSpaceError
from .write_ahead_log import Disk

MAX_BATCH_RECORDS = 1024
"""Number of records at which a batch is closed, which bounds the latency of its first record."""


class _Write(msgspec.Struct, frozen=True):
    """Records to make durable."""

    number: int
    records: Sequence[bytes]


_Operation = _Write | Callable[[], None]


class Writer:
    """Owns an open `Disk` and runs its log operations in one thread.

    The callbacks run on the event loop. `on_disk_full(reason)` applies to every write that `on_durable(number)` has not
    reported.
    """

    def __init__(
        self,
        disk: Disk,
        on_durable: Callable[[int], None],
        on_trimmed: Callable[[], None],
        on_disk_full: Callable[[str], None],
    ) -> None:
        self.last_write_seconds = 0.0  # How long the latest batch took, without its time in the queue.
        self._disk = disk
        self._on_durable, self._on_trimmed, self._on_disk_full = on_durable, on_trimmed, on_disk_full
        self._loop = asyncio.get_running_loop()
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._buffer: list[bytes] = []
        self._last_buffered_number = 0
        self._queue: queue.SimpleQueue[_Operation] = queue.SimpleQueue()
        self._executor = ThreadPoolExecutor(1, "registry-log")
        self._executor.submit(lambda: None)  # This starts the thread, which the kernel might refuse later.
        # Queueing to a running job costs far less than starting a new one, so a job waits for more work.
        self._linger_seconds = thread_policy.get().linger_seconds
        self._clock = thread_policy.get().clock
        self._job: asyncio.Future[None] | None = None
        self._discarding = False  # The disk was full, and the event loop does not know yet.
        self._stopped = False  # The disk is closed or has failed.

    def write(self, number: int, records: Sequence[bytes]) -> None:
        """Write records. Once they are durable, `on_durable` receives this number or a higher one."""
        if not self._buffer:
            # The thread is woken just before the event loop sleeps. Any earlier, the two would take turns at the GIL.
            self._loop.call_soon(self.flush)
        self._buffer.extend(records)
        self._last_buffered_number = number
        if len(self._buffer) >= MAX_BATCH_RECORDS:
            self.flush()

    def flush(self) -> None:
        """Submit the buffered records to the thread now."""
        if self._buffer:
            self._queue.put(_Write(self._last_buffered_number, self._buffer))
            self._buffer = []
            self._start_job()

    def trim(self) -> None:
        """Delete the files that a new snapshot made obsolete."""
        self._submit(self._disk.trim, partial(self._notify, self._on_trimmed))

    def mark_distrusted(self, on_marked: Callable[[], None]) -> None:
        """Durably mark the replica as damaged, then call `on_marked`."""
        self._submit(self._disk.mark_distrusted, partial(self._notify, on_marked))

    async def wait_failed(self) -> None:
        """Wait until the disk fails, then raise `DiskFailed`."""
        await asyncio.shield(self._failed)

    async def close(self) -> None:
        """Finish the pending operations, then close the disk."""
        self._submit(self._close)
        while self._job:
            await asyncio.wait([self._job])

    def _submit(self, *operations: _Operation) -> None:
        self.flush()
        for operation in operations:
            self._queue.put(operation)
        self._start_job()

    def _start_job(self) -> None:
        if self._job is None and not self._stopped:
            self._job = self._loop.run_in_executor(self._executor, self._run)
            self._job.add_done_callback(self._on_job_done)

    def _on_job_done(self, job: asyncio.Future[None]) -> None:
        self._job = None
        if error := job.exception():
            self._failed.set_exception(error)
        if self._stopped:
            self._executor.shutdown()  # The thread is idle, so this does not wait for the disk.
        elif not self._queue.empty():  # An operation was submitted after the job stopped waiting.
            self._start_job()

    def _report_disk_full(self, reason: str) -> None:
        # This is queued after the writes to discard, and before any that the callback causes.
        self._submit(self._resume)
        self._on_disk_full(reason)

    # --- in the writer thread ---

    def _run(self) -> None:
        try:
            while not self._stopped:
                self._perform(self._queue.get(timeout=self._linger_seconds))
        except queue.Empty:
            return
        except Exception:
            self._stopped = True
            self._disk.abandon()
            raise

    def _perform(self, operation: _Operation) -> None:
        """Run an operation. A write is merged with the writes queued after it."""
        batch: list[bytes] = []
        number = 0
        while isinstance(operation, _Write):
            number = operation.number
            batch.extend(operation.records)
            if len(batch) >= MAX_BATCH_RECORDS or self._queue.empty():
                break
            operation = self._queue.get()
        if batch and not self._discarding:
            started_at = self._clock()
            try:
                self._disk.append(batch)
            except NoSpaceError as error:
                self._discarding = True
                self._notify(self._report_disk_full, str(error))
            else:
                self.last_write_seconds = self._clock() - started_at
                self._notify(self._on_durable, number)
        if not isinstance(operation, _Write):
            operation()

    def _resume(self) -> None:
        self._discarding = False

    def _close(self) -> None:
        self._stopped = True
        self._disk.close()

    def _notify(self, callback: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The loop is closed if the process is exiting.
            self._loop.call_soon_threadsafe(callback, *arguments)
