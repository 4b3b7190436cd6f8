"""A thread pool that keeps working when the kernel refuses new threads, as it does at a limit of tasks."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any


class PoolJob[T](Future[T]):
    """The result of a call. A job is *abandoned* once its caller has cancelled it, although its thread runs on."""

    is_abandoned = False
    started_at = 0.0

    def cancel(self) -> bool:
        """Cancel the job unless it has started."""
        self.is_abandoned = True
        return super().cancel()


class PoolWithReserve(ThreadPoolExecutor):
    """Starts one thread in advance, the *reserve*. It runs, in turn, the jobs for which no thread could be started."""

    def __init__(self, max_workers: int | None = None) -> None:
        super().__init__(max_workers)
        self.running: dict[threading.Thread, PoolJob[Any]] = {}
        self._reserve = ThreadPoolExecutor(1, "reserve")
        self._reserve.submit(lambda: None)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call, which runs at most once."""
        result: PoolJob[T] = PoolJob()
        claim = threading.Lock()

        def run() -> None:
            # A pool that has failed to start a thread may still have queued the job, so two threads can get here.
            if not claim.acquire(blocking=False):
                return
            if result.set_running_or_notify_cancel():
                result.started_at = time.monotonic()
                self.running[threading.current_thread()] = result
                try:
                    result.set_result(function(*args, **kwargs))
                except BaseException as error:
                    result.set_exception(error)
                del self.running[threading.current_thread()]

        def pass_cancellation(job: Future[None]) -> None:
            """Cancel the caller's future, `result`, if the pool has cancelled its own future for the job."""
            if job.cancelled():
                result.cancel()

        try:
            job = super().submit(run)
        except RuntimeError:
            job = self._reserve.submit(run)
        job.add_done_callback(pass_cancellation)
        return result

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads, including the reserve."""
        super().shutdown(wait, cancel_futures=cancel_futures)
        self._reserve.shutdown(wait, cancel_futures=cancel_futures)
