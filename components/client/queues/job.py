"""`covey.Job`."""

import asyncio
import math
from contextlib import suppress
from functools import partial
from typing import Any, cast

import msgspec
from covey.bus.codec import decode_body, encode_item
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.execution import remaining_seconds
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.bus.rpc.timing.retry_delay import OUTAGES
from covey.bus.values import models
from covey.bus.values.arrays.packing import decode_plain
from covey.components.interfaces.queue import (
    ENDED_STATES,
    MAX_WAIT_SECONDS,
    Identifier,
    JobStatus,
    JobSummary,
    State,
    call_queue,
)
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import (
    BadArguments,
    JobCancelled,
    JobFailed,
    JobNotFound,
    NoVerb,
    ResultDropped,
    Timeout,
    from_wire,
    not_run,
)

from .calls import CALL_TIMEOUT_SECONDS, call_if_queues_are_used, repeat_in_outage, repeat_within
from .producer import seconds_to_try
from .waiting import SharedPolls

OUTAGE_CHECK_SECONDS = 1.0
"""How often a caller who waits for a result, and gives up in an outage, checks for one."""


class Job[Result = Any]:
    """A job in a queue. Any program can get it again from its `id`, with `Queue.job`.

    Each method raises the error of an outage that lasts for `give_up_after`. The default is 20 s, except for a result.
    """

    def __init__(self, bus: Client, queue: str, id: str) -> None:
        self._bus = bus
        self.queue = queue
        self.id = id
        self.is_new: bool | None = None
        """Whether `put` has added the job. None for `Queue.job`, or if an outage has hidden who added this id."""
        self.result_type: Any = Any
        """The type to which `result` converts. The `put` of an app's handler sets it to the handler's return type."""

    def __repr__(self) -> str:
        return f"Job({self.queue!r}, {self.id!r})"

    async def result(self, timeout: DurationLike | None = None, *, give_up_after: DurationLike | None = None) -> Result:
        """Wait until the job is done, by default also through outages, and return its handler's result.

        That is plain data, unless the job has a `result_type`. Raises JobFailed after its last attempt, JobCancelled,
        JobNotFound if it is no longer kept, and Timeout after `timeout` seconds, which leaves the job in the queue.
        ResultDropped means that the job is done, but has no stored result.
        """
        result: Result = await self.result_as(self.result_type, timeout, give_up_after=give_up_after)
        return result

    async def result_as[T](
        self, annotation: type[T], timeout: DurationLike | None = None, *, give_up_after: DurationLike | None = None
    ) -> T:
        """Like `result`, but validate the result and return it as the given type; raises Malformed."""
        seconds = math.inf if timeout is None else clamp_wait(to_seconds(timeout), math.inf)
        result = self._read_result(await self._wait_for_end(seconds, give_up_after))
        if annotation is Any:
            return cast(T, result)
        return models.convert(result, annotation, f"the result of the job {self.id}")

    def _read_result(self, job: JobStatus) -> Any:
        """Return the plain result of a job that has ended, or raise the reason why it has none."""
        if job.state == "cancelled":
            raise JobCancelled(f"the job {self.id} of '{self.queue}' was cancelled")
        if job.error is None:
            return decode_body(job.encoded_result, decode=decode_plain)
        if job.state == "done":
            message = f"the job {self.id} of '{self.queue}' is done, but its result was dropped: {job.error.message}"
            raise ResultDropped(message, "the job has run, so adding it again would repeat its effects")
        cause = from_wire(job.error.code, job.error.message, class_names=job.error.classes or ())
        message = f"the job {self.id} of '{self.queue}' failed in attempt {job.attempt}: {cause.message}"
        raise JobFailed(message, "`covey queue retry` runs it again", code=job.error.code) from cause

    async def state(self, *, give_up_after: DurationLike | None = None) -> str:
        """Return "ready", "delayed", "running", "failed", "done" or "cancelled". Raises JobNotFound."""
        return self._require_state(await repeat_within(self._bus, self._read_status, seconds_to_try(give_up_after)))

    async def info(self, *, give_up_after: DurationLike | None = None) -> JobSummary:
        """Return the job's state with its attempt, last error and progress. Raises JobNotFound."""
        call = partial(call_if_queues_are_used, self._bus, self._read_summary)
        summary = await repeat_within(self._bus, call, seconds_to_try(give_up_after))
        if summary is None:
            raise self._not_found_error()
        return summary

    async def cancel(self, *, give_up_after: DurationLike | None = None) -> bool:
        """Cancel the job and return True, unless it has ended or does not exist. Raises Denied.

        The job is then kept as long as a done one, and a put with its id adds a new job. A running handler is cancelled
        within seconds, but what it has done is not undone.
        """
        was_pending = False

        async def cancel() -> bool:
            nonlocal was_pending
            while (state := (await self._read_status()).state) not in (None, *ENDED_STATES):
                was_pending = True
                with suppress(JobNotFound):
                    if await self._cancel_in_state(cast(State, state)):
                        return True
            return was_pending and state in (None, "cancelled")  # The response to an earlier try may have been lost.

        return await repeat_within(self._bus, cancel, seconds_to_try(give_up_after))

    async def _cancel_in_state(self, state: State) -> bool:
        methods = call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS)
        try:
            return await methods.cancel(queue=self.queue, id=self.id)
        except NoVerb:  # This node or the dispatcher's still has 0.10.0.
            # Naming the state spares a job that has finished meanwhile.
            return bool((await methods.remove(queue=self.queue, id=self.id, state=state)).count)

    async def _wait_for_end(self, seconds: float, give_up_after: DurationLike | None) -> JobStatus:
        """Return the job's status once it has ended. Raises JobNotFound, or Timeout after `seconds`."""
        deadline = asyncio.get_running_loop().time() + seconds
        if give_up_after is None:
            status = await self._poll(deadline) or await self._read_last_status()
        else:
            status = await self._poll_unless_outage(deadline, seconds_to_try(give_up_after))
        if self._require_state(status) not in ENDED_STATES:
            message = f"the job {self.id} of '{self.queue}' is still {status.state} after {seconds:g} s"
            raise Timeout(message, "it stays in the queue; `covey queue ls` shows whether that has workers")
        return status

    async def _read_last_status(self) -> JobStatus:
        try:
            return await repeat_in_outage(self._bus, self._read_status, seconds=0.0)
        except OUTAGES as error:
            if self._bus.closed:
                raise
            raise Timeout(f"cannot read the job {self.id} of '{self.queue}' in time: {error.message}") from error

    async def _poll_unless_outage(self, deadline: float, outage_seconds: float) -> JobStatus:
        """Return the status once the job has ended or is gone, or at the deadline.

        A long poll cannot tell a long job from a node that has stopped responding, so this also reads the status.
        """
        polling = asyncio.create_task(self._poll(deadline))
        try:
            while True:
                status = await repeat_within(self._bus, self._read_status, outage_seconds)
                seconds = min(_seconds_to_wait(deadline), OUTAGE_CHECK_SECONDS)
                if status.state in (None, *ENDED_STATES) or not seconds:
                    return status
                await asyncio.wait([polling], timeout=seconds)
                if polling.done() and (ended := polling.result()):
                    return ended
        finally:
            polling.cancel()
            polling.add_done_callback(lambda task: task.cancelled() or task.exception())  # The read has raised it too.

    async def _poll(self, deadline: float) -> JobStatus | None:
        """Return the status once the job has ended or is gone, or None at the deadline."""
        try:
            return await self._share_polls(deadline)
        except NoVerb:  # This node or the dispatcher's still has 0.10.0.
            return await self._poll_alone(deadline)

    async def _share_polls(self, deadline: float) -> JobStatus | None:
        with SharedPolls(self._bus, self.queue).watching(check_id(self.id)) as ended:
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
            if status.state in (None, *ENDED_STATES):
                return status
        return None

    async def _read_summary(self) -> JobSummary:
        methods = call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS)
        try:
            return await methods.summary(queue=self.queue, id=self.id)
        except NoVerb:  # This node or the dispatcher's still has 0.10.0.
            details = await methods.job(queue=self.queue, id=self.id)
            return msgspec.convert(msgspec.structs.asdict(details), JobSummary)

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
            raise self._not_found_error()
        return status.state

    def _not_found_error(self) -> JobNotFound:
        return JobNotFound(f"the queue '{self.queue}' has no job {self.id!r}", "it may have expired or been removed")


def _seconds_to_wait(deadline: float) -> float:
    """Return the length of the next wait, or 0 at the deadline. A handler's own one can change between the waits."""
    return clamp_wait(min(deadline - asyncio.get_running_loop().time(), remaining_seconds()), MAX_WAIT_SECONDS)


def check_id(id: str) -> str:
    """Return a job's id; raises BadArguments unless it is valid."""
    try:
        return str(msgspec.convert(id, Identifier))
    except msgspec.ValidationError:
        raise not_run(BadArguments(f"{id!r} is not a valid id", "use 1 to 128 printable ASCII characters")) from None
