"""Holds the newest event of each topic for a client's `latest` subscriptions, until a reader asks.

A reader that is busy asks for nothing, so nothing piles up in its socket, even if it blocks its event loop. An event
that another subscription of the client needs is not held, and neither is one beyond the limits. Those are sent as
usual, and the client skips them by itself.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    MAX_LATEST_BYTES,
    MAX_LATEST_TOPICS,
    MAX_SUBSCRIPTIONS,
    Envelope,
    Kind,
    Pull,
    matching_patterns,
    topic_matches,
)
from covey.bus.peers.endpoints import LocalClient, Output

from .tallies import Pattern


class _Held(NamedTuple):
    envelope: Envelope
    body: Any
    size: int


class HeldEvents:
    """The events that are held for one client. Node 0 is this node."""

    def __init__(self, client: LocalClient) -> None:
        self.patterns: set[Pattern] = set()
        """The client's subscriptions that need only the newest events."""
        self._client = client
        # By topic, longest waiting first, so that a busy topic cannot starve another. Then by node, oldest first.
        self._events: dict[str, dict[int, _Held]] = {}
        self._last_pull_number = 0
        self._held_since: dict[str, int] = {}  # For each topic, the number of the last pull before it began to wait.
        self._bytes = 0
        self._waiting: dict[int, Pull] = {}  # By reader.

    def hold(self, node: int, envelope: Envelope, body: Any, size: int) -> bool:
        """Replace a topic's held event. Return False if the new one must be sent as usual instead."""
        topic = envelope.topic
        by_node = self._events.setdefault(topic, {})
        if previous := by_node.pop(node, None):
            self._bytes -= previous.size
        has_room = len(self._events) <= MAX_LATEST_TOPICS and self._bytes + size <= MAX_LATEST_BYTES
        if has_room and self._is_only_latest(node, topic):
            by_node[node] = _Held(envelope, body, size)
            self._bytes += size
            self._held_since.setdefault(topic, self._last_pull_number)
            return True
        self._forget_if_empty(topic)
        return False

    def assign_turn(self, pull: Pull) -> Pull:
        """Return a pull whose `turn` is the topic that has waited longest, here or in the reader."""
        topic = self._longest_waiting(pull) if pull.turn else None
        if topic is not None and self._held_since[topic] < pull.since:
            return msgspec.structs.replace(pull, turn=topic)
        return pull

    def pull(self, pull: Pull) -> list[Output]:
        """Return the event that a reader asks for. If there is none, the reader may wait for `serve_waiting`."""
        self._last_pull_number = pull.number
        self._waiting.pop(pull.reader, None)
        outputs = self._release_next(pull)
        if pull.waits and not outputs:
            self._waiting[pull.reader] = pull
            if len(self._waiting) > MAX_SUBSCRIPTIONS:  # A subscription that has ended can leave its pull behind.
                del self._waiting[next(iter(self._waiting))]
        return outputs

    def serve_waiting(self, topic: str | None = None) -> list[Output]:
        """Return events for the waiting readers: of a topic that has just got one, or else of any."""
        outputs: list[Output] = []
        for pull in list(self._waiting.values()):
            released = self._release_next(pull) if topic is None else self._release(pull, topic)
            if released:
                del self._waiting[pull.reader]
                outputs += released
        return outputs

    def drop_unsubscribed(self, is_subscribed: Callable[[int, str], bool]) -> None:
        """Drop the events that the client no longer wants, or may no longer read."""
        for topic, by_node in list(self._events.items()):
            for node in [node for node in by_node if not is_subscribed(node, topic)]:
                self._remove(node, topic)

    def _release_next(self, pull: Pull) -> list[Output]:
        """Return the event of the topic whose turn it is, if the client's window has room."""
        topic = pull.turn or self._longest_waiting(pull)
        return [] if topic is None else self._release(pull, topic)

    def _longest_waiting(self, pull: Pull) -> str | None:
        topics = self._events if pull.topic.endswith("*") else [pull.topic]
        return next((topic for topic in topics if self._matching_nodes(pull, topic)), None)

    def _matching_nodes(self, pull: Pull, topic: str) -> list[int]:
        if not topic_matches(pull.topic, topic):
            return []
        return [node for node in self._events.get(topic, ()) if pull.node in (None, node)]

    def _release(self, pull: Pull, topic: str) -> list[Output]:
        """Return a topic's events of all matching nodes. Another subscription may cover only one of those nodes."""
        assert self._client.window is not None
        outputs = []
        for node in self._matching_nodes(pull, topic):
            envelope, body, _ = self._events[topic][node]
            if not self._is_only_latest(node, topic):
                # A subscription that has begun since then has this event as a retained one, and must see a repeat.
                envelope = msgspec.structs.replace(envelope, welcome=True)
            frame = codec.encode_envelope(envelope)
            if not self._client.window.try_add(Kind.EVENT, len(frame) + len(body)):
                break
            self._remove(node, topic)
            outputs.append(Output(self._client.connection, Kind.EVENT, frame, body, update=not envelope.welcome))
        return outputs

    def _remove(self, node: int, topic: str) -> None:
        self._bytes -= self._events[topic].pop(node).size
        self._forget_if_empty(topic)

    def _forget_if_empty(self, topic: str) -> None:
        if not self._events[topic]:
            del self._events[topic]
            self._held_since.pop(topic, None)

    def _is_only_latest(self, node: int, topic: str) -> bool:
        matching = {(node, pattern) for pattern in matching_patterns(topic)}
        return matching & self._client.subscriptions <= self.patterns
