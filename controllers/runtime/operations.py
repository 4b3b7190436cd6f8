"""The actions and changes that are running in one controller: exclusion, progress, cancellation and draining.

An operation holds its resource until its code really returns, even after the caller has been told of a timeout.
"""

import asyncio
import inspect
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any

from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.threads import thread_policy
from covey.controllers.api.base import Resource
from covey.controllers.api.progress import Control, current
from covey.controllers.schema.classes import resource_path
from covey.controllers.schema.queries import Progress
from covey.errors import Cancelled, CoveyError, Retry

from .executor import Executor, call_on_loop
from .interface import RunningOperation

log = logging.getLogger(__name__)

CLEAN_UP_TIMEOUT_SECONDS = 3.0
"""The time for cancelled actions to finish when their controller stops. The process is killed after 5 s."""

RELEASE_TIMEOUT_SECONDS = 0.5
"""How long an operation waits for a timed-out one to release the resource."""

MIN_PROGRESS_INTERVAL_SECONDS = 0.1
"""The minimum time between progress messages of one action on the bus."""

MAX_PROGRESS_REPORTS = 100
"""The most progress reports in one message. Older ones are dropped."""

CHANGE_METHODS = ("define", "set", "undefine", "restore")

REPEATABLE_METHODS = ("define", "set", "save")
"""The operations that a restart may cut short once they have timed out. Any other may be deleting or restoring data."""

SendProgress = Callable[[str, list[Progress]], Awaitable[None]]
"""Delivers a run's new reports."""


class _Operation:
    """One call into the controller. `abandoned` means that nobody waits for its result any more."""

    def __init__(self, name: str, run: str, resource: Resource) -> None:
        self.name = name
        self.run = run
        self.resource = resource
        self.control = Control(self._report)
        self.reason = "was cancelled"
        self.abandoned = False
        self.finished = asyncio.Event()
        self.reported = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.handler = asyncio.current_task()
        self.started_at = self._loop.time()
        self._lock = threading.Lock()  # Guards the next three attributes, which the controller's threads use.
        self._is_running = False
        self._task: asyncio.Task[Any] | None = None
        self._reports: deque[Progress] = deque(maxlen=MAX_PROGRESS_REPORTS)

    def wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return the method to hand to the executor."""

        @wraps(method)
        def sync_wrapper(*arguments: Any, **keywords: Any) -> Any:
            with self._running(None):
                return method(*arguments, **keywords)

        @wraps(method)
        async def async_wrapper(*arguments: Any, **keywords: Any) -> Any:
            with self._running(asyncio.current_task()):
                return await method(*arguments, **keywords)

        return async_wrapper if inspect.iscoroutinefunction(method) else sync_wrapper

    def cancel(self, reason: str) -> None:
        """Ask the code to stop. A repeated request does not interrupt its clean-up."""
        with self._lock:
            if not self.control.is_cancelled:
                self.reason = reason
                self.control.cancel()
                if self._task is not None:
                    call_on_loop(self._task.get_loop(), self._task.cancel)

    def abandon(self) -> None:
        """Note that the executor's call has ended. The executor cancels a coroutine itself."""
        with self._lock:
            self.abandoned = True
            self.control.cancel()
            if not self._is_running:
                self.finished.set()

    def take_reports(self) -> list[Progress]:
        """Return the progress reports that have not been taken yet."""
        with self._lock:
            reports = list(self._reports)
            self._reports.clear()
        return reports

    def _report(self, message: str, fraction: float | None) -> None:
        with self._lock:
            if not self._reports:
                call_on_loop(self._loop, self.reported.set)
            self._reports.append(Progress(message, fraction))

    @contextmanager
    def _running(self, task: asyncio.Task[Any] | None) -> Iterator[None]:
        with self._lock:
            if self.control.is_cancelled:
                raise Cancelled(f"{self.name} {self.reason}", "nothing was run")
            self._is_running = True
            self._task = task
        try:
            with current.set(self.control):
                yield
        except asyncio.CancelledError:
            if not self.control.is_cancelled:
                raise
            self.control.noticed = True
        finally:
            with self._lock:
                self._is_running = False
                if self.abandoned:  # Otherwise `abandon` will set the event.
                    call_on_loop(self._loop, self.finished.set)


_held_by_controller: dict[tuple[str, str], dict[tuple[str, str], _Operation]] = {}
"""The held resources, by state directory and controller. A thread outlives a restart that keeps its process."""


