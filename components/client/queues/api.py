"""`covey.Queue`."""

import os
import warnings
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec
from covey.bus.rpc.client import DEFAULT_DRAIN_SECONDS, Client, read_drain
from covey.bus.rpc.events.subscription import wildcard_hint
from covey.bus.rpc.header_context import explicit_headers
from covey.bus.rpc.middleware import Message
from covey.bus.rpc.services.service import check_concurrency
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    MAX_SECONDS,
    STATES,
    Changed,
    JobDefaults,
    JobList,
    JobSummary,
    NewJob,
    QueueName,
    State,
    call_queue,
)
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import (
    BadArguments,
    JobNotFound,
    UsageError,
    not_run,
)

from .calls import CALL_TIMEOUT_SECONDS, call_if_queues_are_used, repeat_in_outage
from .handler import JobHandler
from .job import Job, check_id
from .ownership import reserve_queue
from .producer import PUT_SECONDS, Producer, check_options, with_body
from .subscriptions import Subscriptions
from .worker import Worker


class _Omitted(int):
    """A default value that can be told from the same number passed explicitly."""


OMITTED_ATTEMPTS: int = _Omitted(DEFAULT_ATTEMPTS)


class Queue:
    """A durable queue of jobs, each of which runs at least once. `bus.queue` returns one."""

    def __init__(self, bus: Client, name: str) -> None:
        try:
            self.name: str = msgspec.convert(name, QueueName)
        except msgspec.ValidationError:
            hint = "use up to 100 letters, digits, '_', '.' and '-', and begin with a letter or a digit"
            raise UsageError(f"{name!r} is not a valid name for a queue", hint) from None
        self._bus = bus
        self._producer = Producer(bus)

    async def put(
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
    ) -> Job:
        """Add a job, and return once it is durable. If the queue still has a job with this `id`, return that instead.

        The job waits for `delay`, a duration or an aware `datetime`. It is started up to `attempts` times, for
        `timeout` seconds each. If you omit one of these two, a worker's option of that name replaces the default.
        Ready jobs start by their `priority`, from 9 down to 0, and then oldest first. `cause` is the trace id.

        The queue's jobs that share a `key` run one at a time, in the order of their puts, whatever their priority and
        delay. `replace` also cancels those of them that wait, and takes the `id` from one that a later put with
        `replace` has followed. During an upgrade, a key raises Refused.

        Raises QueueFull, TooLarge or Denied, or the error of an outage that lasts for `give_up_after`, by default 20 s.
        The job may then exist: to try again safely, pass the error's `details["id"]` as `id`.
        """
        delay = _read_delay(delay)
        options = _given_options(None if attempts is OMITTED_ATTEMPTS else attempts, timeout)
        if priority:
            options["priority"] = priority
        if key is not None:
            options["key"] = key
        if replace:
            options["replace"] = replace
        check_options({"delay": delay, **options} if delay else options)
        job = self.job(os.urandom(12).hex() if id is None else check_id(id))

        async def add(headers: dict[str, str], encoded_body: msgspec.Raw, seconds: float) -> None:
            new_job = with_body(NewJob(self.name, job.id, delay=delay, **options), headers, encoded_body)
            is_new = await self._producer.put(new_job, seconds)
            job.is_new = True if id is None else is_new  # Nobody else can have added a random id.

        message = Message("job", self.name, dict(explicit_headers.get()), body, job_id=job.id)
        await self._producer.send(message, job.id, cause, give_up_after, add)
        return job

    def job(self, id: str) -> Job:
        """Return the job with this id, without checking that it exists."""
        return Job(self._bus, self.name, id)

    async def count(self) -> dict[str, int]:
        """Return the numbers of jobs that are "ready", "delayed", "running", "failed", "done" and "cancelled".

        Raises the error of an outage of 20 s.
        """
        methods = call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS)
        stats = await repeat_in_outage(
            self._bus, partial(call_if_queues_are_used, self._bus, methods.stats), PUT_SECONDS
        )
        row = next((row for row in stats.queues if row.name == self.name), None) if stats else None
        return {state: getattr(row, state) if row else 0 for state in STATES}

    async def jobs(self, state: State | None = None, *, limit: int = 100) -> list[JobSummary]:
        """Return the first jobs in a state or in any: by state, and then in their turn. `limit` is at most 1,000.

        Like the following methods, it raises Denied, or the error of an outage of 20 s.
        """
        listing = await self._list(state, limit)
        return listing.jobs if listing else []

    async def retry(self, id: str | None = None) -> int:
        """Give the failed job `id` all its attempts again, or else every failed job, and return how many.

        A job that waits for its next attempt only skips the delay. Raises JobNotFound, or Refused for any other job.
        """
        retry = partial(call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).retry, queue=self.name)
        return await (self._change_all("failed", retry) if id is None else self._change_one(retry, id))

    async def remove(self, id: str | None = None, *, state: State | None = None) -> int:
        """Remove the job `id`, or all jobs in `state`, and return how many. With both, the job must be in that state.

        A missing job is no error, and jobs that are added meanwhile stay. After an outage, the number may be too low.
        """
        if id is None and state is None:
            raise UsageError("pass the id of a job, or a state")
        remove = partial(call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).remove, queue=self.name, state=state)
        try:
            return await (self._change_all(state, remove) if id is None else self._change_one(remove, id))
        except JobNotFound:
            return 0

    async def purge(self) -> int:
        """Remove the jobs that are ready or delayed, as `remove` does, and return how many."""
        delayed = await self.remove(state="delayed")  # In this order, a job cannot escape by becoming ready.
        return delayed + await self.remove(state="ready")

    async def _list(self, state: State | None, limit: int) -> JobList | None:
        methods = call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS)
        select = partial(methods.jobs, queue=self.name, state=state, limit=limit)
        return await repeat_in_outage(self._bus, partial(call_if_queues_are_used, self._bus, select), PUT_SECONDS)

    async def _change_one(self, change: Callable[..., Awaitable[Changed]], id: str) -> int:
        changed = await repeat_in_outage(
            self._bus, partial(call_if_queues_are_used, self._bus, partial(change, id=id)), PUT_SECONDS
        )
        if changed is None:
            raise JobNotFound(f"the queue '{self.name}' has no job {id}")
        return changed.count

    async def _change_all(self, state: State | None, change: Callable[..., Awaitable[Changed]]) -> int:
        """Repeat a call for the jobs that are in `state` now, until it changes no more."""
        count = 0
        if listing := await self._list(state, limit=0):
            change = partial(change, cutoff=listing.cutoff)
            while (changed := await repeat_in_outage(self._bus, change, PUT_SECONDS)).count:
                count += changed.count
        return count

    async def subscribe(self, topic: str) -> None:
        """Get each later durable event of a topic, or of all that match `prefix.*`, as a job.

        The subscription is stored, and lasts until `unsubscribe`, also while the queue has no workers. Repeating the
        call changes nothing. While this connection works on the queue, it restores the subscription if that is missing.

        Raises Denied, or the error of an outage of 20 s.
        """
        if isinstance(topic, str) and (hint := wildcard_hint(topic)):
            warnings.warn(hint, stacklevel=2)
        await Subscriptions(self._bus, self.name).add(topic)

    async def unsubscribe(self, topic: str) -> None:
        """End the subscription to exactly this topic or pattern, if there is one. The queue keeps its jobs."""
        await Subscriptions(self._bus, self.name).remove(topic)

    async def reserve(self, owner: str, *, others: Sequence[str] = ()) -> None:
        """Make `owner` the queue's owner, as `work` does. It counts as running for 15 s.

        `others` names further queues that it needs. It gets all of them, or none.

        Raises Refused if the queue has another owner and any jobs or subscriptions, until `covey queue disown`. For an
        empty queue, raises Refused within a few seconds if its owner runs, and waits up to 15 s for a killed one.
        Also raises Denied, or the error of an outage of 10 s.
        """
        await reserve_queue(self._bus, self.name, self._read_defaults({"owner": owner, "other_queues": others}))

    def _read_defaults(self, options: dict[str, Any]) -> JobDefaults:
        try:
            return msgspec.convert(options, JobDefaults)
        except msgspec.ValidationError as error:
            raise UsageError(f"invalid option for the queue '{self.name}': {error}") from None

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
    ) -> AbstractAsyncContextManager[None]:
        """Run up to `concurrency` jobs at once for the duration of the context; raises Denied, Refused.

        `handler` gets the body, validated by its first parameter's annotation, and a `RunningJob` if it also has a
        parameter `job`. A plain function runs on a thread. When the context ends, running jobs have `drain` seconds to
        finish. The others are cancelled, and return to the queue without using an attempt. One with `attempts=1` fails.

        `attempts` and `timeout` apply to the jobs whose `put` has not set them. `on_stuck` is called on the event loop
        once cancelled handlers that do not end have held all slots for 10 s. `on_overdue` is called there each second
        while the worker's lease is about to end or may have ended, so that other workers may get its jobs.

        `owner` names the program, as an app does. Workers of other owners are then refused, as `reserve` describes.

        With `isolate`, each attempt runs in a new process, which a timeout or a cancellation kills. The handler must
        then be a plain function that another process can import; otherwise this raises UsageError.
        """
        check_concurrency(concurrency)
        drain_seconds = read_drain(drain)
        options = _given_options(attempts, timeout)
        if owner is not None:
            options["owner"] = owner
        defaults = self._read_defaults(options | {"takes_encoded_body": True})

        def work() -> AbstractAsyncContextManager[None]:
            job_handler = JobHandler(self._bus, self.name, handler, concurrency or 1, isolate)
            return Worker(self._bus, job_handler, defaults, on_stuck, on_overdue).working(drain_seconds)

        return Subscriptions(self._bus, self.name).repeating_during(work)


def _read_delay(delay: DurationLike | datetime) -> float:
    """Return the seconds of a delay. A time in the past, or a negative duration, means no delay."""
    if isinstance(delay, datetime) and delay.utcoffset() is None:
        hint = "pass an aware datetime, as from datetime.now(UTC)"
        raise not_run(UsageError(f"the `delay` {delay} has no time zone", hint))
    seconds = (delay - datetime.now(UTC)).total_seconds() if isinstance(delay, datetime) else to_seconds(delay)
    if not isinstance(seconds, int | float):  # `check_options` refuses it.
        return seconds
    if seconds > MAX_SECONDS:
        raise not_run(BadArguments(f"the `delay` {delay} is more than {MAX_SECONDS / 86400:g} days ahead"))
    return 0.0 if seconds < 0 else seconds


def _given_options(attempts: int | None, timeout: DurationLike | None) -> dict[str, Any]:
    """Return the options that are not None, as they are sent."""
    timeout = None if timeout is None else to_seconds(timeout)
    return {name: value for name, value in (("attempts", attempts), ("timeout", timeout)) if value is not None}
