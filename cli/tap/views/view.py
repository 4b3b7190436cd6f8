"""The wide view: one line per message, followed by a summary. The other views extend it."""

import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

from covey.bus.text.control_characters import one_line
from covey.bus.text.display_units import format_duration
from covey.bus.text.node_names import NodeFormatter
from covey.bus.text.timestamps import format_time
from covey.cli.core.output import Stream, print_note, to_json, truncate
from covey.cli.tap.model.open_requests import OpenRequests, latency_ms
from covey.cli.tap.model.payload import Payloads
from covey.cli.tap.model.processes import Processes
from covey.cli.tap.model.routine import is_expected, is_routine
from covey.cli.tap.model.window import Window
from covey.errors import CoveyError

from .summary import Summary

if TYPE_CHECKING:
    from covey.bus.capture.record import CapturedMessage, Record, RecordedPeriods, TapCounters
    from covey.bus.server.interface import BrokerMethods, BrokerStatus


KIND_ABBREVIATIONS = {"request": "req", "reply": "rep", "error": "err", "event": "evt", "control": "ctl"}
CLASS_FETCH_INTERVAL_SECONDS = 5.0
"""Minimum interval between requests for missing class descriptions."""

STATUS_INTERVAL_SECONDS = 5.0
"""Interval between requests for the brokers' clients."""

LOSS_INTERVAL_SECONDS = 1.0
"""Minimum interval between reports of lost messages."""

MAX_GAPS = 1000
"""Gaps listed with the summary; the latest are kept."""

_FIELDS = ("node", "direction", "kind", "source", "destination", "topic", "id", "cause", "size")


class CallAll(Protocol):
    """Calls a method on every tapped broker that can be reached, and returns the results by node."""

    async def __call__[T](self, method: Callable[[BrokerMethods], Awaitable[T]], /) -> dict[int, T]: ...


@dataclass(frozen=True)
class Gap:
    """A time during which a node could not be reached. `reason` is an error code.

    `counted` means that the broker kept the tap, so that the summary includes the messages of this time.
    """

    node: int
    since: float
    until: float
    reason: str
    counted: bool

    def data(self, node_names: NodeFormatter) -> dict[str, Any]:
        times = {"since": format_time(self.since, "microseconds"), "until": format_time(self.until, "microseconds")}
        return {**vars(self), **times, **node_names.field(self.node)}

    def text(self, node_names: NodeFormatter) -> str:
        times = f"{format_clock(self.since)} to {format_clock(self.until)}"
        effect = "its messages follow late, and any losses are counted"
        if not self.counted:
            effect = "messages in that time are missing and not counted"
        return one_line(f"-- gap on node {node_names.node(self.node)} from {times} ({self.reason}): {effect} --")