class Operations:
    """Runs one controller's actions and changes, at most one at a time on each resource."""

    def __init__(self, name: str, send: SendProgress | None = None, state: str = "", node_name: str = "") -> None:
        """`state` and `node_name` are the node's state directory and name, if the controller runs on a node."""
        self._name = name
        self._node_name = node_name
        self._send = send
        self._held = _held_by_controller.setdefault((state, name), {}) if state else {}
        self._drains = 0
        self._refuse_until = 0.0

    async def call(
        self,
        executor: Executor,
        method: Callable[..., Any],
        resource: Resource,
        /,
        *arguments: Any,
        name: str,
        run: str = "",
        deadline: float,
    ) -> Any:
        """Call `method(resource, *arguments)`. `run` identifies an action for progress and cancellation.

        Raises Retry if the resource is still held or the controller is about to stop, Cancelled, or as `Executor.call`.
        """
        operation = await self._acquire(name, run, resource)
        relay = None
        if run:  # Nobody follows the progress of an operation that has no id.
            relay = asyncio.ensure_future(self._relay_progress(operation))
        try:
            result = await executor.call(operation.wrap(method), resource, *arguments, deadline=deadline)
        finally:
            operation.abandon()
            if relay is not None:
                relay.cancel()
            self._forget_finished()
            await self._send_reports(operation)
        if operation.control.noticed:
            raise Cancelled(f"{name} {operation.reason}", "it may have been partly applied")
        return result

    def running(self) -> list[RunningOperation]:
        """Describe the operations in progress. Timed-out ones are omitted: a restart is how to get rid of those."""
        now = asyncio.get_running_loop().time()
        return [
            RunningOperation(
                id=operation.run,
                cls=operation.resource.class_name,
                key=dict(operation.resource.key),
                action=operation.name,
                seconds=round(now - operation.started_at, 3),
            )
            for operation in self._active()
        ]

    def list_outstanding(self) -> list[str]:
        """Return the paths of the resources that a change still holds, although it has timed out."""
        self._forget_finished()
        changes = [each for each in self._held.values() if each.abandoned and each.name in CHANGE_METHODS]
        return [resource_path(each.resource.class_name, each.resource.id) for each in changes]

    def cancel(self, run: str) -> None:
        """Cancel an action, if it is still running."""
        for operation in self._active():
            if run and operation.run == run:
                operation.cancel("was cancelled")

    def cancel_classes(self, classes: Collection[str], reason: str) -> None:
        """Cancel the actions and changes of some classes."""
        for operation in self._active():
            if operation.resource.class_name in classes:
                operation.cancel(reason)

    async def drain(self, wait: float, hold: float) -> list[RunningOperation]:
        """Refuse new operations and wait for the running ones. Return those that are left after `wait` seconds.

        If none is left, the refusal lasts another `hold` seconds.
        """
        self._drains += 1
        try:
            await _wait_for_responses(self._active(), wait)
        finally:
            self._drains -= 1
        remaining = self.running()
        if not remaining:
            self._refuse_until = asyncio.get_running_loop().time() + hold
        return remaining

    def close_if_idle(self) -> bool:
        """Refuse new operations for good, unless a restart would cut one short. Return whether they are refused."""
        self._forget_finished()
        # An action has a run, and may have any name.
        if any(not each.abandoned or each.run or each.name not in REPEATABLE_METHODS for each in self._held.values()):
            return False
        self._drains += 1
        return True

    async def stop(self) -> None:
        """Cancel the running actions and give them `CLEAN_UP_TIMEOUT_SECONDS` to finish."""
        self._drains += 1
        active = self._active()
        for operation in active:
            if operation.run:
                operation.cancel(f"was cancelled because the controller {self._name} is stopping")
        await _wait_for_responses(active, CLEAN_UP_TIMEOUT_SECONDS)
        for operation in self._active():
            log.warning(
                "controller %s: %s did not stop within %g s", self._name, operation.name, CLEAN_UP_TIMEOUT_SECONDS
            )

    def _active(self) -> list[_Operation]:
        return [operation for operation in self._held.values() if not operation.abandoned]

    def _forget_finished(self) -> None:
        for resource_key, operation in list(self._held.items()):
            if operation.abandoned and operation.finished.is_set():
                del self._held[resource_key]

    async def _acquire(self, name: str, run: str, resource: Resource) -> _Operation:
        resource_key = (resource.class_name, resource.id)
        if resource_key in self._held:
            with thread_policy.get().waiting():
                await wait_for_event(self._held[resource_key].finished, RELEASE_TIMEOUT_SECONDS)
        now = asyncio.get_running_loop().time()
        if (holder := self._held.get(resource_key)) is not None and not holder.finished.is_set():
            state = "timed out but is still running" if holder.abandoned else "is still running"
            # The caller may be on another node, above all if this one is the actor.
            restart = f"covey plugin restart {self._name}" + (f" --node {self._node_name}" if self._node_name else "")
            raise Retry(
                f"an earlier {holder.name} of this resource {state} after {now - holder.started_at:.0f} s",
                f"nothing was done; retry later, or end it with `{restart}` "
                "(with `isolation: inline`, restart that node)",
            )
        if self._drains or now < self._refuse_until:
            message = f"the controller {self._name} is about to stop or restart"
            raise Retry(message, "nothing was done; retry shortly", stopping=self._name)
        operation = self._held[resource_key] = _Operation(name, run, resource)
        return operation

    async def _relay_progress(self, operation: _Operation) -> None:
        while True:
            await operation.reported.wait()
            operation.reported.clear()
            await self._send_reports(operation)
            await asyncio.sleep(MIN_PROGRESS_INTERVAL_SECONDS)

    async def _send_reports(self, operation: _Operation) -> None:
        reports = operation.take_reports()
        if reports and operation.run and self._send is not None:
            with housekeeping(), suppress(CoveyError):  # The broker is restarting, and progress is only informative.
                await self._send(operation.run, reports)


async def _wait_for_responses(operations: Collection[_Operation], wait: float) -> None:
    """Wait until the operations' requests have their responses, so that stopping the service loses none."""
    if handlers := [operation.handler for operation in operations if operation.handler is not None]:
        await asyncio.wait(handlers, timeout=wait)
