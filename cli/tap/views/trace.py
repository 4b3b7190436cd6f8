"""The `--trace` view: one trace across nodes and components, as a tree.

Handlers propagate the trace id (`cause`), so a message's parent is the request its sender was handling at the time. A
message seen by several brokers is shown once. An OpenTelemetry trace can include several causes, each a tree.
A job's attempts are under the step that has added it, and what an attempt has sent is under its start.
"""

import shlex
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from covey.bus.capture.record import Record, RecordedPeriods
from covey.bus.capture.trace_selector import w3c_trace_id
from covey.bus.messages import FIRST_RECEIPT_ID
from covey.bus.text.control_characters import one_line
from covey.bus.text.trace_ids import is_short_trace_id
from covey.cli.core.output import print_note
from covey.cli.tap.model.entries import BODY_TOPICS
from covey.cli.tap.model.jobs import JobStep, find_time
from covey.cli.tap.model.processes import ANONYMOUS, Processes, is_from_broker, service_of
from covey.cli.tap.model.routine import is_expected
from covey.cli.tap.model.work import Selected, Work, needs_all_traces
from covey.components.client.built_in import COMPONENTS
from covey.errors import NoService, UsageError

from .pairs import PairView
from .view import format_clock, format_message

LONG_WAIT_SECONDS = 0.5
MAX_LISTED_CANDIDATES = 20


@dataclass
class Span:
    """A request or event in a trace, with the nodes it crossed, its response and its children.

    `handler` is the process that handled a request, if it is known. `job` is the step of a job that the request has
    carried; a request with several has a span for each.
    """

    first: Record
    nodes: list[int] = field(default_factory=list)
    response: Record | None = None
    handler: str = ""
    job: JobStep | None = None
    children: list[Span] = field(default_factory=list)

    @property
    def at(self) -> float:
        return find_time(self.first, self.response, self.job)

    @property
    def target(self) -> str:
        """The service that a request went to, with the number of its node if that is known."""
        service, _, node = self.first.destination.partition("@")
        origin = _node_of(self.first.source)
        if not node.isdecimal():  # It is empty, a name, an address or `any`.
            reached = [str(number) for number in self.nodes if str(number) != origin]
            node = reached[-1] if reached else origin if node in ("", "any") else node
        return f"{service}@{node}"

    @property
    def found_no_provider(self) -> bool:
        """Whether a broker is known to have rejected the request because the service was absent."""
        error = self.response.read_error() if self.response and is_from_broker(self.response) else None
        return error is not None and error["code"] == NoService.code

    @property
    def address(self) -> str:
        """The recipient to show without a handler. A request for `any` node keeps that unless another node took it."""
        stayed = _node_of(self.target) == _node_of(self.first.source)
        if _node_of(self.first.destination) == "any" and (stayed or self.found_no_provider):
            return self.first.destination
        return self.target


