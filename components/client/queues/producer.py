"""Sends new jobs to the component. Those of one loop iteration share a call, which costs much less than one for each.

A shared call is only a shortcut. A job that it has not added is sent again by itself, which its id makes safe. So each
job gets its own error and its own retries, and an invalid one does not fail the others.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, cast

import msgspec

from ....bus.codec import encode_item
from ....bus.rpc.client import Client, encode_body
from ....bus.rpc.header_context import housekeeping, skips_middleware
from ....bus.rpc.middleware import Message, Wrapping, select_middleware
from ....bus.rpc.services.execution import executions, remaining_seconds
from ....bus.rpc.services.service import current_cause
from ....bus.secret_values import secret_headers
from ....config.fields.quantity_text import DurationLike, to_seconds
from ....errors import CoveyError, Timeout, TooLarge, UsageError, not_run
from ...interfaces.queue import (
    MAX_JOBS_PER_CALL,
    MAX_SECONDS,
    MAX_VALUE_BYTES,
    RECORDED_BATCH_BYTES,
    SERVICE,
    Added,
    NewEvent,
    NewJob,
    call_queue,
)
from .calls import CALL_TIMEOUT_SECONDS, repeat_in_outage, start_component_if_missing

log = logging.getLogger(__name__)

PUT_SECONDS = 20.0
"""How long `put` tries by default. A job that is done is kept much longer, so a repeated call cannot add it again."""

Store = Callable[[dict[str, str], msgspec.Raw, float], Awaitable[None]]
"""Stores a job or an event, given its headers, its encoded body, and the seconds for which to try."""


@contextmanager
def logging_loss(subject: str) -> Iterator[None]:
    """Log a method's failure to store a job or an event. Its caller may be gone, and then nobody gets the error."""
    try:
        yield
    except CoveyError as error:
        outcome = "may not have been stored" if error.may_have_run else "was not stored"
        log.error("%s %s (id %s): %s", subject, outcome, error.details.get("id", "unknown"), error)
        raise


class Batch:
    """Jobs of one trace that are sent together in the next loop iteration."""

    def __init__(self, add_all: Callable[[list[msgspec.Raw]], Awaitable[list[bool]]]) -> None:
        self.is_open = True
        self.trace_id = current_cause.get()
        self.may_have_run = False
        self._jobs: list[msgspec.Raw] = []
        self._bytes = 0
        self._accepted: list[bool] = []
        self._ended = asyncio.Event()
        self._task = asyncio.create_task(self._send(add_all))
        self._task.add_done_callback(lambda _: self._ended.set())

    async def add(self, encoded_job: bytes) -> bool:
        """Include a job, and return whether the shared call has added it.

        After False, the caller must send the job alone. That is always so for a batch of one job.
        """
        position = len(self._jobs)
        self._jobs.append(msgspec.Raw(encoded_job))
        self._bytes += len(encoded_job)
        if len(self._jobs) == MAX_JOBS_PER_CALL or self._bytes >= RECORDED_BATCH_BYTES:
            self.is_open = False
        await self._ended.wait()
        return bool(self._accepted) and self._accepted[position]

    async def _send(self, add_all: Callable[[list[msgspec.Raw]], Awaitable[list[bool]]]) -> None:
        self.is_open = False
        jobs = self._jobs
        self._jobs = []
        if len(jobs) == 1:
            return
        self.may_have_run = True
        try:
            with housekeeping():
                self._accepted = await add_all(jobs)
            self.may_have_run = False  # The response says which jobs it has added.
        except CoveyError as error:
            self.may_have_run = error.may_have_run


