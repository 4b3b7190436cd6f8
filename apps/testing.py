"""Runs apps in a test, and waits for their events and jobs. `covey.testing` exports this."""

import asyncio
from contextlib import suppress

import covey

from .copy import Copy, State, running_copies
from .listing import QUEUE_SERVICE, ListedJob, list_jobs
from .unhandled import UnfitBody

POLL_SECONDS = 0.005
IDLE_TIMEOUT_SECONDS = 20.0
DURABLE_HEADER = "covey-durable"
UNFIT_BODY_CLASS = f"{UnfitBody.__module__}:{UnfitBody.__qualname__}"


async def wait_until_idle(bus: covey.Connection, timeout: float = IDLE_TIMEOUT_SECONDS) -> None:
    """Wait until the apps on this event loop have handled their events and jobs, and all that those have caused.

    `bus` is the connection that the test publishes on. Retries are waited for, but not jobs that are only planned for
    later. Raises AssertionError if a job has failed for good or does not fit its only handler, if a plain event's
    handler has failed, or after `timeout` seconds.
    """
    await _wait(bus, timeout, raises_failures=True)


async def wait_despite_failures(bus: covey.Connection) -> None:
    """Like `wait_until_idle`, for a caller that judges the failures itself. This does not wait for retries."""
    await _wait(bus, IDLE_TIMEOUT_SECONDS, raises_failures=False)


async def _wait(bus: covey.Connection, timeout: float, *, raises_failures: bool) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    copies = [copy for copy, its_loop in running_copies.items() if its_loop is loop]
    if not copies:
        raise AssertionError("no app is running")
    # A look is not atomic: a handler can pass work to a part that was already seen idle. The next look then finds that
    # work, or a higher count of what is finished.
    idle_count = None
    while True:
        pending, finished_count = await _look(bus, copies, raises_failures=raises_failures)
        if not pending and finished_count == idle_count:
            return
        idle_count = None if pending else finished_count
        if loop.time() > deadline:
            raise AssertionError(f"the apps are still busy after {timeout:g} s: {'; '.join(pending[:5])}")
        await asyncio.sleep(POLL_SECONDS)


async def _look(bus: covey.Connection, copies: list[Copy], *, raises_failures: bool) -> tuple[list[str], int]:
    """Describe the pending work, and count the finished work."""
    # The broker responds after it has passed on the events that the same connection has published.
    await bus.call("bus", "ping")
    for copy in copies:
        if copy.connections.blocking:
            await asyncio.to_thread(copy.connections.blocking.call, "bus", "ping")
        await copy.connections.asyncio.call("bus", "ping")
    pending = []
    finished_count = 0
    for queue in {name for copy in copies for name in copy.handlers.queues}:
        has_one_copy = sum(queue in copy.handlers.queues for copy in copies) == 1
        for job in (await list_jobs(bus, queue)).jobs:
            text = f"the job {job.id} of '{queue}' is {job.state}" + (f": {job.error.message}" if job.error else "")
            is_planned = job.state == "delayed" and job.error is None
            is_unfit = job.state == "delayed" and job.error and UNFIT_BODY_CLASS in job.error.classes
            has_failed = job.state == "failed" or (is_unfit and has_one_copy)
            if has_failed and raises_failures:
                raise AssertionError(text)
            if job.state in ("done", "cancelled", "failed") or (not raises_failures and _waits_for_later(job)):
                finished_count += 1
            elif not is_planned:
                pending.append(text)
    for reader in (reader for copy in copies for reader in copy.readers):
        topic = reader.subscription.topic
        if error := reader.last_error:
            reader.flush_failures()
            if raises_failures:
                raise AssertionError(f"a handler of '{topic}' has failed: {error!r}") from error
        if reader.is_busy:
            pending.append(f"an event of '{topic}' is being handled")
        finished_count += reader.handled_count
    return pending, finished_count


def _waits_for_later(job: ListedJob) -> bool:
    """Whether a job is delayed, or is behind another of its key. That one is pending unless it is delayed too."""
    return job.state == "delayed" or job.waits_for is not None


def _make_durability_check(copy: Copy) -> covey.App:
    """Return an app whose handler fails on a plain event that was meant for the queues of `copy`."""

    async def require_durable(event: covey.Event) -> None:
        if DURABLE_HEADER not in event.headers:
            raise covey.UsageError(f"'{event.topic}' was published without durable=True, so its queue can miss it")

    app = covey.App(f"{copy.name}-check")
    topics = {topic for plan in copy.handlers.queues.values() for topic in plan.topics}
    for topic in topics - {"*"}:  # That also matches covey's own events.
        app.event(topic)(require_durable)
    return app


class AppRunner:
    """Runs apps as tasks, on the node of the state directory `state`."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._stop = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, app: covey.App) -> None:
        """Start an app, with a check that the events for its queues are durable."""
        await self._start(app)
        copy = next(each for each in reversed(running_copies) if each.name == app.name)
        if any(set(plan.topics) - {"*"} for plan in copy.handlers.queues.values()):
            await self._start(_make_durability_check(copy))

    async def _start(self, app: covey.App) -> None:
        ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            async with app.running(self._state):
                ready.set_result(None)
                await self._stop.wait()

        task = asyncio.create_task(run())
        await asyncio.wait([task, ready], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        self._tasks.append(task)

    async def stop(self) -> None:
        """Stop all apps, and raise the error of one that has failed."""
        self._stop.set()
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self._stop.clear()
        for error in filter(None, outcomes):
            raise error


def clear_node(bus: covey.SyncConnection) -> None:
    """Remove what a test's apps have stored: jobs, subscriptions, retained events, and the keys under /app/."""
    try:
        queues = bus.call(QUEUE_SERVICE, "stats")["queues"]
    except covey.NoService:  # The component starts only when a queue is first used.
        queues = []
    for queue in queues:
        for topic in queue.get("topics", ()):
            bus.queue(queue["name"]).unsubscribe(topic)
        while bus.call(QUEUE_SERVICE, "remove", queue=queue["name"])["remaining"]:
            pass
    with suppress(covey.NoService):
        bus.call(QUEUE_SERVICE, "forget")
    bus.registry.delete_prefix("/app/")
    bus.call("bus", "drop_retained")
