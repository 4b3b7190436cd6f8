"""Run a controller's methods with timeouts, off the caller's event loop.

A synchronous method gets its own thread. Coroutines share one event loop thread per controller, which also runs the
synchronous methods of a single-threaded controller. Python cannot kill a thread, so a call that times out is abandoned.
An abandoned `exclusive` call blocks only its own subject, while too many others block their method. `lost` reports
busy loops and memory exhaustion, which require a process restart.

Exceptions are passed back as values: futures cannot carry StopIteration, and SystemExit would stop the loop.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any

from ...bus.threads import thread_policy
from ...errors import CoveyError, Failed, Gone, PluginError, Retry, Timeout, Unsupported
from ...plugins.tracebacks import PluginRoot, format_failure, place_of_exception, place_of_frame
from ..api.base import MAX_RESOURCES

MAX_LEFT_BEHIND = 4
"""Maximum number of abandoned calls of one method that still hold a thread. It does not apply to exclusive calls."""

SPIN_TIME = 30.0
"""Seconds after which an abandoned call that uses CPU counts as a busy loop."""

SPIN_SHARE = 0.25
"""CPU share of all abandoned calls above which they count as busy."""

OWN_WORDS = (Failed, Gone, Retry, Unsupported, PluginError)
"""Errors raised deliberately. Other errors get the source line appended."""

LOOK = 1.0
"""Seconds between checks of abandoned calls."""


@dataclass
class _Call:
    """A call in flight. `frame` returns its current frame for the timeout message."""

    method: str
    started: float
    finished: asyncio.Event
    frame: Callable[[], FrameType | None]
    thread: threading.Thread | None
    computed: float = 0.0  # what its thread had computed before, in seconds
    result: Any = None
    error: BaseException | None = None
    subject: Hashable = None
    until: float = 0.0  # its deadline, by the caller's event loop


class Executor:
    """Runs all calls into one controller."""

    def __init__(self, name: str, home: PluginRoot) -> None:
        self._name = name
        self.home = home
        self._left_behind: dict[int, _Call] = {}
        self._exclusive: dict[Hashable, _Call] = {}
        self._jobs: deque[Callable[[], None] | None] = deque()  # for the loop's thread; None ends it
        self._on_thread: _Call | None = None  # the synchronous call that holds the loop's thread
        self.single_threaded = False
        self._troubled = asyncio.Event()  # something is left behind, or no memory was
        self._starved = ""
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def call(self, method: Callable[..., Any], /, *arguments: Any, deadline: float, **keywords: Any) -> Any:
        """Run a method and return its result. Generators are collected into a list.

        A CoveyError propagates and any other exception becomes a PluginError. Raises Timeout after `deadline` seconds,
        or Failed immediately if too many calls of this method are hung.
        """
        label = _label(method)
        hung = [call for call in self._left_behind.values() if call.method == label]
        if len(hung) >= MAX_LEFT_BEHIND:
            raise Failed(self._stuck(hung), "restart the controller")
        return await self._call(None, method, lambda: method(*arguments, **keywords), deadline)

    async def exclusive(
        self, subject: Hashable, method: Callable[..., Any], /, *arguments: Any, deadline: float
    ) -> Any:
        """Like `call`, but never run two calls for one subject, however long the first one hangs."""
        while (earlier := self._exclusive.get(subject)) is not None:
            if _is_overdue(earlier):
                raise self._blocked(f"{earlier.method}: timed out and has not returned yet", earlier)
            with suppress(TimeoutError), thread_policy.get().waiting():
                async with asyncio.timeout_at(earlier.until):
                    await earlier.finished.wait()
        return await self._call(subject, method, lambda: method(*arguments), deadline)

    async def _call(
        self, subject: Hashable, method: Callable[..., Any], function: Callable[[], Any], deadline: float
    ) -> Any:
        label = _label(method)
        if (holder := self._on_thread) is not None and _is_overdue(holder):
            raise self._blocked(f"{label}: the controller's only thread hangs in {holder.method}", holder)
        is_async = inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)
        plain = self._start_on_one_thread if self.single_threaded else self._start_in_thread
        call, cancel = (self._start_on_loop if is_async else plain)(label, function)
        call.until = asyncio.get_running_loop().time() + deadline
        if subject is not None:
            call.subject = subject
            self._exclusive[subject] = call
        try:
            with thread_policy.get().waiting():
                async with asyncio.timeout(deadline):
                    await call.finished.wait()
        except TimeoutError:
            frame = call.frame()
            place = place_of_frame(frame, self.home)
            self._leave_behind(call)
            cancel()
            blocks = is_async and frame is not None and frame.f_back is not None  # it runs, and does not wait
            where = f" ({'its event loop is blocked ' if blocks else ''}at {place})" if place else ""
            raise Timeout(f"{label}: timed out after {deadline:g} s{where}", "it may still complete") from None
        except asyncio.CancelledError:
            self._leave_behind(call)
            cancel()
            raise
        if call.error is None:
            return call.result
        if isinstance(call.error, CoveyError):
            place = "" if isinstance(call.error, OWN_WORDS) else place_of_exception(call.error, self.home)
            call.error.message += f" (at {place})" if place else ""
            raise call.error
        why = format_failure(label, call.error, self.home)
        if isinstance(call.error, MemoryError):
            self._starved = f"memory limit exceeded: {why}"
            self._troubled.set()
        raise PluginError(why, f"this is a bug in the controller {self._name}") from call.error

    def close(self) -> None:
        """Stop the controller's event loop. Abandoned threads exit with the process."""
        loop, thread = self._loop, self._thread
        if loop is None or thread is None:
            return
        self._loop = None
        self._jobs.append(None)
        with suppress(RuntimeError):  # the thread has seen it and closed the loop
            loop.call_soon_threadsafe(loop.stop)
        thread.join(timeout=0.5)

    # --- the ways to run ----------------------------------------------------------------------------------------

    def _start_in_thread(self, label: str, function: Callable[[], Any]) -> tuple[_Call, Callable[[], None]]:
        asking = asyncio.get_running_loop()

        def work() -> None:
            try:
                call.result = _value(function())
            except BaseException as error:
                call.error = error
            self._finish(asking, call)

        thread = threading.Thread(target=work, name=f"{self._name}.{label}", daemon=True)
        call = _Call(label, time.monotonic(), asyncio.Event(), lambda: _frame_of(thread), thread)
        try:
            thread.start()
        except RuntimeError as error:
            self._starved = f"cannot start a thread for {label} while {len(self._left_behind)} calls are hung"
            self._troubled.set()
            raise Failed(self._starved, "restart the controller") from error
        return call, lambda: None

    def _start_on_one_thread(self, label: str, function: Callable[[], Any]) -> tuple[_Call, Callable[[], None]]:
        """Pause the event loop for the call, so that the method can run a loop of its own."""
        asking = asyncio.get_running_loop()
        loop = self._own_loop()
        call = _Call(label, time.monotonic(), asyncio.Event(), lambda: _frame_of(self._thread), self._thread)
        call.computed = _computed(self._thread)

        def work() -> None:
            self._on_thread = call
            try:
                call.result = _value(function())
            except BaseException as error:
                call.error = error
            self._on_thread = None
            self._finish(asking, call)

        def drop() -> None:
            with suppress(ValueError):  # it has begun
                self._jobs.remove(work)
                self._finish(asking, call)

        self._jobs.append(work)
        loop.call_soon_threadsafe(loop.stop)
        return call, drop

    def _start_on_loop(self, label: str, function: Callable[[], Any]) -> tuple[_Call, Callable[[], None]]:
        asking = asyncio.get_running_loop()
        loop = self._own_loop()
        tasks: list[asyncio.Task[None]] = []
        running: list[Any] = []
        call = _Call(label, time.monotonic(), asyncio.Event(), lambda: self._frame_on_loop(running), self._thread)
        call.computed = _computed(self._thread)

        async def work() -> None:
            try:
                running.append(function())
                call.result = await _awaited_value(running[0])
            except BaseException as error:
                call.error = error

        def begin() -> None:
            tasks.append(loop.create_task(work()))
            tasks[0].add_done_callback(lambda _: self._finish(asking, call))  # also if cancelled before its first step

        loop.call_soon_threadsafe(begin)
        return call, lambda: _cancel(loop, tasks)

    def _finish(self, asking: asyncio.AbstractEventLoop, call: _Call) -> None:
        def tell() -> None:
            self._left_behind.pop(id(call), None)
            self._exclusive.pop(call.subject, None)
            call.finished.set()

        try:
            asking.call_soon_threadsafe(tell)
        except RuntimeError:
            pass  # whoever asked has ended, loop and all

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            loop = asyncio.new_event_loop()
            self._jobs = deque()
            self._thread = threading.Thread(
                target=_run, args=(loop, self._jobs), name=f"{self._name}.loop", daemon=True
            )
            self._thread.start()
            self._loop = loop
        return self._loop

    # --- those that hang ----------------------------------------------------------------------------------------

    def _leave_behind(self, call: _Call) -> None:
        if not call.finished.is_set():
            self._left_behind[id(call)] = call
            self._troubled.set()

    async def lost(self) -> str:
        """Wait until the controller runs out of memory or is stuck in a busy loop, and return the reason."""
        while True:
            await self._troubled.wait()
            if self._starved:
                return self._starved
            left = {id: _computed(call.thread) - call.computed for id, call in self._left_behind.items()}
            oldest = min((call.started for call in self._left_behind.values()), default=time.monotonic())
            took = time.monotonic() - oldest
            if took >= SPIN_TIME and sum(left.values()) >= SPIN_SHARE * took:
                call = self._left_behind[max(left, key=lambda id: left[id])]
                place = place_of_frame(call.frame(), self.home)
                where = f" (at {place})" if place else ""
                return (
                    f"{call.method} is stuck in a busy loop, using {sum(left.values()):.0f} s of CPU in {took:.0f} "
                    f"s{where}"
                )
            if not self._left_behind:
                self._troubled.clear()
            await asyncio.sleep(LOOK)

    def _blocked(self, text: str, hung: _Call) -> Timeout:
        place = place_of_frame(hung.frame(), self.home)
        return Timeout(text + (f" (at {place})" if place else ""), "restart the controller if it does not return")

    def _stuck(self, hung: list[_Call]) -> str:
        oldest = min(hung, key=lambda call: call.started)
        place = place_of_frame(oldest.frame(), self.home)
        return (
            f"{len(hung)} calls to the controller {self._name} are hung, the oldest is "
            f"{oldest.method} for {time.monotonic() - oldest.started:.0f} s"
        ) + (f" (at {place})" if place else "")

    def _frame_on_loop(self, running: list[Any]) -> FrameType | None:
        """Where a coroutine waits; if it, or another one, blocks the loop: what the loop's thread does instead."""
        busy = _frame_of(self._thread)
        if not running or _is_inside(busy, _frame(running[0])):
            return busy
        return _suspended(running[0], self.home)