class Producer:
    """Adds jobs through one connection. `EventProducer` overrides the two calls, to add events instead."""

    _METHOD = "put"
    _SUBJECT = "a job for '{}'"

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self._batch: Batch | None = None

    async def send(self, message: Message, id: str, give_up_after: DurationLike | None, store: Store) -> None:
        """Run `store` for a job or an event inside the middleware. An error gets the `id` as a detail.

        A method that outlives its caller may have committed what the message announces. So its message is sent in a
        new task, which has no deadline.
        """
        sending = self._send_in_middleware(message, id, _seconds_to_try(give_up_after), store)
        execution = executions.get(asyncio.current_task())
        if not (execution and execution.is_method and execution.outlives_caller):
            await sending
        elif execution.thread_job:  # Its blocking connection logs a failure, even if the event loop has ended.
            await asyncio.create_task(sending)
        else:
            with logging_loss(self._SUBJECT.format(message.topic)):
                await asyncio.create_task(sending)

    async def _send_in_middleware(self, message: Message, id: str, seconds: float, store: Store) -> None:
        middleware = () if skips_middleware.get() else select_middleware(self._bus.middleware, "outgoing")
        topic, body = message.topic, message.body
        try:
            async with Wrapping(middleware, "outgoing", message) if middleware else nullcontext():
                encoded = self._encode_body(topic, body)
                await store(message.headers | secret_headers(encoded), encoded, seconds)
        except CoveyError as error:
            error.details["id"] = id
            raise

    def _encode_body(self, topic: str, body: object) -> msgspec.Raw:
        """Return a body as it is sent in every try, however other tasks change it. Raises TooLarge or UsageError."""
        try:
            encoded = encode_body(topic, body, allows_secrets=True)
            if len(encoded) > MAX_VALUE_BYTES:
                message = f"the body for '{topic}' has {len(encoded)} bytes, at most {MAX_VALUE_BYTES} are allowed"
                raise TooLarge(message, "store large data in a file, and pass its path")
        except CoveyError as error:
            error.failed_call = f"{SERVICE}.{self._METHOD}"  # A handler's caller must not take it for its own mistake.
            raise not_run(error) from None
        return msgspec.Raw(encoded)

    async def put(self, job: NewJob | NewEvent, seconds: float) -> bool | None:
        """Return whether the job is new, once it is durable. None means that a lost response has hidden that."""
        encoded = _encode_for_batch(job, seconds)
        if encoded is None:
            return await self._put_alone(job, seconds, may_be_added=False)
        if self._batch is None or not self._batch.is_open or self._batch.trace_id != current_cause.get():
            self._batch = Batch(self._add_all)
        batch = self._batch
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        if await batch.add(encoded):
            return True
        return await self._put_alone(job, deadline - clock(), may_be_added=batch.may_have_run)

    async def _put_alone(self, job: NewJob | NewEvent, seconds: float, *, may_be_added: bool) -> bool | None:
        """Add one job in a call of its own, retrying for up to `seconds` during an outage. Return as `put` does."""
        arguments = {name: value for name, value in msgspec.structs.asdict(job).items() if value is not msgspec.UNSET}
        last_error: CoveyError | None = None

        async def put() -> Added:
            nonlocal may_be_added, last_error
            try:
                return await start_component_if_missing(self._bus, self._add_one(arguments))
            except CoveyError as error:
                may_be_added |= error.may_have_run
                error.may_have_run = may_be_added
                last_error = error
                raise
            except asyncio.CancelledError:
                may_be_added = True
                raise

        try:
            async with asyncio.timeout(seconds):  # This also ends a try that is in flight.
                added = await repeat_in_outage(self._bus, put, math.inf)
        except TimeoutError:
            error = last_error or Timeout(f"the queues did not respond within {seconds:.3g} s", "see `covey doctor`")
            error.failed_call = error.failed_call or f"{SERVICE}.{self._METHOD}"
            error.may_have_run = may_be_added
            raise error from None
        return None if may_be_added and not added.created else added.created

    async def _add_one(self, arguments: dict[str, Any]) -> Added:
        return await call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).put(**arguments)

    async def _add_all(self, encoded: list[msgspec.Raw]) -> list[bool]:
        jobs = cast(list[NewJob], encoded)
        return await call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).put_all(jobs=jobs, only_new=True)


def _seconds_to_try(give_up_after: DurationLike | None) -> float:
    seconds = PUT_SECONDS if give_up_after is None else to_seconds(give_up_after)
    if not (isinstance(seconds, int | float) and 0 < seconds <= MAX_SECONDS):
        raise UsageError(f"give_up_after must be a positive duration of at most a year, not {give_up_after!r}")
    return seconds


def _encode_for_batch(job: NewJob | NewEvent, seconds: float) -> bytes | None:
    """Return the encoded job for a shared call, or None if the job must be sent alone.

    A shared call cannot carry one caller's deadline, and must leave some of the `seconds` for another try.
    A job that cannot be encoded is also sent alone, so that its own call raises the error.
    """
    if remaining_seconds() < math.inf or seconds <= CALL_TIMEOUT_SECONDS:
        return None
    with suppress(CoveyError, TypeError):
        return encode_item(job)
    return None
