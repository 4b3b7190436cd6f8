"""Tap views that collect bounded batches for a browser instead of printing."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from covey.bus.capture.record import Record
from covey.bus.codec import unpack_body
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.core.options import Settings
from covey.cli.core.output import Stream, to_json, truncate
from covey.cli.tap.filtering.criteria import Criteria
from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.jobs import JobStep
from covey.cli.tap.model.open_requests import latency_ms
from covey.cli.tap.model.routine import is_routine
from covey.cli.tap.model.shown_names import ShownNames
from covey.cli.tap.model.work import trace_arguments
from covey.cli.tap.views.brief import BriefView
from covey.cli.tap.views.trace import Span, TraceView
from covey.errors import Malformed
from msgspec import to_builtins
from msgspec.structs import replace

from .call_map import CallMap
from .kept_rows import RowFacts
from .words import contains_words, join_values

MAX_BATCH_MESSAGES = 200
"""Messages or entries per batch of a live tap, and per page of a recording."""

MAX_BODY_BYTES = 64 * 1024
"""Bytes of a body that is decoded."""

MAX_BATCH_BYTES = 2 * 1024 * 1024
"""Bytes that are decoded for one batch, so that a flood cannot occupy the server."""

MAX_BODY_CHARACTERS = 8 * 1024
"""Characters of a decoded body that are sent."""

MAX_TRACE_STEPS = 2000
"""Steps of one trace."""

RATE_WINDOW_SECONDS = 30
"""Seconds over which a live call map averages its rates."""


class _Collector(Stream):
    """Keeps the lines of a view, without its summary and its losses."""

    def __init__(self) -> None:
        super().__init__(Settings(output="json"))
        self.lines: list[Mapping[str, Any]] = []

    def line(self, data: Mapping[str, Any], text: str | list[str]) -> None:
        if "at" in data:
            self.lines.append(data)


class BatchView(BriefView):
    """Counts every entry of the brief view, but keeps only one batch: the newest, or those from `offset` on."""

    def __init__(self, filter: str, offset: int | None = None, payload: bool = False) -> None:
        super().__init__(_Collector(), payload, filter=filter)
        self.is_hidden_trace: Callable[[str], bool] = lambda cause: False
        self.words = ""
        """Only the rows that show these words are kept."""
        self.expression = filter
        """The filter, also if the brokers apply it."""
        self._offset = offset
        self._map = CallMap(self.processes, RATE_WINDOW_SECONDS if offset is None else None)
        self._rows: deque[tuple[int, Any]] = deque(maxlen=MAX_BATCH_MESSAGES)
        self._warnings: deque[str] = deque(maxlen=20)
        self._seen = self._sent = self._dropped = 0

    def take(self, record: Record) -> None:
        self._map.until(record.at)
        self.output.first_at = self.output.first_at or record.at  # Only a later start of a recorder is reported.
        if self.is_hidden_trace(record.cause):
            self.report_missed(record.lost)
        else:
            super().take(record if self.prefers_bodies else _without_body(record))

    def show(self, entry: ActivityEntry) -> None:
        if self.words and not contains_words(self._list_entry_values(entry), self.words):
            return
        self._map.take(entry)
        self._keep(entry)

    def _list_entry_values(self, entry: ActivityEntry) -> list[Any]:
        route = [self.node_names.address(name) for name in (entry.sender, entry.recipient)]
        subject = [entry.subject, entry.call.request.topic, entry.job and entry.job.id]
        return [route, subject, entry.outcome, entry.error, _trace_names(entry.cause)]

    def match_kept_rows(self, rows: list[RowFacts]) -> list[bool]:
        """Return for each row of an earlier view whether this one would show it."""
        criteria = Criteria(self.expression, ShownNames(self.processes, self.node_names))

        def matches(row: RowFacts) -> bool:
            if row.is_routine and self.hides_routine:
                return False
            return contains_words(row.text, self.words) and criteria.matches_envelopes(row.envelopes)

        return list(map(matches, rows))

    def _keep(self, row: Any) -> None:
        self._seen += 1
        if self._offset is None or self._offset < self._seen <= self._offset + MAX_BATCH_MESSAGES:
            self._rows.append((self._seen, row))

    def until(self, at: float) -> None:
        super().until(at)
        if at:
            self._map.until(at)

    def report_missed(self, count: int) -> None:
        self._dropped += count

    def warn(self, text: str) -> None:
        self._warnings.append(text.removeprefix("warning: ").strip("- "))

    def batch(self) -> dict[str, Any]:
        """Return the kept rows, which are then forgotten, with the totals and the call map."""
        self._sent += len(self._rows)
        counts = {"seen": self._seen, "skipped": self._seen - self._sent, "dropped": self._dropped}
        if self.hides_routine:
            counts["routine"] = self.activity.hidden if self.filters_calls else self.summary.routine
        batch = self._describe_rows() | {"counts": counts, "map": self._map.snapshot(), "warnings": [*self._warnings]}
        self._rows.clear()
        self._warnings.clear()
        return batch

    def _describe_rows(self) -> dict[str, Any]:
        return {"entries": [self._entry(number, entry) for number, entry in self._rows]}

    def _entry(self, number: int, entry: ActivityEntry) -> dict[str, Any]:
        is_own_step = self.processes.is_component(entry.call.request.source)
        is_own_step |= any(message.is_routine for message in entry.call.messages)
        is_hidden = is_own_step and not (entry.job or entry.has_failed)
        facts = RowFacts(self._criteria.describe_entry(entry), join_values(self._list_entry_values(entry)), is_hidden)
        return entry.data(self.node_names) | {"number": number, "facts": to_builtins(facts)}


class MessagesView(BatchView):
    """Keeps single messages in place of the entries, which only feed the call map."""

    filters_calls = False
    prefers_bodies = False

    def __init__(self, payload: bool, offset: int | None = None) -> None:
        super().__init__("", offset, payload)
        self.explains_missing_jobs = False

    def take(self, record: Record) -> None:
        request = self._open_requests.take(record)
        super().take(record)
        if self.is_hidden_trace(record.cause) or self.hide(record):
            return
        if self.words and not contains_words(self._list_shown_values(record), self.words):
            return
        keeps_body = self.payloads is not None and len(record.body or b"") <= MAX_BODY_BYTES
        self._keep((record if keeps_body else _without_body(record), request and latency_ms(request, record)))

    def _list_shown_values(self, record: Record) -> list[Any]:
        route = [self.node_names.address(self.processes.label(name)) for name in (record.source, record.destination)]
        outcome = [record.kind, record.undelivered, record.read_error()]
        return [self.node_names.node(record.node), route, record.topic, outcome, _trace_names(record.cause)]

    def show(self, entry: ActivityEntry) -> None:
        self._map.take(entry)

    def _describe_rows(self) -> dict[str, Any]:
        messages, remaining = [], MAX_BATCH_BYTES
        for number, (record, latency) in self._rows:
            size = _unpacked_size(record) if remaining else 0
            decode = record.body is not None and 0 < size <= min(remaining, MAX_BODY_BYTES)
            message = self._message(number, record if decode else replace(record, body=None))
            messages.append(message | {"latency_ms": latency})
            remaining = max(remaining - size, 0)
        return {"messages": messages}

    def _message(self, number: int, record: Record) -> dict[str, Any]:
        line, text = self.account_for(record)
        if "body" not in line:
            text = text and "(too large to show here; use `covey tap --payload`)"
        elif len(to_json(line["body"])) > MAX_BODY_CHARACTERS:
            line = {name: value for name, value in line.items() if name not in ("body", "binary")}
        words = join_values(self._list_shown_values(record))
        facts = RowFacts(self._criteria.describe(record), words, is_routine(record))
        text = truncate(text.strip(), MAX_BODY_CHARACTERS)
        return {**line, "number": number, "text": text, "facts": to_builtins(facts)}


def _trace_names(cause: str) -> str:
    return cause and f"trace {short_trace_id(cause)} {cause}"


def _without_body(record: Record) -> Record:
    """Return a message with at most an error's code."""
    error = record.read_error()
    return replace(record, body=None, error=record.error or (error and {**error, "message": "", "hint": ""}))


