"""Turns a schedule into jobs, without a leader and without state outside the queue.

Every copy of the app keeps a delayed job for the next slot in the queue. Its id names the app and the slot, so the
copies add one job between them, even if their schedules differ. They all read the time from the queue, so their own
clocks do not matter.

When slots have passed, a copy adds the job of the latest one, which usually exists already. That makes up for an
outage. A copy that starts learns of an outage from the job that has been waiting since its beginning. So a copy
that stops makes a last check, in case its worker has just taken that job.

A copy also removes the jobs for other future slots, including those of the app's former name. While a deployment has
copies with two schedules, they remove each other's jobs. But each adds its job again when the slot has come, so a
schedule lasts as long as its last copy.
"""

import asyncio
import logging
from contextlib import suppress
from datetime import UTC, datetime
from typing import NoReturn

import covey

from .jobs import QueuePlan, attempts_within
from .listing import QUEUE_SERVICE, ListedJob, list_jobs
from .schedule import SLOT_ID_PREFIX, Schedule, slot_id_prefix

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
UNSCHEDULED_CHECK_SECONDS = 60.0
"""A queue without a schedule is checked too, because an earlier version of the app may have had one."""

LAST_CHECK_TIMEOUT_SECONDS = 2.0
"""How long an unavailable queue may delay the app's stop."""

MAX_LATE_SECONDS = 60.0
"""For this long after its slot, adding a job cannot run it twice, because the queue keeps a done job for longer."""

IMMINENT_SECONDS = 0.5
"""Another schedule's job stays if it is due this soon. Its copy may have seen it at the slot, and not look again."""

MAX_DELAY_SECONDS = 366 * 86_400
"""The longest delay that `put` accepts."""


def _slot_of(job: ListedJob) -> float:
    return float(job.id.rpartition(":")[2])


def _format_slot(slot: float) -> str:
    return datetime.fromtimestamp(slot, UTC).isoformat()


