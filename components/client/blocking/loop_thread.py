"""The background thread of a blocking connection, and the blocking form of an async iterator.

The calling thread only waits for locks and futures, so Ctrl-C interrupts it. The thread is a daemon, so it does not
keep the program from exiting. It does not exist in a forked child or late in the interpreter's shutdown, where waiting
for it would never end.

A signal handler may raise in the calling thread at any moment, even after the loop has done what that thread waits for.
So only the loop knows whether a context was entered, and records it in an `AsyncExitStack`.
"""

import asyncio
import copy
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any, Protocol, Self

from covey.bus.rpc.client import inherited_error
from covey.bus.rpc.services.execution import thread_execution, with_thread_deadline
from covey.bus.transport.free_descriptors import require_descriptors
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import ConnectionLost, Timeout, UsageError, not_run

from .jobs import CallJob, LoopJob, TaskJob, resolve

log = logging.getLogger(__name__)

CLOSED_MESSAGE = "this connection is closed"

LOOP_TURN_SECONDS = 0.1
"""The most that a busy event loop may add to the timeout of `SyncIterator.get`."""

LOOP_DESCRIPTORS = 3
"""What an event loop opens: a poller and a pair of sockets."""


def _cancel_task_of(coroutine: Coroutine[Any, Any, Any]) -> None:
    for task in asyncio.all_tasks():
        if task.get_coro() is coroutine:
            task.cancel()


