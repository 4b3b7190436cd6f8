"""The brief view: one line for each call, event and step of a job, in the order in which they began.

A call's line needs its response, so later lines queue up behind it. In a live tap, a call that keeps them for a second
is printed as waiting, and again when it ends. A line matches the filter if its request or its response does. Either
way, the caller is the source.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field

from msgspec.structs import replace

from ....bus.capture.flight_recorder import MAX_STORED_BODY_BYTES
from ....bus.capture.record import Record
from ....bus.streams import is_stream
from ...core.output import Stream
from ..filtering.criteria import Criteria
from ..model.calls import Call, Calls
from ..model.jobs import JOB_TOPICS, Jobs, JobStep
from ..model.own_steps import OwnSteps
from ..model.routine import is_open_ended
from ..model.shown_names import ShownNames
from .brief_lines import BriefLines, Unanswered
from .pairs import GRACE_SECONDS
from .view import Gap, View

LIVE_PATIENCE_SECONDS = 1.0
PAST_PATIENCE_SECONDS = 60.0
"""How long lines queue up behind an unanswered call, by the messages' times."""

MAX_QUEUED_CALLS = 10_000
"""The limit for the queue of lines, and for the unanswered calls that are watched for their timeouts."""


@dataclass
class _Entry:
    """A call on its way to the screen. `sender` is its caller's name at the time, which the filter has seen too."""

    call: Call
    sender: str
    request_matches: bool
    is_queued: bool = False
    is_counted: bool = False
    jobs: list[JobStep] = field(default_factory=list)


