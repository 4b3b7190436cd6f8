"""Passes a broker's messages to the flight recorder and the taps, after they have been forwarded."""

import time
from typing import Any

from covey.bus import codec
from covey.bus.capture.flight_recorder import TAP_TOPIC_PREFIX, Recorder, max_stored_bytes
from covey.bus.capture.record import CapturedMessage
from covey.bus.capture.redaction import Redaction
from covey.bus.capture.tap import Taps
from covey.bus.capture.traffic_classes import TrafficClasses
from covey.bus.messages import (
    Envelope,
    Kind,
)
from covey.bus.routine import trace_prefixes
from covey.bus.segments.relay import SharedBody
from covey.bus.streams import PROVIDER_PREFIX

from .routing.directory import Directory

CONTROL = Kind.CONTROL  # Looking up an enum member costs as much as a function call.

_UNCAPTURED_PREFIXES = (TAP_TOPIC_PREFIX, PROVIDER_PREFIX)

Noted = tuple[str, Envelope, bytes, str, Any, float, str]
"""A message's direction, envelope, encoded envelope, source, body and time, and why it was not delivered."""


class Capture:
    """Before it routes a message, the broker only appends it to `noted`, which keeps it ahead of its consequences."""

    def __init__(
        self, directory: Directory, redaction: Redaction, traffic_classes: TrafficClasses, built_in: tuple[str, ...]
    ) -> None:
        self.taps = Taps(redaction)
        self.recorder = Recorder(traffic_classes, built_in)
        self.noted: list[Noted] = []
        self._directory = directory
        self._traffic_classes = traffic_classes.by_topic
        self._own_traces = trace_prefixes(built_in)

    def store_noted(self) -> None:
        """Pass on the noted messages, except those of the taps themselves, and the calls that read streams."""
        noted, self.noted = self.noted, []
        for direction, envelope, envelope_frame, source, body, now, undelivered in noted:
            if envelope.kind is CONTROL:
                continue
            # A mixed batch can have other items too, unless it goes to a stream's provider, and then it has tokens.
            if envelope.topic.startswith(_UNCAPTURED_PREFIXES) and (
                not envelope.abouts or envelope.destination.startswith(PROVIDER_PREFIX)
            ):
                continue
            if type(body) is SharedBody and (self.taps or len(body) <= max_stored_bytes(envelope)):
                body = body.read()
            self.recorder.record(now, direction, envelope, envelope_frame, source, body, undelivered)
            if self.taps:
                node = self._directory.node.number
                arrived_at = time.time() - (time.monotonic() - now)
                message = CapturedMessage(arrived_at, node, direction, envelope, source, body, 0, undelivered)
                message.traffic_classes = self._traffic_classes
                message.own_traces = self._own_traces
                self.taps.offer(message)

    def store(self, direction: str, envelope: Envelope, body: bytes) -> None:
        """Pass on a message that no socket of the broker has received, such as one of its own errors."""
        frame = codec.encode_envelope(envelope)
        self.noted.append((direction, envelope, frame, envelope.source, body, time.monotonic(), ""))
        self.store_noted()
