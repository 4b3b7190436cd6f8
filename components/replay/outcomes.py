"""Compares the recorded outcome of a call with that of its repetition. Pure: no I/O."""

import math
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import Any

import msgspec
from covey.bus.capture.record import Record
from covey.bus.capture.redaction import Redaction
from covey.bus.codec import decode_body, decode_error_body, encode_error, unpack_body
from covey.bus.messages import ErrorBody
from covey.bus.values.secret_values import remember_marked
from covey.config.secrets.known_secrets import scrub_data
from covey.errors import CoveyError, InternalError, JobFailed

Outcome = dict[str, Any]
"""Has one key: `reply` with the result, or `error` with its code, message and details."""

MAX_SHOWN_FIELDS = 5

_ABSENT = object()

_LOCATION = re.compile(r" \((?:[^(), ]+, )?(?:[^()]+:|line )\d+\)$")
"""Ends the message of an unexpected exception.

For a method it is `(refund, shop.py:52)`, for a job `(mail, line 31)`, and for an event `(shop.py:52)`.
"""

_CODES_WITH_LOCATION = (InternalError.code, JobFailed.code)


@dataclass(frozen=True)
class Difference:
    """A call whose outcome has changed. `fields` has the paths at which it differs."""

    call: str
    trace: str
    arguments: Any
    recorded: Outcome
    replayed: Outcome
    fields: list[str]

    def without_secrets(self, reply: bytes) -> Difference:
        """Return it with placeholders for the secrets of the encoded new reply, wherever they occur."""
        remember_marked(reply)
        redacted = decode_body(*Redaction()(reply, False, self.call))
        return replace(
            self,
            arguments=scrub_data(self.arguments),
            recorded=scrub_data(self.recorded),
            replayed=scrub_data({"reply": redacted}),
            fields=scrub_data(self.fields),
        )

    def describe(self) -> list[str]:
        """Return the lines that show it."""
        fields = self.fields[:MAX_SHOWN_FIELDS]
        if len(self.fields) > MAX_SHOWN_FIELDS:
            fields.append("…")
        return [
            f"{self.call} differs in {', '.join(fields)}",
            f"  arguments: {_format_value(self.arguments)}",
            f"  recorded:  {_format_outcome(self.recorded)}",
            f"  replayed:  {_format_outcome(self.replayed)}",
        ]


def _format_outcome(outcome: Outcome) -> str:
    if "error" in outcome:
        return f"error {_format_value(outcome['error'])}"
    return _format_value(outcome["reply"])


def _format_value(value: Any) -> str:
    try:
        return msgspec.json.format(msgspec.json.encode(value, enc_hook=repr), indent=0).decode()
    except TypeError:  # JSON has no form for some keys and extension types.
        return repr(value)


def read_error(response: Record) -> ErrorBody | None:
    """Return the body of a whole response if it is an error."""
    if response.kind != "error":
        return None
    return decode_error_body(unpack_body(bytes(response.body), response.compressed))


def recorded_outcome(response: Record) -> Outcome:
    """Return the outcome of a response whose body is whole."""
    if error := read_error(response):
        return _describe_error(error)
    return {"reply": decode_body(bytes(response.body), response.compressed)}


def failed_outcome(error: CoveyError) -> Outcome:
    """Return the outcome of a call that has raised an error."""
    return _describe_error(decode_error_body(encode_error(error)))


def without_location(message: str) -> str:
    """Return an exception's message without its place in the source, since any edit of the program moves that."""
    return _LOCATION.sub("", message)


def _describe_error(error: ErrorBody) -> Outcome:
    described: dict[str, Any] = {"code": error.code, "message": error.message}
    details = error.details | (error.attributes or {})
    if error.code.startswith("registry."):  # These name the registry's revision, which differs on another node.
        del described["message"]
        details = {name: value for name, value in details.items() if "revision" not in name}
    if error.code in _CODES_WITH_LOCATION:
        described["message"] = without_location(error.message)
    if error.classes:
        described["class"] = error.classes[0].rpartition(":")[2]
    if details:
        described["details"] = details
    return {"error": described}


def find_differing_fields(recorded: Outcome, replayed: Outcome, ignored: Collection[str]) -> list[str]:
    """Return the paths at which two outcomes differ, apart from the `ignored` paths, and names at any depth."""
    if recorded.keys() != replayed.keys():
        return ["its outcome"]
    (kind,) = recorded
    return [path for path in _compare(recorded[kind], replayed[kind], kind, ignored) if path not in ignored]


def _compare(old: Any, new: Any, path: str, ignored: Collection[str]) -> Iterator[str]:
    if type(old) is not type(new):  # Python takes True, 1 and 1.0 as equal, but a caller may not.
        yield path
    elif isinstance(old, dict):
        for name in old | new:
            if str(name) not in ignored and f"{path}.{name}" not in ignored:
                yield from _compare(old.get(name, _ABSENT), new.get(name, _ABSENT), f"{path}.{name}", ignored)
    elif isinstance(old, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            if f"{path}[{index}]" not in ignored:
                yield from _compare(*pair, f"{path}[{index}]", ignored)
    elif isinstance(old, float) and math.isnan(old):
        if not math.isnan(new):
            yield path
    elif old != new:
        yield path
