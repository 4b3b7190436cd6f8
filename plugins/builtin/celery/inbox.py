"""Receives one queue's jobs and events on the connection's event loop, and hands them to Celery's thread.

A job's handler only waits for the end of its delivery, so the job stays under the worker's lease until then.

A worker has a fixed number of slots. To change that number, the inbox *retires* its workers and starts others.
A retired worker takes no more jobs, but keeps those that it has.
"""

import asyncio
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any

import covey

from .deliveries import Delivery
from .messages import unpack_message
from .routing import Binding
from .sending import TRACE

log = logging.getLogger(__name__)

MAX_SLOTS_PER_WORKER = 1000
"""The highest `concurrency` of a queue's worker. For more slots, an inbox has several workers."""

MAX_WAITING_MESSAGES = 50_000
"""Beyond this, the oldest event is dropped. Jobs are limited by the slots."""

DROPS_PER_WARNING = 1000

STALL_SECONDS = 1.0
"""If Celery takes no message for this long, the waiting jobs return to the queue if other workers may lack jobs."""

CHECK_SECONDS = 5.0
"""The time between the checks for an acknowledged task that has ended without a callback, as after a revocation."""

FETCH_POLL_SECONDS = 0.005

DENIED_SECONDS = 10.0
"""The time between the tries of a queue that the application may not use."""


async def _identify(bus: covey.Connection) -> tuple[covey.Connection, asyncio.AbstractEventLoop]:
    return bus, asyncio.get_running_loop()


