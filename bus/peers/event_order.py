"""Which of the events that wait for a congested link may leave. Pure: no I/O.

A *sequence* is a set of messages that must arrive in the order in which they were sent. Each publisher's events are
one. So are the events that match a subscription of the peer, with its confirmations and tallies, which count the events
before them. A message can be in several sequences, and is *released* once it is the first of each.

Each subscription therefore receives exactly what it would if nothing overtook.
"""

from collections import OrderedDict
from collections.abc import Container
from typing import NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import TALLY, Kind, Subscribe, Tally, matching_patterns

from .waiting import Waiting


class _Sequence(NamedTuple):
    """Names a sequence by its pattern or its publisher."""

    name: str
    is_publisher: bool = False


class EventOrder:
    """The sequences of one session. `subscriptions` has the peer's current patterns, each with the node number 0."""

    def __init__(self) -> None:
        self.subscriptions: Container[tuple[int, str]] = ()
        self._members: dict[_Sequence, OrderedDict[Waiting, None]] = {}
        # For each message that is not released, the sequences in which it waits for an earlier one.
        self._blocked: dict[Waiting, set[_Sequence]] = {}

    def add(self, message: Waiting) -> bool:
        """Append a message to its sequences, and return whether it is released."""
        for sequence in _sequences_of(message):
            members = self._members.setdefault(sequence, OrderedDict())
            if members and self._must_keep_order(sequence, message):
                self._blocked.setdefault(message, set()).add(sequence)
            members[message] = None
        return message not in self._blocked

    def remove(self, message: Waiting) -> list[Waiting]:
        """Remove a message that has left, and return those that this releases."""
        released = []
        for sequence in _sequences_of(message):
            members = self._members[sequence]
            del members[message]
            if not members:
                del self._members[sequence]
                continue
            first = next(iter(members))
            if first in self._blocked:
                self._blocked[first].discard(sequence)
                if not self._blocked[first]:
                    del self._blocked[first]
                    released.append(first)
        return released

    def _must_keep_order(self, sequence: _Sequence, message: Waiting) -> bool:
        """Whether a message must wait for the earlier ones of a sequence, because the peer would notice a swap."""
        if message.envelope.kind is not Kind.EVENT or sequence.is_publisher:
            return True
        pattern = sequence.name
        if pattern == message.envelope.topic:
            return True  # The peer retains the last event of a topic, even if its subscription has ended meanwhile.
        # The order of a wildcard pattern matters only while the peer subscribes to that pattern.
        return (0, pattern) in self.subscriptions  # The 0 stands for this node, whose events the peer wants.


def _sequences_of(message: Waiting) -> list[_Sequence]:
    """Return the sequences to which a message belongs.

    An event belongs to its publisher's sequence and to the sequence of every pattern that matches its topic, since the
    peer may yet subscribe to any such pattern. The other messages here are a subscription's refusal (an error), tallies
    and a subscription's confirmation. Each belongs to the sequences of the patterns in its body.
    """
    envelope = message.envelope
    body = message.frames[1]
    if envelope.kind is Kind.EVENT:
        return [_Sequence(envelope.source, is_publisher=True), *map(_Sequence, matching_patterns(envelope.topic))]
    if envelope.kind is Kind.ERROR:
        return [_Sequence(codec.decode_error_body(body).details.get("topic", "*"))]
    if envelope.topic == TALLY:
        return [_Sequence(tally.topic) for tally in msgspec.msgpack.decode(body, type=list[Tally])]
    return [_Sequence(msgspec.msgpack.decode(body, type=Subscribe).topic)]
