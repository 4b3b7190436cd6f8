"""How many of one node's events have failed to reach a subscription.

There are two lower bounds. Sequence numbers reveal a gap as soon as its source publishes on the same topic again. The
broker's *tally*, its count of the events published for a subscription, covers every topic, but arrives only after the
loss, and starts anew with each broker.
"""

from __future__ import annotations

from ...messages import Envelope, Tally


class NodeLosses:
    """The losses between the publishers of one node and the queue of one subscription."""

    def __init__(self) -> None:
        self.is_exact = True
        """False once events may have been lost without being counted."""
        self.epoch = 0
        """Identifies the current tally, and changes when the broker starts a new one. It is 0 until the first."""
        self._start: Tally | None = None
        # These three count from `_start`.
        self._received = self._lost_by_sequence = self._lost_by_tally = 0
        self._lost_elsewhere = 0  # Losses that the current tally does not cover.
        self._is_one_assumed = False  # Whether `_lost_elsewhere` includes an event that stands for an unknown number.

    @property
    def total(self) -> int:
        """The number of lost events. A gap of unknown size counts as at least one."""
        return self._lost_elsewhere + max(self._lost_by_sequence, self._lost_by_tally)

    def confirm(self, tally: Tally, is_late: bool) -> None:
        """Handle a confirmation.

        `is_late` means that the subscriber has been relying on this subscription although it was not confirmed.
        """
        if tally.epoch != self.epoch:
            self._restart(tally, has_gap=self._start is not None or (is_late and tally.has_gap))

    def compare(self, tally: Tally) -> None:
        """Count the events of a tally that have not arrived."""
        if self._start and tally.epoch == self.epoch:
            self._lost_by_tally = max(self._lost_by_tally, tally.published - self._start.published - self._received)

    def record_arrival(self, envelope: Envelope, gap: int, previous_epoch: int | None) -> None:
        """Count a message that is no repeat, and the gap before it.

        `previous_epoch` is the epoch in which the last message of its source and topic arrived, if there was one.
        """
        is_tallied = self._start is not None and (not envelope.welcome or envelope.at > self._start.at)
        if is_tallied:
            self._received += 1 if envelope.welcome else envelope.count
        if not gap:
            return
        if not is_tallied or previous_epoch not in (None, self.epoch):
            self._lost_elsewhere += gap - self._is_one_assumed
            self._is_one_assumed = False
        # Without a previous message, the gap is the broker's estimate, which can include events that have arrived.
        elif previous_epoch is not None or not self.is_exact:
            self._lost_by_sequence += gap

    def _restart(self, tally: Tally, has_gap: bool) -> None:
        self._lost_elsewhere = self.total
        if has_gap:
            self._lost_elsewhere += 1
            self._is_one_assumed, self.is_exact = True, False
        self._start = tally
        self.epoch = tally.epoch
        self._received = self._lost_by_sequence = self._lost_by_tally = 0
