"""Run a controller's methods with timeouts, off the caller's event loop.

A synchronous method runs on a thread. Coroutines share one event loop thread per controller, which also runs the
synchronous methods of a single-threaded controller. Python cannot kill a thread, so a call that times out is abandoned.
An abandoned `exclusive` call blocks only its own subject, while too many others block their method.
`wait_until_broken` reports busy loops, a blocked event loop and memory exhaustion, which require a process restart.
`find_hang` reports the abandoned calls that merely do not return.

Every method sees its caller's context variables, which hold the request's headers and what middleware has set.

Exceptions are passed back as values: futures cannot carry StopIteration, and SystemExit would stop the loop.
"""

import asyncio
import inspect
import itertools
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from contextlib import ExitStack, aclosing, contextmanager, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.stacks import frame_of_awaitable, lines_of_awaitable
from covey.bus.threads import thread_policy
from covey.controllers.api.base import MAX_RESOURCES
from covey.controllers.api.progress import Control, current
from covey.controllers.commands.orphans import kill_descendants_of_thread
from covey.errors import Cancelled, CoveyError, Failed, Gone, PluginError, Retry, Timeout, Unsupported
from covey.plugins import debugger, log_handlers
from covey.plugins.tracebacks import PluginRoot, format_failure, locate_exception, locate_frame

from .call_threads import CallThreads, ThreadWork, run_on_new_thread

MAX_ABANDONED_CALLS = 4
"""Maximum number of abandoned calls of one method that still hold a thread. It does not apply to exclusive calls."""

BUSY_LOOP_SECONDS = 30.0
"""The time after which an abandoned call that uses CPU counts as a busy loop."""

BUSY_LOOP_CPU_SHARE = 0.25
"""CPU share of all abandoned calls above which they count as busy."""

DELIBERATE_ERRORS = (Cancelled, Failed, Gone, Retry, Unsupported, PluginError)
"""Errors raised deliberately. Other errors get the source line appended."""

ABANDONED_CHECK_INTERVAL_SECONDS = 1.0

LOOP_CHECK_INTERVAL_SECONDS = 5.0

MAX_MISSED_LOOP_CHECKS = 4
"""Checks in a row that the controller's event loop may miss while no call that it runs is within its deadline."""


@dataclass
class Call:
    """A call in flight. `frame` returns its current frame for the timeout message."""

    method: str
    started_at: float
    finished: asyncio.Event
    frame: Callable[[], FrameType | None]
    thread: threading.Thread | None
    cpu_seconds_at_start: float = 0.0
    result: Any = None
    error: BaseException | None = None
    subject: Hashable = None
    deadline: float = 0.0  # On the clock of the caller's event loop. A background call has none.
    is_loop_blocked: Callable[[], bool] = lambda: False
    abandoned_at: float = 0.0


