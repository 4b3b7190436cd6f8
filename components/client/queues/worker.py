"""A worker: takes jobs for its free slots, renews its lease, and reports outcomes.

All of that is one call, the *exchange*, in which the worker lists every job that it has. A job that it omits returns to
the queue without using an attempt. So a failed exchange needs no repair: the next one states everything again.

`claims` has the state of each job. To *drain* is to take no more jobs, and to let the running ones finish.

A worker that cannot reach the dispatcher keeps its jobs running and keeps their outcomes. The worker cannot know
whether its lease has expired, because leases do not expire while the cluster has no quorum.

An exchange may time out because its jobs or results are more than a shared line carries. Repeating it at once would
keep that line full for ever. So the worker *backs off*: for a random, growing time its exchanges only renew the lease.
"""

import asyncio
import logging
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

from covey.bus.codec import encode_item
from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.services.exit_signal import draining_before_exit, draining_workers_on_exit
from covey.bus.rpc.services.running_workers import running_worker
from covey.bus.rpc.services.service import current_cause
from covey.bus.rpc.timing.retry_delay import OUTAGES, RetryDelay
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.client.routine_calls import polling
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    MAX_WAIT_SECONDS,
    RECORDED_BATCH_BYTES,
    RENEW_SECONDS,
    TIMEOUT_GRACE_SECONDS,
    Assignment,
    Claim,
    Exchanged,
    JobDefaults,
    Outcome,
    call_queue,
)
from covey.errors import CoveyError, Denied, Refused, Timeout
from msgspec.structs import replace

from .calls import CALL_TIMEOUT_SECONDS, RETRY_SECONDS, repeat_in_outage, start_component_if_missing
from .claims import STOP_SECONDS, Claims
from .handler import JobHandler

log = logging.getLogger(__name__)

START_SECONDS = 10.0
"""How long a new worker waits for an outage to end. After that, it goes on trying in the background."""

LEAVE_SECONDS = 3.0
"""How long a worker repeats its last exchange."""

STUCK_SECONDS = 10.0
"""How long cancelled handlers may hold all slots before the worker no longer counts as one."""

LEASE_CHECK_SECONDS = 1.0
"""The time between the calls of `on_overdue`. The first comes at least this long before the lease can end."""

LINGER_SECONDS = 0.003
"""How long after an exchange an outcome waits for the other jobs, so that quick ones share the next exchange."""

MAX_OUTCOME_BYTES = 128 * 1024
"""An exchange ends with the outcome that reaches this size."""

BACKOFF_SECONDS = (1.0, 60.0)
"""The first and the longest time for which a worker backs off."""


def _select_outcomes(unreported: dict[Claim, Outcome]) -> dict[Claim, Outcome]:
    """Return the first outcomes, up to and including the one that reaches the limit in bytes."""
    has_errors = any(outcome.error for outcome in unreported.values())
    limit = RECORDED_BATCH_BYTES if has_errors else MAX_OUTCOME_BYTES  # A flight recorder keeps only small requests.
    selected = {}
    size = 0
    for claim, outcome in unreported.items():
        selected[claim] = outcome
        size += len(encode_item(outcome))
        if size >= limit:
            break
    return selected


