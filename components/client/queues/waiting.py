"""Waits for jobs to end, with one long poll for many of them.

A node serves only a few thousand long polls, and each must be renewed. So the callers of one connection who wait for
the jobs of one queue form *groups*, and each group shares a poll. When that returns, the callers who still wait join
new groups. After a poll without news they do so with a short pause, in which small groups merge.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from weakref import WeakKeyDictionary

from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.timing.retry_delay import OUTAGES
from covey.components.interfaces.queue import MAX_IDS_PER_POLL, MAX_WAIT_SECONDS, JobStatus, call_queue
from covey.errors import Overloaded
from msgspec import Struct

from .calls import CALL_TIMEOUT_SECONDS, call_if_queues_are_used


class _Pace(Struct, frozen=True):
    """For how many seconds a group gathers its members, and for how many its poll then waits."""

    pause: float
    wait: float


_AT_ONCE = _Pace(pause=0.0, wait=2.0)
"""Callers who arrive one by one have a poll each, so these polls are short."""
_MERGING = _Pace(pause=0.2, wait=MAX_WAIT_SECONDS)
_CROWDED = _Pace(pause=5.0, wait=MAX_WAIT_SECONDS)
"""The node had no room for the poll. A new one displaces that of somebody else."""


class _Waiter:
    """A caller who waits for a job."""

    def __init__(self, job_id: str) -> None:
        self.job_id = job_id
        self.ended: asyncio.Future[JobStatus] = asyncio.get_running_loop().create_future()
        self.group: _Group | None = None


class _Group:
    """The waiters who share a poll, and the task that makes it."""

    task: asyncio.Task[None]

    def __init__(self) -> None:
        self.waiters: list[_Waiter] = []

    def leave(self, waiter: _Waiter) -> None:
        """Remove a waiter. The last one cancels the poll."""
        self.waiters.remove(waiter)
        if not self.waiters:
            self.task.cancel()


_gathering: WeakKeyDictionary[Client, dict[tuple[str, _Pace], _Group]] = WeakKeyDictionary()
"""The groups that have not made their poll yet, by connection, queue and pace."""


class SharedPolls:
    """The polls of one connection for the jobs of one queue."""

    def __init__(self, bus: Client, queue: str) -> None:
        self._bus = bus
        self._queue = queue
        self._gathering = _gathering.setdefault(bus, {})

    @contextmanager
    def watching(self, job_id: str) -> Iterator[asyncio.Future[JobStatus]]:
        """Yield a future for the job's status once it has ended or is gone, or for an error other than an outage."""
        waiter = _Waiter(job_id)
        self._join(waiter, _AT_ONCE)
        try:
            yield waiter.ended
        finally:
            if waiter.group:
                waiter.group.leave(waiter)

    def _join(self, waiter: _Waiter, pace: _Pace) -> None:
        """Add a waiter to the group that is gathering at this pace, or to a new one if that is full or abandoned."""
        group = self._gathering.get((self._queue, pace))
        if group is None or not 0 < len(group.waiters) < MAX_IDS_PER_POLL:
            group = self._gathering[self._queue, pace] = _Group()
            # The poll is made for several callers, so it has nobody's trace or headers.
            group.task = asyncio.create_task(self._serve(group, pace), context=Context())
            group.task.add_done_callback(lambda _: self._stop_gathering(group, pace))
        group.waiters.append(waiter)
        waiter.group = group

    def _stop_gathering(self, group: _Group, pace: _Pace) -> None:
        if self._gathering.get((self._queue, pace)) is group:
            del self._gathering[self._queue, pace]

    async def _serve(self, group: _Group, pace: _Pace) -> None:
        """Make a group's poll. Then give each waiter its status or error, or else move it to another group."""
        await asyncio.sleep(pace.pause)
        self._stop_gathering(group, pace)
        statuses: dict[str, JobStatus] = {}
        try:
            statuses = await self._poll([waiter.job_id for waiter in group.waiters], pace.wait)
            next_pace = _AT_ONCE if statuses else _MERGING
        except Exception as error:  # It is raised in the waiters.
            if self._bus.closed or not isinstance(error, OUTAGES):
                for waiter in group.waiters:
                    waiter.group = None
                    waiter.ended.set_exception(error)
                return
            next_pace = _CROWDED if isinstance(error, Overloaded) else _MERGING
        for waiter in group.waiters:
            if waiter.job_id in statuses:
                waiter.group = None
                waiter.ended.set_result(statuses[waiter.job_id])
            else:
                self._join(waiter, next_pace)

    async def _poll(self, ids: list[str], seconds: float) -> dict[str, JobStatus]:
        """Return, by id, some of the jobs that have ended or are gone within `seconds`."""
        methods = call_queue(self._bus, timeout=seconds + CALL_TIMEOUT_SECONDS)
        call = partial(methods.statuses, queue=self._queue, ids=ids, wait=seconds)
        with housekeeping():
            statuses = await call_if_queues_are_used(self._bus, call)
        if statuses is None:
            return {job_id: JobStatus(job_id) for job_id in ids}
        return {status.id: status for status in statuses}
