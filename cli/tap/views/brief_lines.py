"""Words and prints the lines of the brief view, for its list and for its traces."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections import Counter
from typing import Literal

from ....config.utilities.control_characters import one_line
from ...core.output import truncate
from ..model.calls import Call
from ..model.jobs import JobStep
from ..model.own_steps import error_code
from ..model.payload import format_plain
from ..model.shown_names import short_trace_id
from .columns import Row, format_row
from .summary import format_count, join_words
from .view import View, format_clock, format_headers

MAX_REASON_CHARACTERS = 1000

Unanswered = Literal["waiting", "no answer", "answer unseen"]
"""`no answer`: the caller's timeout has passed. `answer unseen`: the tap has lost messages since the request."""


class BriefLines:
    """Prints to a view's stream. With `has_reasons`, the message of an error follows its line."""

    def __init__(self, view: View, *, has_reasons: bool = False) -> None:
        self._view = view
        self._has_reasons = has_reasons
        self._counts: Counter[str] = Counter()
        self.first_at: float | None = None
        """The time of the first line."""

    def print_call(self, call: Call, sender: str, unanswered: Unanswered = "waiting", depth: int = 0) -> None:
        """Print a call, an event or a one-way request."""
        request, response = call.request, call.response
        outcome = unanswered if call.is_open else _describe_outcome(call)
        row = self._row(call, sender, call.recipient, _describe_subject(call), outcome, call.seconds, depth)
        error = response.read_error() if response else None
        details = self._format_reason(error["message"] if error else request.undelivered.partition(": ")[2])
        self._print(row, details + self._format_payloads(call))

    def print_job(self, call: Call, sender: str, job: JobStep, depth: int = 0) -> None:
        """Print a step of a job, which `call` has carried."""
        row = self._row(call, sender, job.queue, job.title, job.outcome, job.seconds, depth)
        details = self._format_reason(job.error)
        if self._view.payloads is not None and job.data is not None:
            details.append(f"    {format_plain(job.data)}")
        self._counts["job step"] += 1
        self._print(row, details)

    def count(self, call: Call) -> None:
        """Count a call for the summary. It may have two lines, if the first says that it is waiting."""
        self._counts["event" if call.request.kind == "event" else "call"] += 1

    def print_summary(self, hidden: int) -> None:
        """Print the sentence that ends the view. `hidden` is the number of covey's own steps."""
        shown = [format_count(self._counts[noun], noun) for noun in ("call", "event", "job step") if self._counts[noun]]
        clauses = [f"showed {join_words(shown)}"] if shown else []
        if hidden:
            clauses.append(f"hid {hidden} of covey's own steps (see --routine)")
        self._view.stream.line({}, _wrap(self._view.summary.sentence(clauses), ""))

    def _row(
        self, call: Call, sender: str, recipient: str, subject: str, outcome: str, seconds: float | None, depth: int
    ) -> Row:
        self.first_at = self.first_at or call.request.at
        clock, trace = format_clock(call.request.at), short_trace_id(call.request.cause)
        return Row(clock, self._shorten(sender), self._shorten(recipient), subject, outcome, seconds, trace, depth)

    def _shorten(self, address: str) -> str:
        """Return an address with its node's name, or without a node if that is the view's home."""
        name, _, node = address.partition("@")
        home = self._view.home_node
        is_at_home = node in (str(home), self._view.node_names.names.get(home))
        return name if is_at_home else self._view.node_names.address(address)

    def _format_reason(self, reason: str) -> list[str]:
        if not (self._has_reasons or self._view.payloads is not None):
            return []
        return _wrap(one_line(truncate(reason, MAX_REASON_CHARACTERS)), "    ")

    def _format_payloads(self, call: Call) -> list[str]:
        if self._view.payloads is None:
            return []
        records = [call.request] if call.is_timed else []
        if call.response and call.response.kind == "reply":
            records.append(call.response)
        rows = [f"    {format_headers(call.request.headers)}"] if call.request.headers else []
        for record in records:
            text = self._view.account_for(record)[1].strip()
            mark = "= " if record is call.response else ""
            rows += f"    {mark}{text}".split("\n") if text else []
        return rows

    def _print(self, row: Row, details: list[str]) -> None:
        self._view.lines += 1
        self._view.stream.line({}, [format_row(row, terminal_width()), *details])


def terminal_width() -> int | None:
    """Return the present width of standard output, or None if it is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def _wrap(text: str, indent: str) -> list[str]:
    width = max(terminal_width() or sys.maxsize, 2 * len(indent))
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _describe_subject(call: Call) -> str:
    """Return the method of a call, since its service is the recipient, or else the whole topic."""
    topic = call.request.topic
    service, _, method = topic.rpartition(".")
    is_method = call.request.kind == "request" and service == call.request.destination.partition("@")[0]
    return method if is_method and method.isidentifier() else topic


def _describe_outcome(call: Call) -> str:
    request, response = call.request, call.response
    if response is None:
        if request.undelivered:  # The reason follows a colon or a comma.
            return request.undelivered.replace(",", ":").partition(":")[0]
        return "published" if request.kind == "event" else "sent"
    outcome = "ok" if response.kind == "reply" else error_code(call) or "error"
    return f"{outcome}, late" if call.is_late else outcome