class BriefView(View):
    """Prints what programs did. With `slower`, it leaves out what took fewer seconds."""

    prefers_bodies = True
    body_topics = JOB_TOPICS
    filters_calls = True

    def __init__(
        self,
        stream: Stream,
        payload: bool = False,
        max_lines: int | None = None,
        *,
        filter: str = "",
        slower: float | None = None,
        long_polls: bool = False,
    ) -> None:
        super().__init__(stream, payload, max_lines)
        self._criteria = Criteria(filter, ShownNames(self.processes, self.node_names))
        self._slower = slower
        self._hides_long_polls = slower is not None and not long_polls
        self._filter = filter
        self._calls = Calls()
        self._jobs = Jobs()
        self._own_steps = OwnSteps()
        self._output = BriefLines(self)
        self._queue: deque[_Entry] = deque()
        self._open: OrderedDict[Call, _Entry] = OrderedDict()
        self._hidden = 0
        self._last_loss_at = self._next_timeout_check = 0.0
        self._has_explained_jobs = False

    @property
    def found_nothing(self) -> bool:
        return not (self.lines or self._hidden or self.summary.sampled_out)

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        if record.lost:
            self._last_loss_at = record.at
        if self.payloads is None and record.topic not in JOB_TOPICS and "body" not in self._filter:
            record = replace(record, body=None, error=record.read_error())  # Calls are remembered for a while.
        self._explain_missing_jobs(record)
        call = self._calls.take(record)
        if call is None or call.request.at not in self.window:
            return
        entry = self._open.pop(call, None) or self._begin(call)
        if call.is_open:
            self._watch(entry)
        else:
            entry.jobs = self._jobs.read(call)
            self._enqueue(entry)
        self._print_ready(record.at)

    def gap(self, gap: Gap) -> None:
        super().gap(gap)
        if not gap.counted:
            self._last_loss_at = gap.until

    def report_unrecorded(self, count: int, at: float) -> None:
        super().report_unrecorded(count, at)
        self._last_loss_at = at

    def until(self, at: float) -> None:
        self._print_ready(at)
        if at >= self._next_timeout_check:
            self._next_timeout_check = at + GRACE_SECONDS
            for entry in [entry for entry in self._open.values() if _has_timed_out(entry.call, at)]:
                self._give_up(entry)

    def end(self) -> None:
        self.summary.unread = 0  # The count is of messages, most of which would not have had a line.
        while self._queue:
            self._print(self._queue.popleft())
        self.report_unreadable_bodies(self._criteria.unreadable)
        self.report_recent_starts(after=self._output.first_at or 0.0)
        self._output.print_summary(self._hidden)

    def _begin(self, call: Call) -> _Entry:
        request_matches = call.is_timed and self._criteria.matches(call.request)
        return _Entry(call, self.processes.label(call.request.source), request_matches)

    def _watch(self, entry: _Entry) -> None:
        """Wait for a call's response, and keep its place in the queue if it is going to have a line."""
        self._open[entry.call] = entry
        if len(self._open) > MAX_QUEUED_CALLS:
            self._open.popitem(last=False)
        if is_stream(entry.call.request.topic):
            return  # It may be open for hours, and gets its line when it ends.
        if entry.request_matches and not self._is_hidden(entry.call):
            self._enqueue(entry)

    def _enqueue(self, entry: _Entry) -> None:
        if not entry.is_queued:
            entry.is_queued = True
            self._queue.append(entry)

    def _print_ready(self, now: float) -> None:
        patience = LIVE_PATIENCE_SECONDS if self.is_live else PAST_PATIENCE_SECONDS
        while self._queue:
            entry = self._queue[0]
            is_awaited = entry.call in self._open and now < entry.call.request.at + patience
            if is_awaited and len(self._queue) <= MAX_QUEUED_CALLS:
                return
            self._queue.popleft()
            entry.is_queued = False
            if entry.call in self._open and now < entry.call.request.at + (self._slower or 0):
                continue  # It may yet be fast enough, and gets back into the queue when it ends.
            self._print(entry)

    def _give_up(self, entry: _Entry) -> None:
        del self._open[entry.call]
        self._enqueue(entry)

    def _print(self, entry: _Entry) -> None:
        """Print a call's lines, as far as they are wanted."""
        call = entry.call
        jobs = [job for job in entry.jobs if self._wants_job(call, job)]
        for job in jobs:
            if not self.full:
                self._output.print_job(call, entry.sender, job)
        # With --routine, or a filter on its real topic, the call that has carried a job is shown too.
        is_replaced = bool(entry.jobs) and self.hides_routine
        if self.full or is_replaced or not self._wants_call(entry):
            return
        state = self._describe_unanswered(call)
        is_hidden = self._is_hidden(call)
        has_fault = self._own_steps.has_fault(call) or (call.is_open and state == "no answer")
        if is_hidden and not has_fault:
            self._hidden += 1
            return
        self._output.print_call(call, entry.sender, state)
        if not entry.is_counted:
            entry.is_counted = True
            self._output.count(call)

    def _describe_unanswered(self, call: Call) -> Unanswered:
        if call.request.at <= self._last_loss_at:
            return "answer unseen"
        return "no answer" if _has_timed_out(call, self._next_timeout_check) else "waiting"

    def _wants_call(self, entry: _Entry) -> bool:
        call = entry.call
        topic = call.request.topic
        if self._hides_long_polls and is_open_ended(topic) and topic not in self._filter:
            return False
        if self._slower is not None and not call.is_open and (call.seconds or 0) < self._slower:
            return False
        if entry.request_matches or call.response is None:
            return entry.request_matches
        return self._criteria.matches(replace(call.response, source=call.request.source, destination=call.recipient))

    def _wants_job(self, call: Call, job: JobStep) -> bool:
        if self._slower is not None and (job.seconds or 0) < self._slower:
            return False
        names = {"destination": [job.queue], "topic": ["job", job.title, f"job {job.id}"]}
        kinds = ("request", "error" if job.error else "reply")
        return any(self._criteria.matches(replace(call.request, kind=kind), names) for kind in kinds)

    def _is_hidden(self, call: Call) -> bool:
        """Whether a call is one of covey's own steps that the user has not asked for."""
        if self._own_steps.is_upkeep(call):
            return self.hides_routine
        source = call.request.source
        return self.hides_routine and self.processes.is_component(source) and not self._criteria.names_sender(source)

    def _explain_missing_jobs(self, record: Record) -> None:
        """Warn once that jobs pass unseen. A failed job has no line then, since the call that reports it succeeds."""
        lacks_body = record.kind == "request" and record.topic in JOB_TOPICS and record.body is None
        is_too_large = record.size > MAX_STORED_BODY_BYTES
        if lacks_body and not is_too_large and not self._has_explained_jobs:
            self._has_explained_jobs = True
            self.warn("warning: jobs are not shown: that needs the admin role, and --payload on a node of 0.7.0")


def _has_timed_out(call: Call, now: float) -> bool:
    return bool(call.request.budget) and call.request.at + call.request.budget + GRACE_SECONDS < now