def threads_are_greenlets() -> bool:
    """Return whether gevent has patched this process."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def _new_loop() -> asyncio.AbstractEventLoop:
    require_descriptors(LOOP_DESCRIPTORS)
    if threads_are_greenlets():
        from .gevent_loop import GeventLoop

        return GeventLoop()
    return asyncio.new_event_loop()


class LoopThread:
    """An event loop that runs functions and coroutine functions for other threads."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop or _new_loop()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._pid = os.getpid()
        self._running: set[LoopJob] = set()
        self._callbacks: set[object] = set()  # A token for each unfinished callback of `call_soon`.
        self._cleanups: set[asyncio.Task[None]] = set()
        self._start()

    def _start(self) -> None:
        self._thread = threading.Thread(target=self._main, name="covey-bus", daemon=True)
        self._thread.start()

    def _main(self) -> None:
        with closing(asyncio.Runner(loop_factory=lambda: self._loop)) as runner:
            while not self._stopped.done():
                try:
                    runner.get_loop().run_until_complete(self._stopped)
                except (SystemExit, KeyboardInterrupt) as error:  # The task that raised it has failed with it.
                    log.warning("%r cannot end the program from the connection's thread", error)
            self._cancel_jobs()  # The runner cancels only tasks.

    def _cancel_jobs(self) -> None:
        for job in self._running:
            job.cancel()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that has the thread."""
        return self._pid != os.getpid()

    @property
    def is_closed(self) -> bool:
        """Whether the loop has been told to stop."""
        return self._closed.is_set()

    @property
    def is_current(self) -> bool:
        """Whether the calling thread is the loop's."""
        return threading.get_ident() == self._thread.ident

    @property
    def has_callbacks(self) -> bool:
        """Whether a callback that was passed to `call_soon` has not finished yet."""
        return bool(self._callbacks)

    def check_process(self) -> None:
        """Raise ConnectionLost if the thread cannot run in this process."""
        if self.is_inherited:
            raise not_run(inherited_error())
        if sys.is_finalizing():
            raise not_run(ConnectionLost("the interpreter is shutting down"))

    def check_usable(self) -> None:
        """Raise ConnectionLost or UsageError if the loop would never run a function for the calling thread."""
        self.check_process()
        if self.is_closed:
            raise not_run(ConnectionLost(CLOSED_MESSAGE))
        if self.is_current:
            hint = "make the handler a plain function, or give the middleware or callback another connection"
            message = "a callback, middleware or an async handler cannot use the blocking connection"
            raise not_run(UsageError(message, hint))

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a callback, unless the loop has ended or is the parent's."""
        if self.is_inherited:
            return
        token = object()
        try:
            self._callbacks.add(token)
            self._loop.call_soon_threadsafe(self._run_callback, callback, token)
        except BaseException as error:
            self._callbacks.discard(token)
            if not (isinstance(error, RuntimeError) and self._loop.is_closed()):  # A signal handler has raised.
                raise

    def _run_callback(self, callback: Callable[[], object], token: object) -> None:
        try:
            callback()
        finally:
            self._callbacks.discard(token)

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        """Start a function on the loop; raises ConnectionLost."""
        self.check_process()  # A forked child may have inherited the lock while it was held.
        with self._lock:
            self.check_usable()
            coroutine = resolve(function)
            try:
                return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
            except BaseException:  # A signal handler has raised, so the caller gets no future that it could cancel.
                self._loop.call_soon_threadsafe(_cancel_task_of, coroutine)
                raise

    def run(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Run a function on the loop and return its result."""
        function = with_thread_deadline(partial(function, *arguments, **keywords))
        return self._run_job(TaskJob(function, self._running))

    def clean_up(self, function: Callable[[], Any]) -> None:
        """Run a function that ends something, unless the connection has ended.

        The garbage collector can run a `__del__` or a generator's `finally` on the loop's own thread. That thread
        cannot wait for itself, so there the function is only started.
        """
        if self.is_current:
            self._start_cleanup(function)
            return
        with suppress(ConnectionLost):
            self.run(function)

    def run_call[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like `run`, but faster, for a call that has neither middleware nor `wait_for_ready`."""
        is_in_handler = thread_execution.get() is not None
        result: T = self.run(call) if is_in_handler else self._run_job(CallJob(call, self._running))
        return result

    def schedule(self, callback: Callable[[], object]) -> None:
        """Schedule a callback that is certain to run; raises ConnectionLost."""
        self.check_process()  # A forked child may have inherited the lock while it was held.
        with self._lock:
            self.check_usable()
            self._loop.call_soon_threadsafe(callback)

    def _run_job(self, job: LoopJob) -> Any:
        try:
            self.schedule(job.start)
            return job.wait()
        except asyncio.CancelledError:
            raise ConnectionLost(CLOSED_MESSAGE) from None
        except BaseException:
            if not job.is_finished:  # A signal handler has raised, as for Ctrl-C.
                self.call_soon(job.cancel)
            raise

    def wait(self, signal: threading.Lock, seconds: float) -> None:
        """Wait at most `seconds` to acquire a lock. In a blocking handler, raise Timeout once its caller gives up."""
        if execution := thread_execution.get():
            seconds = min(seconds, execution.next_wait_seconds(self._loop.time()))
        signal.acquire(timeout=min(seconds, threading.TIMEOUT_MAX))

    def wait_for_turn(self) -> None:
        """Wait until the tasks that were started so far have taken their first step. The loop works in order."""
        signal = threading.Lock()
        signal.acquire()
        self.schedule(partial(self._loop.call_soon, signal.release))
        signal.acquire(timeout=LOOP_TURN_SECONDS)

    @contextmanager
    def entered[T](self, context: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Enter and leave an async context on the loop."""
        stack = AsyncExitStack()
        try:
            yield self.run(stack.enter_async_context, context)
        finally:
            self.clean_up(stack.aclose)

    def close(self) -> None:
        """Cancel everything on the loop and wait for the thread to end."""
        if self.is_inherited or sys.is_finalizing():
            return
        self.stop()
        self.join()

    def stop(self) -> None:
        """Make the thread end, without waiting for it."""
        with self._lock:
            if not self._closed.is_set():
                self._closed.set()
                self._loop.call_soon_threadsafe(self._stopped.set_result, None)

    def join(self, timeout: float | None = None) -> None:
        """Wait for the thread to end."""
        self._thread.join(timeout)

    def make_handle(self, on_dropped: Callable[[], Any]) -> Self:
        """Return another object for this loop. Once that is garbage-collected, `on_dropped` runs on the loop.

        The thread refers to the original, which is therefore never collected.
        """
        handle = copy.copy(self)
        weakref.finalize(handle, self._start_cleanup, on_dropped).atexit = False
        return handle

    def _start_cleanup(self, function: Callable[[], Any]) -> None:
        """Start a function on the loop. This can run on any thread at any point, so it takes no lock."""

        def start() -> None:
            task = self._loop.create_task(resolve(function))
            self._cleanups.add(task)
            task.add_done_callback(self._cleanups.discard)

        if not self.is_closed:
            self.call_soon(start)


class SharedLoop(LoopThread):
    """A loop that one of the program's own threads runs, and that outlasts the connection."""

    def _start(self) -> None:
        self._stopped.add_done_callback(lambda _: self._cancel_jobs())

    @property
    def is_current(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False

    def join(self, timeout: float | None = None) -> None:
        """Return at once, since the thread does not end."""


class ClosableIterator[T](Protocol):
    """An async iterator that can be ended early."""

    async def __anext__(self) -> T: ...

    async def aclose(self) -> None:
        """End the iteration."""


class _Fetcher[T]:
    """Moves an async iterator's events, or the error that ends it, to `arrived`. Its methods run on the loop.

    An event stays there until the reading thread returns it, so that thread may be interrupted anywhere. `signal` is a
    plain lock that each fetch releases, because an interrupt can leave the condition of a Future in a broken state.
    """

    def __init__(self, events: ClosableIterator[T], take_following: Callable[[], list[T]]) -> None:
        self.arrived: deque[T | BaseException] = deque()
        self.signal = threading.Lock()
        self._events = events
        self._take_following = take_following
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Fetch the next event, unless it has arrived or is being fetched."""
        is_fetching = self._task is not None and not self._task.done()
        if not (self.arrived or is_fetching):
            self._task = asyncio.create_task(self._fetch())
            self._task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        """End the current fetch."""
        if self._task is not None:
            self._task.cancel()

    async def _fetch(self) -> None:
        try:
            self.arrived.extend([await anext(self._events), *self._take_following()])
        except Exception as error:
            self.arrived.append(error)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._task = None  # Its traceback refers to this object, which would delay the collection of both.
            self.arrived.append(StopAsyncIteration())
        if self.signal.locked():
            self.signal.release()


class SyncIterator[T]:
    """A blocking iterator for use by one thread, such as a watch. As a context manager, it closes on exit.

    A timeout or an interrupt, as by Ctrl-C, loses no event, because the wait continues in the background. It ends when
    the iterator is closed or garbage-collected.
    """

    def __init__(
        self, loop: LoopThread, events: ClosableIterator[T], take_following: Callable[[], list[T]] | None = None
    ) -> None:
        self._loop = loop
        self._events = events
        self._fetcher = _Fetcher(events, take_following or list)

    def __del__(self) -> None:
        self._loop.call_soon(self._fetcher.cancel)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration, also for a thread that is waiting."""
        self._loop.clean_up(self._events.aclose)
        self._discard_fetched()

    def _discard_fetched(self) -> None:
        self._loop.call_soon(self._fetcher.cancel)
        self._fetcher = _Fetcher(self._events, list)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.get()

    def get(self, timeout: DurationLike | None = None) -> T:
        """Return the next event; raises Timeout after `timeout` seconds, and StopIteration at the end.

        In a handler, it also raises Timeout when that handler's caller gives up.
        """
        self._loop.check_process()
        fetcher = self._fetcher
        if self._loop.is_closed:
            raise StopIteration
        if not fetcher.arrived:
            self._wait(fetcher, math.inf if timeout is None else to_seconds(timeout))
        event = fetcher.arrived[0]
        if isinstance(event, BaseException):
            fetcher.arrived.popleft()
            raise StopIteration if isinstance(event, StopAsyncIteration) else event
        # A signal handler can raise at the end of any call, so no call may come between the removal and the return.
        del fetcher.arrived[0]
        return event

    def _wait(self, fetcher: _Fetcher[T], timeout: float) -> None:
        """Wait until something has arrived. However short the timeout, let the loop fetch an event that it has."""
        deadline = time.monotonic() + timeout
        try:
            self._loop.schedule(fetcher.start)
            while not fetcher.arrived and (seconds_left := deadline - time.monotonic()) > 0:
                self._loop.wait(fetcher.signal, seconds_left)
            if not fetcher.arrived:
                self._loop.wait_for_turn()
        except ConnectionLost:
            raise StopIteration from None
        if not fetcher.arrived:
            raise Timeout(f"no event within {timeout:g} s")
