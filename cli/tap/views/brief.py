"""The brief view: one line, or one object, for each call, event and step of a job."""

from functools import cached_property
from typing import Any

from covey.bus.capture.flight_recorder import MAX_STORED_BODY_BYTES
from covey.bus.capture.record import Record
from covey.cli.tap.filtering.criteria import Criteria
from covey.cli.tap.model.activity import Activity
from covey.cli.tap.model.entries import BODY_TOPICS, ActivityEntry, is_action
from covey.cli.tap.model.jobs import JOB_TOPICS
from covey.cli.tap.model.shown_names import ShownNames
from msgspec.structs import replace

from .brief_lines import BriefLines
from .view import Gap, View


class BriefView(View):
    """Prints what programs did."""

    prefers_bodies = True
    body_topics = BODY_TOPICS
    filters_calls = True
    prints_losses = True

    def __init__(self, *args: Any, filter: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._criteria = Criteria(filter, ShownNames(self.processes, self.node_names))
        self._keeps_bodies = self.payloads is not None or "body" in filter
        self.output = BriefLines(self)
        self.explains_missing_jobs = True
        self._given_warnings: set[str] = set()

    @cached_property
    def activity(self) -> Activity:
        """The model. It is created on first use, when the view's source has said whether it is live."""
        return Activity(
            self.processes, self._criteria, self.show, self.window, self.is_live, self.hides_routine, self.slower
        )

    @property
    def found_nothing(self) -> bool:
        return not (self.lines or self.activity.hidden or self.summary.sampled_out)

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        if not (self._keeps_bodies or record.topic in JOB_TOPICS or is_action(record)):
            record = replace(record, body=None, error=record.read_error())  # Calls are remembered for a while.
        self._explain_missing_jobs(record)
        self.activity.take(record)

    def show(self, entry: ActivityEntry) -> None:
        """Print an entry that the filter has passed."""
        if not self.full and (entry.job or not any(map(self.hides_call, entry.call.messages))):
            self.output.print(entry)

    def gap(self, gap: Gap) -> None:
        super().gap(gap)
        if not gap.counted:
            self.activity.last_loss_at = gap.until

    def report_unrecorded(self, count: int, at: float) -> None:
        super().report_unrecorded(count, at)
        self.activity.last_loss_at = at

    def note_losses(self, incomplete_until: dict[int, float]) -> None:
        self.activity.incomplete_until = incomplete_until

    def until(self, at: float) -> None:
        self.activity.until(at)

    def end(self) -> None:
        self.summary.unread = 0  # The count is of messages, most of which would not have had a line.
        self.activity.end()
        self.report_unreadable_bodies(self._criteria.unreadable)
        self.report_recent_starts(after=self.output.first_at or 0.0)
        self.output.print_summary(self.activity.hidden)

    def _explain_missing_jobs(self, record: Record) -> None:
        """Warn once that jobs pass unseen. A failed job has no line then, since the call that reports it succeeds."""
        if record.topic not in JOB_TOPICS or record.body is not None or not self.explains_missing_jobs:
            return
        if record.size > MAX_STORED_BODY_BYTES:  # One call can carry the steps of many jobs.
            warning = "steps of jobs are missing, even of small ones: the flight recorder keeps no body over 64 KiB"
        elif record.kind == "request":
            warning = "jobs are not shown: that needs the admin role"
        else:
            return
        if warning not in self._given_warnings:
            self._given_warnings.add(warning)
            self.warn(f"warning: {warning}")
