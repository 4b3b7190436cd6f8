"""Turns a schedule into jobs, without a leader and without state outside the queue.

Every copy of the app keeps a delayed job for the next slot in the queue. Its id names the schedule and the slot, so the
copies add one job between them. They all read the time from the queue, so their own clocks do not matter. If no copy
runs at the slot, that job waits, and is the one run that is made up.

A copy also removes the delayed jobs of other schedules. While a deployment has copies with two schedules, they remove
each other's jobs. So each adds its job again when the slot has come, and a schedule lasts as long as its last copy.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from contextlib import suppress
from typing import NoReturn

import covey

from .jobs import QueuePlan, attempts_within
from .listing import QUEUE_SERVICE, ListedJob, list_jobs
from .schedule import Schedule

log = logging.getLogger(__name__)

ID_PREFIX = "covey-schedule:"

CHECK_SECONDS = 10.0
UNSCHEDULED_CHECK_SECONDS = 60.0
"""A queue without a schedule is checked too, because an earlier version of the app may have had one."""

MAX_LATE_SECONDS = 60.0
"""How long after its slot a job may be added. The queue keeps a done job for longer, so it cannot run twice."""

IMMINENT_SECONDS = 0.5
"""Another schedule's job stays if it is due this soon. Its copy may have seen it at the slot, and not look again."""

MAX_DELAY_SECONDS = 366 * 86_400
"""The longest delay that `put` accepts."""


def _id_prefix(schedule: Schedule) -> str:
    return f"{ID_PREFIX}{hashlib.sha256(schedule.text.encode()).hexdigest()[:8]}:"


def _is_unstarted_slot(job: ListedJob) -> bool:
    return job.id.startswith(ID_PREFIX) and job.attempt == 0 and job.error is None


class Scheduler:
    """Keeps the scheduled jobs of one queue in line with its plan."""

    def __init__(self, bus: covey.Connection, plan: QueuePlan) -> None:
        self._bus = bus
        self._plan = plan
        self._queue = bus.queue(plan.name)
        self._next_slot: float | None = None

    async def run(self) -> NoReturn:
        """Check the queue at each slot and in between, also through outages."""
        delay = covey.RetryDelay(0.1, CHECK_SECONDS)
        while True:
            try:
                seconds = await self.check()
            except covey.CoveyError as error:
                await delay.wait_after(error, log, f"schedule the jobs of '{self._plan.name}'")
            else:
                delay.reset()
                await asyncio.sleep(seconds)

    async def check(self) -> float:
        """Add and remove jobs as needed, and return the seconds until the next check."""
        schedule = self._plan.schedule
        delayed = await list_jobs(self._bus, self._plan.name, "delayed")
        now = delayed.cutoff.time or time.time()  # A cluster that has never had a job gives no time.
        listed_at = asyncio.get_running_loop().time()
        if schedule:
            await self._add_jobs(schedule, now, {job.id for job in delayed.jobs})
            await self._merge_waiting_runs()
        for job in filter(_is_unstarted_slot, delayed.jobs):
            is_own = schedule is not None and job.id.startswith(_id_prefix(schedule))
            is_imminent = job.due is not None and job.due < now + IMMINENT_SECONDS
            if not (is_own or is_imminent):
                await self._remove(job)
        if self._next_slot is None:
            return UNSCHEDULED_CHECK_SECONDS
        elapsed = asyncio.get_running_loop().time() - listed_at
        return min(self._next_slot - now - elapsed, CHECK_SECONDS)

    async def _add_jobs(self, schedule: Schedule, now: float, delayed_ids: set[str]) -> None:
        """Add the job of the next slot, and that of a slot that has just come, in case it was removed."""
        slots = [schedule.slot_after(now)]
        if self._next_slot is not None and 0 <= now - self._next_slot < MAX_LATE_SECONDS:
            slots.insert(0, self._next_slot)
        for slot in slots:
            job_id = f"{_id_prefix(schedule)}{slot:.3f}"
            # By default, retries end at about the following slot. Otherwise failing runs would pile up.
            attempts = self._plan.options.get("attempts") or attempts_within(schedule.slot_after(slot) - slot)
            if job_id not in delayed_ids and slot - now <= MAX_DELAY_SECONDS:
                await self._queue.put(id=job_id, delay=slot - now, attempts=attempts)
        self._next_slot = slots[-1]

    async def _merge_waiting_runs(self) -> None:
        """Keep only the latest of the runs that wait for a worker, so that slow runs build no backlog."""
        ready = await list_jobs(self._bus, self._plan.name, "ready")
        waiting = sorted(filter(_is_unstarted_slot, ready.jobs), key=lambda job: job.id.rpartition(":")[2])
        for job in waiting[:-1]:
            if await self._remove(job):
                log.warning("skipped a run of '%s': no worker was free until the next one was due", self._plan.name)

    async def _remove(self, job: ListedJob) -> bool:
        """Remove a job unless it has left the state in which it was listed. Return whether it was removed."""
        with suppress(covey.JobNotFound):
            removed = await self._bus.call(QUEUE_SERVICE, "remove", queue=self._plan.name, id=job.id, state=job.state)
            return bool(removed["count"])
        return False
