"""Stores new jobs. A put is one write to the registry, which does not wait for the dispatcher.

The first try awaits only calls, so that a blocking caller can make it on its own thread. A job's id makes further tries
safe.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import msgspec
from covey.bus.codec import encode_item
from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.calls.byte_semaphore import ByteSemaphore
from covey.bus.rpc.client import Client, encode_body
from covey.bus.rpc.header_context import skips_middleware
from covey.bus.rpc.middleware import Message, Wrapping, select_middleware
from covey.bus.rpc.services.service import current_cause
from covey.bus.rpc.timing.retry_delay import OUTAGES
from covey.bus.values.secret_values import secret_headers
from covey.components.interfaces.queue import (
    KEY_SUBJECT,
    MAX_KEY_CHARACTERS,
    MAX_SECONDS,
    MAX_VALUE_BYTES,
    NO_BODY,
    SERVICE,
    Attempts,
    NewEvent,
    NewJob,
    OrderKey,
    Priority,
    Seconds,
    TimeoutSeconds,
    call_queue,
)
from covey.components.interfaces.registry import call_registry
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import BadArguments, CoveyError, Refused, UsageError, not_run

from .bodies import MAX_BODY_BYTES, MAX_STORING_BYTES, check_size, check_value, compress, count_body_bytes
from .calls import CALL_TIMEOUT_SECONDS, repeat_in_outage, start_component_if_missing
from .origin_headers import reporting_origin

log = logging.getLogger(__name__)

PUT_SECONDS = 20.0
"""How long `put` tries by default. A job that is done is kept much longer, so a repeated call cannot add it again."""

SHORTEST_TRY_SECONDS = 0.001
"""The timeout of a put whose turn has come only at its deadline."""

_storing = ByteSemaphore(MAX_STORING_BYTES)
"""The puts in flight, by transport. A flood that waits here cannot fill the broker's queue to the registry.

The transport of a blocking caller's thread has only one put in flight, so that never waits, and needs no event loop.
"""

_OPTIONS: dict[str, tuple[Any, str]] = {
    "delay": (Seconds, "a duration of at most 366 days"),
    "attempts": (Attempts, "an integer from 1 to 1,000,000"),
    "timeout": (TimeoutSeconds, "a positive duration of at most 366 days"),
    "priority": (Priority, "an integer from 0 to 9"),
    "key": (OrderKey, f"a string of 1 to {MAX_KEY_CHARACTERS} characters"),
    "replace": (bool, "True or False"),
}
"""The type of each option of a job, and how an error describes it."""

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


def check_options(options: dict[str, Any], method: str = "put") -> None:
    """Raise BadArguments if the node would refuse one of a job's options. Its error would name an internal method."""
    for name, value in options.items():
        annotation, description = _OPTIONS[name]
        with _refusing_locally(method):
            if name == "replace" and "key" not in options:
                raise BadArguments("`replace` needs a `key`", "it cancels the waiting jobs of that key")
            try:
                msgspec.msgpack.decode(encode_item(value), type=annotation)
            except msgspec.ValidationError:
                raise BadArguments(f"a job's `{name}` must be {description}, not {value!r:.100}") from None


def explain_unknown_key(error: BadArguments) -> CoveyError:
    """Return a clearer error if a node of 0.10.0 has refused the argument `key`, and otherwise the same one."""
    if "unknown field `key`" not in error.message:
        return error
    return not_run(Refused(f"{KEY_SUBJECT} needs all nodes upgraded, and this one runs an older release", "upgrade it"))


def with_body(job: NewJob, headers: dict[str, str], body: msgspec.Raw) -> NewJob:
    """Return a job with its data. A large body is compressed here, which spares the node. Raises TooLarge."""
    if len(body) <= MAX_VALUE_BYTES:
        return msgspec.structs.replace(job, job_headers=headers, body=body)
    with _refusing_locally("put"):
        return msgspec.structs.replace(job, job_headers=headers, body=NO_BODY, compressed_body=compress(body))


@contextmanager
def _refusing_locally(method: str) -> Iterator[None]:
    try:
        yield
    except CoveyError as error:
        error.failed_call = f"{SERVICE}.{method}"  # A handler's caller must not take it for its own mistake.
        raise not_run(error) from None


