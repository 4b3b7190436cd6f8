"""What a worker reports when an attempt has ended.

Many outcomes share one call, which also renews the lease. So nothing that a handler returns or raises may make that
call invalid.
"""

import asyncio
import logging
import traceback
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.rpc.services.handler_errors import CANCELLED
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.bus.stacks import skip_callers
from covey.bus.values.secret_values import secret_headers
from covey.components.interfaces.queue import MAX_SECONDS, MAX_TRACEBACK_CHARACTERS, NO_BODY, Claim, JobError, Outcome
from covey.config.fields.quantity_text import to_seconds
from covey.config.secrets.known_secrets import scrub
from covey.config.secrets.scrubbed_log import get_scrubbed_logger
from covey.errors import BadArguments, CoveyError, Failed, InternalError, Retry, UsageError

from .job_function import RunningJob

log = get_scrubbed_logger(__name__)

MAX_ERROR_CHARACTERS = 1000


def read_outcome(claim: Claim, job: RunningJob, task: asyncio.Task[msgspec.Raw | None]) -> Outcome:
    """Return the outcome of a handler's task, which is done."""
    error = RuntimeError(CANCELLED) if task.cancelled() else task.exception()
    if error is not None:
        return failure_outcome(claim, job, error)
    result = task.result() or NO_BODY
    return Outcome(claim.id, claim.claim, result=result, headers=secret_headers(result))


def failure_outcome(claim: Claim, job: RunningJob, error: BaseException) -> Outcome:
    """Log the failure of an attempt, and return its outcome."""
    description = _describe(error)
    delay = _requested_delay(error)
    if isinstance(error, Retry) and not error.failed_call and not error.details.get("uses_attempt", True):
        log.info("the job %s of '%s' is postponed: %s", job.id, job.queue, description.message)
        return Outcome(claim.id, claim.claim, error=description, retry_after=delay, uses_attempt=False)
    description = msgspec.structs.replace(description, traceback=_format_traceback(error))
    # These errors rule out a retry only if the handler has raised them itself, and not passed them on from a call.
    is_final = isinstance(error, Failed | BadArguments) and not error.failed_call
    is_last = is_final or job.attempt >= job.attempts
    if isinstance(error, Retry) and not is_last:
        log.info("the job %s of '%s' returns to the queue: %s", job.id, job.queue, description.message)
        return Outcome(claim.id, claim.claim, error=description, retry_after=delay)
    if isinstance(error, Failed) and is_final and error.details.get("expires") is True:
        log.info("the job %s of '%s' has failed: %s", job.id, job.queue, description.message)
        return Outcome(claim.id, claim.claim, error=description, final=True, expires=True)
    level = logging.ERROR if is_last else logging.WARNING
    subject = f"attempt {job.attempt} of {job.attempts} at the job {job.id} of '{job.queue}'"
    shows_where_it_hung = error.__traceback__ is None and error.__cause__ is not None  # As an isolated job's timeout.
    unexpected = error if shows_where_it_hung or not isinstance(error, CoveyError) else None
    ending = "failed, and no other follows" if is_last and job.attempt < job.attempts else "failed"
    log.log(level, "%s %s: %s", subject, ending, description.message, exc_info=unexpected)
    return Outcome(claim.id, claim.claim, error=description, retry_after=delay, final=is_final)


def log_late_failure(job: RunningJob, task: asyncio.Task[msgspec.Raw | None]) -> None:
    """Log the exception, if any, of an attempt that was cancelled and has no outcome."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        level = logging.DEBUG if isinstance(error, CoveyError) else logging.ERROR
        log.log(level, "the job %s of '%s' failed after its cancellation", job.id, job.queue, exc_info=error)


def _requested_delay(error: BaseException) -> float | None:
    """Return the seconds that a handler has asked for with `Retry(after=...)`, or None."""
    after: Any = error.details.get("after") if isinstance(error, Retry) else None
    with suppress(UsageError):
        after = to_seconds(after)
    return float(clamp_wait(after, MAX_SECONDS)) if isinstance(after, int | float) else None


def _describe(error: BaseException) -> JobError:
    while isinstance(error, BaseExceptionGroup):  # The text of a group names no cause. The log has them all.
        error = error.exceptions[0]
    try:
        text = str(error)
    except Exception:
        text = "(no text)"
    if isinstance(error, CoveyError):
        classes = tuple(map(_printable, error.class_names))
        return JobError(_printable(str(error.code)), _printable(text), classes or msgspec.UNSET)
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    location = f" ({frames[0].name}, line {frames[0].lineno})" if frames else ""
    return JobError(InternalError.code, _printable(f"{type(error).__name__}: {text}{location}"))


def _format_traceback(error: BaseException) -> str | msgspec.UnsetType:
    """Return the end of an error's traceback, with its causes. An error that the worker has made up has none."""
    if error.__traceback__ is None and error.__cause__ is None:
        return msgspec.UNSET
    lines = traceback.format_exception(type(error), error, skip_callers(error.__traceback__))
    return _sanitize("".join(lines))[-MAX_TRACEBACK_CHARACTERS:]


def _printable(text: str) -> str:
    return _sanitize(text)[:MAX_ERROR_CHARACTERS]


def _sanitize(text: str) -> str:
    """Return the text without known secrets, and without characters that UTF-8 cannot encode."""
    return scrub(text).encode(errors="backslashreplace").decode()
