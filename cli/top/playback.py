"""Reconstructs `covey top` samples from the first node in a recording.

A recording's header holds the state when the file was created. Flight recorder messages are older than that, so for
them the state is unknown until an event reports it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ..tap.recordings import messages
from .sampling import Sample, resources, services

if TYPE_CHECKING:
    from ...bus.capture.capture_file import RecordedMessage
    from ...bus.capture.record import Record

_READ = "controller."
_BEGUN = 1.0
"""The header state applies if the first message is at most this many seconds older."""


class RecordingSampler:
    """Produces one sample per `seconds` of a recording."""

    def __init__(self, file: str, seconds: float) -> None:
        from ...bus.server.latencies import Latencies

        self._seconds = seconds
        self._latencies = Latencies()
        self._asked: dict[tuple[str, int], Record] = {}
        self._resources: dict[str, dict[str, Any]] = {}
        self._said: dict[str, Mapping[str, Any]] = {}  # the last event of each topic that tells how the node is
        self._number: int | None = None
        self._looks = self._all(messages(file))

    async def look(self) -> Sample | None:
        """Return the next sample, or None at the end; raises InvalidFile."""
        return next(self._looks, None)

    def _all(self, seen: Iterator[RecordedMessage]) -> Iterator[Sample]:
        from ...bus.capture.capture_file import STATE_TOPIC

        until, at = 0.0, 0.0
        opening: list[Record] = []
        counted, values = self._latencies.state(), dict(self._resources)
        for one in seen:
            if self._number is None:
                self._number = one.message.node
            if one.message.node != self._number:
                continue
            if one.is_metadata:
                opening += one.message.records
                continue
            if opening:
                for record in opening:
                    if record.at < one.message.at + _BEGUN or record.topic == STATE_TOPIC:
                        self._take(record, told=True)
                opening = []
            at = one.message.at
            until = until or at + self._seconds
            while at >= until:
                yield self._look(until, counted, values)
                counted, values = self._latencies.state(), dict(self._resources)
                until += self._seconds
            for record in one.message.records:
                self._take(record)
        if at:
            yield self._look(at, counted, values)

    def _take(self, record: Record, told: bool = False) -> None:
        if record.kind == "request" and record.id:
            self._asked[record.source, record.id] = record
        elif record.kind in ("reply", "error"):
            asked = self._asked.pop((record.destination, record.id), None)
            if asked is not None:
                self._latencies.record_response(record.topic, record.at - asked.at, 1, record.kind == "error")
                if record.topic.startswith(_READ) and record.topic.endswith(".read") and record.kind == "reply":
                    self._read(_body(asked), _body(record))
        elif record.kind == "event" and (not told or record.topic not in self._said):  # told: the newest first
            self._said[record.topic] = _body(record)

    def _read(self, asked: Mapping[str, Any], answer: Mapping[str, Any]) -> None:
        if "cls" in asked and "attributes" in answer:
            one = {"class": asked["cls"], "key": asked["key"], "attributes": answer["attributes"]}
            one["id"] = f"{one['class']} {one['key']}"
            self._resources[one["id"]] = one

    def _look(self, at: float, counted: Mapping[str, Any], values: Mapping[str, Mapping[str, Any]]) -> Sample:
        from datetime import UTC, datetime

        from ...bus.capture.capture_file import STATE_TOPIC

        state = self._said.get(STATE_TOPIC, {})
        node = state.get("node", {})
        for key in [key for key, one in self._asked.items() if one.at + one.budget < at]:
            self._latencies.record_unanswered(self._asked.pop(key).topic, 1)
        before = {name: one["attributes"] for name, one in values.items()}
        return {
            "at": datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "cluster": node.get("cluster_name") or None,
            "state": self._said.get("dcm.state", {}).get("state"),
            "registry": self._said.get("registry.phase", {}).get("phase"),
            "nodes": self._nodes({**state.get("nodes", {}), node.get("number", 0): node.get("name", "")}),
            "services": services(self._latencies.state(), counted, self._seconds),
            "resources": resources(self._resources.values(), before),
        }

    def _nodes(self, names: Mapping[int, str]) -> list[dict[str, Any]]:
        """Return the known nodes with their state in the latest view."""
        view = self._said.get("liveness.view")
        members = {one["number"]: one for one in (view or {}).get("members", ())}
        names = {**names, **{number: one["name"] for number, one in members.items()}}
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
        found = decode_body(record.body, record.compressed) if record.body is not None else None
    except Malformed:
        found = None
    return found if isinstance(found, dict) else {}
