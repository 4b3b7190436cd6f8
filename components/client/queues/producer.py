"""Sends new jobs to the component. Those of one loop iteration share a call, which costs much less than one for each.

A shared call is only a shortcut. A job that it has not added is sent again by itself, which its id makes safe. So each
job gets its own error and its own retries, and an invalid one does not fail the others.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

import msgspec

from ....bus.codec import encode_item
from ....bus.rpc.client import Client
from ....bus.rpc.header_context import housekeeping
from ....bus.rpc.services.execution import remaining_seconds
from ....bus.rpc.services.service import current_cause
from ....errors import CoveyError
from ...interfaces.queue import MAX_JOBS_PER_CALL, MAX_VALUE_BYTES, Added, NewEvent, NewJob, call_queue
from .calls import CALL_TIMEOUT_SECONDS, repeat_in_outage, start_component_if_missing

PUT_SECONDS = 20.0
"""How long `put` tries. A job that is done is kept for much longer, so a repeated call cannot add it again."""


class Batch:
    """Jobs that are sent together in the next loop iteration."""

    def __init__(self, add_all: Callable[[list[msgspec.Raw]], Awaitable[list[bool]]]) -> None:
        self.is_open = True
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
        if len(self._jobs) == MAX_JOBS_PER_CALL or self._bytes >= MAX_VALUE_BYTES:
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
        except CoveyError as error:  # Also from a 0.7.0 node, which refuses `only_new`.
            self.may_have_run = error.may_have_run


class Producer:
    """Adds jobs through one connection. `EventProducer` overrides the two calls, to add events instead."""

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self._batch: Batch | None = None

    async def put(self, job: NewJob | NewEvent) -> bool | None:
        """Return whether the job is new, once it is durable. None means that a lost response has hidden that."""
        encoded = _encode_for_batch(job)
        if encoded is None:
            return await self._put_alone(job, PUT_SECONDS, may_be_added=False)
        if self._batch is None or not self._batch.is_open:
            self._batch = Batch(self._add_all)
        batch = self._batch
        clock = asyncio.get_running_loop().time
        deadline = clock() + PUT_SECONDS
        if await batch.add(encoded):
            return True
        job = _with_encoded_body(job, encoded)  # Other tasks have run meanwhile, and may have changed the body.
        return await self._put_alone(job, deadline - clock(), may_be_added=batch.may_have_run)

    async def _put_alone(self, job: NewJob | NewEvent, seconds: float, *, may_be_added: bool) -> bool | None:
        """Add one job in a call of its own, retrying for up to `seconds` during an outage. Return as `put` does."""
        arguments = {name: value for name, value in msgspec.structs.asdict(job).items() if value is not msgspec.UNSET}

        async def put() -> Added:
            nonlocal may_be_added
            try:
                return await start_component_if_missing(self._bus, self._add_one(arguments))
            except CoveyError as error:
                may_be_added |= error.may_have_run
                error.may_have_run = may_be_added
                raise

        added = await repeat_in_outage(self._bus, put, seconds)
        return None if may_be_added and not added.created else added.created

    async def _add_one(self, arguments: dict[str, Any]) -> Added:
        return await call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).put(**arguments)

    async def _add_all(self, encoded: list[msgspec.Raw]) -> list[bool]:
        jobs = cast(list[NewJob], encoded)
        return await call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).put_all(jobs=jobs, only_new=True)


def _encode_for_batch(job: NewJob | NewEvent) -> bytes | None:
    """Return the encoded job for a shared call, or None if the job must be sent alone.

    A shared call cannot carry one caller's trace id or deadline. A job that cannot be encoded is also sent alone, so
    that its own call raises the error.
    """
    trace_id = current_cause.get()
    if trace_id or remaining_seconds() < math.inf:
        return None
    with suppress(CoveyError, TypeError):
        return encode_item(job)
    return None


def _with_encoded_body(job: NewJob | NewEvent, encoded_job: bytes) -> NewJob | NewEvent:
    """Return the job with its body taken from `encoded_job`. The caller may have changed the body's object since."""
    fields = msgspec.msgpack.decode(encoded_job, type=dict[str, msgspec.Raw])
    return msgspec.structs.replace(job, body=fields["body"])
