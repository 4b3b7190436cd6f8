"""Decides which time a node trusts, so that one wrong wall clock decides nothing. Pure: no I/O.

Every clock is given as its *offset*: its lead over this host's monotonic clock. An offset is constant while its clock
runs normally, so an offset that was once right still gives the right time after the wall clock has stepped.

A node compares its clock with its peers' when it starts, when its clock steps, when it becomes the primary, and when a
peer comes or goes. Until a comparison is conclusive, the last verdict stands.
"""

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from covey.components.interfaces.liveness import ClockVerdict
from covey.components.policy.clocks import clocks_agree

MIN_PEERS = 3

STEP_SECONDS = 1.0
"""A smaller change of an offset may come from the pause between the readings of two clocks."""

RECHECK_SECONDS = 5.0
"""The pause between comparisons while the clocks disagree, or too few peers respond."""

PATIENCE_SECONDS = 10.0
"""How long a node that has no trusted time waits for members that do not respond."""


class Situation(NamedTuple):
    """What a node knows without asking. `own` is the offset of its wall clock."""

    own: float
    online_peers: frozenset[int]
    is_primary: bool


def choose_peers(node: int, servers: Collection[int], members: Collection[int]) -> list[int]:
    """Return the other registry servers and, if they are too few, the members with the lowest numbers.

    A server counts even if it is not in the view. After a power cut, the first view may have only the primary.
    """
    other_servers = set(servers) - {node}
    ranked = sorted(other_servers) + sorted(set(members) - other_servers - {node})
    return ranked[: max(MIN_PEERS, len(other_servers))]


def has_majority(offset: float, clocks: Sequence[float], total: int) -> bool:
    """Return whether more than half of `total` clocks are known to agree with an offset."""
    return _count_agreeing(offset, clocks) > total / 2


def _count_agreeing(offset: float, clocks: Sequence[float]) -> int:
    return sum(clocks_agree(offset, clock) for clock in clocks)


class ClockCheck:
    """`verdict` is None until the first conclusive comparison. `now` is always the monotonic time."""

    def __init__(self, now: float) -> None:
        self.verdict: ClockVerdict | None = None
        self._patient_until = now + PATIENCE_SECONDS
        self._compared_in: Situation | None = None
        self._was_primary = False
        self._recheck_at = math.inf

    def observe(self, now: float, situation: Situation) -> bool:
        """Note the present situation, and return whether to compare the clocks."""
        is_new_primary = situation.is_primary and not self._was_primary
        self._was_primary = situation.is_primary
        before = self._compared_in
        if before is None or self.verdict is None:
            return True
        has_stepped = abs(situation.own - before.own) > STEP_SECONDS
        have_peers_changed = situation.online_peers != before.online_peers
        return has_stepped or is_new_primary or have_peers_changed or now >= self._recheck_at

    def compare(self, now: float, situation: Situation, readings: Sequence[float], silent: int) -> None:
        """Judge the peers' offsets. `silent` is the number of online peers that have given none."""
        own = situation.own
        clocks = [own, *readings]
        is_conclusive = not silent or any(has_majority(clock, clocks, len(clocks) + silent) for clock in clocks)
        has_waited_enough = self.verdict is None and now >= self._patient_until
        if readings and (is_conclusive or has_waited_enough):
            self.verdict = self._judge(own, readings)
        elif has_waited_enough:
            self.verdict = ClockVerdict(own)
        elif is_conclusive and not self._has_rejected(own):
            self.verdict = ClockVerdict(None)
        is_settled = is_conclusive and self.verdict is not None and not self.verdict.skew
        self._recheck_at = math.inf if is_settled else now + RECHECK_SECONDS
        self._compared_in = situation

    def _judge(self, own: float, readings: Sequence[float]) -> ClockVerdict:
        clocks = [own, *readings]
        trusted = self.verdict.offset if self.verdict else None
        if has_majority(own, clocks, len(clocks)):
            is_unchanged = trusted is not None and abs(own - trusted) <= STEP_SECONDS
            return ClockVerdict(trusted if is_unchanged else own)
        from statistics import median_low  # Only a node that has a wrong clock pays for this import.

        # The first candidate wins a tie. So if two clocks disagree, a node does not follow its own across a step.
        candidates = clocks if trusted is None else [trusted, *clocks]
        best = max(candidates, key=lambda offset: _count_agreeing(offset, clocks))
        skew = own - median_low([reading for reading in readings if not clocks_agree(own, reading)])
        return ClockVerdict(best, round(skew), is_outvoted=has_majority(best, clocks, len(clocks)))

    def _has_rejected(self, own: float) -> bool:
        """Return whether this clock was found wrong and has not been set since, so that it is wrong even alone."""
        if self.verdict is None or self.verdict.offset is None or self._compared_in is None:
            return False
        was_rejected = bool(self.verdict.skew) and not clocks_agree(own, self.verdict.offset)
        return was_rejected and clocks_agree(own, self._compared_in.own)
