"""The `--trace` view: one trace across nodes and components, as a tree.

Handlers propagate the trace id (`cause`), so a message's parent is the request its sender was handling at the time. A
message seen by several brokers is shown once. An OpenTelemetry trace can include several causes, each a tree.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ....config.utilities.control_characters import one_line
from ....config.utilities.routine import COMPONENTS
from ....errors import NoService, UsageError
from ...core.output import print_note
from ..model.jobs import JOB_TOPICS
from ..model.processes import ANONYMOUS, Processes, is_from_broker, service_of
from ..model.routine import is_expected, is_routine
from .pairs import PairView
from .view import format_clock, format_message

if TYPE_CHECKING:
    from ....bus.capture.record import Record, RecordedPeriods

LONG_WAIT_SECONDS = 0.5
MAX_LISTED_CANDIDATES = 20


@dataclass
class Span:
    """A request or event in a trace, with the nodes it crossed, its response and its children.

    `handler` is the process that handled a request, if it is known.
    """

    first: Record
    nodes: list[int] = field(default_factory=list)
    response: Record | None = None
    handler: str = ""
    children: list[Span] = field(default_factory=list)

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

    def __init__(self, *args: Any, folds: bool = False, short_id: str = "", **kwargs: Any) -> None:
        """`folds` leaves out covey's own steps. `short_id` is the id that was asked for, if it is a short one."""
        super().__init__(*args, **kwargs)
        self._short_id = short_id
        if short_id:  # A broker cannot select by it, and would send the bodies of all traces.
            self.body_topics = JOB_TOPICS
        self.folds = folds
        self._records: list[Record] = []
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
        self._records.append(record)

    def end(self) -> None:
        if self._short_id:
            self._choose_trace()
        if not self._records:
            print_note("no recent messages have this trace id: it is mistyped or no longer in the flight recorder")
        if not self._records and not self._short_id:
            print_note("hint: for OpenTelemetry, an admin must pass the trace's id of 32 digits, not that of a span")
        is_all_routine = all(record.is_routine for record in self._records)
        for node, (until, periods) in self._histories.items():
            since = until - (periods.routine if is_all_routine else periods.users)
            if self._records and since > self._records[0].at:
                self.warn(f"warning: steps may be missing, since the flight recorder of {node} begins after this trace")
        self.print_tree(build_trace(self._records, self.processes))
        # One line may stand for several messages.
        self.summary.shown = len(self._records) - self.summary.undecodable
        super().end()

    def _choose_trace(self) -> None:
        """Keep the messages of the one trace that has the short id. Raises UsageError if there are several.

        A trace of routine traffic alone gives way to any other, since there are many and few are ever shown.
        """
        exact = [record for record in self._records if record.cause == self._short_id]
        notable = [record for record in self._records if not is_routine(record)]
        firsts: dict[str, Record] = {}
        for record in exact or notable or self._records:
            firsts.setdefault(record.cause, record)
        if len(firsts) > 1:
            latest = list(firsts.values())[-MAX_LISTED_CANDIDATES:]
            rows = [one_line(f"{format_clock(each.at)}  {each.topic}  --trace '{each.cause}'") for each in latest]
            raise UsageError(f"{len(firsts)} traces have the id {self._short_id}", "\n".join(["choose one:", *rows]))
        chosen = [record for record in self._records if record.cause in firsts]
        self.summary.matched -= len(self._records) - len(chosen)
        self._records = chosen

    def print_tree(self, roots: list[Span]) -> None:
        own = {id(span) for root in roots for span in self._own_steps(root, is_root=True)}
        if all(record.topic.partition(".")[0] in (*COMPONENTS, "controller") for record in self._records):
            own = set()  # No program has a part in it, so covey's steps are what there is to see.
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

    def _own_steps(self, span: Span, is_root: bool) -> list[Span]:
        """Return the steps of a subtree that go to covey's components, and have nothing notable in or below them.

        A fault or a long wait is notable, and so is the call with which a program has begun the trace.
        """
        own = [step for child in span.children for step in self._own_steps(child, is_root=False)]
        first, last = span.first, span.response or span.first
        has_failed = (last.kind == "error" and not is_expected(last)) or first.undelivered.startswith("refused")
        is_origin = is_root and self.processes.name(first.source) not in COMPONENTS
        is_notable = has_failed or is_origin or last.at - first.at >= LONG_WAIT_SECONDS
        is_own = first.topic.partition(".")[0] in COMPONENTS and not is_notable
        return [span, *own] if is_own and len(own) == len(list(walk_spans(span.children))) else own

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


def build_trace(records: Iterable[Record], processes: Processes) -> list[Span]:
    """Build the trace tree from ordered records and return its roots. `processes` learns from the trace."""
    spans = _merge_sightings(records)
    for span in spans:
        if span.response is not None and span.first.kind == "request" and not is_from_broker(span.response):
            processes.add_call(span.first, span.response)
            span.handler = processes.process_of(span.response.source)
    by_cause: defaultdict[str, list[Span]] = defaultdict(list)
    for span in spans:
        by_cause[span.first.cause].append(span)
    roots = [root for related in by_cause.values() for root in _link_spans(related, processes)]
    return sorted(roots, key=lambda root: root.first.at)


def _merge_sightings(records: Iterable[Record]) -> list[Span]:
    """Return one span for each request or event, however many brokers saw it and its response."""
    from ....bus.messages import FIRST_RECEIPT_ID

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
        if span is None:
            spans.append(by_key.setdefault(key, Span(record, [record.node])))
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


def walk_spans(spans: Iterable[Span], depth: int = 0) -> Iterator[tuple[int, Span]]:
    """Yield each span of the trees with its depth, parents first."""
    for span in spans:
        yield depth, span
        yield from walk_spans(span.children, depth + 1)
