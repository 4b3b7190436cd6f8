"""An app's queues: which function gets a job, and the worker that runs them."""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any

import covey

from .handler import BodyHandler, Connections, Function
from .listing import QUEUE_SERVICE
from .schedule import Schedule

RETRY_SECONDS = 86_400.0
"""How long an app's jobs are retried by default."""

QUEUE_BACKOFF_SECONDS = (1.0, 600.0)
"""The first and the longest delay that a queue puts between attempts."""

MIN_ATTEMPTS = 5

Routes = dict[str | None, BodyHandler]
"""The handlers of a queue by their patterns of topics. None stands for the jobs that are not events."""


def attempts_within(seconds: float) -> int:
    """Return how many attempts last about this long, but at most `RETRY_SECONDS`."""
    remaining = min(seconds, RETRY_SECONDS)
    retries = 0
    while (remaining := remaining - covey.backoff(*QUEUE_BACKOFF_SECONDS, retries)) > 0:
        retries += 1
    return max(retries + 1, MIN_ATTEMPTS)


def _covers(pattern: str | None, topic: str | None) -> bool:
    """Return whether a pattern matches a topic, or all that another pattern matches."""
    if pattern and topic and pattern.endswith("*"):
        return topic.startswith(pattern[:-1])
    return pattern == topic


class QueuePlan:
    """What an app does with one queue. `functions` has the keys of `Routes`, and `options` are those of `work`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.functions: dict[str | None, Function] = {}
        self.options: dict[str, Any] = {}
        self.schedule: Schedule | None = None

    @property
    def topics(self) -> list[str]:
        """The patterns that the queue subscribes to."""
        return [pattern for pattern in self.functions if pattern is not None]

    def add(self, pattern: str | None, function: Function, options: dict[str, Any]) -> None:
        """Add a handler; raises UsageError if it conflicts with another one."""
        # A job has one outcome, so two handlers of one job could not be retried separately.
        for other in self.functions:
            if _covers(other, pattern) or _covers(pattern, other):
                subject = f"'{other}'" if other else "its jobs"
                raise covey.UsageError(f"the queue '{self.name}' already has a handler for {subject}", "use another")
        known = inspect.signature(covey.Queue.work).parameters.keys() - {"self", "handler", "on_stuck"}
        for name, value in options.items():
            if name not in known:
                raise covey.UsageError(f"unknown option `{name}`", f"a queue's options are {', '.join(sorted(known))}")
            if self.options.get(name, value) != value:
                raise covey.UsageError(f"the handlers of the queue '{self.name}' disagree about `{name}`")
        self.options |= options
        self.functions[pattern] = function

    def make_routes(self, connections: Connections) -> Routes:
        """Return the handlers; raises UsageError if a function cannot be one."""
        routes = {}
        for pattern, function in self.functions.items():
            is_scheduled = pattern is None and self.schedule is not None
            handler = routes[pattern] = BodyHandler(connections.bind(function), "job", is_empty=is_scheduled)
            if handler.is_async and self.options.get("isolate"):
                raise covey.UsageError(f"cannot isolate {handler.name}: it is async", "make it a plain function")
        return routes


@asynccontextmanager
async def working(
    queue: covey.Queue, routes: Routes, options: dict[str, Any], on_stuck: Callable[[], object]
) -> AsyncIterator[None]:
    """Run a queue's jobs for the duration of the context."""
    options = {"attempts": attempts_within(RETRY_SECONDS), "on_stuck": on_stuck, **options}
    if not any(handler.is_async for handler in routes.values()):
        async with queue.work(partial(handle_job, routes), **options):
            yield
        return
    # The worker runs an async function on the event loop, so the plain handlers among async ones need threads.
    has_plain = not all(handler.is_async for handler in routes.values())
    with closing(covey.HandlerThreads("job", (options.get("concurrency") or 1) if has_plain else 0)) as threads:
        async with queue.work(partial(_handle_job_on_loop, routes, threads), **options):
            yield


async def check_can_work(bus: covey.Connection, queue: str) -> None:
    """Raise the error that a worker of the queue would get now, by acting as one that leaves at once.

    That `work` has started proves nothing: during an outage, it goes on trying in the background.
    """
    await bus.call(QUEUE_SERVICE, "exchange", queue=queue, worker=os.urandom(12).hex(), sequence=1, leaving=True)


def handle_job(routes: Routes, body: Any, job: covey.RunningJob) -> Any:
    """Call the plain handler of a job."""
    return _choose_handler(routes, job).call(body, job)


async def _handle_job_on_loop(routes: Routes, threads: covey.HandlerThreads, body: Any, job: covey.RunningJob) -> Any:
    return await _choose_handler(routes, job).run(body, job, threads)


def _choose_handler(routes: Routes, job: covey.RunningJob) -> BodyHandler:
    topic = job.topic
    for pattern, handler in routes.items():
        if _covers(pattern, topic):
            return handler
    # During a deployment, a copy of another version may have the handler. So the job must not fail at once.
    raise covey.Retry(f"the app has no handler for {f'the topic {topic!r}' if topic else 'a job without a topic'}")
