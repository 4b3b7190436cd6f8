"""`covey.Queue` and `covey.Job`."""

import asyncio
import math
import os
import warnings
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, cast

import msgspec
from covey.bus.codec import decode_body, encode_item
from covey.bus.rpc.client import DEFAULT_DRAIN_SECONDS, Client, read_drain
from covey.bus.rpc.events.subscription import wildcard_hint
from covey.bus.rpc.header_context import explicit_headers
from covey.bus.rpc.middleware import Message
from covey.bus.rpc.services.execution import remaining_seconds
from covey.bus.rpc.services.service import check_concurrency
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.bus.rpc.timing.retry_delay import OUTAGES
from covey.bus.values import models
from covey.bus.values.arrays.packing import decode_plain
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    MAX_SECONDS,
    MAX_WAIT_SECONDS,
    STATES,
    Changed,
    Identifier,
    JobDefaults,
    JobList,
    JobStatus,
    JobSummary,
    NewJob,
    QueueName,
    State,
    call_queue,
)
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import (
    BadArguments,
    JobFailed,
    JobNotFound,
    NoVerb,
    ResultDropped,
    Timeout,
    UsageError,
    from_wire,
    not_run,
)

from .calls import CALL_TIMEOUT_SECONDS, call_if_queues_are_used, repeat_in_outage
from .handler import JobHandler
from .ownership import reserve_queue
from .producer import PUT_SECONDS, Producer, check_options, with_body
from .subscriptions import Subscriptions
from .waiting import SharedPolls
from .worker import Worker


class _Omitted(int):
    """A default value that can be told from the same number passed explicitly."""


OMITTED_ATTEMPTS: int = _Omitted(DEFAULT_ATTEMPTS)