class TraceView(PairView):
    """Collects a trace and prints it at the end."""

    prefers_bodies = True  # They have the errors, and the headers come with them.

    def __init__(self, *args: Any, trace: str = "", folds: bool = False, **kwargs: Any) -> None:
        """`trace` is the id that was asked for, with `trace_arguments`. `folds` leaves out covey's own steps."""
        super().__init__(*args, **kwargs)
        self._short_id = trace if is_short_trace_id(trace) else ""
        if needs_all_traces(trace):
            self.body_topics = BODY_TOPICS
        self.folds = folds
        self._work = Work("" if w3c_trace_id(trace) else trace)
        self._lanes: dict[str, str] = {}  # By process.
        self._histories: dict[str, tuple[float, RecordedPeriods]] = {}  # By node, with the time at which they end.

    def report_short_history(self, node: str, periods: RecordedPeriods) -> None:
        """Remember how far back a node's flight recorder reaches. `end` warns only if the trace began before that."""
        self._histories[node] = (time.time(), periods)

    def note_recent_start(self, node: str, periods: RecordedPeriods) -> None:
        """Remember that a node's broker has started recently, so that `end` can warn if the trace is older."""
        super().note_recent_start(node, periods)
        self.report_short_history(node, periods)

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        self._work.take(record)

    def end(self) -> None:
        work = self._work.select()
        refuse_ambiguous_id(self._short_id, work, "--trace")
        self.print_tree(build_trace(work, self.processes))
        self._report_missing_messages(work.records)
        self._report_missing_steps(work)
        self.summary.matched -= self._work.taken - len(work.records)
        # One line may stand for several messages.
        self.summary.shown = len(work.records) - self.summary.undecodable
        super().end()

    def _report_missing_messages(self, records: list[Record]) -> None:
        if not records:
            self.report_no_match()
            return
        is_all_routine = all(record.is_routine for record in records)
        for node, (until, periods) in self._histories.items():
            if until - (periods.routine if is_all_routine else periods.users) > records[0].at:
                self.warn(f"warning: steps may be missing, since the flight recorder of {node} begins after this trace")

    def report_no_match(self) -> None:
        print_note("no recent messages have this trace id: it is mistyped or no longer in the flight recorder")
        if not self._short_id:
            print_note("hint: for OpenTelemetry, an admin must pass the trace's id of 32 digits, not that of a span")

    def _report_missing_steps(self, work: Selected) -> None:
        """Name the jobs whose beginning or end was not captured."""
        if work.has_unreadable_steps:
            self.warn("warning: steps of jobs may be missing: they need the admin role, and bodies of at most 64 KiB")
        latest = {step.trace: step for _, step in work.steps}
        added = {step.trace for _, step in work.steps if step.is_addition}
        if job := next((step for step in latest.values() if step.trace not in added), None):
            self.report_missing_addition(job)
        ends = (("done", False), ("failed", False), ("cancelled", False))
        if unended := [step for step in latest.values() if (step.outcome, step.is_retried) not in ends]:
            job = unended[0]
            others = f" and {len(unended) - 1} more" if len(unended) > 1 else ""
            command = _format_show_command(job)
            self.warn(one_line(f"no end of {job.title}{others} was captured; for its state, see `{command}`"))

    def report_missing_addition(self, job: JobStep) -> None:
        """Say where to find the origin of a job whose addition is not in the trace."""
        problem = f"the call that added {job.title} is too old, or was not captured"
        self.warn(one_line(f"warning: {problem}; for its origin, see `{_format_show_command(job)}`"))

    def print_tree(self, roots: list[Span]) -> None:
        own = self._find_own_steps(roots)
        for depth, span in walk_spans(roots):
            line, text = self._step(span)
            if id(span) in own:
                line["internal"] = True
                if self.folds:
                    continue
            indent = "  " * depth
            names = [self.node_names.names.get(node, "") for node in span.nodes]
            line |= {"depth": depth, "nodes": span.nodes, "node_names": names}
            self.print(line, indent + text.replace("\n", f"\n{indent}"))
        if own and self.folds:
            self.stream.print_status(f"{len(own)} of covey's own steps are folded; --routine shows them")

    def _find_own_steps(self, roots: list[Span]) -> set[int]:
        """Return the `id` of each step that goes to covey's components, and has nothing notable in or below it.

        A fault or a long wait is notable, and so is the call with which a program has begun the trace.
        """
        own: set[int] = set()
        spans = list(walk_spans(roots))
        if all(span.first.topic.partition(".")[0] in (*COMPONENTS, "controller") for _, span in spans):
            return own  # No program has a part in it, so covey's steps are what there is to see.
        for depth, span in reversed(spans):
            first, last = span.first, span.response or span.first
            has_failed = (last.kind == "error" and not is_expected(last)) or first.undelivered.startswith("refused")
            is_origin = depth == 0 and self.processes.name(first.source) not in COMPONENTS
            is_notable = has_failed or is_origin or last.at - first.at >= LONG_WAIT_SECONDS
            if first.topic.partition(".")[0] in COMPONENTS and not is_notable and own >= set(map(id, span.children)):
                own.add(id(span))
        return own

    def _step(self, span: Span) -> tuple[dict[str, Any], str]:
        """Return a span as data and as text. The text leaves out the cause, which is the same in a whole tree."""
        first = span.first
        fields = {"from": self._lane(first.source), "cause": ""}
        if first.kind == "request":
            fields["to"] = self._lane(span.handler) if span.handler else span.address
            line, text = self.pair(first, span.response, fields=fields)
        else:
            line, body = self.account_for(first)
            line |= fields | {"to": first.destination and self._lane(first.destination)}
            text = format_message(line, first.at, self.node_names) + body
        if job := span.job:
            line["job"] = {"queue": job.queue, "id": job.id, "outcome": job.outcome}
            reason = ""
            if job.error:
                line["job"]["error"] = job.error
                reason = f"  [{job.error['code']}: {job.error['message']}]"
            text += "\n    " + one_line(f"{job.title} of {job.queue}: {job.outcome}{reason}")
        return line | {"cause": first.cause}, text

    def _lane(self, client: str) -> str:
        """Return the label of a client's process, such as `shop@2`. A second one of that name is `shop/2@2`."""
        process = self.processes.process_of(client)
        if process not in self._lanes:
            name, node, number = self.processes.name(client), _node_of(client), 1
            label = process if name == ANONYMOUS else f"{name}@{node}"
            while label in self._lanes.values():
                number += 1
                label = f"{name}/{number}@{node}"
            self._lanes[process] = label
        return self._lanes[process]


