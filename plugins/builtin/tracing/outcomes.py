"""Describes how a message has ended, and decides whether that is a failure.

As in gRPC, a server that correctly rejects a call has not failed. Any error is a failure for the caller. So is any
error in the handler of a send or a job, because no caller receives it.
"""

import covey
from opentelemetry.trace import SpanKind

_CALLER_ERRORS = (covey.NotFound, covey.PredicateFalse, covey.Refused, covey.UsageError)

_SERVER_ERRORS = (covey.NoService, covey.NotOnline, covey.NoVerb, covey.TooLarge, covey.Unsupported)
"""These subclasses of `_CALLER_ERRORS` mean that something is unavailable or unimplemented, or a result too large."""

_REJECTIONS = (covey.BadArguments, covey.Denied, covey.WrongCluster)
"""If the handler's own call is rejected with one of these, the handler is at fault. Its caller gets UpstreamError."""


def error_attributes(error: BaseException, message: covey.Message, kind: SpanKind) -> dict[str, str]:
    """Return the attributes for a message that has ended with an error. Only a failure has `error.type`."""
    if not isinstance(error, covey.CoveyError):
        return {"error.type": type(error).__qualname__}
    if message.kind != "call":
        return {"error.type": error.code}
    if kind is SpanKind.SERVER and _is_callers_error(error):
        return {"rpc.status_code": error.code}
    return {"rpc.status_code": error.code, "error.type": error.code}


def _is_callers_error(error: covey.CoveyError) -> bool:
    if isinstance(error, _SERVER_ERRORS) or error.details.get("unsendable_result"):
        return False
    if error.failed_call and isinstance(error, _REJECTIONS):
        return False
    return isinstance(error, _CALLER_ERRORS)