class Executor:
    """Runs all calls into one controller."""

    def __init__(self, name: str, root: PluginRoot) -> None:
        self._name = name
        self.root = root
        self._abandoned: dict[int, Call] = {}
        self._exclusive: dict[Hashable, Call] = {}
        self._jobs: deque[Callable[[], None] | None] = deque()  # Work for the loop's thread. None ends the thread.
        self._blocking_call: Call | None = None  # The synchronous call that occupies the loop's thread.
        self._on_loop_thread: dict[int, Call] = {}  # The calls that have begun there.
        self.single_threaded = False
        self.threads = CallThreads()
        self._needs_check = asyncio.Event()  # Set while a call is abandoned, or memory or threads ran out.
        self._exhaustion_reason = ""
        self._has_loop = asyncio.Event()
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def call(self, method: Callable[..., Any], /, *arguments: Any, deadline: float, **keywords: Any) -> Any:
        """Run a method and return its result. Generators are collected into a list.

        A CoveyError propagates and any other exception becomes a PluginError. Raises Timeout after `deadline` seconds,
        or Failed immediately if too many calls of this method are hung.
        """
        label = _method_name(method)
        hung = [call for call in self._abandoned.values() if call.method == label]
        if len(hung) >= MAX_ABANDONED_CALLS:
            raise Failed(self._describe_hung_calls(hung), "restart the controller")
        return await self._call(None, method, lambda: method(*arguments, **keywords), deadline)

    async def exclusive(
        self, subject: Hashable, method: Callable[..., Any], /, *arguments: Any, deadline: float
    ) -> Any:
        """Like `call`, but never run two calls for one subject, however long the first one hangs."""
        while (earlier := self._exclusive.get(subject)) is not None:
            if _is_overdue(earlier):
                raise self._blocked_error(f"{earlier.method}: timed out and has not returned yet", earlier)
            with thread_policy.get().waiting():
                await wait_for_event(earlier.finished, until=earlier.deadline)
        return await self._call(subject, method, lambda: method(*arguments), deadline)

    async def _call(
        self, subject: Hashable, method: Callable[..., Any], function: Callable[[], Any], deadline: float
    ) -> Any:
        label, deadline = _method_name(method), max(deadline, debugger.min_deadline())
        if (holder := self._blocking_call) is not None and _is_overdue(holder):
            raise self._blocked_error(f"{label}: the controller's only thread hangs in {holder.method}", holder)
        is_async = inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)
        start_sync = self._start_on_one_thread if self.single_threaded else self._start_in_thread
        control = Control()  # Cancelling it kills the commands that the method runs with `run_command`.
        with current.set(control):
            call, cancel = (self._start_on_loop if is_async else start_sync)(label, function)
        call.deadline = asyncio.get_running_loop().time() + deadline
        if subject is not None:
            call.subject = subject
            self._exclusive[subject] = call
        try:
            with thread_policy.get().waiting():
                async with asyncio.timeout(deadline):
                    await call.finished.wait()
        except TimeoutError:
            location = locate_frame(call.frame(), self.root)
            blocks = call.is_loop_blocked()
            self._abandon(call, control)
            cancel()
            suffix = f" ({'its event loop is blocked ' if blocks else ''}at {location})" if location else ""
            raise Timeout(f"{label}: timed out after {deadline:g} s{suffix}", "it may still complete") from None
        except asyncio.CancelledError:
            self._abandon(call, control)
            cancel()
            raise
        if call.error is None:
            return call.result
        if isinstance(call.error, asyncio.CancelledError) and is_async and self._loop is None:
            raise Cancelled(f"{label}: the controller was closed")
        if isinstance(call.error, CoveyError):
            location = "" if isinstance(call.error, DELIBERATE_ERRORS) else locate_exception(call.error, self.root)
            call.error.message += f" (at {location})" if location else ""
            raise call.error
        reason = format_failure(label, call.error, self.root)
        if isinstance(call.error, MemoryError):
            self._exhaustion_reason = f"memory limit exceeded: {reason}"
            self._needs_check.set()
        raise PluginError(reason, f"this is a bug in the controller {self._name}") from call.error

    def start_background(
        self, method: Callable[..., Any], function: Callable[[], Any]
    ) -> tuple[Call, Callable[[], None]]:
        """Start `function`, which calls `method`, without a deadline. Return the call and what cancels a coroutine."""
        if inspect.iscoroutinefunction(method):
            return self._start_on_loop(_method_name(method), function)
        return self._start_in_thread(_method_name(method), function, is_endless=True)

    def close(self) -> None:
        """Stop the controller's event loop. Abandoned threads exit with the process."""
        loop, thread = self._loop, self._thread
        if loop is None or thread is None:
            return
        self._loop = None
        self._jobs.append(None)
        call_on_loop(loop, loop.stop)
        thread.join(timeout=0.5)

    # --- starting calls -----------------------------------------------------------------------------------------

    def _start_in_thread(
        self, label: str, function: Callable[[], Any], is_endless: bool = False
    ) -> tuple[Call, Callable[[], None]]:
        caller_loop = asyncio.get_running_loop()
        context = copy_context()

        def work() -> None:
            call.thread, call.cpu_seconds_at_start = threading.current_thread(), time.thread_time()
            call.thread.name = f"{self._name}.{label}"
            try:
                with _variables_of(context):
                    call.result = _materialize(function())
            except BaseException as error:
                call.error = error

        def refuse() -> None:
            self._exhaustion_reason = f"cannot start a thread for {label} while {len(self._abandoned)} calls are hung"
            call_on_loop(caller_loop, self._needs_check.set)
            call.error = Failed(self._exhaustion_reason, "restart the controller")
            self._finish(caller_loop, call)

        call = Call(label, time.monotonic(), asyncio.Event(), lambda: _frame_of_thread(call.thread), None)
        submit = run_on_new_thread if is_endless else self.threads.submit
        submit(ThreadWork(work, lambda: self._finish(caller_loop, call), refuse))
        return call, lambda: None

    def _start_on_one_thread(self, label: str, function: Callable[[], Any]) -> tuple[Call, Callable[[], None]]:
        """Pause the event loop for the call, so that the method can run a loop of its own."""
        caller_loop = asyncio.get_running_loop()
        context = copy_context()
        loop = self._ensure_loop()
        call = Call(label, time.monotonic(), asyncio.Event(), lambda: _frame_of_thread(self._thread), self._thread)
        call.cpu_seconds_at_start = _cpu_seconds(self._thread)

        def work() -> None:
            self._blocking_call = self._on_loop_thread[id(call)] = call
            try:
                with _variables_of(context):
                    call.result = _materialize(function())
            except BaseException as error:
                call.error = error
            self._blocking_call = None
            self._finish(caller_loop, call)

        def drop() -> None:
            with suppress(ValueError):  # The job has already started.
                self._jobs.remove(work)
                self._finish(caller_loop, call)

        self._jobs.append(work)
        loop.call_soon_threadsafe(loop.stop)
        return call, drop

    def _start_on_loop(self, label: str, function: Callable[[], Any]) -> tuple[Call, Callable[[], None]]:
        caller_loop = asyncio.get_running_loop()
        loop = self._ensure_loop()
        tasks: list[asyncio.Task[None]] = []
        coroutines: list[Any] = []
        call = Call(label, time.monotonic(), asyncio.Event(), lambda: self._frame_on_loop(coroutines), self._thread)
        call.is_loop_blocked = lambda: self._is_loop_blocked(coroutines)
        call.cpu_seconds_at_start = _cpu_seconds(self._thread)

        async def work() -> None:
            self._on_loop_thread[id(call)] = call
            try:
                coroutines.append(function())
                call.result = await _materialize_async(coroutines[0])
            except BaseException as error:
                call.error = error

        def begin() -> None:
            tasks.append(loop.create_task(work()))
            # Unlike `finally` in `work`, a callback also runs if the task is cancelled before its first step.
            tasks[0].add_done_callback(lambda _: self._finish(caller_loop, call))

        loop.call_soon_threadsafe(begin)
        return call, lambda: call_on_loop(loop, lambda: [task.cancel() for task in tasks])

    def _finish(self, caller_loop: asyncio.AbstractEventLoop, call: Call) -> None:
        def mark_finished() -> None:
            self._abandoned.pop(id(call), None)
            self._exclusive.pop(call.subject, None)
            call.finished.set()

        self._on_loop_thread.pop(id(call), None)
        log_handlers.restore()
        call_on_loop(caller_loop, mark_finished)

    def _ensure_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            loop = asyncio.new_event_loop()
            self._jobs = deque()
            self._thread = threading.Thread(
                target=_run_loop_and_jobs, args=(loop, self._jobs), name=f"{self._name}.loop", daemon=True
            )
            self._thread.start()
            self._loop = loop
            self._has_loop.set()
        return self._loop

    # --- abandoned calls ----------------------------------------------------------------------------------------

    def _abandon(self, call: Call, control: Control) -> None:
        if not call.finished.is_set():
            control.cancel()
            call.abandoned_at = time.monotonic()
            self._abandoned[id(call)] = call
            self._needs_check.set()

    async def wait_for_abandoned_calls(self) -> None:
        """Wait until the calls that have timed out so far have returned."""
        for call in list(self._abandoned.values()):
            await call.finished.wait()

    async def find_hang(self, patience: float) -> str:
        """Wait until a call has not returned `patience` seconds after its timeout, and describe it.

        A busy loop does not count: where its process cannot be ended, each restart would add another one.
        """
        while True:
            await self._needs_check.wait()
            oldest = next(iter(self._abandoned.values()), None)
            if oldest is None and not self._exhaustion_reason:
                self._needs_check.clear()
            if oldest and time.monotonic() - oldest.abandoned_at >= patience and not self._find_busy_loop():
                location = locate_frame(oldest.frame(), self.root)
                suffix = f" (at {location})" if location else ""
                return f"{oldest.method} still hangs {patience:g} s after its deadline{suffix}"
            await asyncio.sleep(ABANDONED_CHECK_INTERVAL_SECONDS)

    def kill_awaited_processes(self) -> None:
        """Kill the processes that the threads of abandoned calls have started. Only that can end such a thread."""
        for call in self._abandoned.values():
            if call.thread is not None:
                kill_descendants_of_thread(Path(f"/proc/self/task/{call.thread.native_id}"))

    async def wait_until_broken(self) -> str:
        """Wait until the controller's process must be restarted, and return the reason."""
        if debugger.is_enabled():  # A stop at a breakpoint looks like a hang.
            return await asyncio.Future[str]()
        return await first_result(self._wait_for_runaway(), self._wait_for_blocked_loop())

    async def _wait_for_blocked_loop(self) -> str:
        """Wait until the thread of the controller's event loop stops responding, which fails all calls that need it."""
        await self._has_loop.wait()
        missed = 0
        responded = threading.Event()
        responded.set()
        while missed < MAX_MISSED_LOOP_CHECKS:
            if responded.is_set() and self._loop is not None:
                responded.clear()
                self._loop.call_soon_threadsafe(responded.set)
            await asyncio.sleep(LOOP_CHECK_INTERVAL_SECONDS)
            has_time_left = not all(map(_is_overdue, list(self._on_loop_thread.values())))
            missed = 0 if responded.is_set() or has_time_left else missed + 1
        location = locate_frame(_frame_of_thread(self._thread), self.root)
        seconds = MAX_MISSED_LOOP_CHECKS * LOOP_CHECK_INTERVAL_SECONDS
        return f"its event loop has been blocked for {seconds:g} s" + (f" (at {location})" if location else "")

    async def _wait_for_runaway(self) -> str:
        """Wait until the controller runs out of memory or is stuck in a busy loop."""
        while True:
            await self._needs_check.wait()
            if reason := self._exhaustion_reason or self._find_busy_loop():
                return reason
            if not self._abandoned:
                self._needs_check.clear()
            await asyncio.sleep(ABANDONED_CHECK_INTERVAL_SECONDS)

    def _find_busy_loop(self) -> str:
        """Describe the abandoned call that keeps using the CPU, or return ""."""
        cpu_by_call = {
            id: _cpu_seconds(call.thread) - call.cpu_seconds_at_start for id, call in self._abandoned.items()
        }
        oldest = min((call.started_at for call in self._abandoned.values()), default=time.monotonic())
        elapsed = time.monotonic() - oldest
        if elapsed < BUSY_LOOP_SECONDS or sum(cpu_by_call.values()) < BUSY_LOOP_CPU_SHARE * elapsed:
            return ""
        call = self._abandoned[max(cpu_by_call, key=lambda id: cpu_by_call[id])]
        location = locate_frame(call.frame(), self.root)
        suffix = f" (at {location})" if location else ""
        usage = f"{sum(cpu_by_call.values()):.0f} s of CPU in {elapsed:.0f} s"
        return f"{call.method} is stuck in a busy loop, using {usage}{suffix}"

    def _blocked_error(self, text: str, hung: Call) -> Timeout:
        location = locate_frame(hung.frame(), self.root)
        return Timeout(text + (f" (at {location})" if location else ""), "restart the controller if it does not return")

    def _describe_hung_calls(self, hung: list[Call]) -> str:
        oldest = min(hung, key=lambda call: call.started_at)
        location = locate_frame(oldest.frame(), self.root)
        return (
            f"{len(hung)} calls to the controller {self._name} are hung, the oldest is "
            f"{oldest.method} for {time.monotonic() - oldest.started_at:.0f} s"
        ) + (f" (at {location})" if location else "")

    def _frame_on_loop(self, coroutines: list[Any]) -> FrameType | None:
        """Return where a coroutine is suspended or, if the loop is blocked, what the loop's thread is running."""
        if self._is_loop_blocked(coroutines):
            return _frame_of_thread(self._thread)
        return _find_suspended_frame(coroutines[0], self.root)

    def _is_loop_blocked(self, coroutines: list[Any]) -> bool:
        """Return whether an overdue coroutine could not start yet, or is running instead of waiting."""
        if not coroutines:
            return True
        # The coroutine's own frame cannot tell: on Python 3.12, it may still name a caller while it is suspended.
        return _is_on_stack(_frame_of_thread(self._thread), frame_of_awaitable(coroutines[0]))


