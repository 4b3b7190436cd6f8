"""An app's queues: which function gets a job, and the worker that runs them."""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any, NamedTuple

import covey
import msgspec

from .handler import BodyHandler, Connections, Function
from .schedule import SLOT_ID_PREFIX, Schedule, slot_id_prefix
from .unhandled import make_unhandled_error

RETRY_SECONDS = 86_400.0
"""How long an app's jobs are retried by default."""

QUEUE_BACKOFF_SECONDS = (1.0, 600.0)
"""The first and the longest delay that a queue puts between attempts."""

MIN_ATTEMPTS = 5

DURATION_OPTIONS = ("timeout", "drain")


class Routes(NamedTuple):
    """The `handlers` of a queue by their patterns of topics. None stands for the jobs that are not events."""

    handlers: dict[str | None, BodyHandler]
    slot_id_prefix: str

    def choose(self, job: covey.RunningJob) -> BodyHandler:
        """Return the handler of a job, or raise the error that `unhandled` acts on."""
        is_slot = job.topic is None and job.id.startswith(SLOT_ID_PREFIX)
        if is_slot and not job.id.startswith(self.slot_id_prefix):
            raise make_unhandled_error("the schedule of another app")
        for pattern, handler in self.handlers.items():
            if _covers(pattern, job.topic):
                return handler
        raise make_unhandled_error(f"the topic {job.topic!r}" if job.topic else "a job without a topic")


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
    """What an app does with one queue. `functions` has the keys of `Routes`; `options` are those of `work`."""

    def __init__(self, name: str, app_name: str) -> None:
        self.name = name
        self.app_name = app_name
        self.functions: dict[str | None, Function] = {}
        self.options: dict[str, Any] = {}
        self.schedule: Schedule | None = None

    @property
    def topics(self) -> list[str]:
        """The patterns that the queue subscribes to."""
        return [pattern for pattern in self.functions if pattern is not None]

    def handles(self, pattern: str) -> bool:
        """Return whether the events of a subscription all have a handler."""
        return any(_covers(own, pattern) for own in self.topics)

    def add(self, pattern: str | None, function: Function, options: dict[str, Any]) -> None:
        """Add a handler; raises UsageError if it conflicts with another one."""
        # A job has one outcome, so two handlers of one job could not be retried separately.
        for other in self.functions:
            if _covers(other, pattern) or _covers(pattern, other):
                subject = f"'{other}'" if other else "its jobs"
                raise covey.UsageError(f"the queue '{self.name}' already has a handler for {subject}", "use another")
        known = inspect.signature(covey.Queue.work).parameters.keys() - {"self", "handler", "on_stuck", "owner"}
        options = options | {name: covey.to_seconds(options[name]) for name in DURATION_OPTIONS if name in options}
        for name, value in options.items():
            if name not in known:
                raise covey.UsageError(f"unknown option `{name}`", f"a queue's options are {', '.join(sorted(known))}")
            if self.options.get(name, value) != value:
                raise covey.UsageError(f"the handlers of the queue '{self.name}' disagree about `{name}`")
        self.options |= options
        self.functions[pattern] = function

    def make_routes(self, connections: Connections) -> Routes:
        """Return the handlers; raises UsageError if a function cannot be one."""
        handlers = {}
        for pattern, function in self.functions.items():
            is_scheduled = pattern is None and self.schedule is not None
            handler = handlers[pattern] = BodyHandler(connections.bind(function), "job", is_empty=is_scheduled)
            if handler.is_async and self.options.get("isolate"):
                raise covey.UsageError(f"cannot isolate {handler.name}: it is async", "make it a plain function")
        return Routes(handlers, slot_id_prefix(self.app_name))


@asynccontextmanager
async def working(
    queue: covey.Queue, routes: Routes, options: dict[str, Any], on_stuck: Callable[[], object]
) -> AsyncIterator[None]:
    """Run a queue's jobs for the duration of the context."""
    options = {"attempts": attempts_within(RETRY_SECONDS), "on_stuck": on_stuck, **options}
    if not any(handler.is_async for handler in routes.handlers.values()):
        async with queue.work(partial(handle_job, routes), **options):
            yield
        return
    # The worker runs an async function on the event loop, so the plain handlers among async ones need threads.
    has_plain = not all(handler.is_async for handler in routes.handlers.values())
    with closing(covey.HandlerThreads("job", (options.get("concurrency") or 1) if has_plain else 0)) as threads:
        async with queue.work(partial(_handle_job_on_loop, routes, threads), **options):
            yield


def handle_job(routes: Routes, body: msgspec.Raw, job: covey.RunningJob) -> Any:
    """Call the plain handler of a job."""
    return routes.choose(job).call(body, job)


async def _handle_job_on_loop(
    routes: Routes, threads: covey.HandlerThreads, body: msgspec.Raw, job: covey.RunningJob
) -> Any:
    return await routes.choose(job).run(body, job, threads)
