"""Runs the state machine, and holds each response back until the state behind it is durable.

The requests that arrive during one commit share the next, so batches grow with the load and need no timer.

Everybody waits for a commit, so no queue may make it long. Requests therefore have *lanes*, one for each method and
queue. A lane that has filled its part of the next commit waits for the one after it, while the other lanes go ahead.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TypeVar

import covey
from msgspec.structs import replace

from .machine import Admission, QueueMachine
from .records import JobKey, Submission
from .storage import Storage

T = TypeVar("T")

TICK_SECONDS = 0.25
MAX_TICK_SECONDS = 1.0
"""A longer gap means that the dispatcher has stalled, which must not count against the workers' leases."""

LANE_BYTES = 512 * 1024
"""A lane's part of a commit ends with the request that reaches this size."""

Lane = tuple[str, str]
"""The names of a method and a queue. A queue's workers thus do not wait behind its producers."""

Subject = str | JobKey
"""What a long poll waits for: a queue to have a ready job, or a job to finish."""

WITHHELD_POLL_SECONDS = 0.25
"""The delay of a poll while its worker may get none of the ready jobs. It would otherwise ask without a pause."""


class Dispatcher:
    """One term as the queues' writer. It ends with the first commit that fails."""

    def __init__(self, storage: Storage, machine: QueueMachine) -> None:
        self._storage = storage
        self._machine = machine
        self._has_ended = False
        self._has_requests = asyncio.Event()
        self._uncommitted: list[asyncio.Future[None]] = []
        self._lane_bytes: Counter[Lane] = Counter()
        self._lanes_emptied = asyncio.Event()
        self._polls: dict[Subject, set[asyncio.Event]] = {}

    @classmethod
    async def take_over(cls, storage: Storage) -> Dispatcher:
        """Shut out all earlier dispatchers, and load the jobs."""
        await storage.take_over()
        machine = QueueMachine(is_held=storage.is_held, last_number=storage.number_bound)
        async for key, record in storage.read_jobs():
            machine.table.load(key, record)
        return cls(storage, machine)

    async def put(self, jobs: list[Submission]) -> list[Admission]:
        """Add jobs in their order, over several commits if they are large. Raises NoQuorum."""
        if self._storage.format == 1:  # It cannot store which options were omitted, so the jobs keep the defaults.
            jobs = [replace(job, omitted=()) for job in jobs]
        admissions = []
        for part in _split_for_lane(jobs):
            admissions += await self._put_part(part)
        return admissions

    async def _put_part(self, jobs: list[Submission]) -> list[Admission]:
        queue, _ = jobs[0].key
        return await self.execute(lambda machine: [machine.put(job) for job in jobs], ("put", queue))

    async def execute(self, operation: Callable[[QueueMachine], T], lane: Lane = ("", "")) -> T:
        """Apply an operation, and return its result after the next commit. Raises NoQuorum if that fails."""
        while self._lane_bytes[lane] >= LANE_BYTES:
            await self._lanes_emptied.wait()
        if self._has_ended:
            raise _dispatcher_changed_error()
        committed = asyncio.get_running_loop().create_future()
        self._uncommitted.append(committed)
        self._has_requests.set()
        table = self._machine.table
        table.now = covey.now().timestamp()
        changed_before = table.changed_bytes
        try:
            return operation(self._machine)
        finally:
            self._lane_bytes[lane] += table.changed_bytes - changed_before
            await committed  # An error such as "no such job" also reveals state.

    async def wait_for(self, subject: Subject, seconds: float) -> bool:
        """Wait up to `seconds` for `_can_end_poll`, and return its result, which may rest on uncommitted state."""
        if seconds and not self._can_end_poll(subject):
            event = asyncio.Event()
            self._polls.setdefault(subject, set()).add(event)
            try:
                await _wait(event, seconds)
            finally:
                self._polls[subject].remove(event)
                if not self._polls[subject]:
                    del self._polls[subject]
        elif isinstance(subject, str) and self._machine.may_withhold(subject):
            await asyncio.sleep(min(seconds, WITHHELD_POLL_SECONDS))
        return self._can_end_poll(subject)

    async def run(self) -> None:
        """Tick and commit until cancelled, or until a commit raises."""
        clock = asyncio.get_running_loop().time
        last_tick = clock()
        try:
            while True:
                await _wait(self._has_requests, TICK_SECONDS)
                self._has_requests.clear()
                elapsed = clock() - last_tick
                if elapsed >= TICK_SECONDS:
                    last_tick += elapsed
                    self._machine.table.now = covey.now().timestamp()
                    self._machine.tick(min(elapsed, MAX_TICK_SECONDS))
                await self._commit()
        finally:
            self._end()

    async def _commit(self) -> None:
        changes = self._machine.table.take_changes()
        self._empty_lanes()
        count = len(self._uncommitted)
        for subject in self._polls.keys() & {*changes, *(queue for queue, _ in changes)}:
            if self._can_end_poll(subject):
                self._wake(subject)
        if changes or count or self._machine.is_held:  # An empty commit notices the end of the hold.
            await self._storage.commit(changes)
        for committed in self._uncommitted[:count]:
            if not committed.cancelled():
                committed.set_result(None)
        del self._uncommitted[:count]

    def _empty_lanes(self) -> None:
        """Give each lane a new part, and wake the requests that wait for one, in the order of their arrival."""
        self._lane_bytes.clear()
        self._lanes_emptied.set()
        self._lanes_emptied.clear()

    def _end(self) -> None:
        self._has_ended = True
        self._empty_lanes()
        for committed in self._uncommitted:
            if not committed.cancelled():
                committed.set_exception(_dispatcher_changed_error())
        for subject in self._polls:
            self._wake(subject)

    def _can_end_poll(self, subject: Subject) -> bool:
        """Return whether a long poll can end: the named queue has a job to hand out, or the job is finished or gone."""
        if isinstance(subject, str):  # The subject is a queue's name.
            return self._machine.can_hand_out(subject)
        return not self._machine.is_pending(subject)

    def _wake(self, subject: Subject) -> None:
        """Wake the long polls that wait for this queue or job."""
        for event in self._polls[subject]:
            event.set()


def _split_for_lane(jobs: list[Submission]) -> Iterator[list[Submission]]:
    """Yield the jobs in parts, each of which ends with the job that reaches `LANE_BYTES`."""
    part = []
    size = 0
    for job in jobs:
        part.append(job)
        size += len(job.data)
        if size >= LANE_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


def _dispatcher_changed_error() -> covey.NoQuorum:
    return covey.NoQuorum("the queues' dispatcher has changed, and the request may have taken effect", "repeat it")