class View:
    """Prints one line per message, optionally with its payload, up to `max_lines` lines."""

    prefers_bodies = False
    """Whether to fetch bodies that were not asked for, if the user's role allows it."""

    body_topics: tuple[str, ...] = ()
    """The only topics whose bodies it prefers, or none for all topics."""

    filters_calls = False
    """Whether it applies the filter itself, to requests together with their responses."""

    prints_losses = False
    """Whether its data has an object of its own for each gap and each loss of messages."""

    max_merge_seconds = 0.0
    """How long live messages wait for a silent node's, to be merged with them by time. 0 means until it fails."""

    summary_verb = "showed"

    def __init__(self, stream: Stream, payload: bool = False, max_lines: int | None = None) -> None:
        self.stream = stream
        self.summary = Summary()
        self.skews: dict[int, float] = {}
        """The clock offset in milliseconds by which each node's timestamps were corrected."""
        self.lines = 0
        self._start_times: dict[str, float] = {}  # By node, when its flight recorder began.
        self.hides_routine = False
        self.slower = 0.0
        """A view of calls leaves out those that took fewer seconds, and those for which `hides_call` is true."""
        self.hides_call: Callable[[Record], bool] = lambda record: False
        self.window = Window()
        self.is_live = False
        self.home_node = 0
        """The node that the brief view leaves out of addresses."""
        self.processes = Processes()
        self.nodes_to_ask: set[int] = set()
        """The nodes that have a client whose name is wanted."""
        self.output_failed = False
        """Whether output has failed, e.g. on a full disk."""
        self.node_names = NodeFormatter()
        self.payloads = Payloads(self.node_names) if payload else None
        self._open_requests = OpenRequests(self.processes)
        self._max_lines = max_lines
        self._gaps: deque[Gap] = deque(maxlen=MAX_GAPS)
        self._unmarked: dict[int, Gap] = {}  # By node, the gap to mark on its next message.
        self._next_class_fetch = self._next_status_fetch = self._next_loss_report = 0.0
        self._unreported_losses = 0
        self._unidentified_sender = ""

    @property
    def found_nothing(self) -> bool:
        """Whether nothing has matched. It is known once the view has ended."""
        return not self.summary.matched

    @property
    def full(self) -> bool:
        """Whether the line limit has been reached."""
        return self._max_lines is not None and self.lines >= self._max_lines

    async def fetch_context(self, call_all: CallAll) -> None:
        """Fetch what is needed to show messages. It is called before the first message and periodically."""
        if time.monotonic() >= self._next_status_fetch:
            self._next_status_fetch = time.monotonic() + STATUS_INTERVAL_SECONDS
            for node, status in (await call_all(fetch_status)).items():
                if status:
                    self.processes.add_status(node, status)
        if self.payloads is None or time.monotonic() < self._next_class_fetch or not self.payloads.needs_classes:
            return
        self._next_class_fetch = time.monotonic() + CLASS_FETCH_INTERVAL_SECONDS
        for classes in (await call_all(lambda broker: broker.tap_classes())).values():
            self.payloads.add_classes(classes)

    def request_status(self, client: str) -> None:
        """Have the brokers asked for their clients before the next fetch, including the broker of this client."""
        self._next_status_fetch = 0.0
        node = client.partition("@")[2]
        if node.isdecimal():
            self.nodes_to_ask.add(int(node))

    def load_metadata(self, message: CapturedMessage) -> None:
        """Load the nodes' names and the class descriptions from a recording's segment header."""
        from covey.bus.capture.capture_file import STATE_TOPIC
        from covey.bus.codec import decode_body

        if message.envelope.topic != STATE_TOPIC:
            return
        state = decode_body(message.body)
        self.home_node = self.home_node or message.node
        self.node_names.update({**state["nodes"], message.node: state["node"].get("name", "")})
        if self.payloads is not None:
            self.payloads.add_classes(state["classes"])

    def take(self, record: Record) -> None:
        """Process the next message."""
        self.report_missed(record.lost)
        request = self._open_requests.take(record)
        if self.hide(record):
            return
        line, body = self.account_for(record)
        if request:
            line["latency_ms"] = latency_ms(request, record)
        self.print(line, format_message(line, record.at, self.node_names) + body)

    def hide(self, *records: Record) -> bool:
        """Count messages as hidden if they are all routine and such traffic is unwanted; return whether they were."""
        if self.hides_routine and all(map(is_routine, records)):
            self.summary.routine += len(records)
            return True
        return False

    def gap(self, gap: Gap) -> None:
        """Report an outage. It is also added to the node's next message and to the summary."""
        self._gaps.append(gap)
        self._unmarked[gap.node] = gap
        self._report_loss({"gap": gap.data(self.node_names)}, gap.text(self.node_names))

    def report_unreadable_bodies(self, count: int) -> None:
        """Report the messages that a body filter could not be applied to."""
        if count:
            self.warn(f"warning: {count} messages did not match because their body was not captured or is malformed")

    def note_sender(self, record: Record) -> None:
        """Remember a sender that a filter on a program's name cannot judge."""
        if self.processes.is_unidentified(record.source) and record.at in self.window and not record.is_routine:
            self._unidentified_sender = record.source

    def report_unidentified_senders(self) -> None:
        if sender := self._unidentified_sender:
            example = one_line(self.node_names.address(sender))
            self.warn(f"warning: the filter may miss messages: the tap cannot name some senders, such as {example}")

    def report_short_history(self, node: str, periods: RecordedPeriods) -> None:
        """Report that a flight recorder has evicted some of the messages that were asked for."""
        self.warn(
            f"the flight recorder of {node} holds the last {format_duration(periods.users)} of users' messages and "
            f"errors, {format_duration(periods.routine)} of routine traffic "
            f"and {format_duration(periods.routine_faults)} of its faults"
        )

    def note_recent_start(self, node: str, periods: RecordedPeriods) -> None:
        """Remember the start of a broker that has run for less time than the user wants to look back."""
        self._start_times[node] = time.time() - periods.users

    def report_recent_starts(self, after: float = -math.inf) -> None:
        """Warn once of each broker that started within the requested period, and later than the time `after`."""
        for node, started_at in self._start_times.items():
            if started_at > after:
                age = format_duration(time.time() - started_at)
                self.warn(f"the flight recorder of {node} started {age} ago, and has nothing older")
        self._start_times.clear()

    def note_losses(self, incomplete_until: dict[int, float]) -> None:
        """Note, by node, the time up to which messages may be missing."""

    def until(self, at: float) -> None:
        """Note that all messages up to `at` have been processed."""

    def close(self, node: int, counters: TapCounters, lost: int, left_over: int) -> None:
        """Handle the end of a node's tap; `lost` and `left_over` count the matches after its last record."""
        self._next_loss_report = 0.0
        self.report_missed(lost)

    def end(self) -> None:
        """Print any pending output and the summary."""
        self.print_summary()

    def print_summary(self) -> None:
        self.stream.line(self.summary_line(), self.summary.text(self.summary_verb))

    def summary_line(self) -> dict[str, Any]:
        """Return the summary and the gaps as data."""
        gaps = {"gaps": [gap.data(self.node_names) for gap in self._gaps]} if self._gaps else {}
        return self.summary.line() | gaps

    def warn(self, text: str) -> None:
        """Report something that affects the capture, such as a node that cannot be tapped."""
        print_note(text)

    def report_unrecorded(self, count: int, at: float) -> None:
        """Report that a recording lacks messages before the time `at`."""
        self._report_loss({"lost": count}, f"-- {count} messages were not recorded before {format_clock(at)} --")

    def report_missed(self, count: int) -> None:
        """Report lost messages on standard error. In a flood, the counts of a second are added up."""
        self._unreported_losses += count
        if self._unreported_losses and time.monotonic() >= self._next_loss_report:
            self._next_loss_report = time.monotonic() + LOSS_INTERVAL_SECONDS
            reason = "this reader was too slow (see --buffer), or a link failed"
            lost, self._unreported_losses = self._unreported_losses, 0
            self._report_loss({"lost": lost}, f"-- {lost} matching messages not shown: {reason} --")

    def _report_loss(self, data: dict[str, Any], text: str) -> None:
        self.warn(text)
        if self.prints_losses and self.stream.output_format != "table":
            self.stream.line(data, [])

    def account_for(self, record: Record) -> tuple[dict[str, Any], str]:
        """Count a message; return it as data, with its body as text if payloads are shown."""
        at = format_time(record.at, "microseconds")
        line = {"at": at, **{name: getattr(record, name) for name in _FIELDS}}
        line |= self.node_names.field(record.node)
        line |= {"from": self.processes.label(record.source), "to": self.processes.label(record.destination)}
        if record.undelivered:
            line["undelivered"] = record.undelivered
        if error := record.read_error():
            line |= {"error": error, "expected": is_expected(record)}
        if record.lost:
            line["lost"] = record.lost
        if record.node in self._unmarked and record.at > self._unmarked[record.node].since:
            line["gap"] = self._unmarked.pop(record.node).data(self.node_names)
        if record.node in self.skews:
            line["skew_ms"] = self.skews[record.node]
        if self.payloads is not None and record.headers:
            line["headers"] = record.headers
        if self.payloads is None or record.body is None:
            self.summary.shown += 1
            return line, "\n    (payload too large to capture)" if self.payloads and record.size else ""
        contents = self.payloads.read(record)
        line |= {"body": contents.data, **contents.binary}
        if contents.classes:
            line["classes"] = contents.classes
        if contents.problem:
            line["undecodable"] = contents.problem
            self.summary.undecodable += 1
        else:
            self.summary.shown += 1
        return line, f"\n    {contents.text}"

    def print(self, line: dict[str, Any], text: str) -> None:
        """Print a record and its headers. Only the line breaks of the layout may be left unescaped in `text`."""
        self.lines += 1
        rows = text.split("\n")
        if "headers" in line:
            indent = "  " * line.get("depth", 0)
            rows.insert(1, f"{indent}    {format_headers(line['headers'])}")
        self.stream.line(line, rows)


