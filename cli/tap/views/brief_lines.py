"""Prints the entries of the brief view as lines or as data, for its list and for its traces."""

import re
import shutil
import sys
import textwrap
from collections import Counter
from typing import Any
from weakref import WeakSet

from covey.bus.text.control_characters import one_line
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.core.output import binary_field, truncate
from covey.cli.tap.model.calls import Call, reports_failed_event
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.payload import format_plain

from .columns import Row, format_row
from .summary import format_count, join_words
from .view import View, format_clock, format_headers, payload_fields

MAX_REASON_CHARACTERS = 1000

MAX_PAYLOAD_ROWS = 10
MAX_PAYLOAD_CHARACTERS = 1000
"""The limits for the text of one body. Data has it whole."""

_KEY = re.compile(r"(#[0-9a-f]{8})[0-9a-f]{56}$")
_NOUNS = {"call": "call", "event": "event", "failure": "handler failure", "job": "job step"}


class BriefLines:
    """Prints to a view's stream. With `has_reasons`, the message of an error follows its line."""

    def __init__(self, view: View, *, has_reasons: bool = False) -> None:
        self._view = view
        self._has_reasons = has_reasons or view.payloads is not None
        self._counts: Counter[str] = Counter()
        self._counted: WeakSet[Call] = WeakSet()  # A call has two lines if the first says that it is waiting.
        self.first_at: float | None = None
        """The time of the first line."""

    def print(self, entry: ActivityEntry, depth: int | None = None) -> None:
        """Print an entry. `depth` is its level in a trace."""
        view = self._view
        self.first_at = self.first_at or entry.at
        counted_as = "failure" if reports_failed_event(entry.call.response) else entry.type
        self._counts[counted_as] += bool(entry.job) or entry.call not in self._counted
        if not entry.job:
            self._counted.add(entry.call)
        view.lines += 1
        fields, payload_rows = self._read_payloads(entry)
        recipient = view.processes.likely_label(entry.recipient)  # An event's handler is known by its client's name.
        if view.stream.output_format != "table":
            line = entry.data(view.node_names) | {"to": recipient} | fields
            view.stream.line(line | ({} if depth is None else {"depth": depth}), [])
            return
        sender, recipient = self._shorten(entry.sender), self._shorten(recipient)
        clock, trace = format_clock(entry.at), short_trace_id(entry.cause)
        row = Row(clock, sender, recipient, entry.subject, _format_outcome(entry), entry.seconds, trace, depth or 0)
        view.stream.line({}, [format_row(row, terminal_width()), *self._format_reason(entry), *payload_rows])

    def print_summary(self, hidden: int) -> None:
        """Print the counts that end the view. `hidden` is the number of covey's own steps."""
        shown = [format_count(self._counts[type], noun) for type, noun in _NOUNS.items() if self._counts[type]]
        clauses = [f"showed {join_words(shown)}"] if shown else []
        if hidden:
            clauses.append(f"hid {hidden} of covey's own steps (see --routine)")
        line = self._view.summary_line()
        line["summary"] |= {"shown": self._view.lines, "hidden": hidden}
        self._view.stream.line(line, _wrap(self._view.summary.sentence(clauses), ""))

    def _shorten(self, address: str) -> str:
        """Return an address with its node's name, or without a node if that is the view's home. A key is cut."""
        name, _, node = address.partition("@")
        home = self._view.home_node
        is_at_home = node in (str(home), self._view.node_names.names.get(home))
        return name if is_at_home else self._view.node_names.address(_KEY.sub(r"\1…", address))

    def _format_reason(self, entry: ActivityEntry) -> list[str]:
        if not (self._has_reasons or reports_failed_event(entry.call.response)):
            return []
        reason = entry.call.request.undelivered.partition(": ")[2]
        if error := entry.error:  # The line of a call already has the code.
            reason = f"{error['code']}: {error['message']}" if entry.job else error["message"]
        return _wrap(one_line(truncate(reason, MAX_REASON_CHARACTERS)), "    ")

    def _read_payloads(self, entry: ActivityEntry) -> tuple[dict[str, Any], list[str]]:
        """Return an entry's headers and bodies, if they are wanted, as fields and as rows."""
        call, job = entry.call, entry.job
        if self._view.payloads is None or (job and job.data is None):
            return {}, []
        if job:
            return {"body": job.data, **binary_field("body", job.data)}, _format_body(format_plain(job.data))
        fields: dict[str, Any] = {}
        rows = [f"    {format_headers(call.request.headers)}"] if call.request.headers else []
        uncaptured = []
        for record in call.messages:
            if record.kind != "error":
                line, text = self._view.account_for(record)
                is_response = record is call.response
                fields = payload_fields(fields, line) if is_response else payload_fields(line, {})
                rows += _format_body("= " * is_response + text.strip()) if text.strip() else []
                if record.body is None and record.size:
                    uncaptured.append("answer_body" if is_response else "body")
        return fields | ({"uncaptured": uncaptured} if uncaptured else {}), rows


def terminal_width() -> int | None:
    """Return the present width of standard output, or None if it is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def _wrap(text: str, indent: str) -> list[str]:
    width = max(terminal_width() or sys.maxsize, 2 * len(indent))
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _format_body(text: str) -> list[str]:
    """Return the rows of a body, or of its beginning if it is long."""
    shown = "\n".join(text[:MAX_PAYLOAD_CHARACTERS].split("\n")[:MAX_PAYLOAD_ROWS])
    rows = f"    {shown}".split("\n")
    if shown != text:
        rows.append(f"    … {len(text) - len(shown)} more characters; --brief -o json shows all")
    return rows


def _format_outcome(entry: ActivityEntry) -> str:
    """Return the outcome, with a job's attempt if it is a repeated one or will be repeated."""
    job = entry.job
    if job is None:
        return f"{entry.outcome}, late" if entry.call.is_late else entry.outcome
    if job.is_retried is None:
        return f"{job.outcome} ?/?"
    has_attempt = job.is_retried or (job.outcome == "started" and job.attempt > 1)
    text = f"{job.outcome} {job.attempt}/{job.attempts}" if has_attempt else job.outcome
    return f"{text}, lost a worker" if job.has_lost_worker else text