def refuse_ambiguous_id(trace_id: str, work: Selected, option: str) -> None:
    """Raise UsageError if a short id means several traces. The hint has each full id, after `option`."""
    if is_short_trace_id(trace_id) and len(work.candidates) > 1:
        latest = sorted(work.candidates.items(), key=lambda item: item[1].at)[-MAX_LISTED_CANDIDATES:]
        rows = [one_line(f"{format_clock(first.at)}  {first.topic}  {option} '{trace}'") for trace, first in latest]
        raise UsageError(f"{len(work.candidates)} traces have the id {trace_id}", "\n".join(["choose one:", *rows]))


def _format_show_command(job: JobStep) -> str:
    return shlex.join(["covey", "queue", "show", job.queue, job.id])


def build_trace(work: Selected, processes: Processes) -> list[Span]:
    """Build the trace tree and return its roots. `processes` learns from the trace."""
    carriers = {id(record) for call, _ in work.steps for record in call.messages}
    spans = _merge_sightings(record for record in work.records if id(record) not in carriers)
    spans += [Span(call.request, [call.request.node], call.response, job=step) for call, step in work.steps]
    roots: list[Span] = []
    by_cause: defaultdict[str, list[Span]] = defaultdict(list)
    for span in sorted(spans, key=lambda span: span.at):
        if span.response is not None and span.first.kind == "request" and not is_from_broker(span.response):
            processes.add_call(span.first, span.response)
            span.handler = processes.process_of(span.response.source)
        (roots if span.job and not span.job.is_addition else by_cause[span.first.cause]).append(span)
    roots += [root for related in by_cause.values() for root in _link_spans(related, processes)]
    return _link_jobs(roots)


def _link_jobs(roots: list[Span]) -> list[Span]:
    """Put a worker's steps under their job's addition, and what a job has sent under its latest start on that node.

    Return the remaining roots. A job's id can be used again, so each span goes under an earlier one.
    """
    remaining: list[Span] = []
    additions: dict[str, Span] = {}  # By the job's trace id.
    starts: dict[tuple[str, int], Span] = {}  # By that and the node.
    for depth, span in sorted(walk_spans(roots), key=lambda item: item[1].at):
        job, cause = span.job, span.first.cause
        if job and not job.is_addition:
            parent = additions.get(job.trace)
        else:
            parent = starts.get((cause, span.first.node)) or additions.get(cause)
        if depth == 0:
            (parent.children if parent else remaining).append(span)
        if job and job.outcome == "started":
            starts[job.trace, span.first.node] = span
        elif job and (job.outcome == "added" or (job.is_addition and job.trace not in additions)):
            additions[job.trace] = span
    return remaining


