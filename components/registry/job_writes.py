"""Turns the puts of jobs into transactions. Each creates one key, unless the job's id is taken."""

import time

import msgspec
from covey.bus.routine import JOB_TRACE_PREFIX
from covey.bus.rpc.services.service import Request
from covey.bus.values import models
from covey.components.client.queues.bodies import compress, read_size
from covey.components.interfaces.queue import NewJob
from covey.components.interfaces.registry import Comparison, GetResult, Operation, WriteResult
from covey.components.queue.job_keys import (
    BASE_FORMAT,
    DONE_PREFIX,
    FENCE_KEY,
    NEWEST_FORMAT,
    format_key,
    read_format,
)
from covey.components.queue.origin import Origin
from covey.components.queue.stored_job import StoredJob
from covey.errors import CoveyError, KeyNotFound, NoQuorum, RequestExpired

from . import messages
from .runtime.forwarding import RequestRouter


def build_transaction(job: NewJob, request: Request) -> messages.AddJob:
    """Return the transaction that adds a job. Raises TooLarge."""
    body = job.compressed_body or compress(job.body)
    read_size(body)  # This refuses a body that is too large. Only its worker looks inside.
    stored = StoredJob(
        body,
        job.job_headers,
        at=time.time(),
        delay=job.delay,
        attempts=job.attempts,
        timeout=job.timeout,
        priority=job.priority or 0,
        key=job.key or None,
        replace=bool(job.replace),
        origin=Origin.from_request(request),
    )
    key = format_key((job.queue, job.id))
    compare = (Comparison(key, 0), Comparison(format_key((job.queue, job.id), DONE_PREFIX), 0))
    put = Operation("put", key, msgspec.to_builtins(stored))
    return messages.AddJob("", compare, (put,), follow_up=request.cause.startswith(JOB_TRACE_PREFIX))


def read_result(written: object) -> bool | CoveyError:
    """Return whether a transaction has added its job, or its error. A put can always be repeated."""
    if isinstance(written, RequestExpired):
        return NoQuorum("the registry's primary has changed, and the job may have been added", "repeat the put")
    if isinstance(written, CoveyError):
        return written
    if not isinstance(written, WriteResult):  # It comes from another node.
        written = models.convert(written, WriteResult, "a write")
    return written.succeeded


async def fetch_format(engine: RequestRouter, request: Request) -> int:
    """Return the format in which the queues are stored, or 0 if they are unused or that format is unknown."""
    try:
        fence = await engine.fetch(messages.Get(FENCE_KEY, "linear"), request, GetResult)
    except KeyNotFound:
        return 0
    return read_format(fence.value)


def choose_format(job: NewJob) -> int:
    """Return the oldest format in which a job can be put."""
    return NEWEST_FORMAT if job.key else BASE_FORMAT
