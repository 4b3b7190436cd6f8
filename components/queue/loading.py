"""Fills a new dispatcher's table, and keeps the bodies out of it.

The queues are *listed* one by one, the smallest first, and each is served as soon as it is. The listing has the jobs
from before the takeover, and the follower brings the later ones.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import covey
from covey.components.interfaces.queue import JobKey
from msgspec.structs import replace

from .bodies import Bodies
from .job_keys import CANCELLED_PREFIX, JOBS_PREFIX, STATES_PREFIX
from .jobs import Cancelled, Delayed, Done, QueuedJob, Ready, Runnable, Undecodable
from .machine import QueueMachine
from .records import NUMBERS_PER_REVISION, apply_state, decode_cancelled, decode_job, is_state
from .storage import JobEntry, Storage
from .table import JobTable
from .transactions import Changes

log = logging.getLogger(__name__)

WAIT_SECONDS = 3.0
"""How long a request waits for its queue to be listed. A worker's call would time out soon after."""


async def load_table(storage: Storage) -> JobTable:
    """Return a table that has all that is stored except the jobs."""
    table = JobTable(last_number=storage.takeover_revision * NUMBERS_PER_REVISION, applications=storage.applications)
    await storage.refresh_applications()
    await _delete_former_patterns(storage)
    table.load_usage(await storage.read_usage())
    for notes in table.notes:
        notes.texts = await storage.read_notes(notes.kind)
    async for queue, pattern in storage.read_subscriptions():
        table.load_subscription(queue, pattern)
    for queue in table.paused.texts:
        table.add_queue(queue)
    return table


async def _delete_former_patterns(storage: Storage) -> None:
    """Delete the record that 0.10.0 keeps of all patterns to which a queue has ever subscribed."""
    if patterns := await storage.read_notes("patterns"):
        await storage.commit(Changes(notes={("patterns", pattern): None for pattern in patterns}))


class Loader:
    """Adds stored jobs to the table. `commit` applies an operation, and waits until the table's changes are stored."""

    def __init__(
        self,
        storage: Storage,
        machine: QueueMachine,
        bodies: Bodies,
        commit: Callable[[Callable[..., None]], Awaitable[None]],
    ) -> None:
        self._storage = storage
        self._machine = machine
        self._table = table = machine.table
        self._bodies = bodies
        self._commit = commit
        self._offers = machine.offers
        self._listed = {name: asyncio.Event() for name, queue in table.queues.items() if not queue.is_listed}
        for name in table.offers.texts.keys() - self._listed:
            self._offers.inherit(name, put_keys=())

    async def run(self) -> None:
        """List all queues."""
        for name in sorted(self._listed, key=lambda name: self._table.queues[name].unlisted):
            await self._list(name)
            self._listed.pop(name).set()
        self._table.released_bodies.update(await self._storage.read_body_names())  # A crash can leave unused ones.

    async def wait_for(self, name: str) -> None:
        """Wait until a queue is listed. Raises NoQuorum if that takes long."""
        if name in self._listed:
            try:
                await asyncio.wait_for(self._listed[name].wait(), WAIT_SECONDS)
            except TimeoutError:
                message = f"a new dispatcher is still reading the jobs of the queue '{name}'"
                raise covey.NoQuorum(message, "repeat it") from None

    async def wait_briefly_for_all(self) -> None:
        """Wait until all queues are listed, unless that takes long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                for listed in list(self._listed.values()):
                    await listed.wait()

    def end_waits(self) -> None:
        """Let the requests that wait for a listing find out that the dispatcher has ended."""
        while self._listed:
            self._listed.popitem()[1].set()

    def add_new(self, entries: list[JobEntry]) -> None:
        """Add the jobs that puts have created. The dispatcher's own writes are in the table already."""
        for entry in entries:
            has_free_id = isinstance(self._table.jobs.get(entry.key), Cancelled | None)
            if has_free_id and not is_state(entry.value):
                job = decode_job(entry.value, entry.revision, self._table.now)
                spec = replace(job.spec, created=self._table.now)  # The put has the time of its caller's node.
                self._add_put(entry.key, replace(job, spec=spec, since=self._table.now))
                if isinstance(job, Ready):
                    self._table.queues[entry.key[0]].last_put = entry.revision

    def drop_bodies(self, changes: Mapping[JobKey, QueuedJob | None]) -> None:
        """Take the bodies of the jobs that the dispatcher has added out of the table, once they are being stored."""
        for key, job in changes.items():
            if job and job.data:
                self._table.jobs[key] = self._without_body(key, job)

    async def _list(self, name: str) -> None:
        """Add a queue's jobs from before the takeover, except the done ones, and begin to serve the queue."""
        async for page in self._storage.read_pages(CANCELLED_PREFIX, name):
            for entry in page:
                self._table.load_cancelled(entry.key, decode_cancelled(entry.value))
        states = {
            entry.key: entry.value async for page in self._storage.read_pages(STATES_PREFIX, name) for entry in page
        }
        put_keys = []
        async for page in self._storage.read_pages(JOBS_PREFIX, name):
            for key, value, revision in page:
                if revision > self._storage.takeover_revision:  # The follower adds this job.
                    continue
                job = decode_job(value, revision, self._table.now)
                if key in states:
                    self._add(key, apply_state(job, states[key]))
                elif is_state(value):
                    self._add(key, job)
                else:
                    self._add_put(key, job)
                    put_keys.append(key)
                self._table.queues[name].unlisted -= 1
            if self._table.changes:  # So that they do not pile up.
                await self._commit(lambda _: None)
        self._table.finish_listing(name)
        self._offers.inherit(name, put_keys)
        self._machine.cancel_replaced(name)

    def _add_put(self, key: JobKey, job: QueuedJob) -> None:
        """Add a job that has no stored state yet. A put stores only the length of a delay, so its end is stored now."""
        self._add(key, job)
        if isinstance(job, Delayed):
            self._table.mark_changed(key)

    def _add(self, key: JobKey, job: QueuedJob) -> None:
        """Add a stored job to the table, without its body."""
        if isinstance(job, Undecodable) and job.history.error:
            log.warning("the job %s of '%s' has failed: %s", key[1], key[0], job.history.error.message)
        self._table.load_stored(key, self._without_body(key, job))
        if isinstance(job, Done):  # The formats 1 and 2 keep it here. It moves to the key of a done job.
            self._table.mark_changed(key)

    def _without_body(self, key: JobKey, job: QueuedJob) -> QueuedJob:
        """Return a job without its body, and pass that to the cache."""
        if not isinstance(job, Runnable) or not job.data:
            return job
        self._bodies.keep(key, job, len(self._table.queues[key[0]].by_state["ready"]))
        return replace(job, body=replace(job.body, data=b""))
