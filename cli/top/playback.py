"""Reconstructs `covey top` samples from the first node in a recording.

A recording's header holds the state when the file was created. Flight recorder messages are older than that, so for
them the state is unknown until an event reports it.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import msgspec
from covey.bus.routine import WAITING
from covey.bus.streams import START_SUFFIX, is_stream
from covey.bus.text.timestamps import format_time
from covey.cli.tap.sources.brokers import Histograms
from covey.cli.tap.sources.recordings import read_messages

from .sampling import Reading, Sample, mark_changes, request_rates

if TYPE_CHECKING:
    from covey.bus.capture.capture_file import RecordedMessage
    from covey.bus.capture.record import Record

_CONTROLLER_TOPICS = "controller."
_MAX_HEADER_LAG_SECONDS = 1.0
"""The header state applies if the first message is at most this many seconds older."""


class _ReadRequest(msgspec.Struct):
    cls: str
    key: dict[str, Any]


class _ReadResponse(msgspec.Struct):
    attributes: dict[str, Any]


class _Member(msgspec.Struct):
    number: int
    name: str
    state: str = "offline"


class _View(msgspec.Struct):
    members: list[_Member] = []


class _Node(msgspec.Struct):
    number: int = 0
    name: str = ""
    cluster_name: str = ""


class _State(msgspec.Struct):
    node: _Node = msgspec.field(default_factory=_Node)
    nodes: dict[int, str] = {}


class _SampleCalls(msgspec.Struct):
    """What the histograms do not tell about the calls of one sample, by the topics of their methods."""

    started_streams: Counter[str] = msgspec.field(default_factory=Counter)
    long_polls: set[str] = set()
    not_routine: set[str] = set()


class RecordingSampler:
    """Produces one sample per `seconds` of a recording."""

    def __init__(self, file: str, seconds: float, *, hides_routine: bool = False, long_polls: bool = True) -> None:
        from covey.bus.server.routing.latencies import Latencies

        self._seconds = seconds
        self._hides_routine = hides_routine
        self._long_polls = long_polls
        self._calls = _SampleCalls()
        self._latencies = Latencies()
        self._pending_requests: dict[tuple[str, int], Record] = {}
        self._resources: dict[str, Reading] = {}
        self._last_events: dict[str, Record] = {}  # The last event of each topic.
        self._number: int | None = None
        self._samples = self._generate_samples(read_messages(file))

    async def sample(self) -> Sample | None:
        """Return the next sample, or None at the end; raises InvalidFile."""
        return next(self._samples, None)

    def _generate_samples(self, messages: Iterator[RecordedMessage]) -> Iterator[Sample]:
        from covey.bus.capture.capture_file import STATE_TOPIC

        until, at = 0.0, 0.0
        header_records: list[Record] = []
        histograms, values = self._latencies.state(), dict(self._resources)
        for recorded in messages:
            if self._number is None:
                self._number = recorded.message.node
            if recorded.message.node != self._number:
                continue
            if recorded.is_metadata:
                header_records += recorded.message.records
                continue
            if header_records:
                for record in header_records:
                    if record.at < recorded.message.at + _MAX_HEADER_LAG_SECONDS or record.topic == STATE_TOPIC:
                        self._process(record, from_header=True)
                header_records = []
            at = recorded.message.at
            until = until or at + self._seconds
            while at >= until:
                yield self._make_sample(until, histograms, values)
                histograms, values = self._latencies.state(), dict(self._resources)
                self._calls = _SampleCalls()
                until += self._seconds
            for record in recorded.message.records:
                self._process(record)
        if at:
            yield self._make_sample(at, histograms, values)

    def _process(self, record: Record, from_header: bool = False) -> None:
        if record.kind == "request" and record.id:
            self._pending_requests[record.source, record.id] = record
            if is_stream(record.topic):
                self._calls.started_streams[record.topic.removesuffix(START_SUFFIX)] += 1
                self._classify(record)
        elif record.kind in ("reply", "error"):
            request = self._pending_requests.pop((record.destination, record.id), None)
            if request is not None:
                self._latencies.record_response(record.topic, record.at - request.at, 1, record.kind == "error")
                self._classify(record)  # A broker may have learnt the class only from this response.
                if (
                    record.topic.startswith(_CONTROLLER_TOPICS)
                    and record.topic.endswith(".read")
                    and record.kind == "reply"
                ):
                    self._record_read(_body(request, _ReadRequest), _body(record, _ReadResponse))
        elif record.kind == "event" and (
            not from_header or record.topic not in self._last_events
        ):  # A header lists the newest event first.
            self._last_events[record.topic] = record

    def _classify(self, record: Record) -> None:
        topic = record.topic.removesuffix(START_SUFFIX)
        if record.traffic_class == WAITING:
            self._calls.long_polls.add(topic)
        elif not record.is_routine:
            self._calls.not_routine.add(topic)

    def _record_read(self, request: _ReadRequest | None, response: _ReadResponse | None) -> None:
        if request and response:
            self._resources[f"{request.cls} {request.key}"] = Reading(request.cls, request.key, response.attributes)

    def _last_text(self, topic: str, field: str) -> str | None:
        """Return a string from the last event of a topic."""
        value = (_body(self._last_events.get(topic), dict[str, Any]) or {}).get(field)
        return value if isinstance(value, str) else None

    def _make_sample(self, at: float, histograms: Histograms, values: Mapping[str, Reading]) -> Sample:

        from covey.bus.capture.capture_file import STATE_TOPIC

        state = _body(self._last_events.get(STATE_TOPIC), _State) or _State()
        for key in [key for key, item in self._pending_requests.items() if 0 < item.budget < at - item.at]:
            request = self._pending_requests.pop(key)
            self._latencies.record_unanswered(request.topic, 1)
            self._classify(request)
        rows = self._with_streams(request_rates(self._latencies.state(), histograms, self._seconds))
        sample: Sample = {
            "at": format_time(at),
            "cluster": state.node.cluster_name or None,
            "state": self._last_text("dcm.state", "state"),
            "registry": self._last_text("registry.phase", "phase"),
            "nodes": self._nodes({**state.nodes, state.node.number: state.node.name}),
            "services": [row for row in rows if not self._is_hidden(row)],
            "resources": mark_changes(self._resources, values),
        }
        if self._hides_routine:
            sample["routine"] = [row for row in rows if self._is_hidden(row)]
        return sample

    def _with_streams(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Add the rates of streams. They have no latency, since the confirmation of a start is never captured."""
        by_topic = {row["topic"]: row for row in rows}
        for topic, count in self._calls.started_streams.items():
            empty = {"topic": topic, "rate": 0.0, "p50_ms": None, "p99_ms": None, "errors": 0, "unanswered": 0}
            by_topic.setdefault(topic, empty)["rate"] = round(count / self._seconds, 1)
        return sorted(by_topic.values(), key=lambda row: -row["rate"])

    def _is_hidden(self, row: Mapping[str, Any]) -> bool:
        """Whether a method is left out of this sample, by the rules of `LiveSampler`."""
        is_long_poll = row["topic"] in self._calls.long_polls
        if not self._hides_routine:
            return is_long_poll and not self._long_polls
        if row["errors"] or row["unanswered"]:
            return False
        if is_long_poll:
            return not self._long_polls
        return row["topic"] not in self._calls.not_routine

    def _nodes(self, names: Mapping[int, str]) -> list[dict[str, Any]]:
        """Return the known nodes with their state in the latest view."""
        view = _body(self._last_events.get("liveness.view"), _View)
        members = view.members if view else []
        names = {**names, **{member.number: member.name for member in members}}
        states = {member.number: member.state for member in members}
        other = "unknown" if view is None else "offline"
        return [
            {"number": number, "name": name, "state": states.get(number, other)}
            for number, name in sorted(names.items())
            if number
        ]


def _body[T](record: Record | None, expected: type[T]) -> T | None:
    """Return a message's payload, or None if it is missing, malformed or of another type. Any client can send those."""
    from covey.bus.codec import DECODE_ERRORS, unpack_body
    from covey.errors import Malformed

    if record is None or record.body is None:
        return None
    try:
        return msgspec.msgpack.decode(unpack_body(record.body, record.compressed), type=expected)
    except (Malformed, *DECODE_ERRORS):
        return None
