"""`covey call --like`: chooses a call of a trace, and changes its arguments."""

import os
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from covey.bus.capture.record import Record
from covey.bus.capture.whole_body import find_body_defect
from covey.bus.codec import decode_body
from covey.bus.rpc.header_context import explicit_headers
from covey.bus.streams import PROVIDER_PREFIX, START_SUFFIX
from covey.bus.text.control_characters import one_line
from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.body_arguments import parse_argument
from covey.cli.core.output import print_note, truncate
from covey.cli.core.session import run_in_session
from covey.cli.tap.model.payload import format_plain
from covey.cli.tap.model.processes import Processes, service_of
from covey.cli.tap.sources.trace_search import TraceSearch
from covey.cli.tap.views.view import format_clock, format_headers
from covey.config.hints.suggestions import format_some
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import NotFound, Refused, UsageError

SEARCH_TIMEOUT_SECONDS = 30.0
MAX_LISTED_CALLS = 20
MAX_SHOWN_CHARACTERS = 300

_TRACING_HEADERS = ("traceparent", "tracestate")
"""They would make the new call a part of the old OpenTelemetry trace."""

_DEFECTS = {
    "truncated": "its arguments were too large for the flight recorder",
    "redacted": "its arguments have a secret, which is redacted",
    "malformed": "its arguments are malformed",
}

type Method = tuple[str, str]
"""A service and the name of one of its methods."""


@dataclass(frozen=True)
class RecordedCall:
    """A program's request, as each broker on its way has captured it."""

    sightings: list[Record]

    @property
    def request(self) -> Record:
        """The request as its caller sent it, if that node still has it."""
        return min(self.sightings, key=lambda record: not record.source.endswith(f"@{record.node}"))

    @property
    def method(self) -> Method:
        service = service_of(self.request)
        return service, self.request.topic.removeprefix(f"{service}.").removesuffix(START_SUFFIX)

    @property
    def node(self) -> str:
        """The node that was called, which may be `any`. Without one, a call stays on its caller's node."""
        return self.request.destination.partition("@")[2] or str(self.request.node)

    @property
    def has_begun_trace(self) -> bool:
        return self.request.cause == f"{self.request.source}#{self.request.id}"

    @property
    def headers(self) -> dict[str, str]:
        return {name: value for name, value in self.request.headers.items() if name not in _TRACING_HEADERS}

    def is_same_as(self, other: RecordedCall) -> bool:
        """Whether repeating either call would send the same request."""
        if (self.method, self.node, self.headers) != (other.method, other.node, other.headers):
            return False
        return bool(self.request.body == other.request.body)

    def read_arguments(self) -> dict[str, Any]:
        """Return the arguments; raises Refused unless they are whole.

        Every sighting counts, since only the provider's broker knows which arguments a method declares as secret.
        """
        for record in self.sightings:
            if defect := find_body_defect(record):
                raise self._refusal(_DEFECTS[defect])
        arguments = decode_body(bytes(self.request.body), self.request.compressed)
        if not isinstance(arguments, dict | None):
            raise self._refusal(_DEFECTS["malformed"])
        return arguments or {}

    def _refusal(self, reason: str) -> Refused:
        words = one_line(shlex.join(self.method))
        return Refused(f"cannot repeat {words}: {reason}", f"write the call out: `covey call {words} NAME=VALUE...`")


@dataclass(frozen=True)
class NewCall:
    """What `--like` is going to send."""

    method: Method
    node: str
    arguments: dict[str, Any]
    headers: dict[str, str]


def prepare_call(trace: str, method: Method | None, changes: Mapping[str, str], target: str | None) -> NewCall:
    """Find a call in the flight recorders, change it, and show the result on standard error.

    `target` replaces the recorded node. The headers of `--header` replace the recorded ones of the same names.
    """
    search = TraceSearch(trace)
    records = run_in_session(search.run, timeout=SEARCH_TIMEOUT_SECONDS)
    calls = list_calls(records, search.processes)
    recorded = choose_call(calls, method)
    new = change_call(recorded, changes, explicit_headers.get())
    if target is not None:
        new = replace(new, node=target)
    for line in _describe(recorded, new, search.node_names):
        print_note(one_line(line))
    if others := list(dict.fromkeys(" ".join(call.method) for call in calls if call.method != recorded.method)):
        print_note(one_line(f"the trace also has {format_some(others)}; add SERVICE VERB to repeat one of those"))
    return new


