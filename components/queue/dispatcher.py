"""Runs the state machine, and holds each response back until the state behind it is durable.

`offers.py` describes the one exception.

The requests that arrive during one commit share the next, so batches grow with the load and need no timer.
`lanes.py` describes how the queues share a commit.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

import covey
from covey.bus.rpc.calls.byte_semaphore import ByteSemaphore
from covey.components.client.queues.bodies import INVALID_BODY
from covey.components.interfaces.queue import (
    ENDED_STATES,
    RENEW_SECONDS,
    Assignment,
    Exchanged,
    JobDetails,
    JobKey,
    JobStatus,
    JobSummary,
    Stats,
)
from msgspec.structs import replace

from .bodies import Bodies
from .done_jobs import DoneJobs, JobChanges
from .follower import Follower
from .handout import may_overtake
from .jobs import NO_DATA, Cancelled, Done, Holder, QueuedJob
from .lanes import LANE_BYTES, Lane, estimate_event, estimate_exchange, split_events
from .loading import Loader, load_table
from .machine import Delivery, QueueMachine
from .offers import has_other_news, list_confirmed
from .polls import Polls, wait_up_to
from .records import Publication
from .responses import Assignments, build_status, describe
from .storage import JobEntry, Storage

TICK_SECONDS = 0.25
MAX_TICK_SECONDS = 1.0
"""A longer gap means that the dispatcher has stalled, which must not count against the workers' leases."""
UPKEEP_SECONDS = 1.0

MAX_STATUSES = 16
"""So many of the largest results fit into a response."""

Prepare = Callable[[], Awaitable[object]]
"""Reads into the table what an operation needs. The operation follows without a pause."""

WITHHELD_SECONDS = 0.25
"""The delay of a worker that gets none of the ready jobs. Its poll ends at once, so it would ask without a pause."""

CONFIRMED_SECONDS = RENEW_SECONDS + 1.0
"""How long after a commit an offer may be used. An idle worker's renewals keep confirming the fence."""


class _Exchange(NamedTuple):
    """What the machine has made of an exchange. `assigned` has the jobs of the response as they were at that moment."""

    response: Exchanged
    assigned: list[QueuedJob]
    new_ids: list[str]
    """The ids of the response's first jobs, which the worker does not have yet."""
    has_ready_jobs: bool
    only_confirms: bool
    """Whether the worker only says that it has its offered job, which another dispatcher would believe too."""


