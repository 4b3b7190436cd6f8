"""This node's queued, running and recent actions, held in memory. Argument values are never kept."""

from collections import deque
from collections.abc import Iterable

import msgspec
from covey.bus.rpc.timing.wakeups import Signal
from covey.bus.wall_clock import current_timestamp
from covey.components.interfaces.resources import ActionOutcome, ActionRun, ProgressReport, RunError
from covey.components.resources.messages import ChangeRequest, ChangeState
from covey.config.secrets.known_secrets import REDACTED
from covey.controllers.schema.queries import Progress
from covey.controllers.schema.sensitive_values import redact_value
from covey.errors import Cancelled, CoveyError, Timeout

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
        self.summary = ActionRun(
            run=change.run,
            cls=change.cls,
            id=change.id,
            key=state.key,
            node=node,
            action=change.action,
            state="queued",
            who=caller,
            uid=uid,
            submitted=current_timestamp(),
            started=None,
            ended=None,
            progress=None,
            result=None,
            error=None,
            warnings=[],
        )
        self._reports: deque[ProgressReport] = deque(maxlen=MAX_PROGRESS_REPORTS)
        self._report_count = 0
        self._changed = Signal()

    @property
    def finished(self) -> bool:
        """Whether the outcome is known."""
        return self.summary.ended is not None

    def begin(self, state: ChangeState) -> None:
        """Record that the action was sent to its controller."""
        self.state = state
        self.summary.started = current_timestamp()
        self._enter("running")

    def mark_cancelling(self) -> None:
        """Record that the controller was asked to cancel the action."""
        if not self.finished:
            self._enter("cancelling")

    def add_reports(self, reports: Iterable[Progress]) -> None:
        """Record progress."""
        for report in reports:
            self._report_count += 1
            self._reports.append(ProgressReport(self._report_count, report.message, report.fraction))
            self.summary.progress = report
        self._changed.notify()

    def end(self, outcome: ActionOutcome | CoveyError) -> None:
        """Record the reply to the caller, without its secrets."""
        summary = self.summary
        summary.ended = current_timestamp()
        if isinstance(outcome, CoveyError):
            message, hint = (str(text)[: MAX_RESULT_BYTES // 2] for text in (outcome.message, outcome.hint))
            summary.error = RunError(outcome.code, message, hint)
            self._enter({Cancelled.code: "cancelled", Timeout.code: "timeout"}.get(outcome.code, "failed"))
            return
        fields = {field.name: field for field in self.state.result}
        summary.result = {
            name: REDACTED if name in (outcome.secret_fields or ()) else redact_value(value, fields.get(name))
            for name, value in (outcome.result or {}).items()
        }
        summary.warnings = (outcome.warnings or [])[:MAX_WARNINGS]
        if len(msgspec.msgpack.encode(summary.result)) > MAX_RESULT_BYTES:
            summary.result = None
            summary.warnings.append(f"the result exceeds {MAX_RESULT_BYTES // 1024} KiB and was not kept")
        self._enter("done")

    async def follow(self, after: int | None, wait: float) -> ActionRun:
        """Wait for the end, or for progress reports numbered above `after`. Return the summary with those `reports`."""
        await self._changed.until(lambda: self.finished or (after is not None and self._report_count > after), wait)
        reports = [report for report in self._reports if report.number > (after or 0)]
        return msgspec.structs.replace(self.summary, reports=reports)

    def _enter(self, state: str) -> None:
        self.summary.state = state
        self._changed.notify()


class ActionHistory:
    """The runs by id, in the order of submission."""

    def __init__(self) -> None:
        self.runs: dict[str, Run] = {}
        self._finished: deque[str] = deque()

    def end(self, run: str, outcome: ActionOutcome | CoveyError) -> None:
        """Record the outcome of a run, if it was accepted, and forget the oldest finished one beyond the limit."""
        if run in self.runs:
            self.runs[run].end(outcome)
            self._finished.append(run)
            if len(self._finished) > MAX_FINISHED_RUNS:
                del self.runs[self._finished.popleft()]


def select_recent(summaries: Iterable[ActionRun], limit: int) -> list[ActionRun]:
    """Return all unfinished runs and the `limit` most recently finished ones, in the order of submission."""
    runs = list(summaries)
    finished = sorted((run for run in runs if run.ended), key=lambda run: run.ended or "")
    dropped = {id(run) for run in finished[: max(len(finished) - limit, 0)]}
    return sorted((run for run in runs if id(run) not in dropped), key=lambda run: run.submitted)
