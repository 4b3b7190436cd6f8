"""Orders the retained events of several nodes, so that a new subscriber ends with the newest one of each topic.

Each node sends its retained events oldest first, and then a tally. A subscription to all nodes waits for those
tallies, and sorts what has arrived. The event of a publisher that is gone is left out if its topic has a newer one,
also if it arrives later, from a node that was down.

An event has the time of its own node's clock. That node reads its clock for the confirmation, which it makes between
the subscription's start and the confirmation's arrival. A reading outside that interval proves an *offset*, by which
the node's times are corrected. So a wrong clock misplaces an event by at most the time that the confirmation took.
"""

import asyncio
import time

from covey.bus.messages import DISCONNECTED, Envelope

MAX_TOPICS = 20_000
"""Topics for which the time of the newest event is remembered."""


class RetainedOrder:
    """The times of one subscription's events, in Unix microseconds on this node's clock."""

    def __init__(self) -> None:
        self.is_complete = asyncio.Event()
        """Set once all expected nodes have sent their retained events."""
        self._started_at = time.monotonic()
        self._expected: set[int] = set()
        self._offsets: dict[str, int] = {}  # By the node's number, as it ends a source.
        self._newest: dict[str, int] = {}  # By topic, least recently active first.

    def expect(self, node: int) -> None:
        """Wait for a node's retained events."""
        self._expected.add(node)

    def stop_expecting(self, node: int) -> None:
        """Note that a node has sent its retained events, or never will."""
        self._expected.discard(node)
        if not self._expected:
            self.is_complete.set()

    def compare_clock(self, node: int, reading: int) -> None:
        """Take a node's offset from the reading of its clock in a confirmation that has just arrived."""
        arrived_at = int(time.time() * 1e6)
        started_at = arrived_at - int((time.monotonic() - self._started_at) * 1e6)
        closest_possible = min(max(reading, started_at), arrived_at)
        self._offsets[str(node)] = reading - closest_possible

    def published_at(self, envelope: Envelope) -> int:
        """Return the corrected time of an event."""
        return envelope.at - self._offsets.get(envelope.source.rpartition("@")[2], 0)

    def record(self, envelope: Envelope) -> None:
        """Note an event that has arrived."""
        self._newest[envelope.topic] = max(self._newest.pop(envelope.topic, 0), self.published_at(envelope))
        if len(self._newest) > MAX_TOPICS:
            del self._newest[next(iter(self._newest))]

    def has_newer(self, envelope: Envelope) -> bool:
        """Whether a newer event of the same topic has arrived."""
        return self.published_at(envelope) < self._newest.get(envelope.topic, 0)

    def is_outdated(self, envelope: Envelope) -> bool:
        """Whether a retained event is of a publisher that is gone, and its topic has a newer one."""
        return envelope.key == DISCONNECTED and self.has_newer(envelope)  # A node of 0.10.0 does not mark them.