class Dispatcher:
    """One term as the queues' writer. It ends with the first commit that fails."""

    def __init__(self, storage: Storage, machine: QueueMachine, now: Callable[[], datetime]) -> None:
        self.on_patterns: Callable[[Collection[str]], None] = lambda patterns: None
        """Called with the subscribed patterns when `run` starts and whenever they change, and with none at its end."""
        self.done_jobs = DoneJobs(storage, machine.table)
        self._storage = storage
        self._machine = machine
        self._table = machine.table
        self._now = now
        self._clock = asyncio.get_running_loop().time
        self._has_ended = False
        self._has_requests = asyncio.Event()
        self._uncommitted: list[asyncio.Future[None]] = []
        self._committing: list[asyncio.Future[None]] = []  # Those who wait for the commit in progress.
        self._committing_jobs: JobChanges = {}
        self._lanes = ByteSemaphore(LANE_BYTES)
        self._polls = Polls(machine)
        self._bodies = Bodies(storage)
        self._assignments = Assignments()
        self._loader = Loader(storage, machine, self._bodies, self._apply)
        self._follower = Follower(storage, self._receive)

    @classmethod
    async def take_over(cls, storage: Storage, now: Callable[[], datetime]) -> Dispatcher:
        """Shut out all earlier dispatchers. `run` then lists the jobs. `now` gives the queues' time."""
        await storage.take_over()
        return cls(storage, QueueMachine(await load_table(storage), is_held=storage.is_held), now)

    # --- requests; each raises NoQuorum ---

    async def require_newest_format(self, subject: str) -> None:
        """Return once the newest format is stored. Raises Refused, and names `subject`, until all nodes read it."""
        if not self._storage.has_newest_format:
            await _reading(self._storage.raise_format(subject), expected=covey.Refused)
            await self.execute(lambda _: None)

    async def publish(self, events: list[Publication]) -> list[Delivery]:
        """Add events in their order, over several commits if they are large."""
        deliveries: list[Delivery] = []
        for part, size in split_events(events, self._table.subscriptions):
            prepare = partial(self._prepare_to_publish, part)
            deliveries += await self.execute(partial(_publish, part), ("publish", events[0].topic), prepare, size)
        return deliveries

    async def add_plain_events(self, pattern: str, events: list[Publication]) -> tuple[int, set[str]]:
        """Apply `QueueMachine.add_plain_events`."""
        size = sum(estimate_event(event, self._table.subscriptions) for event in events)
        return await self.execute(lambda machine: machine.add_plain_events(pattern, events), ("plain", ""), size=size)

    async def _prepare_to_publish(self, events: Sequence[Publication]) -> None:
        """Wait until the table has all that decides whether the events become jobs."""
        find_queues = self._table.subscriptions.find_queues
        keys = [(queue, event.job_id) for event in events for queue in find_queues(event.topic)]
        queues = {queue for queue, _ in keys}
        for queue in queues:
            await self._loader.wait_for(queue)
        if self._machine.limits.may_refuse_events(queues):  # Workers may have made room since.
            await self._refresh_usage()
        if self._follower.is_pausing or any(event.key for event in events):  # The jobs of earlier puts come first.
            await self._follower.catch_up()
        await self.done_jobs.recall_keys(keys)

    async def exchange(self, report: dict[str, Any]) -> Exchanged:
        """Apply `QueueMachine.exchange` with these arguments, and add the jobs' bodies. Raises its errors."""
        name = report["queue"]
        defaults: Any = report.get("defaults")
        owned_queues = defaults.list_owned_queues(name) if defaults else []
        for queue in {name, *owned_queues}:
            await self._loader.wait_for(queue)
        # A worker that reports on the last known jobs learns of the next from its poll, so that a burst shares commits.
        has_emptied_queue = report["outcomes"] and not self._machine.may_hand_out_next(name)
        take = 0 if has_emptied_queue else report["take"]
        # The commit of the claims shows whether a put was missed, which spares a backlog one read for each exchange.
        checks_after_commit = self._machine.has_backlog_without_keys(name, take)

        async def prepare() -> None:
            # A put that has returned may have added a job of a higher priority, or one that keeps the queue's owner.
            wants_foreign_queue = any(self._table.owners.is_foreign(queue, defaults.owner) for queue in owned_queues)
            if (take and not checks_after_commit) or wants_foreign_queue:
                await self._follower.catch_up()
            await self.done_jobs.recall_keys((name, outcome.id) for outcome in report["outcomes"])

        size = estimate_exchange(report["outcomes"], min(take, self._machine.count_ready(name)))
        async with self._take_turn(("exchange", name), prepare, size):
            exchange = await self._apply(partial(_exchange, report, take), is_stored=lambda made: made.only_confirms)
        if checks_after_commit and exchange.new_ids:
            exchange = await self._correct_handout(report, exchange)
        response = exchange.response
        if take and exchange.has_ready_jobs and not response.jobs:  # The jobs are withheld because one runs alone.
            await asyncio.sleep(WITHHELD_SECONDS)
        bodies = await self._read_bodies(name, [job.id for job in response.jobs], exchange.assigned)
        found = [(job, data) for job, data in zip(response.jobs, bodies, strict=True) if data]
        return Exchanged(await self._add_bodies(report, found), response.lost, response.cancelled)

    async def _correct_handout(self, report: dict[str, Any], exchange: _Exchange) -> _Exchange:
        """Learn of the puts before a stored exchange, and choose its jobs again if one of those may go first."""
        name = report["queue"]
        await _reading(self._follower.catch_up_with_commit())
        if not may_overtake(self._table, name, exchange.assigned[: len(exchange.new_ids)]):
            return exchange
        return await self.execute(partial(_hand_out_again, report, exchange), ("exchange", name))

    async def _add_bodies(self, report: dict[str, Any], found: list[tuple[Assignment, bytes]]) -> list[Assignment]:
        """Return the new jobs of an exchange, each with its packed data. One whose body is invalid fails instead."""
        name = report["queue"]
        jobs = []
        rejections = []
        for job, data in found:
            try:
                jobs.append(self._assignments.add_body(name, job, data, report.get("defaults")))
            except covey.CoveyError as error:
                holder = Holder(report["worker"], job.claim)
                rejections.append(((name, job.id), holder, f"{INVALID_BODY}: {error.message}"))
        if rejections:
            await self.execute(partial(_reject, rejections), ("exchange", name))
        return jobs

    async def describe(self, key: JobKey, seconds: float) -> JobDetails:
        """Wait up to `seconds` for a job to finish, and return it. Raises JobNotFound."""
        await self._wait_for_jobs(key[0], [key], seconds)
        while True:
            recall = partial(self.done_jobs.recall_keys, [key])
            job, summary = await self.execute(
                lambda machine: (machine.find(*key), machine.summarize(key)), prepare=recall
            )
            if isinstance(job, Cancelled):  # A client of 0.10.0 would wait for this job for ever.
                raise covey.JobNotFound(f"the job {key[1]!r} of the queue {key[0]!r} was cancelled", state=job.state)
            data = await _reading(self._bodies.read(key, job))
            if job.data or self._is_current(key, job):
                return describe(job, summary, data or NO_DATA)

    async def summarize(self, key: JobKey) -> JobSummary:
        """Return a job without its data. Raises JobNotFound."""
        await self._wait_for_jobs(key[0], [key], seconds=0.0)
        recall = partial(self.done_jobs.recall_keys, [key])
        return await self.execute(lambda machine: machine.summarize(key), prepare=recall)

    async def cancel(self, key: JobKey) -> bool:
        """Apply `QueueMachine.cancel`."""
        try:
            await self.require_newest_format("keeping a cancelled job")
            may_keep = True
        except covey.Refused:  # A node of 0.10.0 may become the dispatcher.
            may_keep = False
        recall = partial(self.done_jobs.recall_keys, [key])
        return await self.query(lambda machine: machine.cancel(key, may_keep), ("cancel", key[0]), recall)

    async def free_id(self, key: JobKey, replaced_key: str | None) -> bool:
        """Apply `QueueMachine.free_id`."""
        recall = partial(self.done_jobs.recall_keys, [key])
        return await self.query(lambda machine: machine.free_id(key, replaced_key), ("free_id", key[0]), recall)

    async def read_statuses(self, name: str, ids: Sequence[str], seconds: float) -> list[JobStatus]:
        """Return the first of these jobs that finish or are gone within `seconds`. With 0, return them in any state."""
        keys = [(name, job_id) for job_id in ids]
        earlier_changes = self._committing_jobs
        ended = await self._wait_for_jobs(name, keys, seconds)
        keys = (ended if seconds else keys)[:MAX_STATUSES]
        if not keys:  # This response reveals nothing, so it needs no commit.
            return []
        jobs = list(map(self._committing_jobs.get, keys))
        if self._committing_jobs is not earlier_changes and all(isinstance(job, Done) for job in jobs):
            # The commit that stores these results began after this request, so it also confirms the fence for it.
            self._committing.append(asyncio.get_running_loop().create_future())
            await self._committing[-1]
        else:
            recall = partial(self.done_jobs.recall_keys, keys)
            jobs = await self.execute(lambda machine: list(map(machine.table.jobs.get, keys)), prepare=recall)
        statuses = [build_status(job_id, job) for (_, job_id), job in zip(keys, jobs, strict=True)]
        # A job may have been retried, or added again, since it ended.
        return [status for status in statuses if not seconds or status.state in (None, *ENDED_STATES)]

    async def stats(self) -> Stats:
        """Count the jobs and workers of each queue."""
        await self._loader.wait_briefly_for_all()
        return await self.query(QueueMachine.stats, prepare=self._refresh_usage)

    async def query[T](
        self,
        operation: Callable[[QueueMachine], T],
        lane: Lane = ("", ""),
        prepare: Prepare | None = None,
        size: int = 0,
    ) -> T:
        """Like `execute`, once the table has all jobs of the lane's queue, including those of the latest puts."""
        await self._loader.wait_for(lane[1])
        await _reading(self._follower.catch_up())
        return await self.execute(operation, lane, prepare, size)

    async def execute[T](
        self,
        operation: Callable[[QueueMachine], T],
        lane: Lane = ("", ""),
        prepare: Prepare | None = None,
        size: int = 0,
    ) -> T:
        """Apply an operation that writes about `size` bytes in its lane's turn, and return its result once stored."""
        async with self._take_turn(lane, prepare, size):
            return await self._apply(operation)

    @asynccontextmanager
    async def _take_turn(self, lane: Lane, prepare: Prepare | None, size: int) -> AsyncIterator[None]:
        """Hold `size` bytes of a lane, and have the table ready for an operation."""
        async with self._lanes.hold(lane, size):
            if prepare:
                await _reading(prepare())
            self._table.now = self._now().timestamp()
            yield

    async def wait_for(self, name: str, seconds: float, worker: str | None = None) -> bool:
        """Return whether a queue has a job to hand out within `seconds`. That may rest on uncommitted state."""
        await self._loader.wait_for(name)
        if worker and self._machine.offers.list_unconfirmed(name, worker):  # Its exchange settles who has that job.
            return True
        if not seconds:
            await _reading(self._follower.catch_up())
        return bool(await self._polls.wait([name], 0.0 if self._has_ended else seconds, worker))

    async def wait_for_job(self, name: str, seconds: float, worker: str | None) -> bool | Assignment:
        """Like `wait_for`, but return the job itself if the worker may start it under its offer."""
        is_ready = await self.wait_for(name, seconds, worker)
        is_only_writer = not self._has_ended and self._clock() - self._storage.confirmed_at < CONFIRMED_SECONDS
        if worker and is_only_writer and self._machine.can_hand_out(name):
            return self._use_offer(name, worker) or is_ready
        return is_ready

    def _use_offer(self, name: str, worker: str) -> Assignment | None:
        """Hand out the job that a worker's offer covers, if there is one and its body is at hand."""
        self._table.now = self._now().timestamp()
        found = self._machine.offers.find_job(name, worker)
        if found is None:
            return None
        key, job = found
        data = self._bodies.peek(key, job)
        if data is None:
            return None
        defaults = self._table.queues[name].workers[worker].defaults
        try:
            assignment = self._assignments.add_body(name, job.assign(key[1]), data, defaults)
        except covey.CoveyError:  # The body is invalid. The worker's exchange fails the job.
            return None
        self._machine.offers.use(key, job)
        return assignment

    async def _wait_for_jobs(self, name: str, keys: list[JobKey], seconds: float) -> list[JobKey]:
        """Wait up to `seconds` until one of a queue's jobs is finished or gone, and return all that are."""
        await self._loader.wait_for(name)
        if any(map(self._depends_on_puts, keys)):
            await _reading(self._follower.catch_up())
        return await self._polls.wait(keys, 0.0 if self._has_ended else seconds)

    def _depends_on_puts(self, key: JobKey) -> bool:
        """Whether a put that the table lacks may have added a job, or have replaced it."""
        job = self._table.jobs.get(key)
        return job is None or isinstance(job, Cancelled) or bool(job.spec.key)

    async def _apply[T](
        self, operation: Callable[[QueueMachine], T], is_stored: Callable[[T], bool] = lambda _: False
    ) -> T:
        """Apply an operation now, and return its result after the next commit, or at once if that `is_stored`."""
        if self._has_ended:
            raise _dispatcher_changed_error()
        try:
            result = operation(self._machine)
        except Exception:  # An error such as "no such job" also reveals state.
            await self._wait_for_commit()
            raise
        if not is_stored(result):
            await self._wait_for_commit()
        return result

    async def _wait_for_commit(self) -> None:
        self._has_requests.set()
        self._uncommitted.append(asyncio.get_running_loop().create_future())
        await self._uncommitted[-1]

    async def _read_bodies(self, name: str, ids: list[str], assigned: list[QueuedJob]) -> list[bytes | None]:
        """Return the data of jobs that were handed out. A job that was removed meanwhile has none."""
        jobs = [((name, job_id), job) for job_id, job in zip(ids, assigned, strict=True)]
        bodies = [self._bodies.take(*job) for job in jobs]
        if missing := [position for position, data in enumerate(bodies) if not data]:
            found = await _reading(asyncio.gather(*(self._bodies.read(*jobs[position]) for position in missing)))
            for position, data in zip(missing, found, strict=True):
                bodies[position] = data if self._is_current(*jobs[position]) else None
        return bodies

    def _is_current(self, key: JobKey, job: QueuedJob) -> bool:
        """Whether a job is still unfinished, and so has had its key all along."""
        current = self._table.jobs.get(key)
        if current is None or current.state in ("done", "cancelled"):
            return False
        return current.spec.number == job.spec.number

    # --- the term ---

    async def run(self) -> None:
        """List the queues, follow the puts, tick and commit until cancelled, or until one of these raises."""
        self._table.now = self._now().timestamp()
        self.on_patterns(self._table.subscriptions.patterns)
        parts = [self._commit_repeatedly(), self._follower.run(), self._keep_up()]
        tasks = [asyncio.create_task(part) for part in parts]
        try:
            (first, *_), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            first.result()
        finally:
            for task in tasks:
                task.cancel()
                task.add_done_callback(lambda task: task.cancelled() or task.exception())  # Only the first one counts.
            self._end()

    def _receive(self, entries: list[JobEntry]) -> None:
        self._table.now = self._now().timestamp()
        self._loader.add_new(entries)
        names = {entry.key[0] for entry in entries}
        for name in names:
            self._machine.cancel_replaced(name)
        self._polls.wake(names)

    async def _commit_repeatedly(self) -> None:
        last_tick = self._clock()
        while True:
            await wait_up_to(self._has_requests, TICK_SECONDS)
            self._has_requests.clear()
            elapsed = self._clock() - last_tick
            if elapsed >= TICK_SECONDS:
                last_tick += elapsed
                self._table.now = self._now().timestamp()
                self._machine.tick(min(elapsed, MAX_TICK_SECONDS))
            await self._commit()

    async def _commit(self) -> None:
        changes = self._table.take_changes()
        self._committing = self._uncommitted
        self._committing_jobs = changes.jobs
        self._uncommitted = []
        changed_queues = {queue for queue, _ in changes.jobs} | {name for _, name in changes.notes}
        self._machine.offers.begin_commit(changed_queues)
        self._polls.wake([*changes.jobs, *changed_queues])
        self._loader.drop_bodies(changes.jobs)
        self.done_jobs.begin_commit(changes.jobs)
        if changes.subscriptions:
            self.on_patterns(self._table.subscriptions.patterns)
        if self._committing or not changes.is_empty:
            await self._storage.commit(changes)
        if changes.jobs:
            self._follower.note_write()
        self.done_jobs.end_commit()
        self._machine.offers.end_commit(changed_queues, self._storage.written_revision)
        for committed in self._committing:
            if not committed.cancelled():
                committed.set_result(None)
        self._committing = []
        self._committing_jobs = {}

    async def _keep_up(self) -> None:
        """List the queues. Then follow the registry's count of bytes, and delete expired jobs."""
        await self._loader.run()
        counted_changes = 0
        while True:
            await asyncio.sleep(UPKEEP_SECONDS)
            if counted_changes != self._table.change_count:
                counted_changes = self._table.change_count
                await self._refresh_usage()
            for name in self._machine.expiry.list_queues_to_sweep():
                await self._sweep(name)

    async def _sweep(self, name: str) -> None:
        """Read all done jobs of a queue, and delete those that have expired."""
        oldest = self._table.now
        pages = self._storage.read_done_pages(name)
        while await self.done_jobs.recall(anext(pages, {})):
            oldest = min(oldest, await self._apply(lambda machine: machine.expiry.expire_done(name)))
        self._machine.expiry.note_sweep(name, oldest)

    async def _refresh_usage(self) -> None:
        self._table.usage = await self._storage.read_usage()

    def _end(self) -> None:
        self._has_ended = True
        self._committing_jobs = {}
        self.on_patterns(())
        for committed in self._committing + self._uncommitted:
            if not committed.done():
                committed.set_exception(_dispatcher_changed_error())
        self._loader.end_waits()
        self._polls.end_all()


