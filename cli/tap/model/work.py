"""Selects the work of a trace: its messages, its jobs, what their attempts have sent, and so on. Pure: no I/O.

Attempts run under their job's own trace id. Only the bodies of the calls to the queue tell which trace has added which
job, and a broker does not read bodies. So it sends all that concerns any job, and the choice is made here.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from covey.bus.capture.record import Record
from covey.bus.capture.trace_selector import w3c_trace_id
from covey.bus.routine import JOB_TRACE_PREFIX, POLL_PREFIX
from covey.bus.text.trace_ids import is_short_trace_id, short_trace_id
from covey.components.interfaces.queue import SERVICE
from covey.config.expressions.expression import quote

from .calls import Call, Calls
from .jobs import JOB_TOPICS, Jobs, JobStep
from .routine import is_routine

BACKLOG_BYTES = 64 * 1024 * 1024
"""Messages are kept until at least this much has followed, in case they turn out to belong to the work."""

RECORD_BYTES = 600
"""The memory of a message without its payload."""


def needs_all_traces(trace: str) -> bool:
    """Whether a broker cannot select by an id: it is a short one, or a job's, which leads back to unknown traces."""
    return is_short_trace_id(trace) or trace.startswith(JOB_TRACE_PREFIX)


def trace_arguments(trace: str, filter: str = "") -> dict[str, Any]:
    """Return the tap arguments for `Work`. `filter` narrows the messages, except those that link the traces."""
    if w3c_trace_id(trace):
        return {"trace": trace, "filter": filter}
    messages = f'cause == {quote(trace)} || cause =~ "{JOB_TRACE_PREFIX}*"'
    if needs_all_traces(trace):
        messages = 'cause != ""'
    if filter:
        messages = f"({messages}) && ({filter})"
    links = f'topic in [{", ".join(map(quote, JOB_TOPICS))}] && !(cause =~ "{POLL_PREFIX}*")'
    return {"filter": f"{messages} || {links}"}


@dataclass
class Selected:
    """The work of a trace."""

    records: list[Record]
    steps: list[tuple[Call, JobStep]]
    """Each step of its jobs, with the call that has carried it. The call's messages are among the `records`."""
    candidates: dict[str, Record]
    """The first message of each trace that the id may mean. Only a short id can mean several."""
    has_unreadable_steps: bool


class Work:
    """Collects messages in order. `trace` is a full or a short id, or empty if the source has made the choice."""

    def __init__(self, trace: str) -> None:
        self.taken = 0
        self._trace = trace
        self._older: list[Record] = []
        self._recent: list[Record] = []
        self._recent_bytes = 0

    def take(self, record: Record) -> None:
        """Add a message. A recording can have any size, so old ones that are unrelated are forgotten."""
        self.taken += 1
        self._recent.append(record)
        self._recent_bytes += RECORD_BYTES + record.payload_bytes
        if self._recent_bytes > BACKLOG_BYTES:
            related = set(map(id, self.select().records))
            self._older = [each for each in self._older if id(each) in related] + self._recent
            self._recent = []
            self._recent_bytes = 0

    def select(self) -> Selected:
        """Return the trace, all that has followed from it, and for a job's trace also what has led to it."""
        records = self._older + self._recent
        steps = _read_steps(records)
        candidates = self._find_candidates(records, steps)
        jobs_of: defaultdict[str, list[str]] = defaultdict(list)
        origins_of: defaultdict[str, list[str]] = defaultdict(list)
        for call, step in steps:
            jobs_of[call.request.cause].append(step.trace)
            if step.is_addition:
                origins_of[step.trace].append(call.request.cause)
        traces = _reach(candidates, jobs_of) | _reach(candidates, origins_of)
        steps = [(call, step) for call, step in steps if step.trace in traces]
        carriers = {id(record) for call, _ in steps for record in call.messages}
        chosen = [record for record in records if record.cause in traces or id(record) in carriers]
        # A body that is missing may have had a step. Any worker's exchange counts, once the trace has a job.
        has_unreadable_steps = any(
            record.cause in traces or (steps and record.at > chosen[0].at) or not chosen
            for record in records
            if record.body is None and record.topic in JOB_TOPICS and not record.source.startswith(f"{SERVICE}@")
        )
        return Selected(chosen, steps, candidates, has_unreadable_steps)

    def _find_candidates(self, records: list[Record], steps: list[tuple[Call, JobStep]]) -> dict[str, Record]:
        """A trace of routine traffic alone gives way to any other, since there are many and few are ever shown."""
        of_jobs = [(step.trace, call.request) for call, step in steps]  # A job's attempts need not have sent anything.
        sightings = [*of_jobs, *((record.cause, record) for record in records)]
        found = [(trace, record) for trace, record in sightings if self._trace in (trace, "")]
        if not found and is_short_trace_id(self._trace):
            found = [(trace, record) for trace, record in sightings if short_trace_id(trace) == self._trace]
            found = [(trace, record) for trace, record in found if not is_routine(record)] or found
        return dict(reversed(found))


def _read_steps(records: list[Record]) -> list[tuple[Call, JobStep]]:
    calls, jobs = Calls(), Jobs()
    changed = filter(None, (calls.take(record) for record in records if record.topic in JOB_TOPICS))
    return [(call, step) for call in changed for step in jobs.read(call)]


def _reach(starts: Iterable[str], links: Mapping[str, list[str]]) -> set[str]:
    """Return `starts`, and all that is linked from them in any number of steps."""
    reached: set[str] = set()
    pending = list(starts)
    while pending:
        if (trace := pending.pop()) not in reached:
            reached.add(trace)
            pending += links.get(trace, ())
    return reached
