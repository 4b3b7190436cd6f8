"""Tap views that collect bounded batches for a browser instead of printing."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from ...bus.capture.record import Record
from ...bus.codec import unpack_body
from ...config.expressions.expression import quote
from ...errors import Malformed
from ..core.options import Settings
from ..core.output import Stream, to_json, truncate
from ..tap.model.work import trace_arguments
from ..tap.views.trace import TraceView
from ..tap.views.view import View
from .call_map import CallMap

MAX_BATCH_MESSAGES = 200
"""Messages per batch of a live tap, and per page of a recording."""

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
    """Keeps the lines of a view, without its summary."""

    def __init__(self) -> None:
        super().__init__(Settings(output="json"))
        self.lines: list[Mapping[str, Any]] = []

    def line(self, data: Mapping[str, Any], text: str | list[str]) -> None:
        if "summary" not in data:
            self.lines.append(data)


class BatchView(View):
    """Counts every message, but keeps only one batch: the newest messages, or those from `offset` on.

    It leaves out the messages whose trace id is `hidden`.
    """

    def __init__(
        self, payload: bool, *, hidden: Callable[[str], bool] | None = None, offset: int | None = None
    ) -> None:
        super().__init__(_Collector(), payload)
        self._hidden = hidden
        self._offset = offset
        self._calls = CallMap(RATE_WINDOW_SECONDS if offset is None else None)
        self._batch: deque[tuple[int, Record, float | None]] = deque(maxlen=MAX_BATCH_MESSAGES)
        self._warnings: deque[str] = deque(maxlen=20)
        self._seen = self._sent = self._dropped = 0
        self.processes = self._calls.processes

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        if self._hidden and self._hidden(record.cause):
            return
        latency = self._calls.take(record, self.hides_routine)
        if self.hide(record):
            return
        self._seen += 1
        if self._offset is None or self._offset < self._seen <= self._offset + MAX_BATCH_MESSAGES:
            large = self.payloads is None or len(record.body or b"") > MAX_BODY_BYTES
            if large:  # A recording has all bodies, whatever the visitor may see.
                code = (record.read_error() or {}).get("code")
                error = record.error or (code and {"code": code, "message": "", "hint": ""}) or None
                record = replace(record, body=None, error=error)
            self._batch.append((self._seen, record, latency))

    def until(self, at: float) -> None:
        if at:
            self._calls.until(at)

    def report_missed(self, count: int) -> None:
        self._dropped += count

    def warn(self, text: str) -> None:
        self._warnings.append(text.removeprefix("warning: ").strip("- "))

    def batch(self) -> dict[str, Any]:
        """Return the kept messages, which are then forgotten, with the totals and the call map."""
        messages, remaining = [], MAX_BATCH_BYTES
        for number, record, latency in self._batch:
            size = _unpacked_size(record) if remaining else 0
            decode = record.body is not None and 0 < size <= min(remaining, MAX_BODY_BYTES)
            message = self._message(number, record if decode else replace(record, body=None))
            messages.append(message | {"latency_ms": latency})
            remaining = max(remaining - size, 0)
        self._sent += len(messages)
        counts = {"seen": self._seen, "skipped": self._seen - self._sent, "dropped": self._dropped}
        if self.hides_routine:
            counts["routine"] = self.summary.routine
        batch = {"messages": messages, "counts": counts, "map": self._calls.snapshot(), "warnings": [*self._warnings]}
        self._batch.clear()
        self._warnings.clear()
        return batch

    def _message(self, number: int, record: Record) -> dict[str, Any]:
        line, text = self.account_for(record)
        if "body" not in line:
            text = text and "(too large to show here; use `covey tap --payload`)"
        elif len(to_json(line["body"])) > MAX_BODY_CHARACTERS:
            line = {name: value for name, value in line.items() if name not in ("body", "binary")}
        return {**line, "number": number, "text": truncate(text.strip(), MAX_BODY_CHARACTERS)}


def _unpacked_size(record: Record) -> int:
    body = bytes(record.body or b"")
    try:
        return len(unpack_body(body, record.compressed))
    except Malformed:
        return len(body)


class StepsView(TraceView):
    """Collects the steps of one trace. For a `trusted` visitor, they have the errors and bodies, if available."""

    def __init__(self, trusted: bool, trace: str = "") -> None:
        self._collector = _Collector()
        super().__init__(self._collector, trusted, trace=trace)
        self.prefers_bodies = trusted
        self._remaining_bytes = MAX_BATCH_BYTES
        self._warnings: list[str] = []
        self.arguments = trace_arguments(trace)
        """The tap arguments that select the trace."""
        if "trace" in self.arguments and not trusted:  # Like bodies, headers are read only with the access token.
            self.warn("finding an OpenTelemetry trace needs the URL with the token")
            self.arguments = {"filter": f"cause == {quote(trace)}"}

    def take(self, record: Record) -> None:
        super().take(record if self.prefers_bodies else replace(record, body=None))

    def account_for(self, record: Record) -> tuple[dict[str, Any], str]:
        size = _unpacked_size(record)
        # Errors are what a trace is opened for, so small ones are kept when the allowance for bodies is used up.
        allowance = max(self._remaining_bytes, MAX_BODY_CHARACTERS if record.kind == "error" else 0)
        if not 0 < size <= min(allowance, MAX_BODY_BYTES):
            return super().account_for(replace(record, body=None))
        self._remaining_bytes -= size
        return super().account_for(record)

    def warn(self, text: str) -> None:
        self._warnings.append(text.removeprefix("warning: "))

    def report_no_match(self) -> None:
        """The page says so."""

    def trace(self) -> dict[str, Any]:
        """Return the lines of `covey tap --trace` as `data`, and `warnings`."""
        if self.lines > MAX_TRACE_STEPS:
            self.warn(f"only the first {MAX_TRACE_STEPS} of {self.lines} steps are shown")
        return {"data": self._collector.lines[:MAX_TRACE_STEPS], "warnings": self._warnings}