def _exchange(report: dict[str, Any], take: int, machine: QueueMachine) -> _Exchange:
    """Apply a worker's report, hand out up to `take` jobs, and update the queue's offer."""
    name = report["queue"]
    worker = report["worker"]
    running = report.get("running", ())
    unconfirmed = machine.offers.list_unconfirmed(name, worker)
    arguments: dict[str, Any] = report | {"take": take}
    response = machine.exchange(**arguments)
    new_ids = [job.id for job in response.jobs]
    has_free_slot = len(response.jobs) < report["take"]
    machine.offers.update(name, worker, has_free_slot=has_free_slot, has_new_claims=bool(response.jobs or unconfirmed))

    confirmed = list_confirmed(unconfirmed, running, report["outcomes"], response)
    has_confirmed_all = bool(confirmed) and confirmed == unconfirmed
    only_confirms = has_confirmed_all and not has_other_news(running, report["outcomes"], response)
    # Taps hide polls, so the response repeats a job that has started early.
    response.jobs.extend(machine.table.get_running((name, job_id)).assign(job_id) for job_id in confirmed)
    assigned = [machine.table.jobs[name, job.id] for job in response.jobs]
    return _Exchange(response, assigned, new_ids, machine.can_hand_out(name), only_confirms)


def _hand_out_again(report: dict[str, Any], exchange: _Exchange, machine: QueueMachine) -> _Exchange:
    """Return an exchange with the jobs that are first now, instead of its new ones."""
    name = report["queue"]
    holder = Holder(report["worker"], report["sequence"])
    jobs = machine.hand_out_again(name, holder, exchange.new_ids, report.get("defaults"))
    count = len(exchange.new_ids)
    return exchange._replace(
        response=replace(exchange.response, jobs=jobs + exchange.response.jobs[count:]),
        assigned=[machine.table.jobs[name, job.id] for job in jobs] + exchange.assigned[count:],
        new_ids=[job.id for job in jobs],
    )


def _reject(rejections: Sequence[tuple[JobKey, Holder, str]], machine: QueueMachine) -> None:
    for key, holder, reason in rejections:
        machine.reject(key, holder, reason)


def _publish(events: Sequence[Publication], machine: QueueMachine) -> list[Delivery]:
    return [machine.publish(event) for event in events]


async def _reading[T](read: Awaitable[T], expected: type[covey.CoveyError] = covey.NoQuorum) -> T:
    """Await a read for a request. A client repeats the request after NoQuorum, but not after each of these errors."""
    try:
        return await read
    except covey.NoQuorum, expected:
        raise
    except covey.CoveyError as error:
        raise covey.NoQuorum(f"the queues' dispatcher cannot read the registry: {error.message}", "repeat it") from None


def _dispatcher_changed_error() -> covey.NoQuorum:
    return covey.NoQuorum("the queues' dispatcher has changed, and the request may have taken effect", "repeat it")
