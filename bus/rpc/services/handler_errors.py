"""The errors that a caller gets when its request has reached a handler."""

import asyncio
import errno
import logging
import traceback
from pathlib import Path
from typing import Any

from covey.bus.messages import Envelope
from covey.bus.rpc.calls.summed_log import SummedLog
from covey.bus.stacks import format_location, lines_of_error
from covey.bus.transport.priorities import without_user_label
from covey.config.secrets.scrubbed_log import get_scrubbed_logger
from covey.errors import (
    BadArguments,
    CoveyError,
    Denied,
    InternalError,
    NoDaemon,
    NoService,
    NoVerb,
    Overloaded,
    Timeout,
    TooLarge,
    Unreachable,
    UpstreamError,
    WrongCluster,
    from_wire,
)

from .service import Verb

log = get_scrubbed_logger(__name__)

_HOST_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Errors caused by the host, such as a full disk, rather than by a bug in the handler."""

CANCELLED = "the handler was cancelled"
"""Reported to the caller when a handler is cancelled by its own code."""

EXPIRED = "the request's timeout has passed"
"""The message with which a handler is cancelled at its deadline."""

NOT_EXECUTED_ERRORS = (
    BadArguments,
    Denied,
    NoDaemon,
    NoService,
    NoVerb,
    Overloaded,
    TooLarge,
    Unreachable,
    WrongCluster,
)
"""The errors with which the bus rejects a request. They invite a retry, so those of a nested call are not passed on."""

PARTIAL_EFFECT_HINT = "the request may have partly taken effect; check before retrying"


def error_for_caller(envelope: Envelope, error: CoveyError, relays_errors: bool) -> CoveyError:
    """Return the error to send to the caller when a handler has raised `error`.

    If `error.failed_call` is set, the error comes from a nested call: one that the handler made itself. The caller must
    not mistake a rejection of that call for a rejection of its own request, which has run. Such a rejection therefore
    becomes an UpstreamError, unless the service `relays_errors`.
    """
    if not error.failed_call:
        return error
    if relays_errors:
        if isinstance(error, Overloaded) and not error.may_have_run:
            # The original hint suggests a retry, which would repeat the work that the handler has already done.
            error.hint = PARTIAL_EFFECT_HINT
    elif isinstance(error, NOT_EXECUTED_ERRORS):
        return _upstream_error(envelope, error)
    elif isinstance(error, Timeout):
        error.details.setdefault("call", error.failed_call)
    return error


def _upstream_error(envelope: Envelope, error: CoveyError) -> UpstreamError:
    upstream = UpstreamError(
        f"'{envelope.topic}' ran, but its call of '{error.failed_call}' failed: {error.message}", PARTIAL_EFFECT_HINT
    )
    upstream.details = {"call": error.failed_call, "code": error.code, "message": error.message, "hint": error.hint}
    if error.class_names:
        upstream.details["classes"] = list(error.class_names)
    return upstream


def report_unsendable(envelope: Envelope, error: Exception) -> CoveyError:
    """Log that a result cannot be encoded, and return the error that replaces it.

    Its class can be one that usually blames the caller, such as UsageError. A detail tells middleware otherwise.
    """
    summary = f"'{without_user_label(envelope.topic)}' ran, but the result cannot be sent"
    log.error("%s: %s", summary, error)
    if isinstance(error, TooLarge):
        hint = "request less data, or make the method return it in parts"
        return TooLarge(f"{summary}: {error.message}", hint, unsendable_result=True)
    if isinstance(error, CoveyError):
        return from_wire(error.code, f"{summary}: {error.message}", error.hint, {"unsendable_result": True})
    return CoveyError(f"{summary}: {error}", unsendable_result=True)


def split_results(envelope: Envelope, result: Any, count: int) -> list[Any]:
    """Return a result or a CoveyError for each of the `count` requests of a batch handler."""
    if isinstance(result, CoveyError):
        return [result] * count
    if type(result) is not list or len(result) != count:
        error = TypeError(f"a list with {count} results was expected, not {type(result).__name__}")
        return [report_failure(envelope, error)] * count
    return result


def result_or_error(envelope: Envelope, future: asyncio.Future[Any], is_component: bool) -> Any:
    """Return a completed future's result, or log its exception and return that as a CoveyError."""
    error = RuntimeError(CANCELLED) if future.cancelled() else future.exception()
    if error is None:
        return future.result()
    return report_error(envelope, error, is_component)


