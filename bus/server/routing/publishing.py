"""Admits and numbers the events that are published on this node, and passes them to the `Fanout`."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.headers import check_received_headers
from covey.bus.messages import (
    MAX_NAME_LENGTH,
    Envelope,
    Kind,
    Role,
)
from covey.bus.peers.endpoints import (
    LocalClient,
    Output,
)
from covey.bus.server.events.fanout import Fanout
from covey.bus.server.grants import Grants
from covey.errors import CoveyError, Denied, TooLarge, UsageError

from .directory import Directory
from .failures import Failures

NO_SUBSCRIBER = "no subscriber"

MAX_OWN_TOPICS = 10_000
"""Topics whose events the broker numbers, mostly replayed ones. The least recently used one begins a new run."""

EVENT = Kind.EVENT  # Looking up an enum member costs as much as a function call.


class Publishing:
    """Publishes the events of clients, and those of the broker itself."""

    def __init__(
        self,
        counters: Counter[str],
        directory: Directory,
        fanout: Fanout,
        failures: Failures,
        grants: Grants,
    ) -> None:
        self._counters = counters
        self._directory = directory
        self._fanout = fanout
        self._failures = failures
        self._grants = grants
        # The run and last sequence number, by name and topic.
        self._sequences: dict[tuple[str, str], tuple[int, int]] = {}
        self.on_own_event: Callable[[Envelope, bytes], None] = lambda envelope, body: None
        """Called with each event that the broker itself publishes."""

    def publish(self, client: LocalClient, envelope: Envelope, body: Any) -> list[Output]:
        """Publish a client's event if its role allows it."""
        topic = envelope.topic
        try:
            self._check_publish(client, topic)
            if envelope.headers:
                check_received_headers(envelope.headers)
            self._counters["events"] += envelope.count
            client.published = True
            at = self._fanout.tallies.stamp()
            if 0 < envelope.at < at:  # The client repeats an event that it published earlier.
                at = envelope.at
            return self._fanout.publish(
                0,
                Envelope(
                    EVENT,
                    (),
                    client.source,
                    "",
                    topic,
                    envelope.count,
                    "",
                    client.role,
                    client.uid,
                    0.0,
                    envelope.sequence,
                    envelope.compressed,
                    envelope.welcome,
                    envelope.causes,
                    run=envelope.run,
                    earlier=self._fanout.retained.count_earlier_runs((0, client.source, topic), envelope.run),
                    at=at,
                    headers=envelope.headers,
                ),
                body,
            )
        except (Denied, UsageError, TooLarge) as error:
            self._counters["publish_refused"] += envelope.count
            topic = f"event {topic[:MAX_NAME_LENGTH]}"
            return self._failures.make_error(client, (), client.source, topic, envelope.causes[:1], error)

    def explain_undelivered(self, client: LocalClient, topic: str) -> str:
        """Return why a client's event will reach no subscriber, or "" if it has one."""
        try:
            self._check_publish(client, topic)
        except CoveyError as error:
            return f"refused: {error.message}"
        return "" if self._fanout.subscribers(0, topic) else NO_SUBSCRIBER

    def _check_publish(self, client: LocalClient, topic: str) -> None:
        if not 0 < len(topic) <= MAX_NAME_LENGTH:
            raise UsageError(f"an event topic must have 1 to {MAX_NAME_LENGTH} characters")
        if client.role is not Role.COMPONENT and self._directory.is_reserved_topic(topic):
            raise Denied(f"publishing '{topic}' needs the role component, you have {client.role.name.lower()}")
        if client.role < Role.OPERATOR:
            self._grants.check_topic(client, topic)

    def publish_own(self, topic: str, body: dict[str, Any]) -> list[Output]:
        """Publish an event from the broker itself."""
        envelope, data = self.next_event_envelope("bus", topic), msgspec.msgpack.encode(body)
        self.on_own_event(envelope, data)
        return self._fanout.publish(0, envelope, data)

    def next_event_envelope(self, name: str, topic: str, cause: str = "") -> Envelope:
        """Return the envelope of the next event that the broker publishes under `name`."""
        # Events are numbered per name and topic. `run` is the time at which that numbering began, in microseconds.
        # Reinserting the entry moves it to the end, so that the least recently used entry is evicted.
        run, last = self._sequences.pop((name, topic), (int(time.time() * 1e6), 0))
        self._sequences[name, topic] = run, last + 1
        if len(self._sequences) > MAX_OWN_TOPICS:
            del self._sequences[next(iter(self._sequences))]
        self._counters["events"] += 1
        source = f"{name}@{self._directory.node.number}"
        causes = (cause,) if cause else ()
        at = self._fanout.tallies.stamp()
        return Envelope(EVENT, source=source, topic=topic, sequence=last + 1, causes=causes, run=run, at=at)