def _unpacked_size(record: Record) -> int:
    body = bytes(record.body or b"")
    try:
        return len(unpack_body(body, record.compressed))
    except Malformed:
        return len(body)


class StepsView(TraceView):
    """Collects the steps of one trace, with the errors and bodies that are available."""

    def __init__(self, trace: str = "") -> None:
        self._collector = _Collector()
        super().__init__(self._collector, True, trace=trace)
        self._remaining_bytes = MAX_BATCH_BYTES
        self._warnings: list[str] = []
        self.arguments = trace_arguments(trace)
        """The tap arguments that select the trace."""

    def account_for(self, record: Record) -> tuple[dict[str, Any], str]:
        size = _unpacked_size(record)
        # Errors are what a trace is opened for, so small ones are kept when the allowance for bodies is used up.
        allowance = max(self._remaining_bytes, MAX_BODY_CHARACTERS if record.kind == "error" else 0)
        if not 0 < size <= min(allowance, MAX_BODY_BYTES):
            return super().account_for(replace(record, body=None))
        self._remaining_bytes -= size
        return super().account_for(record)

    def _step(self, span: Span) -> tuple[dict[str, Any], str]:
        line, text = super()._step(span)
        call = Call(span.first, span.response) if span.response else Call.from_record(span.first)
        return line | {"entry": ActivityEntry(call, line["from"], span.job).data(self.node_names)}, text

    def warn(self, text: str) -> None:
        self._warnings.append(text.removeprefix("warning: "))

    def report_no_match(self) -> None:
        """The page says so."""

    def report_missing_addition(self, job: JobStep) -> None:
        """The page shows the origin that the job has kept, or says that there is none."""

    def trace(self) -> dict[str, Any]:
        """Return the lines of `covey tap --trace` as `data`, each with its brief `entry`, and `warnings`."""
        if self.lines > MAX_TRACE_STEPS:
            self.warn(f"only the first {MAX_TRACE_STEPS} of {self.lines} steps are shown")
        return {"data": self._collector.lines[:MAX_TRACE_STEPS], "warnings": self._warnings}
