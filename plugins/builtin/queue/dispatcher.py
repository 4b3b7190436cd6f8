"""Runs the state machine, and holds each response back until the state behind it is durable.

The requests that arrive during one commit share the next, so batches grow with the load and need no timer.

Everybody waits for a commit, so no queue may make it long. Requests therefore have *lanes*, one for each method and
queue. A lane that has filled its part of the next commit waits for the one after it, while the other lanes go ahead.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import covey
from covey.components.interfaces.queue import Exchanged

from .bursts import Burst
from .machine import Admission, Delivery, QueueMachine
from .offers import OFFER_SECONDS, Offers
from .records import JobKey, Publication, Record, Submission
from .storage import Storage

T = TypeVar("T")
Item = TypeVar("Item")

TICK_SECONDS = 0.25
MAX_TICK_SECONDS = 1.0
"""A longer gap means that the dispatcher has stalled, which must not count against the workers' leases."""

RESUBSCRIBE_SECONDS = 10.0
"""How long events wait after a restore, while running workers repeat the subscriptions that the backup may lack."""

LANE_BYTES = 512 * 1024
"""A lane's part of a commit ends with the request that reaches this size."""

Lane = tuple[str, str]
"""The names of a method and a queue or topic. A queue's workers thus do not wait behind its producers."""

Subject = str | JobKey
"""What a long poll waits for: a queue to have a ready job, or a job to finish."""

WITHHELD_SECONDS = 0.25
"""The delay of a worker that gets none of the ready jobs. Its poll ends at once, so it would ask without a pause."""