async def fetch_status(broker: BrokerMethods) -> BrokerStatus | None:
    """Return a broker's status. Without it, processes are named only from their responses."""
    with suppress(CoveyError):
        return await broker.tap_status()
    return None


def payload_fields(request: dict[str, Any], response: dict[str, Any]) -> dict[str, Any]:
    """Return the fields for the payloads of a call, given its request and its response as data."""
    fields: dict[str, Any] = {name: request[name] for name in ("headers", "body", "undecodable") if name in request}
    if "body" in response:
        fields["answer_body"] = response["body"]
    if "undecodable" in response:
        fields["undecodable"] = response["undecodable"]
    binary = {path.replace("/body", "/answer_body", 1): form for path, form in response.get("binary", {}).items()}
    for name, of_response in (("binary", binary), ("classes", response.get("classes", {}))):
        if merged := {**request.get(name, {}), **of_response}:
            fields[name] = merged
    return fields


def format_headers(headers: dict[str, str]) -> str:
    """Format a message's headers on one line."""
    return one_line(f"headers {to_json(headers)}")


def format_clock(at: float) -> str:
    """Format a timestamp as local time of day."""
    return datetime.fromtimestamp(at).astimezone().strftime("%H:%M:%S.%f")[:-3]


def format_sighting(line: dict[str, Any], at: float, node_names: NodeFormatter) -> str:
    """Format when, on which node and in which direction a message was seen."""
    return f"{format_clock(at)} {node_names.node(line['node'])} {line['direction']:<3}"


