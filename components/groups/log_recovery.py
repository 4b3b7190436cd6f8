"""Recovers group decisions from the registry log. Pure: no I/O.

A dead coordinator's append can commit after its successor has read the log. Each coordinator therefore starts with a
`Takeover`, whose index is its term. An entry is void if another takeover lies between its term and its own index. A
takeover that commits late is void as well.
"""

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from .messages import FORGOTTEN_SLOT, TAKEOVER_SLOT, Forgotten, SlotEntry, Takeover


class RecoveredLog(NamedTuple):
    """The indexes of the valid takeovers, the latest takeover, and each group's valid entries.

    `uncleared` has the floor, and the forgotten groups whose slots have yet to be cleared. They are not in `groups`.
    """

    takeovers: list[int]
    latest: Takeover | None
    groups: dict[str, list[SlotEntry]]
    uncleared: Forgotten


def recover_log(entries: Iterable[tuple[str, int, int, bytes]]) -> RecoveredLog:
    """Drop the void `(slot, index, epoch, body)` entries, and return the others by group, oldest first.

    A group's versions are consecutive without a check, because a coordinator appends one decision per group at a time.
    """
    ordered = sorted(entries, key=lambda entry: entry[1])
    takeovers: list[int] = []
    latest: Takeover | None = None
    for slot, index, _, body in ordered:
        if slot == TAKEOVER_SLOT:
            takeover = msgspec.msgpack.decode(body, type=Takeover)
            if latest is None or takeover_rank(takeover) > takeover_rank(latest):
                takeovers.append(index)
                latest = takeover
    groups: dict[str, list[SlotEntry]] = {}
    for slot, index, _, body in ordered:
        if slot != TAKEOVER_SLOT:
            entry = msgspec.msgpack.decode(body, type=SlotEntry)
            next_takeover = bisect_right(takeovers, entry.term)
            if next_takeover == len(takeovers) or takeovers[next_takeover] > index:
                groups.setdefault(slot, []).append(entry)
    uncleared = _find_uncleared(groups.pop(FORGOTTEN_SLOT, []), groups)
    for name in uncleared.names:
        del groups[name]
    return RecoveredLog(takeovers, latest, groups, uncleared)


def _find_uncleared(batches: list[SlotEntry], groups: dict[str, list[SlotEntry]]) -> Forgotten:
    """Return the last batch of forgotten groups, reduced to the groups whose old entries are still in the log.

    Empty groups are *forgotten* (deleted) in batches; see `forgetting.py`. A batch's `floor` exceeds the versions of
    all its groups. Earlier batches need no check, because their groups' entries are removed before the next one begins.
    """
    # Take the newest batch of the highest term.
    last = max(reversed(batches), key=lambda entry: entry.term, default=None)
    if last is None or last.forgotten is None:
        return Forgotten()
    floor = last.forgotten.floor
    states = [groups[name][-1].state for name in last.forgotten.names if name in groups]
    # Leave out new groups that reuse a forgotten name. Such a group's version has normally reached the floor. But one
    # that a release up to 0.6.0 has stored counts from 0, and only its later term reveals it.
    return Forgotten(floor, tuple(state.name for state in states if state.version < floor and state.term <= last.term))


def takeover_rank(takeover: Takeover) -> tuple[int, int, int]:
    """Return the sort key that a later takeover must exceed."""
    return takeover.epoch, takeover.session, takeover.count