async def first_result(*awaitables: Awaitable[str]) -> str:
    """Return the first result, after the others have been cancelled and have cleaned up."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@contextmanager
def _variables_of(context: Context) -> Iterator[None]:
    """Set a context's variables on this thread for the duration of the block.

    A single-threaded controller may set other variables in the block, and read them in a later call. They stay set on
    the thread, whereas `Context.run` would confine them to `context`.
    """
    with ExitStack() as tokens:
        for variable, value in context.items():
            tokens.enter_context(variable.set(value))
        yield


def _method_name(method: Callable[..., Any]) -> str:
    return getattr(method, "__name__", "method")


def _is_overdue(call: Call) -> bool:
    return call.deadline <= asyncio.get_running_loop().time() + 0.001  # Timers may fire a millisecond early.


def _run_loop_and_jobs(loop: asyncio.AbstractEventLoop, jobs: deque[Callable[[], None] | None]) -> None:
    try:
        while True:
            asyncio.set_event_loop(loop)
            if jobs:
                loop.stop()  # Run one iteration, so that tasks advance between jobs.
            loop.run_forever()
            try:
                job = jobs.popleft()
            except IndexError:
                continue
            if job is None:
                break
            job()
        loop.stop()
        loop.run_forever()  # Consume the stop requests that are still queued.
        # The second cancellation interrupts a clean-up that is still waiting, such as that of a bus connection.
        for _ in range(2):
            if tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks, timeout=0.5))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: Any) -> None:
    """Schedule a call from any thread, unless the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *arguments)


