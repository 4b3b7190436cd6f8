"""Compares the recorded outcome of a call with that of its repetition."""

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body, decode_error_body, encode_error, unpack_body
from covey.bus.messages import ErrorBody
from covey.errors import CoveyError

Outcome = dict[str, Any]
"""Has one key: `reply` with the result, or `error` with its code, message and details."""

_ABSENT = object()


@dataclass(frozen=True)
class Difference:
    """A call whose outcome has changed. `fields` has the paths at which it differs."""

    call: str
    trace: str
    arguments: Any
    recorded: Outcome
    replayed: Outcome
    fields: list[str]

    def describe(self) -> list[str]:
        """Return the lines that show it."""
        return [
            f"{self.call} differs in {', '.join(self.fields[:5])}{', …' if self.fields[5:] else ''}",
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


def _describe_error(error: ErrorBody) -> Outcome:
    described: dict[str, Any] = {"code": error.code, "message": error.message}
    details = error.details | (error.attributes or {})
    if error.code.startswith("registry."):  # These name the registry's revision, which differs on another node.
        del described["message"]
        details = {name: value for name, value in details.items() if "revision" not in name}
    if error.classes:
        described["class"] = error.classes[0].rpartition(":")[2]
    if details:
        described["details"] = details
    return {"error": described}


def find_differing_fields(recorded: Outcome, replayed: Outcome, ignored: Collection[str]) -> list[str]:
    """Return the paths at which two outcomes differ, apart from the fields with an `ignored` name at any depth."""
    if recorded.keys() != replayed.keys():
        return ["its outcome"]
    (kind,) = recorded
    return list(_compare(recorded[kind], replayed[kind], kind, ignored))


def _compare(old: Any, new: Any, path: str, ignored: Collection[str]) -> Iterator[str]:
    if type(old) is not type(new):  # Python takes True, 1 and 1.0 as equal, but a caller may not.
        yield path
    elif isinstance(old, dict):
        for name in old | new:
            if str(name) not in ignored:
                yield from _compare(old.get(name, _ABSENT), new.get(name, _ABSENT), f"{path}.{name}", ignored)
    elif isinstance(old, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _compare(*pair, f"{path}[{index}]", ignored)
    elif old != new and not (isinstance(old, float) and math.isnan(old) and math.isnan(new)):
        yield path