class Worker:
    """Makes the exchanges for one queue, and drains."""

    def __init__(
        self,
        bus: Client,
        handler: JobHandler,
        defaults: JobDefaults,
        on_stuck: Callable[[], object] | None,
        on_overdue: Callable[[], object] | None,
    ) -> None:
        self._bus = bus
        self._queue = handler.queue
        self._handler = handler
        self._defaults = replace(defaults, starts_early=True)
        self._on_stuck = on_stuck
        self._on_overdue = on_overdue
        self._loop = asyncio.get_running_loop()
        self._id = f"{bus.node.name[:64]}:{os.getpid()}:{os.urandom(6).hex()}"
        self._sequence = 0
        self._renewed_at = lease_clock()
        """When the last exchange that succeeded was sent."""
        self._last_usable_at = lease_clock()
        """When a slot was last seen to be free or to run a job."""
        self._must_confirm = False
        """Whether a poll has brought a job, and the dispatcher waits to hear whether it has started."""
        self._is_stuck = False
        self._is_lease_overdue = False
        self._backoff = RetryDelay(*BACKOFF_SECONDS)
        self._backoff_left = 0.0
        """Seconds. They pass only after renewals that succeed, so a whole outage counts as one timeout."""
        self._drain_deadline: float | None = None
        """The loop's time at which the running jobs are cancelled. It is None until a drain begins."""
        self._drain_lock = asyncio.Lock()
        self._changed = Signal()
        self._claims = Claims(handler, self._changed, self._is_interrupted)
        self._background_tasks: list[asyncio.Task[None]] = []
        """The loops of exchanges, polls and checks. There are none before the start, and after a drain."""
        self._sentinel: asyncio.Task[object] | None = None
        """A task that only waits, from the start on. Its cancellation shows that the event loop or the worker ends.

        A background task cannot show that, because each `asyncio.timeout` that expires also cancels it for a moment.
        """

    @asynccontextmanager
    async def working(self, drain_seconds: float) -> AsyncIterator[None]:
        """Work for the duration of the context. At its end, running jobs have `drain_seconds` to finish."""
        drain = partial(self._drain, drain_seconds)
        try:
            await self._start()
            with (
                running_worker(drain),  # Another block that exits the program can then drain this worker too.
                draining_before_exit(drain),  # A signal handler's `sys.exit()` would otherwise cancel the jobs.
            ):
                try:
                    async with draining_workers_on_exit():  # If this block exits the program, all workers drain.
                        yield
                finally:
                    await drain()  # This is the ordinary end, and does no harm after the others.
        finally:
            self._cancel_all()
            self._handler.close()

    async def _start(self) -> None:
        """Begin to work. Raises the errors that waiting would not cure, such as Denied."""
        await self._handler.start()
        self._sentinel = asyncio.create_task(asyncio.Event().wait(), name=f"sentinel of {self._queue}")
        with housekeeping():
            try:
                await repeat_in_outage(self._bus, self._exchange, START_SECONDS)
            except OUTAGES as error:
                if self._bus.closed:
                    raise
                log.warning("cannot work on the queue '%s' yet, retrying: %s", self._queue, error)
            steps = [self._exchange_then_wait, self._wait_for_jobs]
            if self._on_overdue:
                steps.append(partial(self._check_lease, self._on_overdue))
            for step in steps:
                self._background_tasks.append(asyncio.create_task(self._repeat(step), name=f"worker of {self._queue}"))

    async def _drain(self, seconds: float) -> None:
        """Take no more jobs, finish the running ones, and give back the rest. Draining again adds no time."""
        if self._drain_deadline is None:
            self._drain_deadline = self._loop.time() + seconds
        async with self._drain_lock:
            if not self._background_tasks:  # An earlier drain has stopped the worker.
                return
            running = self._claims.list_running()
            if running and math.isfinite(seconds):
                log.info("waiting up to %g s for %d jobs of the queue '%s'", seconds, len(running), self._queue)
            try:
                await self._changed.until(self._is_drained, self._drain_deadline - self._loop.time())
            except asyncio.CancelledError:  # A second signal ends the wait, but the stop is still a planned one.
                await self._cancel_and_return_jobs()
                raise
            await self._cancel_and_return_jobs()

    async def _cancel_and_return_jobs(self) -> None:
        """Cancel the unfinished jobs, give their handlers time to clean up, and return the jobs to the queue.

        A job with only one attempt keeps its claim, and is reported as failed.
        """
        running = self._claims.list_running()
        self._cancel_all()
        unfinished = sum(claim not in self._claims.states for claim in running)
        if unfinished:
            log.warning("giving back %d unfinished jobs of the queue '%s'", unfinished, self._queue)
        await self._changed.until(lambda: not self._claims.busy_slots, STOP_SECONDS)
        await self._report_leaving(unfinished)

    def _is_drained(self) -> bool:
        """Return whether a drain can end: all jobs have ended and are reported, or the worker cannot continue."""
        return self._is_interrupted() or not (self._claims.list_running() or self._claims.list_outcomes())

    def _is_interrupted(self) -> bool:
        """Whether the connection was closed, or the event loop is ending and has cancelled every task."""
        return self._bus.closed or bool(self._sentinel and self._sentinel.cancelling())

    def _cancel_all(self) -> None:
        """Stop the exchanges and polls, and cancel all handlers."""
        while self._background_tasks:
            self._background_tasks.pop().cancel()
        if self._sentinel:
            self._sentinel.cancel()
        self._claims.interrupt_all()

    async def _report_leaving(self, unfinished: int) -> None:
        """Report the remaining outcomes, and then that this worker is leaving. A failure is only logged.

        `unfinished` is the number of jobs that the worker has just given back, for that log message.
        """
        try:
            while self._claims.list_outcomes():
                await repeat_in_outage(self._bus, self._exchange, LEAVE_SECONDS)
            await repeat_in_outage(self._bus, partial(self._exchange, leaving=True), LEAVE_SECONDS)
        except CoveyError as error:
            count = unfinished + len(self._claims.list_outcomes())
            level = logging.WARNING if count else logging.DEBUG
            log.log(level, "cannot report %d jobs of '%s', so each may use an attempt: %s", count, self._queue, error)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run `step` again and again, with a delay after each error. Once the connection closes, cancel the jobs."""
        current_cause.set("")  # The worker outlasts the trace in which it was started, which may be a poll.
        delay = RetryDelay(*RETRY_SECONDS)
        while not self._bus.closed:
            try:
                await step()
            except CoveyError as error:
                await delay.wait_after(error, log, f"work on the queue '{self._queue}'")
            else:
                delay.reset()
        self._claims.interrupt_all()
        self._changed.notify()

    def _free_slots(self) -> int:
        """Return how many more jobs the worker can take now."""
        is_started = bool(self._background_tasks)
        is_draining = self._drain_deadline is not None
        if is_draining or not is_started:
            return 0
        return self._handler.concurrency - len(self._claims.busy_slots)

    async def _exchange_then_wait(self) -> None:
        """Make an exchange, and wait until there is a reason for the next.

        After a timeout the worker backs off: for `_backoff_left` seconds, its exchanges only renew the lease.
        """
        self._update_is_stuck()
        is_backing_off = self._backoff_left > 0
        try:
            # A stuck worker can run no job, so it reports that it is leaving. The dispatcher then stops counting it,
            # and the alert `jobs-waiting` can report a queue without workers.
            await self._exchange(leaving=self._is_stuck, only_renew=is_backing_off)
        except CoveyError as error:
            if isinstance(error, Timeout) and not is_backing_off:
                self._backoff_left = self._backoff.take()
            if lease_clock() - self._renewed_at >= LEASE_SECONDS:
                self._on_lease_overdue(error)
            raise
        if self._is_lease_overdue:
            self._is_lease_overdue = False
            log.info("working on the queue '%s' again", self._queue)
        if is_backing_off:
            seconds = min(self._backoff_left, RENEW_SECONDS)
            self._backoff_left -= seconds
            await asyncio.sleep(seconds)
        else:
            self._backoff.reset()
            await self._wait_until_exchange_is_due()

    async def _wait_until_exchange_is_due(self) -> None:
        """Wait for something to report or to take, or else until the lease needs renewing."""
        linger_until = self._loop.time() + LINGER_SECONDS
        await self._changed.until(self._is_exchange_due, RENEW_SECONDS)
        if self._claims.list_outcomes() and not self._must_confirm:
            # The other jobs may end in a moment, and can then share the exchange.
            await self._changed.until(lambda: not self._claims.list_running(), linger_until - self._loop.time())

    def _update_is_stuck(self) -> None:
        """Update `_is_stuck`: whether cancelled handlers that do not end have held all slots for `STUCK_SECONDS`."""
        has_free_slot = len(self._claims.busy_slots) < self._handler.concurrency
        if has_free_slot or self._claims.list_running():
            self._last_usable_at = lease_clock()
            self._is_stuck = False
        elif not self._is_stuck and lease_clock() - self._last_usable_at >= STUCK_SECONDS:
            self._is_stuck = True
            log.warning("cancelled handlers hold all slots for the queue '%s'; restart this worker", self._queue)
            if self._on_stuck:
                self._loop.call_soon(self._on_stuck)  # Its exception must not end the exchanges.

    async def _check_lease(self, on_overdue: Callable[[], object]) -> None:
        """Wait, and then tell the program if the lease is at risk. An exchange can take too long to notice that."""
        renewed_at = self._renewed_at  # After a suspension of this process, a new renewal must not hide the gap.
        await asyncio.sleep(LEASE_CHECK_SECONDS)
        if lease_clock() - renewed_at >= LEASE_SECONDS - 2 * LEASE_CHECK_SECONDS:
            self._loop.call_soon(on_overdue)  # Its exception must not end the checks.

    def _on_lease_overdue(self, error: CoveyError) -> None:
        """Warn once that the lease could not be renewed in time. If it was refused, also cancel the running jobs."""
        if not self._is_lease_overdue:
            self._is_lease_overdue = True
            log.warning("cannot renew the lease for the queue '%s', retrying: %s", self._queue, error)
        # Only a successful exchange lists the lost jobs. A worker that is denied, or whose queue has a new owner, gets
        # no list, so it assumes all lost.
        if isinstance(error, Denied | Refused):
            for claim in self._claims.list_running():
                self._log_lost_job(claim)
                self._claims.interrupt(claim)

    def _log_lost_job(self, claim: Claim) -> None:
        log.warning("lost the job %s of '%s': it was removed, or its lease or timeout ran out", claim.id, self._queue)

    def _is_exchange_due(self) -> bool:
        """Return whether an exchange is worthwhile now, to take a job, or to report a start, news or an outcome."""
        if self._must_confirm or self._claims.has_news:  # The dispatcher has yet to learn of it.
            return True
        can_take = self._claims.may_get_more and self._free_slots() > 0
        return can_take or bool(self._claims.list_outcomes())

    async def _wait_for_jobs(self) -> None:
        """Once the queue seems empty, make one long poll for a ready job. If there is one, prompt an exchange."""
        await self._changed.until(lambda: not self._claims.may_get_more)
        methods = call_queue(self._bus, timeout=MAX_WAIT_SECONDS + CALL_TIMEOUT_SECONDS)
        ready = await methods.wait_ready(queue=self._queue, wait=MAX_WAIT_SECONDS, worker=self._id)
        if ready:
            self._claims.may_get_more = True
            self._changed.notify()
        if isinstance(ready, Assignment):
            self._start_early(ready)

    def _start_early(self, assignment: Assignment) -> None:
        """Start a job that a poll has brought, if that is possible. The next exchange says whether it was."""
        self._must_confirm = True
        is_given_back = assignment.claim != self._sequence + 1  # An exchange that omits the job was sent meanwhile.
        if not is_given_back and self._free_slots() > 0:
            self._start_if_claimed(assignment)

    def _start_if_claimed(self, assignment: Assignment) -> None:
        """Start a new job, unless the dispatcher may have revoked it since the exchange was sent.

        That takes a late response, or a suspension of this process. Another worker may then have done the job already.
        """
        timeout = math.inf if assignment.timeout is None else assignment.timeout
        if lease_clock() - self._renewed_at < min(LEASE_SECONDS, timeout + TIMEOUT_GRACE_SECONDS):
            self._claims.start(assignment)

    async def _exchange(self, leaving: bool = False, only_renew: bool = False) -> None:
        """Make one exchange: renew the lease, report outcomes, cancel lost jobs and start new ones.

        With `only_renew`, report no outcomes and take no jobs. `leaving` tells the dispatcher not to count this worker.
        """
        unreported = self._claims.list_outcomes()
        outcomes = {} if only_renew else _select_outcomes(unreported)
        left_over = len(unreported) - len(outcomes)  # Each counts as a busy slot, so that outcomes cannot pile up.
        take = 0 if only_renew else max(self._free_slots() - left_over, 0)
        expects_jobs = take > 0 and self._claims.may_get_more
        if self._claims.states or expects_jobs:
            response = await self._call_exchange(outcomes, take, leaving)
            self._apply_response(response, outcomes, take)
        else:
            with polling(self._bus):  # An idle worker's renewal is routine traffic, which taps and traces hide.
                response = await self._call_exchange(outcomes, take, leaving)
            # A job must not start unseen. The next exchange omits it, and so takes it again.
            self._claims.may_get_more |= bool(response.jobs)
        self._changed.notify()

    async def _call_exchange(self, outcomes: dict[Claim, Outcome], take: int, leaving: bool) -> Exchanged:
        """Send these outcomes, list all other claims as running, and ask for up to `take` jobs."""
        self._sequence += 1
        self._must_confirm = False
        sent_at = lease_clock()
        running = self._claims.describe_all(outcomes)
        known_lost = running.keys() - self._claims.states.keys()  # These are listed only for their progress.
        call = call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).exchange(
            queue=self._queue,
            worker=self._id,
            sequence=self._sequence,
            running=tuple(running.values()),
            outcomes=tuple(outcomes.values()),
            take=take,
            leaving=leaving,
            defaults=self._defaults,
        )
        response = await start_component_if_missing(self._bus, call)
        self._renewed_at = sent_at
        # The response repeats a job that has started early.
        new_jobs = [job for job in response.jobs if Claim(job.id, job.claim) not in running]
        return replace(response, jobs=new_jobs, lost=[claim for claim in response.lost if claim not in known_lost])

    def _apply_response(self, response: Exchanged, reported: dict[Claim, Outcome], take: int) -> None:
        """Forget the `reported` outcomes, cancel the lost jobs, and start the new ones, of which `take` were wanted."""
        for claim in reported:
            del self._claims.states[claim]
        for claim in response.lost:
            if claim in response.cancelled:
                self._claims.cancel(claim)
            elif not self._claims.may_report_late(claim):
                self._log_lost_job(claim)
                self._claims.give_back(claim)
        if take:
            self._claims.may_get_more = len(response.jobs) == take
        if self._drain_deadline is None:  # Otherwise the next exchange omits the new jobs, which gives them back.
            for assignment in response.jobs:
                self._start_if_claimed(assignment)