def _frame_of_thread(thread: threading.Thread | None) -> FrameType | None:
    return sys._current_frames().get(thread.ident) if thread is not None and thread.ident is not None else None


def _cpu_seconds(thread: threading.Thread | None) -> float:
    """Return the CPU time of a thread, or 0 if it has ended."""
    if thread is None or thread.ident is None or not thread.is_alive():
        return 0.0
    return time.clock_gettime(time.pthread_getcpuclockid(thread.ident))


def _is_on_stack(frame: FrameType | None, target: FrameType | None) -> bool:
    while frame is not None:
        if frame is target:
            return True
        frame = frame.f_back
    return False


def _find_suspended_frame(awaitable: Any, root: PluginRoot) -> FrameType | None:
    """Follow what a coroutine awaits and return the innermost frame of the plugin's own code."""
    lines = lines_of_awaitable(awaitable)
    return next((frame for frame, number in lines if root.locate(frame.f_code.co_filename, number)), None)


def _materialize(result: Any) -> Any:
    """Evaluate an iterator or a lazy mapping while still on the controller's thread, where it may block."""
    if inspect.isawaitable(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError("a synchronous method returned an awaitable; declare it with async def")
    if isinstance(result, Iterator):
        items = list(itertools.islice(result, MAX_RESOURCES + 1))
        if len(items) > MAX_RESOURCES:
            raise _too_many_error()
        return items
    return dict(result) if isinstance(result, Mapping) else result


async def _materialize_async(result: Any) -> Any:
    if not inspect.isasyncgen(result):
        return _materialize(await result)
    items: list[Any] = []
    async with aclosing(result):
        async for item in result:
            items.append(item)
            if len(items) > MAX_RESOURCES:
                raise _too_many_error()
    return items


def _too_many_error() -> Failed:
    return Failed(
        f"yielded more than {MAX_RESOURCES} items, the limit of resources per controller",
        "report fewer, coarser resources",
    )