class Inbox:
    """Celery's thread calls the public methods, and the others run on the event loop. `wake` reports a change.

    `on_overdue` reports that other workers may get the jobs.

    Celery also calls from signal handlers, so there is no lock: a delivery belongs to whoever removes it first.
    """

    def __init__(
        self, connection: covey.SyncConnection, queue: str, wake: Callable[[], None], on_overdue: Callable[[], None]
    ) -> None:
        self._connection = connection
        self._bus, self._loop = connection.run_async(_identify)
        self._queue = queue
        self.wake = wake
        self._on_overdue = on_overdue
        self._pid = os.getpid()
        self._waiting: deque[Delivery] = deque()
        self._dropped = 0
        self._error: BaseException | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._listeners: dict[Binding, asyncio.Task[None]] = {}
        self._workers: list[asyncio.Task[None]] = []
        self.slots = 0
        """The slots of the workers that take jobs, or 0 if there are none."""

    @property
    def is_ready(self) -> bool:
        """Whether `take` has a message or an error."""
        return bool(self._waiting or self._error)

    def take(self) -> Delivery | None:
        """Return the oldest message, if any. Raises the error that has ended a worker or a listener."""
        if error := self._error:
            self._error = None
            raise error
        with suppress(IndexError):
            return self._waiting.popleft()
        return None

    def grow(self, slots: int) -> None:
        """Hold up to this many jobs, unless the workers have that many slots already."""
        if slots > self.slots:
            self._loop.call_soon_threadsafe(self._grow, slots)

    def fetch(self, timeout: float) -> Delivery | None:
        """Return the oldest message. If there is none, wait for one job, without taking further ones."""

        async def wait_for_job(_: covey.Connection) -> None:
            is_temporary = not self.slots
            self._grow(1)
            deadline = self._loop.time() + timeout
            while not self.is_ready and self._loop.time() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(FETCH_POLL_SECONDS)
            if is_temporary:
                self._retire_workers()

        if not self.is_ready:
            self._connection.run_async(wait_for_job)
        return self.take()

    def listen(self, binding: Binding, pattern: str, *, accepts: Callable[[dict[str, Any]], bool]) -> None:
        """Receive the binding's events from now on, from all nodes."""

        async def subscribe(bus: covey.Connection) -> None:
            if binding not in self._listeners:
                events = bus.subscribe(pattern, node="all")
                self._listeners[binding] = self._start(self._listen(events, accepts))
                await events.ready()

        self._connection.run_async(subscribe)

    def stop(self) -> None:
        """Receive nothing more, and return the jobs that Celery has not taken."""
        self._loop.call_soon_threadsafe(self._stop)

    def close(self, timeout: float) -> None:
        """Stop, and wait until the queue has the outcomes. Every job that Celery has taken must be settled.

        After the timeout, the workers go on reporting for as long as the process lives.
        """

        async def close(_: covey.Connection) -> None:
            self._stop()
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=timeout)

        if self._pid == os.getpid():  # A forked child closes the connections of kombu's pools.
            self._connection.run_async(close)

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and task.exception():
            self._error = task.exception()
            self.wake()

    def _stop(self) -> None:
        self._return_waiting_jobs()
        self._waiting.clear()
        while self._listeners:
            self._listeners.popitem()[1].cancel()

    def _grow(self, slots: int) -> None:
        if slots > self.slots:
            self._retire_workers()
            self.slots = slots
            for taken in range(0, slots, MAX_SLOTS_PER_WORKER):
                self._workers.append(self._start(self._work(min(slots - taken, MAX_SLOTS_PER_WORKER))))

    def _retire_workers(self) -> None:
        while self._workers:
            self._workers.pop().cancel()
        self.slots = 0

    def _return_waiting_jobs(self) -> None:
        self._retire_workers()
        for delivery in self._waiting.copy():
            if delivery.outcome and self._withdraw(delivery):
                delivery.resolve(_make_busy_error())
        self.wake()  # Celery may have room again by now, and must then ask for another worker.

    def _withdraw(self, delivery: Delivery) -> bool:
        """Remove a message and return True, unless Celery has taken it."""
        with suppress(ValueError, IndexError):
            self._waiting.remove(delivery)
            return True
        return False

    def _find_oldest(self) -> Delivery | None:
        with suppress(IndexError):
            return self._waiting[0]
        return None

    async def _work(self, slots: int) -> None:
        """Wait for the permission to use the queue. Raising Denied would also stop Celery's other queues."""
        while True:
            try:
                await self._take_jobs(slots)
            except covey.Denied as error:
                log.error("cannot consume from '%s', retrying in %g s: %s", self._queue, DENIED_SECONDS, error)
                await asyncio.sleep(DENIED_SECONDS)

    async def _take_jobs(self, slots: int) -> None:
        queue = self._bus.queue(self._queue)
        async with queue.work(self._hold, concurrency=slots, drain=math.inf, on_overdue=self._on_overdue):
            while True:
                oldest = self._find_oldest()
                await asyncio.sleep(STALL_SECONDS)
                if oldest and oldest is self._find_oldest() and not await self._has_backlog():
                    self._return_waiting_jobs()

    async def _has_backlog(self) -> bool:
        """Whether other workers would find ready jobs, so that returning the waiting ones would only cost writes."""
        with suppress(covey.CoveyError, TimeoutError):
            return bool(await asyncio.wait_for(self._bus.queue(self._queue).jobs("ready", limit=1), STALL_SECONDS))
        return False

    async def _hold(self, message: Any, job: covey.RunningJob) -> None:
        try:
            message = unpack_message(message)
        except ValueError as problem:
            raise covey.Failed(f"the job is not a message of Celery: {problem}") from None
        if not self.slots:
            raise _make_busy_error()
        message["properties"]["delivery_info"]["redelivered"] = job.redelivered
        message["properties"][TRACE] = job.cause
        outcome: asyncio.Future[covey.CoveyError | None] = self._loop.create_future()
        delivery = Delivery(message, outcome, copy_context(), was_begun=job.is_unrepeatable)
        covey.report_stage("prefetched")
        self._waiting.append(delivery)
        self.wake()
        try:
            while not outcome.done():
                delivery.end_if_finished()
                await asyncio.wait([outcome], timeout=CHECK_SECONDS)
        except asyncio.CancelledError:  # The job was removed, or has gone to another worker.
            outcome.cancel()
            self._withdraw(delivery)
            raise
        if error := outcome.result():
            raise error

    async def _listen(self, events: covey.Subscription, accepts: Callable[[dict[str, Any]], bool]) -> None:
        async with events:
            async for event in events:
                if event.missed:
                    log.warning("the queue '%s' may lack messages: it has missed %d events", self._queue, event.missed)
                try:
                    message = unpack_message(event.body)
                except ValueError:
                    continue
                # A retained event is old. It could be the command that has shut down the last worker.
                if not event.welcome and accepts(message):
                    self._waiting.append(Delivery(message, put_back=self._put_back))
                    if len(self._waiting) > MAX_WAITING_MESSAGES:
                        self._drop_oldest_event()
                    self.wake()

    def _drop_oldest_event(self) -> None:
        with suppress(IndexError):  # Celery has taken them meanwhile.
            position = 0
            while (oldest := self._waiting[position]).outcome:
                position += 1
            if not self._withdraw(oldest):
                return
            if self._dropped % DROPS_PER_WARNING == 0:
                log.warning(
                    "the queue '%s' has %d unread messages, and has dropped its oldest (%d so far). With rpc://, "
                    "read each result or set ignore_result",
                    self._queue,
                    MAX_WAITING_MESSAGES,
                    self._dropped + 1,
                )
            self._dropped += 1

    def _put_back(self, message: dict[str, Any]) -> None:
        """Make an event's message the next one again. Celery's thread calls this, and may read again at once."""
        if self._listeners:  # Otherwise the inbox has stopped.
            message["properties"]["delivery_info"]["redelivered"] = True
            self._waiting.appendleft(Delivery(message, put_back=self._put_back))
            self.wake()


def _make_busy_error() -> covey.Retry:
    """Celery has not seen the task, so this uses no attempt, and the task does not count as redelivered."""
    return covey.Retry("Celery has no room for the task", after=0, uses_attempt=False)
