"""How many of one node's events have failed to reach a subscription.

There are two lower bounds. Sequence numbers reveal a gap as soon as its source publishes on the same topic again. The
broker's *tally*, its count of the events published for a subscription, covers every topic, but arrives only after the
loss, and starts anew with each broker.

The tally is counted from the first confirmation. For a subscription that began earlier, the publishing node adds a
*lookback*: the tally as it was then. A broker subscribes to another node once for all its clients, so a lookback may
have been made for another subscription. The client then asks again.
"""

import math
from collections import deque

import msgspec
from covey.bus.messages import Envelope, Lookback, Subscribed, Tally

MAX_EARLY_MESSAGES = 1000
"""Messages remembered from before the first confirmation. They arrive if the client has a similar subscription."""

ROUNDING_MICROSECONDS = 1000
"""How much later than its subscription a lookback may begin, because its time is converted between clocks."""


class NodeLosses:
    """The losses between the publishers of one node and the queue of one subscription."""

    def __init__(self, began_at: float) -> None:
        self.began_at = int(began_at * 1e6)
        """When the subscription began, in Unix microseconds. A confirmation corrects that to the node's clock."""
        self.is_exact = True
        """False once events may have been lost without being counted."""
        self.epoch = 0
        """Identifies the current tally, and changes when the broker starts a new one. It is 0 until the first."""
        self._start: Tally | None = None
        # These three count from `_start`.
        self._received = self._lost_by_sequence = self._lost_by_tally = 0
        self._lost_elsewhere = 0  # Losses that the current tally does not cover.
        self._lost_early = 0  # Those among them that a lookback will cover.
        self._is_one_assumed = False  # Whether `_lost_elsewhere` includes an event that stands for an unknown number.
        # The time and number of the events that no tally covers yet. It is None once no lookback is expected.
        self._early: deque[tuple[int, int]] | None = deque(maxlen=MAX_EARLY_MESSAGES)

    @property
    def total(self) -> int:
        """The number of lost events. A gap of unknown size counts as at least one."""
        return self._lost_elsewhere + max(self._lost_by_sequence, self._lost_by_tally)

    def confirm(self, confirmation: Subscribed, age: float) -> bool:
        """Handle a confirmation, and return whether to ask for another, because its lookback does not fit.

        `age` is the seconds since the subscription began, or 0 if it begins only now.
        """
        tally, lookback = confirmation.tally, confirmation.lookback
        earliest_start = tally.at - math.ceil(age * 1e6)  # This holds however much the two nodes' clocks differ.
        is_first = self._start is None
        if is_first:
            latest_start = lookback.at if lookback else tally.at
            self.began_at = max(min(self.began_at, latest_start), earliest_start)
            self._restart(tally, has_gap=False)
        elif tally.epoch != self.epoch:
            self._restart(tally, has_gap=True)
            self._early = None
        if not age:
            self._early = None
        elif lookback:
            if is_first and not earliest_start <= lookback.at <= self.began_at + ROUNDING_MICROSECONDS:
                return True
            self._look_back(lookback, tally.has_gap, is_too_early=lookback.at < earliest_start)
        return False

    def _look_back(self, lookback: Lookback, has_gap: bool, is_too_early: bool) -> None:
        """Count from a lookback, unless an earlier one was used."""
        early, self._early = self._early, None
        if early is None or self._start is None or lookback.at >= self._start.at:
            return
        if lookback.published is None:
            if has_gap:
                self._assume_one_lost()
            return
        if is_too_early and lookback.published < self._start.published:
            self.is_exact = False
        self._lost_elsewhere -= self._lost_early
        self._received += sum(count for at, count in early if at > lookback.at)
        self._start = msgspec.structs.replace(self._start, published=lookback.published, at=lookback.at)

    def compare(self, tally: Tally) -> None:
        """Count the events of a tally that have not arrived."""
        if self._start and tally.epoch == self.epoch:
            self._lost_by_tally = max(self._lost_by_tally, tally.published - self._start.published - self._received)

    def gap_before_first(self, envelope: Envelope) -> int:
        """Return the number of events that were lost before the first message of a source and topic."""
        if self._start is None or envelope.run <= self.began_at:
            return envelope.lost
        # The whole run was due to this subscription. A broker forgets its own count when it evicts the retained event.
        first_sequence = envelope.sequence + envelope.count - 1 if envelope.welcome else envelope.sequence
        return max(envelope.lost, first_sequence - 1)

    def record_arrival(self, envelope: Envelope, gap: int, previous_epoch: int | None) -> None:
        """Count a message that is no repeat, and the gap before it.

        `previous_epoch` is the epoch in which the last message of its source and topic arrived, if there was one.
        """
        is_tallied = self._start is not None and (not envelope.welcome or envelope.at > self._start.at)
        count = 1 if envelope.welcome else envelope.count
        if is_tallied:
            self._received += count
        elif self._early is not None:
            self._early.append((envelope.at, count))
        if not gap:
            return
        if not is_tallied or previous_epoch not in (None, self.epoch):
            self._lost_elsewhere += gap - self._is_one_assumed
            self._lost_early += gap - self._is_one_assumed
            self._is_one_assumed = False
        # Without a previous message, the gap is the broker's estimate, which can include events that have arrived.
        elif previous_epoch is not None or not self.is_exact:
            self._lost_by_sequence += gap

    def _assume_one_lost(self) -> None:
        self._lost_elsewhere += 1
        self._is_one_assumed = True
        self.is_exact = False

    def _restart(self, tally: Tally, has_gap: bool) -> None:
        self._lost_elsewhere = self.total
        if has_gap:
            self._assume_one_lost()
        self._start = tally
        self.epoch = tally.epoch
        self._received = self._lost_by_sequence = self._lost_by_tally = 0
