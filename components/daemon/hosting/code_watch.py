"""Notices what asyncio keeps quiet about in a component or an app: a blocked event loop, and a task that has died.

asyncio logs a task's exception only when the task is garbage-collected, which a reference to it prevents. It has no
hook for a failure either, so a task factory gives the program tasks that tell whether anybody has asked for the result.
"""

import asyncio
import inspect
import logging
import threading
import traceback
from collections.abc import Callable, Collection, Coroutine, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from covey.bus.stacks import format_location, lines_of_error, lines_of_thread, package_of
from covey.plugins import debugger
from covey.plugins.tracebacks import format_error

log = logging.getLogger("covey.code_watch")  # With `__name__`, an inline node would log this as the DCM's.

CHECK_SECONDS = 1.0
"""How often the loop is checked, and how long a task's failure may go unread before it is reported."""

MAX_MISSED_CHECKS = 2
CHECKS_BETWEEN_REPORTS = 20

GIVE_UP_SECONDS = 20.0
"""How much longer the failure of a vital task may go unread. The program may be awaiting its tasks one by one."""

_DEBUGGERS = ("bdb", "pydevd", "_pydevd_bundle")

_current: ContextVar[CodeWatch | None] = ContextVar("code_watch", default=None)


class _WatchedTask(asyncio.Task[Any]):
    is_read = False

    def __await__(self) -> Generator[Any, None, Any]:
        self.is_read = True
        return super().__await__()

    def result(self) -> Any:
        self.is_read = True
        return super().result()

    def exception(self) -> BaseException | None:
        self.is_read = True
        return super().exception()


class CodeWatch:
    """Logs the source line at which code of these `modules` blocks the event loop, or at which a task of theirs dies.

    A task has died if nothing reads its exception. Each line begins with `subject`. `report` also gets the problem, on
    any thread, and must not block. covey watches components and apps in this way.
    """

    def __init__(self, subject: str, modules: Collection[str], report: Callable[[str], object] | None = None) -> None:
        self._subject = subject
        self._packages = {module.partition(".")[0] for module in modules}
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._vital: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._failure: asyncio.Future[None] = self._loop.create_future()

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """Watch the tasks that the block and its handlers start. Its own tasks, and theirs in turn, are *vital*."""
        if self._loop.get_task_factory() is None:
            self._loop.set_task_factory(_create_task)
        task = asyncio.current_task()
        assert task is not None
        self._vital.add(task)
        with _current.set(self):
            yield

    async def run(self, on_blocked: Callable[[float], object] | None = None) -> None:
        """Watch until cancelled. Raises the exception of a vital task that has died, because only a restart helps.

        While any code but a debugger blocks the loop, another thread calls `on_blocked` each second with the duration.
        """
        stopped = threading.Event()
        if not debugger.is_enabled():  # A stop at a breakpoint looks like a hang.
            arguments = (threading.get_ident(), stopped, on_blocked)
            threading.Thread(target=self._watch_loop, args=arguments, name="covey-watch", daemon=True).start()
        try:
            await self._failure
        finally:
            stopped.set()

    def _watch_loop(self, thread: int, stopped: threading.Event, on_blocked: Callable[[float], object] | None) -> None:
        responded = threading.Event()
        responded.set()
        missed = 0
        while not (stopped.wait(CHECK_SECONDS) or self._loop.is_closed()):
            if responded.is_set():
                missed = 0
                responded.clear()
                self._loop.call_soon_threadsafe(responded.set)
                continue
            missed += 1
            if missed % CHECKS_BETWEEN_REPORTS == MAX_MISSED_CHECKS:
                self._report_stall(thread, missed * CHECK_SECONDS)
            if on_blocked and not any(package_of(frame) in _DEBUGGERS for frame, _ in lines_of_thread(thread)):
                on_blocked(missed * CHECK_SECONDS)

    def _report_stall(self, thread: int, seconds: float) -> None:
        lines = lines_of_thread(thread)
        # Without a line of the program, the host is overloaded, or other code shares the loop.
        if any(package_of(frame) in self._packages for frame, _ in lines):
            self._announce(f"its event loop was blocked for over {seconds:g} s{format_location(lines)}")

    def _watch_task(self, task: _WatchedTask) -> None:
        if asyncio.current_task(self._loop) in self._vital:
            self._vital.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: _WatchedTask) -> None:
        if not (task.cancelled() or task.is_read) and (error := asyncio.Task.exception(task)):
            self._loop.call_later(CHECK_SECONDS, self._report_death, task, error)

    def _report_death(self, task: _WatchedTask, error: BaseException) -> None:
        if task.is_read:
            return
        self._announce(f"a task has died: {format_error(error)}{format_location(lines_of_error(error))}", error)
        if task in self._vital:
            self._loop.call_later(GIVE_UP_SECONDS, self._give_up, task, error)

    def _give_up(self, task: _WatchedTask, error: BaseException) -> None:
        if not (task.is_read or self._failure.done()):
            self._failure.set_exception(error)

    def _announce(self, problem: str, error: BaseException | None = None) -> None:
        log.error("%s: %s", self._subject, problem, exc_info=error)
        if self._report and not self._failure.done():
            self._report(problem)


def _create_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
) -> asyncio.Task[Any]:
    """Create a task, and watch it if a watched program starts it. A library's tasks may fail as a matter of course."""
    watch = _current.get()
    if watch is None or _find_creator() not in watch._packages:
        return asyncio.Task(coroutine, loop=loop, **options)
    task = _WatchedTask(coroutine, loop=loop, **options)
    watch._watch_task(task)
    return task


def _find_creator() -> str:
    """Return the package that has asked asyncio for a task."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_globals is not globals())
    return next((package for package in map(package_of, frames) if package != "asyncio"), "")
