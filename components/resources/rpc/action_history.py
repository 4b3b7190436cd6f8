"""This node's queued, running and recent actions, held in memory. Argument values are never kept."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ....bus.rpc.wakeups import Signal
from ....config.known_secrets import REDACTED
from ....controllers.schema.sensitive_values import redact_value
from ....errors import Cancelled, CoveyError, Timeout
from ..messages import ChangeRequest, ChangeState
from ..timestamps import current_timestamp

MAX_FINISHED_RUNS = 200
"""Finished actions kept per node."""

MAX_PROGRESS_REPORTS = 100
"""Progress reports kept per action."""

MAX_RESULT_BYTES = 16 * 1024
"""Bytes of a result, or of an error message, that are kept."""

MAX_WARNINGS = 10
"""Warnings kept per action."""


class Run:
    """One run of an action. `summary` is what clients see."""

    def __init__(self, node: int, change: ChangeRequest, caller: str, uid: int, state: ChangeState) -> None:
        self.state = state
        self.summary: dict[str, Any] = {
            "run": change.run,
            "class": change.cls,
            "id": change.id,
            "key": state.key,
            "node": node,
            "action": change.action,
            "state": "queued",
            "who": caller,
            "uid": uid,
            "submitted": current_timestamp(),
            "started": None,
            "ended": None,
            "progress": None,
            "result": None,
            "error": None,
            "warnings": [],
        }
        self._reports: deque[dict[str, Any]] = deque(maxlen=MAX_PROGRESS_REPORTS)
        self._report_count = 0
        self._changed = Signal()

    @property
    def finished(self) -> bool:
        """Whether the outcome is known."""
        return self.summary["ended"] is not None

    def begin(self, state: ChangeState) -> None:
        """Record that the action was sent to its controller."""
        self.state = state
        self._update(state="running", started=current_timestamp())

    def mark_cancelling(self) -> None:
        """Record that the controller was asked to cancel the action."""
        if not self.finished:
            self._update(state="cancelling")

    def add_reports(self, reports: Iterable[Mapping[str, Any]]) -> None:
        """Record progress."""
        for report in reports:
            self._report_count += 1
            self._reports.append({"number": self._report_count, **report})
            self._update(progress=dict(report))

    def end(self, outcome: Mapping[str, Any] | CoveyError) -> None:
        """Record the reply to the caller, without its secrets."""
        if isinstance(outcome, CoveyError):
            state = {Cancelled.code: "cancelled", Timeout.code: "timeout"}.get(outcome.code, "failed")
            message, hint = (str(text)[: MAX_RESULT_BYTES // 2] for text in (outcome.message, outcome.hint))
            self._update(
                state=state, ended=current_timestamp(), error={"code": outcome.code, "message": message, "hint": hint}
            )
            return
        fields = {field.name: field for field in self.state.result}
        result: dict[str, Any] | None = {
            name: REDACTED if name in outcome.get("secret_fields", ()) else redact_value(value, fields.get(name))
            for name, value in outcome["result"].items()
        }
        warnings = outcome["warnings"][:MAX_WARNINGS]
        if len(msgspec.msgpack.encode(result)) > MAX_RESULT_BYTES:
            result = None
            warnings.append(f"the result exceeds {MAX_RESULT_BYTES // 1024} KiB and was not kept")
        self._update(state="done", ended=current_timestamp(), result=result, warnings=warnings)

    async def follow(self, after: int | None, wait: float) -> dict[str, Any]:
        """Wait for the end, or for progress reports numbered above `after`. Return the summary with those `reports`."""
        await self._changed.until(lambda: self.finished or (after is not None and self._report_count > after), wait)
        return {**self.summary, "reports": [report for report in self._reports if report["number"] > (after or 0)]}

    def _update(self, **fields: Any) -> None:
        self.summary |= fields
        self._changed.notify()


class ActionHistory:
    """The runs by id, in the order of submission."""

    def __init__(self) -> None:
        self.runs: dict[str, Run] = {}
        self._finished: deque[str] = deque()

    def end(self, run: str, outcome: Mapping[str, Any] | CoveyError) -> None:
        """Record the outcome of a run, if it was accepted, and forget the oldest finished one beyond the limit."""
        if run in self.runs:
            self.runs[run].end(outcome)
            self._finished.append(run)
            if len(self._finished) > MAX_FINISHED_RUNS:
                del self.runs[self._finished.popleft()]


def select_recent(summaries: Iterable[dict[str, Any]], limit: int) -> list[dict[str, Any]]:
    """Return all unfinished runs and the `limit` most recently finished ones, in the order of submission."""
    runs = list(summaries)
    finished = sorted((run for run in runs if run["ended"]), key=lambda run: run["ended"])
    dropped = {id(run) for run in finished[: max(len(finished) - limit, 0)]}
    return sorted((run for run in runs if id(run) not in dropped), key=lambda run: run["submitted"])
