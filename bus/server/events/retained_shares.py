"""Which retained events to give up when there are too many, so that whoever causes the excess bears it.

An event's *load* is the room that it takes together with its publisher's newer events. Events are given up by falling
load: the largest publisher loses its oldest ones until it is no larger than the next. A load within the publisher's
*allowance* counts as none, so small publishers are equals, and age decides between them.

When bytes are short, a smaller event counts as newer than a larger one, and events that exceed an allowance by
themselves go first. So frames do not displace a little state.

A program that starts a process for each job would pass for many small publishers. So the small publishers that have
disconnected count as one if they have the same user, and their topics begin with the same word.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from covey.bus.messages import size_class

PROGRAM_ALLOWANCE = 0.01
"""A program's allowance, as a fraction of the limit."""

COMPONENT_ALLOWANCE = 0.5
"""A component's. It loses what it has beyond that only when no program exceeds its own allowance."""

_END_OF_WORD = re.compile(r"[^A-Za-z]")

Key = tuple[int, str, str]
"""Node (0: this one), source, topic."""


class Candidate(NamedTuple):
    """A retained event, with what is known of its publisher."""

    key: Key
    size: int
    uid: int
    is_component: bool
    is_connected: bool


def select_within(candidates: Sequence[Candidate], max_events: int, max_bytes: int) -> set[Key]:
    """Return the keys of the events to keep within both limits.

    `candidates` are ordered newest first. Of two events with the same load, the later in that order is dropped first.
    """
    kept = _trim(candidates, max_events, lambda candidate: 1)
    smallest_first = sorted(kept, key=lambda candidate: size_class(candidate.size))
    kept = _trim(smallest_first, max_bytes, lambda candidate: candidate.size)
    return {candidate.key for candidate in kept}


def _trim(candidates: Sequence[Candidate], limit: int, room_of: Callable[[Candidate], int]) -> Sequence[Candidate]:
    """Return the candidates that stay within one limit, in their order."""
    excess = sum(map(room_of, candidates)) - limit
    if excess <= 0:
        return candidates
    ranks = _rank(candidates, limit, room_of)
    positions = sorted(range(len(candidates)), key=ranks.__getitem__)
    while excess > 0:
        excess -= room_of(candidates[positions.pop()])
    return [candidates[position] for position in sorted(positions)]


def _rank(
    candidates: Sequence[Candidate], limit: int, room_of: Callable[[Candidate], int]
) -> list[tuple[bool, bool, bool, int]]:
    """Return a sort key for each candidate. The greatest is given up first."""
    rooms: dict[str, int] = defaultdict(int)  # What each source takes by itself.
    loads: dict[str, int] = defaultdict(int)
    joint_loads: dict[tuple[int, str], int] = defaultdict(int)
    ranks = []
    for candidate in candidates:
        _, source, topic = candidate.key
        is_program = not candidate.is_component
        allowance = limit * (PROGRAM_ALLOWANCE if is_program else COMPONENT_ALLOWANCE)
        room = room_of(candidate)
        rooms[source] += room
        if rooms[source] <= allowance and not candidate.is_connected:
            publishers = (candidate.uid, _END_OF_WORD.split(topic, maxsplit=1)[0])
            joint_loads[publishers] += room
            loads[source] = joint_loads[publishers]
        else:
            loads[source] += room
        is_excessive = loads[source] > allowance
        is_large = room > allowance
        ranks.append((is_excessive, is_program, is_large, loads[source] if is_excessive else 0))
    return ranks