def format_route(line: dict[str, Any], node_names: NodeFormatter) -> str:
    """Format a message's sender and recipient."""
    sender, recipient = node_names.address(line["from"]), node_names.address(line["to"])
    return f"{sender} > {recipient}" if recipient else sender


def format_message(line: dict[str, Any], at: float, node_names: NodeFormatter) -> str:
    """Format a message's time, kind, endpoints, topic and size."""
    route = format_route(line, node_names)
    mark = "???" if "undecodable" in line else KIND_ABBREVIATIONS.get(line["kind"], line["kind"])
    if line.get("expected"):
        mark = KIND_ABBREVIATIONS["reply"]
    text = f"{format_sighting(line, at, node_names)} {mark}  {route}  {line['topic']}  {line['size']} B"
    if line["kind"] in ("request", "reply", "error"):
        text += f"  id {line['id']}"
    if "latency_ms" in line:
        text += f"  {line['latency_ms']:.2f} ms"
    return one_line(text + format_ending(line))


def format_ending(line: dict[str, Any]) -> str:
    """Format a message's trace id, and what went wrong."""
    reason = line.get("undelivered", "")
    if error := line.get("error"):
        reason = f"{error['code']}: {error['message']}" if error["message"] else error["code"]
    cause = f"  cause {line['cause']}" if line["cause"] else ""
    return f"{cause}  [{truncate(reason, 300)}]" if reason else cause