def _label(method: Callable[..., Any]) -> str:
    return getattr(method, "__name__", "method")


def _is_overdue(call: _Call) -> bool:
    return call.until <= asyncio.get_running_loop().time() + 0.001  # a loop's timers may fire a millisecond early


def _run(loop: asyncio.AbstractEventLoop, jobs: deque[Callable[[], None] | None]) -> None:
    try:
        while True:
            asyncio.set_event_loop(loop)
            if jobs:
                loop.stop()  # one turn, so that tasks advance between jobs
            loop.run_forever()
            try:
                job = jobs.popleft()
            except IndexError:
                continue
            if job is None:
                break
            job()
        loop.stop()
        loop.run_forever()  # consumes stop requests that are still queued
        tasks = asyncio.all_tasks(loop)
        for task in tasks:
            task.cancel()
        if tasks:
            loop.run_until_complete(asyncio.wait(tasks, timeout=0.5))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def _cancel(loop: asyncio.AbstractEventLoop, running: list[asyncio.Task[None]]) -> None:
    with suppress(RuntimeError):  # the loop is closed, and its tasks were cancelled then
        loop.call_soon_threadsafe(lambda: [task.cancel() for task in running])


def _frame_of(thread: threading.Thread | None) -> FrameType | None:
    return sys._current_frames().get(thread.ident) if thread is not None and thread.ident is not None else None


