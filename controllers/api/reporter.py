"""Reports that a controller pushes from any thread, coalesced per resource until the Resource Manager fetches them."""

import asyncio
import copy
import itertools
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from covey.errors import Retry

from .base import MAX_RESOURCES, Found


@dataclass
class TaskRun:
    """One run of a background task. Once it has a `failure`, the values that it reported are unknown."""

    failure: str = ""


class Report(NamedTuple):
    """A pending report about one resource. `runs` has the source of each attribute, or None if that is no task."""

    what: Literal["found", "changed", "gone"]
    item: Found
    runs: Mapping[str, TaskRun | None] = {}


class Reporter:
    """Reports a new, changed or gone resource without waiting for a poll. A `task` or `setup` hook receives one.

    The methods are thread-safe and return at once. Rapid reports about one resource are merged, so intermediate values
    may be skipped. `discover` and `read` still run on their schedule and must agree with what was reported.
    """

    def __init__(self, reports: Reports, run: TaskRun | None = None) -> None:
        self._reports = reports
        self._run = run

    def found(self, found: Found, /) -> None:
        """Report a resource as `discover` would, whether it is new or known."""
        if not isinstance(found, Found):
            raise TypeError(f"found() takes a covey.Found, not {type(found).__name__}")
        self._reports.add(Report("found", found, dict.fromkeys(found.attributes, self._run)))

    def changed(self, class_name: str, key: Mapping[str, Any], /, **attributes: Any) -> None:
        """Report new values of some attributes of a known resource. Without attributes, have it read now."""
        self._reports.add(
            Report("changed", Found(class_name, key=key, **attributes), dict.fromkeys(attributes, self._run))
        )

    def gone(self, class_name: str, key: Mapping[str, Any], /) -> None:
        """Report that a resource no longer exists."""
        self._reports.add(Report("gone", Found(class_name, key=key)))


class Reports:
    """The queue behind a `Reporter`. If it overflows, it is dropped and a discovery makes up for it."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._pending: dict[str, Report] = {}
        self._overflowed = False
        self._closed = False
        self._tasks_changed = False
        self._wait_count = 0
        self._arrived = asyncio.Event()

    def add(self, report: Report) -> None:
        """Queue a report. Thread-safe."""
        item = report.item
        resource_key = repr((item.class_name, sorted(item.key.items(), key=repr)))
        with self._lock:
            if self._closed:
                return
            was_empty = not self._pending
            if resource_key not in self._pending and len(self._pending) >= MAX_RESOURCES:
                self._pending.clear()
                self._overflowed = True
            self._pending[resource_key] = _merge_reports(self._pending.get(resource_key), report)
        if was_empty:
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._arrived.set)

    def announce_task_change(self) -> None:
        """End the wait for reports, because a task has failed or recovered."""
        self._tasks_changed = True
        self._arrived.set()

    def take_task_change(self) -> bool:
        """Return whether a task has failed or recovered, once the reports that it pushed before are all taken."""
        if self._pending:
            return False
        changed, self._tasks_changed = self._tasks_changed, False
        return changed

    async def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for a report.

        Raises Retry if a later call supersedes this one, whose caller has restarted and must not get the reports.
        """
        self._wait_count += 1
        wait_number = self._wait_count
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._pending and not self._tasks_changed:
                    self._arrived.clear()
                    await self._arrived.wait()
        if wait_number != self._wait_count:
            raise Retry("a later call is waiting for the reports")

    def take(self, limit: int) -> tuple[list[Report], bool]:
        """Remove and return the oldest reports, and whether any were lost since the last call."""
        with self._lock:
            taken = [self._pending.pop(name) for name in list(itertools.islice(self._pending, limit))]
            overflowed, self._overflowed = self._overflowed, False
        return taken, overflowed

    def close(self) -> None:
        """Ignore further reports."""
        with self._lock:
            self._closed = True
            self._pending.clear()


def _merge_reports(earlier: Report | None, report: Report) -> Report:
    if earlier is None or report.what != "changed":
        return report
    item = copy.copy(earlier.item)
    item.attributes = {**item.attributes, **report.item.attributes}
    return Report(earlier.what, item, {**earlier.runs, **report.runs})