def _merge_sightings(records: Iterable[Record]) -> list[Span]:
    """Return one span for each request or event, however many brokers saw it and its response."""
    spans: list[Span] = []
    by_key: dict[tuple[Any, ...], Span] = {}
    occurrences: Counter[tuple[Any, ...]] = Counter()
    one_way: defaultdict[tuple[str, str], deque[Span]] = defaultdict(deque)  # Without a receipt, by caller and topic.
    for record in records:
        is_response = record.kind in ("reply", "error")
        caller = record.destination if is_response else record.source
        key: tuple[Any, ...] = (caller, record.id)
        if not record.id:  # An event has no id, so equal events are matched across nodes by their order.
            key = (record.kind, caller, record.destination, record.topic)
            occurrences[record.node, key] += 1
            key = (*key, occurrences[record.node, key])
        elif record.id >= FIRST_RECEIPT_ID and key not in by_key and one_way[caller, record.topic]:
            # A broker gives a one-way request an id on its way to a worker, which responds when it has finished.
            by_key[key] = one_way[caller, record.topic].popleft()
        span = by_key.get(key)
        if span and span.response and not is_response and record.id == span.first.id and record.node == span.first.node:
            span = None  # A restarted worker can use the same name and id in the job's next attempt.
        if span is None:
            by_key[key] = Span(record, [record.node])
            spans.append(by_key[key])
            if record.kind == "request" and not record.id:
                one_way[caller, record.topic].append(spans[-1])
        elif is_response:
            if record.node == span.first.node or not span.first.id:
                span.response = record
        elif record.node not in span.nodes:
            span.nodes.append(record.node)
    return spans


def _link_spans(spans: list[Span], processes: Processes) -> list[Span]:
    """Put each span under the request that its sender was handling.

    Only a handler passes a trace id on. So an unknown sender, other than the trace's origin, is the provider of the
    unanswered requests on its node if they all went to one service.
    """
    roots: list[Span] = []
    requests: defaultdict[str, list[Span]] = defaultdict(list)  # By handler, or by target if that is unknown.
    unanswered: defaultdict[str, set[str]] = defaultdict(set)  # The services of such targets, by node.
    for span in spans:
        sender = span.first.source
        process, node = processes.process_of(sender), _node_of(sender)
        is_origin = process == processes.process_of(spans[0].first.source)
        if len(unanswered[node]) == 1 and not is_origin and processes.name(sender) == ANONYMOUS:
            processes.add_provider(sender, *unanswered[node])
        unanswered[node] -= processes.provides(sender)
        addresses = [process, *(f"{service}@{node}" for service in sorted(processes.provides(sender)))]
        if parent := _latest_open([requests[address] for address in addresses], span.first.at):
            parent.handler = parent.handler or process
        (parent.children if parent else roots).append(span)
        if span.first.kind == "request" and not span.found_no_provider:
            requests[span.handler or span.target].append(span)
            if not span.handler:
                unanswered[_node_of(span.target)].add(service_of(span.first))
    return roots


def _latest_open(queues: list[list[Span]], at: float) -> Span | None:
    """Return the latest request that had no response at this time. Later ones are removed, since time only advances."""
    for queue in queues:
        while queue and queue[-1].response is not None and queue[-1].response.at < at:
            queue.pop()
    return max((queue[-1] for queue in queues if queue), key=lambda span: span.first.at, default=None)


def _node_of(address: str) -> str:
    return address.partition("@")[2]


def walk_spans(roots: list[Span]) -> Iterator[tuple[int, Span]]:
    """Yield each span of the trees with its depth, parents first. A chain of jobs can be too long for recursion."""
    pending = [(0, root) for root in reversed(roots)]
    while pending:
        depth, span = pending.pop()
        yield depth, span
        pending += [(depth + 1, child) for child in reversed(span.children)]
