"""Reconstructs `covey top` samples from the first node in a recording.

A recording's header holds the state when the file was created. Flight recorder messages are older than that, so for
them the state is unknown until an event reports it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ..tap.recordings import read_messages
from .sampling import Sample, mark_changes, request_rates

if TYPE_CHECKING:
    from ...bus.capture.capture_file import RecordedMessage
    from ...bus.capture.record import Record

_CONTROLLER_TOPICS = "controller."
_MAX_HEADER_LAG_SECONDS = 1.0
"""The header state applies if the first message is at most this many seconds older."""


class RecordingSampler:
    """Produces one sample per `seconds` of a recording."""

    def __init__(self, file: str, seconds: float) -> None:
        from ...bus.server.latencies import Latencies

        self._seconds = seconds
        self._latencies = Latencies()
        self._pending_requests: dict[tuple[str, int], Record] = {}
        self._resources: dict[str, dict[str, Any]] = {}
        self._last_events: dict[str, Mapping[str, Any]] = {}  # The last event of each topic.
        self._number: int | None = None
        self._samples = self._generate_samples(read_messages(file))

    async def sample(self) -> Sample | None:
        """Return the next sample, or None at the end; raises InvalidFile."""
        return next(self._samples, None)

    def _generate_samples(self, messages: Iterator[RecordedMessage]) -> Iterator[Sample]:
        from ...bus.capture.capture_file import STATE_TOPIC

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
                until += self._seconds
            for record in recorded.message.records:
                self._process(record)
        if at:
            yield self._make_sample(at, histograms, values)

    def _process(self, record: Record, from_header: bool = False) -> None:
        if record.kind == "request" and record.id:
            self._pending_requests[record.source, record.id] = record
        elif record.kind in ("reply", "error"):
            request = self._pending_requests.pop((record.destination, record.id), None)
            if request is not None:
                self._latencies.record_response(record.topic, record.at - request.at, 1, record.kind == "error")
                if (
                    record.topic.startswith(_CONTROLLER_TOPICS)
                    and record.topic.endswith(".read")
                    and record.kind == "reply"
                ):
                    self._record_read(_body(request), _body(record))
        elif record.kind == "event" and (
            not from_header or record.topic not in self._last_events
        ):  # A header lists the newest event first.
            self._last_events[record.topic] = _body(record)

    def _record_read(self, request: Mapping[str, Any], response: Mapping[str, Any]) -> None:
        if "cls" in request and "attributes" in response:
            resource = {"class": request["cls"], "key": request["key"], "attributes": response["attributes"]}
            resource["id"] = f"{resource['class']} {resource['key']}"
            self._resources[resource["id"]] = resource

    def _make_sample(self, at: float, histograms: Mapping[str, Any], values: Mapping[str, Mapping[str, Any]]) -> Sample:
        from datetime import UTC, datetime

        from ...bus.capture.capture_file import STATE_TOPIC

        state = self._last_events.get(STATE_TOPIC, {})
        node = state.get("node", {})
        for key in [key for key, item in self._pending_requests.items() if item.at + item.budget < at]:
            self._latencies.record_unanswered(self._pending_requests.pop(key).topic, 1)
        before = {name: item["attributes"] for name, item in values.items()}
        return {
            "at": datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "cluster": node.get("cluster_name") or None,
            "state": self._last_events.get("dcm.state", {}).get("state"),
            "registry": self._last_events.get("registry.phase", {}).get("phase"),
            "nodes": self._nodes({**state.get("nodes", {}), node.get("number", 0): node.get("name", "")}),
            "services": request_rates(self._latencies.state(), histograms, self._seconds),
            "resources": mark_changes(self._resources.values(), before),
        }

    def _nodes(self, names: Mapping[int, str]) -> list[dict[str, Any]]:
        """Return the known nodes with their state in the latest view."""
        view = self._last_events.get("liveness.view")
        members = {member["number"]: member for member in (view or {}).get("members", ())}
        names = {**names, **{number: member["name"] for number, member in members.items()}}
        other = "unknown" if view is None else "offline"
        return [
            {"number": number, "name": name, "state": members.get(number, {}).get("state", other)}
            for number, name in sorted(names.items())
            if number
        ]


def _body(record: Record) -> Mapping[str, Any]:
    """Return a message's payload, or an empty map if it is missing or malformed."""
    from ...bus.codec import decode_body
    from ...errors import Malformed

    try:
        body = decode_body(record.body, record.compressed) if record.body is not None else None
    except Malformed:
        body = None
    return body if isinstance(body, dict) else {}