def _computed(thread: threading.Thread | None) -> float:
    """Seconds of a processor that a thread has had; 0 when it has ended."""
    if thread is None or thread.ident is None or not thread.is_alive():
        return 0.0
    return time.clock_gettime(time.pthread_getcpuclockid(thread.ident))


def _is_inside(frame: FrameType | None, wanted: FrameType | None) -> bool:
    while frame is not None:
        if frame is wanted:
            return True
        frame = frame.f_back
    return False


def _suspended(waiting: Any, home: PluginRoot) -> FrameType | None:
    """Follow what a coroutine awaits and return the innermost frame of the plugin's own code."""
    found = None
    while waiting is not None:
        frame = _frame(waiting)
        if frame is not None and home.place(frame.f_code.co_filename, frame.f_lineno):
            found = frame
        links = (getattr(waiting, name, None) for name in ("cr_await", "ag_await", "gi_yieldfrom"))
        waiting = next((link for link in links if link is not None), None)
    return found


def _frame(waiting: Any) -> FrameType | None:
    frames = (getattr(waiting, name, None) for name in ("cr_frame", "ag_frame", "gi_frame"))
    return next((frame for frame in frames if frame is not None), None)


def _value(result: Any) -> Any:
    """Take what is lazy while still in the author's thread, where it may block."""
    if inspect.isawaitable(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError("a synchronous method returned an awaitable; declare it with async def")
    if isinstance(result, Iterator):
        items = list(itertools.islice(result, MAX_RESOURCES + 1))
        if len(items) > MAX_RESOURCES:
            raise _too_many()
        return items
    return dict(result) if isinstance(result, Mapping) else result


async def _awaited_value(result: Any) -> Any:
    if not inspect.isasyncgen(result):
        return _value(await result)
    items: list[Any] = []
    async with aclosing(result):
        async for item in result:
            items.append(item)
            if len(items) > MAX_RESOURCES:
                raise _too_many()
    return items


def _too_many() -> Failed:
    return Failed(
        f"yielded more than {MAX_RESOURCES} items, the limit of resources per controller",
        "report fewer, coarser resources",
    )