def list_calls(records: list[Record], processes: Processes) -> list[RecordedCall]:
    """Return the calls that programs have made, in order."""
    calls: list[RecordedCall] = []
    latest: dict[tuple[str, int, str], RecordedCall] = {}
    for record in records:
        if record.kind != "request" or processes.is_component(record.source):
            continue
        if record.destination.startswith(PROVIDER_PREFIX):  # It reads a stream that another call has started.
            continue
        key = (record.source, record.id, record.topic)
        call = latest.get(key)
        # One-way requests have no id, and a restarted program can use the same name and id again.
        if call is None or any(seen.node == record.node for seen in call.sightings):
            call = latest[key] = RecordedCall([])
            calls.append(call)
        call.sightings.append(record)
    return calls


def choose_call(calls: list[RecordedCall], method: Method | None) -> RecordedCall:
    """Return the call of a method, or else the call that has begun the trace. Raises NotFound or UsageError."""
    if not calls:
        raise NotFound("the trace has no call by a program", "it has only events, steps of jobs, or covey's own steps")
    if method is None:
        matches = [call for call in calls if call.has_begun_trace]
        if not matches:
            hint = _list_choices("add the SERVICE and VERB of one of its calls:", calls)
            raise UsageError("the trace did not begin with a program's call, or that call is too old", hint)
    else:
        matches = [call for call in calls if call.method == method]
        if not matches:
            raise NotFound(f"the trace has no call of {shlex.join(method)}", _list_choices("it has:", calls))
    if not all(call.is_same_as(matches[0]) for call in matches):
        hint = _list_choices("write the one that you mean out, without --like:", matches)
        raise UsageError(f"{len(matches)} calls of the trace match, and they differ", hint)
    return matches[-1]


def change_call(call: RecordedCall, changes: Mapping[str, str], headers: Mapping[str, str]) -> NewCall:
    """Return a call with other arguments and headers; raises Refused or UsageError."""
    arguments = call.read_arguments()
    for name, text in changes.items():
        arguments[name] = _parse_like(arguments.get(name), name, text)
    for name, value in call.headers.items():
        if REDACTED in value and name not in headers:
            message = f"cannot repeat {shlex.join(call.method)}: its header {name!r} is redacted"
            raise Refused(one_line(message), "give its value with --header NAME=VALUE")
    return NewCall(call.method, call.node, arguments, call.headers | dict(headers))


def _parse_like(old: Any, name: str, text: str) -> Any:
    """Parse the value that replaces `old`. A string, bytes or a time keeps its type, which JSON would not tell."""
    value = parse_argument(text)
    if value is None or not isinstance(old, str | bytes | datetime):
        return value
    if isinstance(value, str):
        text = value
    if isinstance(old, datetime):
        return _parse_time(name, text)
    return os.fsencode(text) if isinstance(old, bytes) else text


def _parse_time(name: str, text: str) -> datetime:
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError, OverflowError:
        raise UsageError(f"{name} is a time, but {text!r} is not", "write it like 2027-01-31T15:27:00Z") from None


def _describe(recorded: RecordedCall, new: NewCall, node_names: NodeFormatter) -> Iterator[str]:
    service, verb = new.method
    yield f"{node_names.address(f'{service}@{new.node}')} {verb}, like the call at {format_clock(recorded.request.at)}"
    before = recorded.read_arguments()
    for name, value in new.arguments.items():
        line = f"  {name}: {_format_value(value)}"
        if name not in before:
            line += "  (added)"
        elif value != before[name]:
            line += f"  (was {_format_value(before[name])})"
        yield line
    if new.headers:
        yield f"  {format_headers(new.headers)}"


def _list_choices(title: str, calls: list[RecordedCall]) -> str:
    rows = [title]
    for call in calls[:MAX_LISTED_CALLS]:
        try:
            arguments = _format_value(call.read_arguments())
        except Refused:
            arguments = "(cannot be repeated)"
        rows.append(one_line(f"{format_clock(call.request.at)}  {shlex.join(call.method)}  {arguments}"))
    if len(calls) > MAX_LISTED_CALLS:
        rows.append(f"and {len(calls) - MAX_LISTED_CALLS} more")
    return "\n".join(rows)


def _format_value(value: Any) -> str:
    return truncate(format_plain(value), MAX_SHOWN_CHARACTERS)