class Producer:
    """Adds jobs through one connection. `EventProducer` overrides the call, to add events instead."""

    _METHOD = "put"
    _SUBJECT = "a job for '{}'"
    _MAX_BYTES = MAX_BODY_BYTES

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def send(
        self, message: Message, id: str, cause: str, give_up_after: DurationLike | None, store: Store
    ) -> None:
        """Run `store` for a job or an event inside the middleware. An error gets the `id` as a detail.

        A method that outlives its caller may have committed what the message announces. So its message is sent in a
        new task, which has no deadline.
        """
        sending = self._send_in_middleware(message, id, cause, seconds_to_try(give_up_after), store)
        execution = self._bus._transports.current.execution()
        if not (execution and execution.is_method and execution.outlives_caller):
            await sending
        elif execution.thread_job:  # Its blocking connection logs a failure, even if the event loop has ended.
            await asyncio.create_task(sending)
        else:
            with logging_loss(self._SUBJECT.format(message.topic)):
                await asyncio.create_task(sending)

    async def _send_in_middleware(self, message: Message, id: str, cause: str, seconds: float, store: Store) -> None:
        middleware = () if skips_middleware.get() else select_middleware(self._bus.middleware, "outgoing")
        topic, body = message.topic, message.body
        try:
            with current_cause.set(cause or current_cause.get()):
                async with Wrapping(middleware, "outgoing", message) if middleware else nullcontext():
                    encoded = self._encode_body(topic, body)
                    await store(message.headers | secret_headers(encoded), encoded, seconds)
        except CoveyError as error:
            error.details["id"] = id
            raise

    def _encode_body(self, topic: str, body: object) -> msgspec.Raw:
        """Return a body as it is sent in every try, however other tasks change it. Raises TooLarge or UsageError."""
        with _refusing_locally(self._METHOD):
            encoded = encode_body(topic, body, self._bus._own_topics)
            check_size(f"the body for '{topic}' has", len(encoded), self._MAX_BYTES)
            check_value(encoded)
        return msgspec.Raw(encoded)

    async def put(self, job: NewJob | NewEvent, seconds: float) -> bool | None:
        """Return whether the job is new, once it is durable. None means that a lost response has hidden that."""
        deadline = lease_clock() + seconds
        async with _storing.hold(self._bus._transports.current, count_body_bytes([job]), timeout=seconds):
            try:
                return await self._put_until(job, deadline)
            except BadArguments as error:
                raise explain_unknown_key(error) from None

    async def _put_until(self, job: NewJob | NewEvent, deadline: float) -> bool | None:
        """Make the first try, and further ones if that meets an outage."""
        seconds = max(deadline - lease_clock(), SHORTEST_TRY_SECONDS)
        try:
            with reporting_origin():
                return await self._add(job, min(seconds, CALL_TIMEOUT_SECONDS))
        except OUTAGES as error:
            first_error = error
        return await self._bus._transports.current.run_on_loop(lambda: self._repeat(job, deadline, first_error))

    async def _repeat(self, job: NewJob | NewEvent, deadline: float, last_error: CoveyError) -> bool | None:
        """Try again for as long as an outage lasts, up to the deadline. Return as `put` does."""
        may_be_added = last_error.may_have_run

        async def put() -> bool:
            nonlocal may_be_added, last_error
            try:
                with reporting_origin():
                    return await start_component_if_missing(self._bus, self._add(job, CALL_TIMEOUT_SECONDS))
            except CoveyError as error:
                may_be_added |= error.may_have_run
                error.may_have_run = may_be_added
                last_error = error
                raise
            except asyncio.CancelledError:
                may_be_added = True
                raise

        if (seconds := deadline - lease_clock()) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):  # This also ends a try that is in flight.
                    is_new = await repeat_in_outage(self._bus, put, math.inf)
                    return None if may_be_added and not is_new else is_new
        last_error.may_have_run = may_be_added
        raise last_error

    async def _add(self, job: Any, /, timeout: float) -> bool:
        """Make one try, and return whether it has added the job."""
        arguments = job.to_arguments()
        is_new = await call_registry(self._bus, timeout=timeout).add_job(**arguments)
        may_be_replaced = job.key and not is_new  # The registry cannot tell whether the job with this id still counts.
        if is_new is None or may_be_replaced:  # None means that the queues are unused, or stored in an older format.
            return (await call_queue(self._bus, timeout=timeout).put(**arguments)).created
        return is_new


def seconds_to_try(give_up_after: DurationLike | None) -> float:
    """Return the option `give_up_after` in seconds, or its default; raises UsageError."""
    seconds = PUT_SECONDS if give_up_after is None else to_seconds(give_up_after)
    if not (isinstance(seconds, int | float) and 0 < seconds <= MAX_SECONDS):
        raise UsageError(f"give_up_after must be a positive duration of at most a year, not {give_up_after!r}")
    return seconds