def report_error(envelope: Envelope, error: BaseException, is_component: bool, is_late: bool = False) -> CoveyError:
    """Log any exception of a handler, and return the error for the caller, which has given up if it `is_late`."""
    if not isinstance(error, CoveyError):
        return report_failure(envelope, error)
    # The handler has chosen an answer, and the caller gets it.
    is_answer = not (envelope.is_one_way or error.failed_call or is_late)
    is_logged = isinstance(error, InternalError) and "middleware" in error.details
    # Components expect their calls and one-way requests to fail in every outage.
    level = logging.DEBUG if is_answer or is_logged or is_component else logging.WARNING
    if error.failed_call:
        log.log(level, "%s failed: %s (%s from its call of %s)", envelope.topic, error, error.code, error.failed_call)
    else:
        log.log(level, "%s failed: %s", envelope.topic, error)
    return error


def report_returned(envelope: Envelope, verb: Verb, result: Any, is_component: bool) -> None:
    """Log the errors that a handler has returned. They reach the caller as if it had raised them."""
    for each in result if verb.handles_batches and type(result) is list else (result,):
        if isinstance(each, CoveyError):
            report_error(envelope, each, is_component)


def report_returned_when_done(envelope: Envelope, verb: Verb, future: asyncio.Future[Any]) -> None:
    """Like `report_returned`, for a program's handler that has returned a future."""

    def on_done(_: object) -> None:
        if not future.cancelled() and future.exception() is None:
            report_returned(envelope, verb, future.result(), is_component=False)

    future.add_done_callback(on_done)


class TimeoutLog(SummedLog):
    """The handlers of a program that have run out of time. Under overload, all of them do."""

    def __init__(self, subject: str, level: int = logging.WARNING) -> None:
        super().__init__(log, subject, level)

    def add_if_expired(self, envelope: Envelope, cancellation: asyncio.CancelledError) -> None:
        """Record a handler's cancellation if its cause is that the handler was too slow."""
        if cancellation.args == (EXPIRED,):
            location = format_location(lines_of_error(cancellation))
            self.add(1, envelope.topic, f"it did not finish within {envelope.budget:.3g} s{location}")

    def add_failure(self, envelope: Envelope, error: Timeout) -> None:
        """Record a handler that has failed, because something that it needed had no time left."""
        self.add(1, envelope.topic, f"it failed: {error.message}")

    def add_late_failure(self, envelope: Envelope, job: asyncio.Future[Any]) -> None:
        """Record a function that has run on after its cancellation, if it has ended with Timeout."""
        if not job.cancelled() and isinstance(error := job.exception(), Timeout):
            self.add_failure(envelope, error)


def report_failure(envelope: Envelope, error: BaseException) -> CoveyError:
    """Log a handler's unexpected exception, and return the error for the caller."""
    if isinstance(error, OSError) and error.errno in _HOST_ERRNOS:
        log.error("%s failed: %s", envelope.topic, error)
        return CoveyError(
            f"'{envelope.topic}' failed: {error}", "check the host's disk, memory and file limits, then retry"
        )
    log.error("%s failed", envelope.topic, exc_info=error)
    frames = traceback.extract_tb(error.__traceback__)
    location = f" ({frames[-1].name}, {Path(frames[-1].filename).name}:{frames[-1].lineno})" if frames else ""
    return InternalError(
        f"'{envelope.topic}' failed: {type(error).__name__}: {error}{location}",
        "this is a bug; the service's log has the traceback",
    )
