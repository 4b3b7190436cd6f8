"""The threads on which a controller's plain methods run.

Calls come in bursts, such as the reads of all resources, and most take less time than the start of a thread. So if
threads may be reused, a call is queued for those that exist. A slow or hung call must not hold up the others, so the
number of threads doubles at short intervals for as long as calls are queued. One more thread, the *grower*, does that.

The ends of a burst's calls are announced together, after one such interval at the latest. Their responses then share a
message, and the event loop does not compete with the threads for the interpreter after each call.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from queue import Empty, SimpleQueue
from typing import NamedTuple

LINGER_SECONDS = 2.0
"""How long a reusable thread waits for more work. That spans the pauses between the batches of a rollout."""

GROWTH_INTERVAL_SECONDS = 0.02
"""How long queued jobs wait before more threads are started. It is real time, since a test may stop a loop's clock."""


class ThreadWork(NamedTuple):
    """Work for a thread. If none can be started, `refuse` is called instead of `run` and `announce_end`."""

    run: Callable[[], None]
    announce_end: Callable[[], None]
    refuse: Callable[[], None]


class CallThreads:
    """A pool without a limit, whose threads do not keep the process from exiting."""

    def __init__(self) -> None:
        self.linger_seconds = 0.0
        """How long a worker waits for another job. With 0, each job gets a new thread."""
        self._queue: SimpleQueue[ThreadWork] = SimpleQueue()
        self._lock = threading.Lock()  # Guards the attributes below, and additions to the queue.
        self._workers = 0
        self._open_jobs = 0  # Those that are queued or running.
        self._unannounced: list[ThreadWork] = []
        self._has_grower = False
        self._growing = threading.Event()

    def submit(self, job: ThreadWork) -> None:
        """Run a job soon, however long the earlier ones take."""
        if not self.linger_seconds:
            run_on_new_thread(job)
            return
        with self._lock:
            if self._open_jobs < self._workers or self._ensure_worker():
                self._open_jobs += 1
                self._queue.put(job)
            else:
                job.refuse()

    def _ensure_worker(self) -> bool:
        """Start the first worker, or have more added until each job has one. Return False without a thread for that."""
        if not self._workers:
            return self._add_worker()
        if self._growing.is_set():
            return True
        if not self._has_grower:
            self._has_grower = _start_thread(self._grow)
        if self._has_grower:
            self._growing.set()
        return self._has_grower

    def _grow(self) -> None:
        while self._wait_for_backlog():
            time.sleep(GROWTH_INTERVAL_SECONDS)
            with self._lock:
                self._announce_ends()
                for _ in range(min(self._workers, self._open_jobs - self._workers)):
                    if not self._add_worker():
                        self._refuse_next_job()
                if self._open_jobs <= self._workers:
                    self._growing.clear()

    def _wait_for_backlog(self) -> bool:
        """Wait until a job lacks a worker. After False, the calling thread no longer counts as the grower."""
        if self._growing.wait(self.linger_seconds):
            return True
        with self._lock:
            self._has_grower = self._growing.is_set()
            return self._has_grower

    def _add_worker(self) -> bool:
        has_started = _start_thread(self._work)
        if has_started:
            self._workers += 1
        return has_started

    def _refuse_next_job(self) -> None:
        with suppress(Empty):
            self._queue.get_nowait().refuse()
            self._open_jobs -= 1

    def _work(self) -> None:
        while (job := self._take_job()) is not None:
            Context().run(job.run)  # As on a new thread, a job sees no context variable of an earlier one.
            with self._lock:
                self._open_jobs -= 1
                self._unannounced.append(job)
                # The next job may hang, so an end can wait only if the grower is about to announce it.
                if self._queue.empty() or not self._growing.is_set():
                    self._announce_ends()

    def _take_job(self) -> ThreadWork | None:
        """Wait for the next job. After None, the calling thread no longer counts as a worker."""
        while True:
            with suppress(Empty):
                return self._queue.get(timeout=self.linger_seconds)
            with self._lock:
                if self._open_jobs < self._workers:
                    self._workers -= 1
                    return None

    def _announce_ends(self) -> None:
        for job in self._unannounced:
            job.announce_end()
        self._unannounced.clear()


def run_on_new_thread(job: ThreadWork) -> None:
    """Run a job on a thread for which no other job waits."""

    def work() -> None:
        job.run()
        job.announce_end()

    if not _start_thread(work):
        job.refuse()


def _start_thread(function: Callable[[], None]) -> bool:
    """Return whether the system has provided a thread."""
    try:
        threading.Thread(target=function, daemon=True).start()
    except RuntimeError:
        return False
    return True
