"""The blocking forms of a queue and a job. They look up their connection on each use, so they work after a fork."""

from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any

from covey.bus.rpc.client import DEFAULT_DRAIN_SECONDS
from covey.bus.rpc.services.execution import thread_execution
from covey.components.client.connection import Connection
from covey.components.client.queues.api import OMITTED_ATTEMPTS, Queue
from covey.components.client.queues.job import Job
from covey.components.client.queues.producer import logging_loss
from covey.config.fields.quantity_text import DurationLike

from .methods import CurrentConnection, SyncPart, make_blocking
from .working import working


def logging_loss_in_method(subject: str) -> AbstractContextManager[None]:
    """Apply `logging_loss` if this thread runs a method."""
    execution = thread_execution.get()
    return logging_loss(subject) if execution and execution.is_method else nullcontext()


class SyncJob[Result = Any](SyncPart):
    """The blocking form of `covey.Job`."""

    result_as = make_blocking(Job.result_as)
    state = make_blocking(Job.state)
    info = make_blocking(Job.info)
    cancel = make_blocking(Job.cancel)

    def __init__(self, current: CurrentConnection, queue: str, id: str) -> None:
        super().__init__(current, lambda bus: Job(bus, queue, id))
        self.queue = queue
        self.id = id
        self.is_new: bool | None = None
        self.result_type: Any = Any

    def __repr__(self) -> str:
        return f"SyncJob({self.queue!r}, {self.id!r})"

    def result(self, timeout: DurationLike | None = None, *, give_up_after: DurationLike | None = None) -> Result:
        """Wait until the job is done, and return its handler's result."""
        result: Result = self.result_as(self.result_type, timeout, give_up_after=give_up_after)
        return result


class SyncQueue(SyncPart):
    """The blocking form of `covey.Queue`, which documents the options."""

    count = make_blocking(Queue.count)
    jobs = make_blocking(Queue.jobs)
    retry = make_blocking(Queue.retry)
    remove = make_blocking(Queue.remove)
    purge = make_blocking(Queue.purge)
    reserve = make_blocking(Queue.reserve)
    subscribe = make_blocking(Queue.subscribe)
    unsubscribe = make_blocking(Queue.unsubscribe)

    def __init__(self, current: CurrentConnection, name: str, run_calls: Callable[..., Job]) -> None:
        super().__init__(current, lambda bus: Queue(bus, name))
        self.name = name
        self._run_calls = run_calls

    def put(
        self,
        body: object = None,
        *,
        id: str | None = None,
        delay: DurationLike | datetime = 0.0,
        attempts: int = OMITTED_ATTEMPTS,
        timeout: DurationLike | None = None,
        priority: int = 0,
        key: str | None = None,
        replace: bool = False,
        cause: str = "",
        give_up_after: DurationLike | None = None,
    ) -> SyncJob:
        """Add a job, and return once it is durable."""

        def put(bus: Connection) -> Coroutine[Any, Any, Job]:
            options: dict[str, Any] = {"id": id, "delay": delay, "attempts": attempts, "timeout": timeout}
            return bus.queue(self.name).put(
                body, **options, priority=priority, key=key, replace=replace, cause=cause, give_up_after=give_up_after
            )

        execution = thread_execution.get()
        if execution and execution.is_method:  # Only a task can outlast the method's deadline.
            loop, bus = self._current()
            with logging_loss(f"a job for '{self.name}'"):
                job = loop.run(put, bus)
        else:
            job = self._run_calls(put, may_need_loop=True)
        blocking_job = self.job(job.id)
        blocking_job.is_new = job.is_new
        return blocking_job

    def job(self, id: str) -> SyncJob:
        """Return the job with this id, without checking that it exists."""
        return SyncJob(self._current, self.name, id)

    def work(
        self,
        handler: Callable[..., object],
        *,
        concurrency: int = 1,
        drain: DurationLike = DEFAULT_DRAIN_SECONDS,
        isolate: bool = False,
        attempts: int | None = None,
        timeout: DurationLike | None = None,
        owner: str | None = None,
        on_stuck: Callable[[], object] | None = None,
        on_overdue: Callable[[], object] | None = None,
    ) -> AbstractContextManager[None]:
        """Run jobs in the background for the duration of the context."""
        loop, queue = self._resolve()
        return working(
            loop,
            queue.work(
                handler,
                concurrency=concurrency,
                drain=drain,
                isolate=isolate,
                attempts=attempts,
                timeout=timeout,
                owner=owner,
                on_stuck=on_stuck,
                on_overdue=on_overdue,
            ),
        )