class Scheduler:
    """Keeps an app's scheduled jobs in one queue in line with its plan."""

    def __init__(self, bus: covey.Connection, plan: QueuePlan) -> None:
        self._bus = bus
        self._plan = plan
        self._queue = bus.queue(plan.name)
        self._id_prefix = slot_id_prefix(plan.app_name)
        self._next_slot: float | None = None
        """The first slot that this copy has yet to see pass."""

    async def prepare(self) -> None:
        """Make the first check, before a worker takes the job that shows an outage. `run` repeats one that fails."""
        with suppress(covey.CoveyError), covey.polling(self._bus):
            with suppress(covey.JobNotFound):  # Unlike a listing, this waits for the queue's component to start.
                await self._queue.job(self._id_prefix).state()
            await self.check()

    async def run(self) -> NoReturn:
        """Check the queue at each slot and in between, also through outages."""
        delay = covey.RetryDelay(0.1, CHECK_SECONDS)
        while True:
            try:
                with covey.polling(self._bus):
                    seconds = await self.check()
            except covey.CoveyError as error:
                await delay.wait_after(error, log, f"schedule the jobs of '{self._plan.name}'")
            else:
                delay.reset()
                await asyncio.sleep(seconds)

    async def finish(self) -> None:
        """Make the last check, once the workers have stopped."""
        if self._plan.schedule:
            with suppress(covey.CoveyError, TimeoutError):
                async with asyncio.timeout(LAST_CHECK_TIMEOUT_SECONDS):
                    await self.check()

    async def check(self) -> float:
        """Add and remove jobs as needed, and return the seconds until the next check."""
        schedule = self._plan.schedule
        delayed = await list_jobs(self._bus, self._plan.name, "delayed")
        now = delayed.cutoff.time
        listed_at = asyncio.get_running_loop().time()
        planned = {job.id: job for job in self._unstarted_slots(delayed.jobs)}
        if schedule:
            if self._next_slot is None:
                await self._find_next_slot(schedule, now, [_slot_of(job) for job in planned.values()])
                log.info("the next run of '%s' is at %s", self._plan.name, _format_slot(schedule.slot_after(now)))
            await self._add_passed_slot(schedule, now, any(_slot_of(job) > now for job in planned.values()))
            slot = self._next_slot = schedule.slot_after(now)
            if not planned.pop(self._job_id(slot), None) and slot - now <= MAX_DELAY_SECONDS:
                await self._add_job(schedule, slot, now)
            await self._merge_waiting_runs()
        for job in planned.values():
            if _slot_of(job) >= now + IMMINENT_SECONDS:
                await self._remove(job)
        if self._next_slot is None:
            return UNSCHEDULED_CHECK_SECONDS
        elapsed = asyncio.get_running_loop().time() - listed_at
        return min(self._next_slot - now - elapsed, CHECK_SECONDS)

    def _job_id(self, slot: float) -> str:
        return f"{self._id_prefix}{slot:.3f}"

    def _unstarted_slots(self, jobs: list[ListedJob]) -> list[ListedJob]:
        """Return the scheduled jobs that no worker has taken yet, the earliest first."""
        slots = (job for job in jobs if job.id.startswith(SLOT_ID_PREFIX))
        return sorted((job for job in slots if job.attempt == 0 and job.error is None), key=_slot_of)

    async def _list_waiting_runs(self) -> list[ListedJob]:
        return self._unstarted_slots((await list_jobs(self._bus, self._plan.name, "ready")).jobs)

    async def _find_next_slot(self, schedule: Schedule, now: float, delayed_slots: list[float]) -> None:
        """Continue after the run that waits for a worker, or else from now."""
        waiting = [_slot_of(job) for job in await self._list_waiting_runs()]
        overdue = [slot for slot in delayed_slots if slot <= now]  # A queue that has just started may have these.
        self._next_slot = schedule.slot_after(max(waiting + overdue, default=now))

    async def _add_passed_slot(self, schedule: Schedule, now: float, has_future_job: bool) -> None:
        """Add the job of the latest slot that has passed since the last check, and log the slots before it."""
        first = self._next_slot
        if first is None or first > now:
            return
        latest = schedule.latest_slot(first, now)
        # A job for a future slot shows that another copy has dealt with this one, whose job may have expired since.
        if has_future_job and now - latest >= MAX_LATE_SECONDS:
            return
        # The first slot usually has a job, but not if the queue was full, or if a restore has lost the job.
        skipped = schedule.slot_after(first) if first < latest and await self._has_job(first) else first
        job = await self._add_job(schedule, latest, now)
        if skipped < latest and job.is_new is not False:
            message = "making up the run of '%s' for %s; skipped those from %s on, unless a copy has run them"
            log.warning(message, self._plan.name, _format_slot(latest), _format_slot(skipped))

    async def _has_job(self, slot: float) -> bool:
        try:
            await self._queue.job(self._job_id(slot)).state()
        except covey.JobNotFound:
            return False
        return True

    async def _add_job(self, schedule: Schedule, slot: float, now: float) -> covey.Job:
        # By default, retries end at about the following slot. Otherwise failing runs would pile up.
        attempts = self._plan.options.get("attempts") or attempts_within(schedule.slot_after(slot) - slot)
        return await self._queue.put(id=self._job_id(slot), delay=slot - now, attempts=attempts)

    async def _merge_waiting_runs(self) -> None:
        """Keep only the latest of the runs that wait for a worker, so that slow runs build no backlog."""
        for job in (await self._list_waiting_runs())[:-1]:
            if await self._remove(job):
                message = (
                    "skipped a run of '%s' for %s: its job was still waiting when the next one was due; "
                    "if a restore has brought that job back, it may have run before"
                )
                log.warning(message, self._plan.name, _format_slot(_slot_of(job)))

    async def _remove(self, job: ListedJob) -> bool:
        """Remove a job unless it has left the state in which it was listed. Return whether it was removed."""
        with suppress(covey.JobNotFound):
            removed = await self._bus.call(QUEUE_SERVICE, "remove", queue=self._plan.name, id=job.id, state=job.state)
            return bool(removed["count"])
        return False
