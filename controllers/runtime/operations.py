"""The actions and changes that are running in one controller: exclusion, progress, cancellation and draining.

An operation holds its resource until its code really returns, even after the caller has been told of a timeout.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any

from ...bus.threads import thread_policy
from ...errors import Cancelled, CoveyError, Retry
from ..api.base import Resource
from ..api.progress import Control, current
from .executor import Executor

log = logging.getLogger(__name__)

CLEAN_UP_TIME = 3.0
"""Seconds for cancelled actions to finish when their controller stops. The process is killed after five."""

HAND_OVER_TIME = 0.5
"""Seconds that an operation waits for a timed-out one to release the resource."""

PROGRESS_EVERY = 0.1
"""Minimum seconds between progress messages of one action on the bus."""

PROGRESS_KEPT = 100
"""Progress reports per message. Older ones are dropped."""

SendProgress = Callable[[str, list[dict[str, Any]]], Awaitable[None]]
"""Delivers a run's new `{message, fraction}` reports."""


class _Operation:
    """One call into the controller. `abandoned` means that nobody waits for its result any more."""

    def __init__(self, name: str, run: str, resource: Resource) -> None:
        self.name = name
        self.run = run
        self.resource = resource
        self.control = Control(self._report)
        self.reason = "was cancelled"
        self.abandoned = False
        self.over = asyncio.Event()
        self.reported = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.handler = asyncio.current_task()
        self.began = self._loop.time()
        self._lock = threading.Lock()  # guards the next three against the controller's threads
        self._started = False
        self._task: asyncio.Task[Any] | None = None
        self._reports: deque[dict[str, Any]] = deque(maxlen=PROGRESS_KEPT)

    def wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return the method to hand to the executor."""

        @wraps(method)
        def plain(*arguments: Any, **keywords: Any) -> Any:
            with self._running(None):
                return method(*arguments, **keywords)

        @wraps(method)
        async def awaited(*arguments: Any, **keywords: Any) -> Any:
            with self._running(asyncio.current_task()):
                return await method(*arguments, **keywords)

        return awaited if inspect.iscoroutinefunction(method) else plain

    def cancel(self, reason: str) -> None:
        """Ask the code to stop. A repeated request does not interrupt its clean-up."""
        with self._lock:
            if not self.control.requested.is_set():
                self.reason = reason
                self.control.requested.set()
                if self._task is not None:
                    _call_on(self._task.get_loop(), self._task.cancel)

    def abandon(self) -> None:
        """Note that the executor's call has ended. The executor cancels a coroutine itself."""
        with self._lock:
            self.abandoned = True
            self.control.requested.set()
            if not self._started:
                self.over.set()

    def take_reports(self) -> list[dict[str, Any]]:
        """Return the progress reports that have not been taken yet."""
        with self._lock:
            reports = list(self._reports)
            self._reports.clear()
        return reports

    def _report(self, message: str, fraction: float | None) -> None:
        with self._lock:
            if not self._reports:
                _call_on(self._loop, self.reported.set)
            self._reports.append({"message": message, "fraction": fraction})

    @contextmanager
    def _running(self, task: asyncio.Task[Any] | None) -> Iterator[None]:
        with self._lock:
            if self.control.requested.is_set():
                raise Cancelled(f"{self.name} {self.reason}", "nothing was run")
            self._started, self._task = True, task
        token = current.set(self.control)
        try:
            yield
        except asyncio.CancelledError:
            if not self.control.requested.is_set():
                raise
            self.control.noticed = True
        finally:
            current.reset(token)
            _call_on(self._loop, self.over.set)


_by_controller: dict[tuple[str, str], dict[tuple[str, str], _Operation]] = {}
"""The held resources, by state directory and controller. A thread outlives a restart that keeps its process."""