class Dispatcher:
    """One term as the queues' writer. It ends with the first commit that fails."""

    def __init__(self, storage: Storage, machine: QueueMachine, now: Callable[[], datetime]) -> None:
        self.on_patterns: Callable[[Collection[str]], None] = lambda patterns: None
        """Called with the subscribed patterns when `run` starts and whenever they change, and with none at its end."""
        self._storage = storage
        self._machine = machine
        self._now = now
        self._has_ended = False
        self._has_requests = asyncio.Event()
        self._uncommitted: list[asyncio.Future[None]] = []
        self._committing: list[asyncio.Future[None]] | None = None  # Those who wait for the commit in progress.
        self._lane_bytes: Counter[Lane] = Counter()
        self._lanes_emptied = asyncio.Event()
        self._polls: dict[Subject, dict[asyncio.Event, str]] = {}  # With each poll's worker, if it has named itself.
        self._offers = Offers(machine.table)
        self._bursts: WeakValueDictionary[str, Burst] = WeakValueDictionary()

    @classmethod
    async def take_over(cls, storage: Storage, now: Callable[[], datetime]) -> Dispatcher:
        """Shut out all earlier dispatchers, and load all that is stored. `now` gives the queues' time."""
        await storage.take_over()
        machine = QueueMachine(is_held=storage.is_held, last_number=storage.number_bound)
        for notes in machine.table.notes:
            notes.texts = await storage.read_notes(notes.kind)
        async for queue, pattern in storage.read_subscriptions():
            machine.table.load_subscription(queue, pattern)
        async for key, record in storage.read_jobs():
            machine.table.load_stored(key, record)
        return cls(storage, machine, now)

    async def put(self, jobs: list[Submission]) -> list[Admission]:
        """Add jobs in their order, over several commits if they are large. Raises NoQuorum."""
        queue, _ = jobs[0].key
        with self._bursts.setdefault(queue, Burst()).putting():
            return await self._execute_each(QueueMachine.put, jobs, ("put", queue))

    async def exchange(self, report: dict[str, Any]) -> Exchanged:
        """Apply `QueueMachine.exchange` with these arguments. Raises its errors, or NoQuorum."""
        queue, take = report["queue"], report["take"]

        def apply(machine: QueueMachine) -> tuple[Exchanged, bool]:
            return machine.exchange(**report), machine.can_hand_out(queue)

        def is_stored(result: tuple[Exchanged, bool]) -> bool:
            return not report["outcomes"] and self._offers.covers(queue, result[0])

        if burst := self._bursts.get(queue):
            await burst.gather(lambda: self._machine.count_ready(queue) >= take)
        response, has_ready_jobs = await self.execute(apply, ("exchange", queue), is_stored)
        if take and has_ready_jobs and not response.jobs:  # The jobs are withheld because one runs alone.
            await asyncio.sleep(WITHHELD_SECONDS)
        return response

    async def publish(self, events: list[Publication]) -> list[Delivery]:
        """Add events in their order, over several commits if they are large. Raises NoQuorum."""
        if self._machine.is_held and self._machine.table.uptime < RESUBSCRIBE_SECONDS:
            raise covey.NoQuorum("after a restore, durable events wait for workers to subscribe again", "repeat it")
        return await self._execute_each(QueueMachine.publish, events, ("publish", events[0].topic))

    async def subscribe(self, queue: str, pattern: str) -> bool:
        """Add a subscription, and return whether it is new. Raises NoQuorum or QueueFull."""
        return await self.execute(lambda machine: machine.subscribe(queue, pattern))

    async def _execute_each(
        self, operation: Callable[[QueueMachine, Item], T], items: Sequence[Item], lane: Lane
    ) -> list[T]:
        """Apply an operation to each item, with about `LANE_BYTES` of changes in a commit, and return the results."""
        results: list[T] = []
        while len(results) < len(items):
            results += await self.execute(partial(_fill_lane, operation, items[len(results) :]), lane)
        return results

    async def execute(
        self,
        operation: Callable[[QueueMachine], T],
        lane: Lane = ("", ""),
        is_stored: Callable[[T], bool] = lambda _: False,
    ) -> T:
        """Apply an operation, and return its result after the next commit unless it `is_stored`. Raises NoQuorum."""
        while self._lane_bytes[lane] >= LANE_BYTES:
            await self._lanes_emptied.wait()
        if self._has_ended:
            raise _dispatcher_changed_error()
        table = self._machine.table
        table.now = self._now().timestamp()
        changed_before = table.changed_bytes
        waiters: list[asyncio.Future[None]] | None = self._uncommitted
        try:
            result = operation(self._machine)
            if is_stored(result):
                waiters = self._committing  # That commit may be the one that stores it.
            return result
        finally:
            self._lane_bytes[lane] += table.changed_bytes - changed_before
            if waiters is self._uncommitted:
                self._has_requests.set()
            if waiters is not None:  # An error such as "no such job" also reveals state.
                waiters.append(asyncio.get_running_loop().create_future())
                await waiters[-1]

    async def wait_for(self, subject: Subject, seconds: float, worker: str = "") -> bool:
        """Wait up to `seconds` for `_can_end_poll`, and return its result, which may rest on uncommitted state."""
        if isinstance(subject, tuple) and (burst := self._bursts.get(subject[0])):
            burst.end()  # A caller who waits for a result may put nothing more until then.
        if seconds and not self._can_end_poll(subject):
            event = asyncio.Event()
            self._polls.setdefault(subject, {})[event] = worker
            try:
                await _wait(event, seconds)
            finally:
                del self._polls[subject][event]
                if not self._polls[subject]:
                    del self._polls[subject]
        return self._can_end_poll(subject)

    async def run(self) -> None:
        """Tick and commit until cancelled, or until a commit raises."""
        clock = asyncio.get_running_loop().time
        last_tick = clock()
        self.on_patterns(self._machine.table.subscriptions.patterns)
        try:
            while True:
                await _wait(self._has_requests, OFFER_SECONDS if self._offers.stored else TICK_SECONDS)
                self._has_requests.clear()
                elapsed = clock() - last_tick
                if elapsed >= TICK_SECONDS:
                    last_tick += elapsed
                    self._machine.table.now = self._now().timestamp()
                    self._machine.tick(min(elapsed, MAX_TICK_SECONDS))
                await self._commit(clock())
        finally:
            self._end()

    async def _commit(self, now: float) -> None:
        changes = self._machine.table.take_changes() | self._offers.list_lapsed(now)
        subscription_changes = self._machine.table.subscriptions.take_changes()
        note_changes = {notes.kind: notes.take_changes() for notes in self._machine.table.notes}
        self._empty_lanes()
        self._committing = self._uncommitted
        self._uncommitted = []
        offers = self._wake_polls(changes)
        self._offers.note_commit(changes, offers, now)
        await self._storage.commit_notes(note_changes)
        if subscription_changes:
            self.on_patterns(self._machine.table.subscriptions.patterns)
            await self._storage.commit_subscriptions(subscription_changes)
        if changes or self._committing or self._machine.is_held:  # An empty commit notices the end of the hold.
            await self._storage.commit(changes | offers)
        for committed in self._committing:
            if not committed.cancelled():
                committed.set_result(None)
        self._committing = None

    def _wake_polls(self, changed: Collection[JobKey]) -> dict[JobKey, Record]:
        """Wake the long polls that these changes end, and return the offers to store. Each wakes only its worker."""
        offers: dict[JobKey, Record] = {}
        for subject in filter(self._can_end_poll, self._polls.keys() & {*changed, *(queue for queue, _ in changed)}):
            workers = self._polls[subject].values()
            offer = self._offers.propose(subject, changed, workers) if isinstance(subject, str) else {}
            offers |= offer
            self._wake(subject, [record.worker for record in offer.values()])
        return offers

    def _empty_lanes(self) -> None:
        """Give each lane a new part, and wake the requests that wait for one, in the order of their arrival."""
        self._lane_bytes.clear()
        self._lanes_emptied.set()
        self._lanes_emptied.clear()

    def _end(self) -> None:
        self._has_ended = True
        self.on_patterns(())
        self._empty_lanes()
        for committed in (self._committing or []) + self._uncommitted:
            if not committed.cancelled():
                committed.set_exception(_dispatcher_changed_error())
        for subject in self._polls:
            self._wake(subject)

    def _can_end_poll(self, subject: Subject) -> bool:
        """Return whether a long poll can end: the named queue has a job to hand out, or the job is finished or gone."""
        if isinstance(subject, str):  # The subject is a queue's name.
            return self._machine.can_hand_out(subject)
        return not self._machine.is_pending(subject)

    def _wake(self, subject: Subject, only_workers: Collection[str] = ()) -> None:
        """Wake the long polls that wait for this queue or job."""
        for event, worker in self._polls[subject].items():
            if not only_workers or worker in only_workers:
                event.set()


def _fill_lane(operation: Callable[[QueueMachine, Item], T], items: Sequence[Item], machine: QueueMachine) -> list[T]:
    """Apply an operation to the first items, up to the one whose changes reach `LANE_BYTES`. Return the results."""
    limit = machine.table.changed_bytes + LANE_BYTES
    results = []
    for item in items:
        results.append(operation(machine, item))
        if machine.table.changed_bytes >= limit:
            break
    return results


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


def _dispatcher_changed_error() -> covey.NoQuorum:
    return covey.NoQuorum("the queues' dispatcher has changed, and the request may have taken effect", "repeat it")