class Job:
    """A job in a queue. Any program can get it again from its `id`, with `Queue.job`."""

    def __init__(self, bus: Client, queue: str, id: str) -> None:
        self._bus = bus
        self.queue = queue
        self.id = id
        self.is_new: bool | None = None
        """Whether `put` has added the job. None for `Queue.job`, or if an outage has hidden who added this id."""

    def __repr__(self) -> str:
        return f"Job({self.queue!r}, {self.id!r})"

    async def result(self, timeout: DurationLike | None = None) -> Any:
        """Wait until the job is done, also through outages, and return its handler's result as plain data.

        Raises JobFailed after its last attempt, JobNotFound if it is no longer kept, and Timeout after `timeout`
        seconds, which leaves the job in the queue. ResultDropped means that the job is done, but has no stored result.
        """
        job = await self._wait_for_end(math.inf if timeout is None else clamp_wait(to_seconds(timeout), math.inf))
        if job.error is None:
            return decode_body(job.encoded_result, decode=decode_plain)
        if job.state == "done":
            message = f"the job {self.id} of '{self.queue}' is done, but its result was dropped: {job.error.message}"
            raise ResultDropped(message, "the job has run, so adding it again would repeat its effects")
        cause = from_wire(job.error.code, job.error.message, class_names=job.error.classes or ())
        message = f"the job {self.id} of '{self.queue}' failed in attempt {job.attempt}: {cause.message}"
        raise JobFailed(message, "`covey queue retry` runs it again", code=job.error.code) from cause

    async def result_as[T](self, annotation: type[T], timeout: DurationLike | None = None) -> T:
        """Like `result`, but validate the result and return it as the given type; raises Malformed."""
        return models.convert(await self.result(timeout), annotation, f"the result of the job {self.id}")

    async def state(self) -> str:
        """Return "ready", "delayed", "running", "failed" or "done". Raises JobNotFound, or the error of an outage."""
        status = await repeat_in_outage(self._bus, self._read_status, PUT_SECONDS)
        return self._require_state(status)

    async def cancel(self) -> bool:
        """Remove the job and return True, unless it is done, has failed or does not exist. Raises Denied.

        A running handler is cancelled within seconds, but what it has done is not undone.
        """
        remove = partial(call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).remove, queue=self.queue, id=self.id)
        was_pending = False
        try:
            while (state := await self.state()) not in ("done", "failed"):
                was_pending = True
                # Naming the state spares a job that has finished meanwhile.
                removed = await repeat_in_outage(self._bus, partial(remove, state=cast(State, state)), PUT_SECONDS)
                if removed.count:
                    return True
        except JobNotFound:
            return was_pending  # A call whose response was lost may have removed it.
        return False

    async def _wait_for_end(self, seconds: float) -> JobStatus:
        """Return the job's status once it is done or has failed. Raises JobNotFound, or Timeout after `seconds`."""
        deadline = asyncio.get_running_loop().time() + seconds
        try:
            status = await self._share_polls(deadline)
        except NoVerb:  # This node or the dispatcher's still has 0.10.0.
            status = await self._poll_alone(deadline)
        try:
            status = status or await repeat_in_outage(self._bus, self._read_status, seconds=0.0)
        except OUTAGES as error:
            if self._bus.closed:
                raise
            raise Timeout(f"cannot read the job {self.id} of '{self.queue}' in time: {error.message}") from error
        if self._require_state(status) not in ("done", "failed"):
            message = f"the job {self.id} of '{self.queue}' is still {status.state} after {seconds:g} s"
            raise Timeout(message, "it stays in the queue; `covey queue ls` shows whether that has workers")
        return status

    async def _share_polls(self, deadline: float) -> JobStatus | None:
        """Return the status once the job has ended or is gone, or None at the deadline."""
        with SharedPolls(self._bus, self.queue).watching(_check_id(self.id)) as ended:
            while seconds := _seconds_to_wait(deadline):
                await asyncio.wait([ended], timeout=seconds)
                if ended.done():
                    return ended.result()
        return None

    async def _poll_alone(self, deadline: float) -> JobStatus | None:
        """Like `_share_polls`, for a node of 0.10.0."""
        while seconds := _seconds_to_wait(deadline):
            try:
                status = await repeat_in_outage(self._bus, partial(self._read_details, seconds), seconds)
            except OUTAGES:
                if self._bus.closed:
                    raise
                continue
            if status.state in (None, "done", "failed"):
                return status
        return None

    async def _read_status(self) -> JobStatus:
        call = partial(call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).statuses, queue=self.queue, ids=[self.id])
        try:
            statuses = await call_if_queues_are_used(self._bus, call)
        except NoVerb:  # This node or the dispatcher's still has 0.10.0.
            return await self._read_details(wait=0.0)
        return statuses[0] if statuses else JobStatus(self.id)

    async def _read_details(self, wait: float) -> JobStatus:
        """Read the status with the method of 0.10.0, which also sends the body."""
        methods = call_queue(self._bus, timeout=wait + CALL_TIMEOUT_SECONDS)
        call = partial(methods.job, queue=self.queue, id=self.id, wait=wait)
        with suppress(JobNotFound):
            if job := await call_if_queues_are_used(self._bus, call):
                return JobStatus(job.id, job.state, job.attempt, job.error, job.headers, encode_item(job.result))
        return JobStatus(self.id)

    def _require_state(self, status: JobStatus) -> str:
        if status.state is None:
            message = f"the queue '{self.queue}' has no job {self.id!r}"
            raise JobNotFound(message, "it may have expired or been removed")
        return status.state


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
        delay. `replace` also cancels those of them that wait. During an upgrade, a key raises Refused.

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
        job = self.job(os.urandom(12).hex() if id is None else _check_id(id))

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
        """Return the numbers of jobs that are "ready", "delayed", "running", "failed" and "done".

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


def _seconds_to_wait(deadline: float) -> float:
    """Return the length of the next wait, or 0 at the deadline. A handler's own one can change between the waits."""
    return clamp_wait(min(deadline - asyncio.get_running_loop().time(), remaining_seconds()), MAX_WAIT_SECONDS)


def _check_id(id: str) -> str:
    try:
        return str(msgspec.convert(id, Identifier))
    except msgspec.ValidationError:
        raise not_run(BadArguments(f"{id!r} is not a valid id", "use 1 to 128 printable ASCII characters")) from None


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