class Operations:
    """Runs one controller's actions and changes, at most one at a time on each resource."""

    def __init__(self, name: str, send: SendProgress | None = None, state: str = "") -> None:
        """`state` is the node's state directory, if the controller runs on a node."""
        self._name = name
        self._send = send
        self._holding = _by_controller.setdefault((state, name), {}) if state else {}
        self._drains = 0
        self._closed_until = 0.0

    async def call(
        self,
        caller: Executor,
        method: Callable[..., Any],
        resource: Resource,
        /,
        *arguments: Any,
        name: str,
        run: str = "",
        deadline: float,
    ) -> Any:
        """Call `method(resource, *arguments)`. `run` identifies an action for progress and cancellation.

        Raises Retry if the resource is still held or the controller is about to stop, Cancelled, or as `caller.call`.
        """
        operation = await self._acquire(name, run, resource)
        relay = asyncio.ensure_future(self._relay(operation))
        try:
            result = await caller.call(operation.wrap(method), resource, *arguments, deadline=deadline)
        finally:
            operation.abandon()
            relay.cancel()
            self._forget_finished()
            await self._send_reports(operation)
        if operation.control.noticed:
            raise Cancelled(f"{name} {operation.reason}", "it may have been partly applied")
        return result

    def running(self) -> list[dict[str, Any]]:
        """Describe the operations in progress. Timed-out ones are omitted: a restart is how to get rid of those."""
        now = asyncio.get_running_loop().time()
        return [
            {
                "id": one.run,
                "class": one.resource.class_name,
                "key": dict(one.resource.key),
                "action": one.name,
                "seconds": round(now - one.began, 3),
            }
            for one in self._active()
        ]

    def cancel(self, run: str) -> None:
        """Cancel an action, if it is still running."""
        for one in self._active():
            if run and one.run == run:
                one.cancel("was cancelled")

    async def drain(self, wait: float, hold: float) -> list[dict[str, Any]]:
        """Refuse new operations and wait for the running ones. Return those that are left after `wait` seconds.

        If none is left, the refusal lasts another `hold` seconds.
        """
        self._drains += 1
        try:
            await _answered(self._active(), wait)
        finally:
            self._drains -= 1
        left = self.running()
        if not left:
            self._closed_until = asyncio.get_running_loop().time() + hold
        return left

    async def stop(self) -> None:
        """Cancel the running actions and give them `CLEAN_UP_TIME` to finish."""
        self._drains += 1
        active = self._active()
        for one in active:
            if one.run:
                one.cancel(f"was cancelled because the controller {self._name} is stopping")
        await _answered(active, CLEAN_UP_TIME)
        for one in self._active():
            log.warning("controller %s: %s did not stop within %g s", self._name, one.name, CLEAN_UP_TIME)

    def _active(self) -> list[_Operation]:
        return [one for one in self._holding.values() if not one.abandoned]

    def _forget_finished(self) -> None:
        for place in [place for place, one in self._holding.items() if one.abandoned and one.over.is_set()]:
            del self._holding[place]

    async def _acquire(self, name: str, run: str, resource: Resource) -> _Operation:
        place = (resource.class_name, resource.id)
        if place in self._holding:
            with suppress(TimeoutError), thread_policy.get().waiting():
                async with asyncio.timeout(HAND_OVER_TIME):
                    await self._holding[place].over.wait()
        now = asyncio.get_running_loop().time()
        if (holder := self._holding.get(place)) is not None and not holder.over.is_set():
            how = "timed out but is still running" if holder.abandoned else "is still running"
            raise Retry(
                f"an earlier {holder.name} of this resource {how} after {now - holder.began:.0f} s",
                f"nothing was done; retry later, or end it with `covey plugin restart {self._name}` (with `isolation: "
                "inline`, restart the node)",
            )
        if self._drains or now < self._closed_until:
            raise Retry(f"the controller {self._name} is about to stop or restart", "nothing was done; retry shortly")
        operation = self._holding[place] = _Operation(name, run, resource)
        return operation

    async def _relay(self, operation: _Operation) -> None:
        while True:
            await operation.reported.wait()
            operation.reported.clear()
            await self._send_reports(operation)
            await asyncio.sleep(PROGRESS_EVERY)

    async def _send_reports(self, operation: _Operation) -> None:
        reports = operation.take_reports()
        if reports and operation.run and self._send is not None:
            with suppress(CoveyError):  # the broker is restarting, and progress is only informative
                await self._send(operation.run, reports)


async def _answered(operations: Collection[_Operation], wait: float) -> None:
    """Wait until the operations' requests have their responses, so that stopping the service loses none."""
    if handlers := [one.handler for one in operations if one.handler is not None]:
        await asyncio.wait(handlers, timeout=wait)


def _call_on(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(function)
