"""View dissemination: a relay tree for new views, and catch-up for lagging members. Pure: no I/O.

The leader sends a view to the first `FAN_OUT` members by node number, and each forwards it to `FAN_OUT` more, so two
hops reach 16,512 members. A member that the tree misses is caught up by the next peer that it probes.
"""

from bisect import bisect_left
from collections.abc import Sequence

from .messages import ViewDelta, ViewId, ViewsAnnounced
from .settings import Settings
from .views import ViewChain

FAN_OUT = 128
"""Children per node in the relay tree."""

MAX_MEMBERS_PER_ANNOUNCEMENT = 4000
"""Maximum members per announcement, about 200 kB. A single view is never split."""


def relay_children(numbers: Sequence[int], leader: int, number: int) -> Sequence[int]:
    """Return the children of node `number` in the relay tree. `numbers` are the members, sorted.

    The tree is laid out like a heap: the leader has position 0, and the other members follow in order. The leader may
    be anywhere in `numbers` or absent, so the indexes after it are shifted instead of copying the list.
    """
    leader_index = bisect_left(numbers, leader)
    leader_is_member = leader_index < len(numbers) and numbers[leader_index] == leader
    position = 0
    if number != leader:
        index = bisect_left(numbers, number)
        if index == len(numbers) or numbers[index] != number:
            return ()
        position = index if leader_is_member and index > leader_index else index + 1
    start, end = position * FAN_OUT, (position + 1) * FAN_OUT
    if not leader_is_member or end <= leader_index:
        return numbers[start:end]
    split = max(start, leader_index)
    return [*numbers[start:split], *numbers[split + 1 : end + 1]]


class CatchUp:
    """Builds catch-up messages and suppresses those that may still be in flight."""

    def __init__(self, chain: ViewChain, settings: Settings) -> None:
        self.chain = chain
        self.settings = settings
        # Per node, the view that it held when it was last sent a catch-up, and the time of that.
        self._last_sent: dict[int, tuple[ViewId, float]] = {}

    def build_announcement(self, number: int, peer_view: ViewId, now: float) -> ViewsAnnounced | None:
        """Return the announcement for a node that holds view `peer_view`, or None if none is due."""
        if peer_view >= self.chain.id:
            return None
        previous_peer_view, sent_at = self._last_sent.get(number, (None, 0.0))
        # The last announcement may still be in flight. A node that has advanced since then gets the next one at once.
        if previous_peer_view == peer_view and now < sent_at + self.settings.retry_interval / 2:
            return None
        self._last_sent[number] = (peer_view, now)
        deltas, whole = self.chain.deltas_since(peer_view)
        return ViewsAnnounced(_limit_to_one_message(deltas), whole)

    def retain_nodes(self, numbers: Sequence[int]) -> None:
        """Forget all nodes except these."""
        self._last_sent = {number: sent for number, sent in self._last_sent.items() if number in numbers}


def _limit_to_one_message(deltas: Sequence[ViewDelta]) -> tuple[ViewDelta, ...]:
    """Return the longest prefix of the deltas that fits into one announcement, and at least one delta."""
    size = 0
    for count, delta in enumerate(deltas):
        size += len(delta.changed) + len(delta.removed) + 1  # The 1 makes a delta without changed members count too.
        if count and size > MAX_MEMBERS_PER_ANNOUNCEMENT:
            return tuple(deltas[:count])
    return tuple(deltas)
