"""Supervises a controller's background tasks: reports their failures and restarts them with back-off."""

import asyncio
import inspect
import logging
from collections.abc import Callable, Iterable
from contextvars import copy_context
from functools import wraps
from typing import Any, NamedTuple

from covey.bus.annotations import read_parameters
from covey.bus.backoff import backoff
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.threads import thread_policy
from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.progress import Control, current
from covey.controllers.api.reporter import Reporter, Reports, TaskRun
from covey.errors import CoveyError
from covey.plugins.log_handlers import TRACEBACK
from covey.plugins.tracebacks import format_failure, format_traceback_tail, locate_exception

from .executor import Call, Executor, call_on_loop

log = logging.getLogger(__name__)

RESTART_BACKOFF_SECONDS = (0.5, 30.0)
"""The first and the longest delay before a task is restarted."""

STABLE_SECONDS = 5.0
"""How long a restarted task must run before it counts as recovered."""

STOP_TIMEOUT_SECONDS = 1.0
"""How long the tear-down hooks wait for cancelled tasks. They may have to close what a task is blocked on."""


class TaskFailure(NamedTuple):
    """Why a task is down, and the end of its traceback."""

    reason: str
    detail: str = ""


class Tasks:
    """The background tasks of one controller instance. `failures` has those that are down, by name."""

    def __init__(self, name: str, executor: Executor, reports: Reports) -> None:
        self.failures: dict[str, TaskFailure] = {}
        self._name = name
        self._executor = executor
        self._reports = reports
        self._supervisors: list[asyncio.Task[None]] = []
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()

    @property
    def is_started(self) -> bool:
        """Whether any tasks were started and not stopped."""
        return bool(self._supervisors)

    def start(self, methods: Iterable[Callable[..., Any]]) -> None:
        """Run each method until `stop`, outside the context of the request that happens to start it."""
        for method in methods:
            self._supervisors.append(asyncio.create_task(self._supervise(method), context=self._context.copy()))

    async def stop(self) -> None:
        """Cancel the tasks, and wait briefly for them to end."""
        supervisors, self._supervisors = self._supervisors, []
        for supervisor in supervisors:
            supervisor.cancel()
        await asyncio.gather(*supervisors, return_exceptions=True)

    def watch_spawned(self, hook: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap an async set-up hook, so that the failure of an asyncio task that it leaves running is reported."""

        def on_done(task: asyncio.Task[Any]) -> None:
            error = None if task.cancelled() else task.exception()
            # A library's own tasks may fail as a matter of course.
            if error is not None and locate_exception(error, self._executor.root):
                label = f"a task that {hook.__name__} started is not restarted (use @covey.task)"
                call_on_loop(self._loop, self._record_failure, hook.__name__, self._describe(label, error))

        @wraps(hook)
        async def wrapper(*arguments: Any) -> None:
            before = asyncio.all_tasks()
            await hook(*arguments)
            for task in asyncio.all_tasks() - before:
                task.add_done_callback(on_done)

        return wrapper if inspect.iscoroutinefunction(hook) else hook

    async def _supervise(self, method: Callable[..., Any]) -> None:
        name, failures = method.__name__, 0
        while True:
            run = TaskRun()
            call, cancel = self._launch(method, run)
            try:
                if not await _has_finished(call, STABLE_SECONDS):
                    failures = 0
                    if self.failures.pop(name, None):
                        log.info("controller %s: task %s has recovered", self._name, name)
                        self._reports.announce_task_change()
                    await call.finished.wait()
            except asyncio.CancelledError:
                cancel()
                with thread_policy.get().waiting():
                    await _has_finished(call, STOP_TIMEOUT_SECONDS)
                raise
            failure = self._describe(f"task {name}", call.error)
            run.failure = failure.reason
            self._record_failure(name, failure)
            await asyncio.sleep(backoff(*RESTART_BACKOFF_SECONDS, failures))
            failures += 1

    def _launch(self, method: Callable[..., Any], run: TaskRun) -> tuple[Call, Callable[[], None]]:
        """Start one run of a task, and return it with the function that cancels it."""
        arguments = [Reporter(self._reports, run)] if takes_reporter(method) else []
        control = Control()
        context = copy_context()
        context.run(current.set, control)  # This makes `covey.cancelled` work in a plain task.
        call, cancel_coroutine = self._executor.start_background(method, lambda: context.run(method, *arguments))

        def cancel() -> None:
            control.cancel()
            cancel_coroutine()

        return call, cancel

    def _describe(self, label: str, error: BaseException | None) -> TaskFailure:
        if error is None:
            return TaskFailure(f"{label}: it returned, but must run until it is cancelled")
        root = self._executor.root
        reason = f"{label}: {error.message}" if isinstance(error, CoveyError) else format_failure(label, error, root)
        return TaskFailure(scrub(reason), format_traceback_tail(error, root))

    def _record_failure(self, name: str, failure: TaskFailure) -> None:
        if self.failures.get(name) != failure:
            log.error("controller %s: %s", self._name, failure.reason, extra={TRACEBACK: failure.detail})
        self.failures[name] = failure
        self._reports.announce_task_change()


def takes_reporter(method: Callable[..., Any]) -> bool:
    """Whether a set-up hook or a task has a parameter, which receives a `Reporter`."""
    return bool(read_parameters(method))


async def _has_finished(call: Call, wait: float) -> bool:
    await wait_for_event(call.finished, wait)
    return call.finished.is_set()
