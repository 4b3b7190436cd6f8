"""The local replica of all groups: committed state and recent decisions. Pure: no I/O.

Decisions apply strictly in version order, so replicas at the same version are equal despite loss, duplication or
reordering.

Empty groups are eventually *forgotten*, that is, deleted. A group's counters start at its *base*. The *floor* is the
base for new groups, and exceeds all counters of forgotten groups. See `forgetting.py`.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice, takewhile
from typing import Literal

from covey.components.interfaces.groups import Op

from .messages import Census, Decision, Event, Frontier, GroupState, Member, MemberKey, Settled, Snapshot, Tally
from .settings import SYSTEM_PREFIX, Settings

MEMBER_BYTES = 100  # The approximate encoded size of a member, or of any other part of a message except a body.
CAST_BYTES = 40  # The approximate encoded size of a vote without its reason.


def estimate_size(decision: Decision) -> int:
    """Return about how many bytes a decision takes in a message."""
    events = sum(MEMBER_BYTES * (1 + len(event.who)) + len(event.body) for event in decision.events)
    return MEMBER_BYTES + events + (estimate_tally_size(decision.tally) if decision.tally else 0)


def estimate_tally_size(tally: Tally) -> int:
    """Return about how many bytes a tally takes in a message."""
    return len(tally.body) + sum(CAST_BYTES + len(cast.reason) for votes in tally.rounds for cast in votes)


def advance_frontier(frontier: Frontier | None, settled: Settled, window: int) -> Frontier:
    """Return a node's frontier after `settled`, keeping the `aborted` numbers of the last two windows."""
    earlier = frontier.aborted if frontier and frontier.session == settled.session else ()
    aborted = tuple(n for n in (*earlier, *settled.aborted) if n > settled.number - 2 * window)
    return Frontier(settled.session, settled.number, aborted)


def _system_groups_first(name: str) -> tuple[bool, str]:
    return (not name.startswith(SYSTEM_PREFIX), name)


class Group:
    """The replica of one group."""

    def __init__(self, state: GroupState, settings: Settings) -> None:
        self._settings = settings
        self.name = state.name
        self.base = state.base
        self.version = state.version
        self.term = state.term
        self.view = state.view
        self.sequence = state.sequence
        self.members: dict[MemberKey, Member] = {member.key: member for member in state.members}
        self.state = state.state
        self.frontiers: dict[int, Frontier] = dict(state.frontiers)
        self.voted: tuple[Op, ...] = state.voted  # The operations that need a vote.
        self.fast = state.fast  # Whether the group uses fast messages.
        self.recent: deque[Decision] = deque()
        self.tallies: deque[Tally] = deque(maxlen=settings.max_tallies)
        self.recent_bytes = 0  # The estimated size of `recent`.

    def apply(self, decision: Decision) -> None:
        """Apply a decision. The caller has checked that it is next."""
        if decision.voted is not None:
            self.voted = decision.voted
        self.fast = self.fast or decision.fast_count >= 0
        for event in decision.events:
            if event.kind == "joined":
                self.members.update((member.key, member) for member in event.who)
            elif event.kind in ("left", "failed", "expelled"):
                for member in event.who:
                    del self.members[member.key]
            elif event.kind == "state":
                self.state = event.body
            self.sequence = event.sequence
            if not self.members:
                self.state = b""  # The state value does not outlive the members that agreed on it.
                self.fast = False
        for settled in decision.settled:
            self.frontiers[settled.node] = advance_frontier(
                self.frontiers.get(settled.node), settled, self._settings.window
            )
        self.version, self.term = decision.version, decision.term
        self.view = decision.view
        self.add_recent((decision,))

    def add_recent(self, decisions: Iterable[Decision]) -> None:
        """Keep decisions for pollers and lagging nodes, as many as the bounds allow."""
        for decision in decisions:
            self.recent.append(decision)
            self.recent_bytes += estimate_size(decision)
            if decision.tally is not None:
                self.tallies.append(decision.tally)
        while len(self.recent) > self._settings.max_recent_decisions or (
            self.recent_bytes > self._settings.max_recent_bytes and len(self.recent) > 1
        ):
            self.recent_bytes -= estimate_size(self.recent.popleft())

    def snapshot(self) -> GroupState:
        """Return the whole state as plain data."""
        return GroupState(
            self.name,
            self.version,
            self.view,
            self.sequence,
            tuple(self.members.values()),
            self.state,
            tuple(sorted(self.frontiers.items(), key=lambda item: item[0])),
            self.voted,
            self.fast,
            self.term,
            self.base,
        )

    def is_in_history(self, version: int, term: int) -> bool:
        """Return whether a version may belong to this group's history. If not, a registry restore invalidated it."""
        if version >= self.version:
            return (version, term) == (self.version, self.term)
        # Find the decision that followed this version. If it is no longer retained, assume that it matches.
        index = len(self.recent) - (self.version - version)
        return index < 0 or self.recent[index].previous_term == term

    def events_since(self, since: int) -> tuple[int, list[Event]]:
        """Return how many events after `since` are no longer held, and the events that are."""
        events: list[Event] = []
        for decision in reversed(self.recent):
            newer = [event for event in decision.events if event.sequence > since]
            events.extend(reversed(newer))
            if len(newer) < len(decision.events):
                break
        return max(0, self.sequence - max(since, self.base) - len(events)), events[::-1]

    def decisions_since(self, version: int) -> list[Decision] | None:
        """Return the decisions after `version`, or None if some of them are no longer held."""
        count = self.version - version
        if count > len(self.recent):
            return None
        return list(islice(self.recent, len(self.recent) - count, None))


class Replica:
    """All groups on one node."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.groups: dict[str, Group] = {}
        self.floor = 0

    def get(self, name: str) -> Group:
        """Return a group, or a temporary empty one at version 0."""
        return self.groups.get(name) or Group(GroupState(name), self._settings)

    def get_or_new(self, name: str, base: int | None = None) -> Group:
        """Return the group `name`. If there is none, return a new empty group without storing it.

        The new group's counters start at `base`, or at the floor if `base` is None.
        """
        if name in self.groups:
            return self.groups[name]
        base = self.floor if base is None else base
        return Group(GroupState(name, version=base, view=base, sequence=base, base=base), self._settings)

    def has_forgettable_group(self) -> bool:
        """Return whether any group other than a system group has no members."""
        return any(not group.members for name, group in self.groups.items() if not name.startswith(SYSTEM_PREFIX))

    def census(self) -> Census:
        """Return the floor and the base of each existing group."""
        return Census(self.floor, {name: group.base for name, group in self.groups.items()})

    def apply_census(self, census: Census) -> set[str]:
        """Adopt the floor of a census, delete the groups that it shows to be forgotten, and return their names."""
        self.floor = census.floor
        names = {name for name, group in self.groups.items() if census.is_forgotten(name, group.version)}
        for name in names:
            del self.groups[name]
        return names

    def apply(self, decision: Decision) -> Literal["applied", "known", "gap"]:
        """Apply a decision if it is next for its group. Return whether it was applied, or why not."""
        group = self.get_or_new(decision.group, decision.base)
        if decision.version <= group.version:
            return "known"
        if decision.version > group.version + 1 or decision.previous_term != group.term:
            return "gap"
        group.apply(decision)
        self.groups[decision.group] = group
        return "applied"

    def restore(self, snapshot: Snapshot) -> None:
        """Replace a group with a snapshot. Version 0 means that the group does not exist."""
        group = Group(snapshot.state, self._settings)
        group.add_recent(snapshot.recent)
        self.groups[group.name] = group
        if not group.version:
            del self.groups[group.name]

    def versions(self) -> dict[str, tuple[int, int]]:
        """Return the version of each group held, and its term."""
        return {name: (group.version, group.term) for name, group in sorted(self.groups.items())}

    def catch_up_batch(self, peer_versions: dict[str, tuple[int, int]]) -> tuple[list[Decision], list[Snapshot], bool]:
        """Return up to one batch of what a node with `peer_versions` lacks, and whether that is all.

        A node whose version was invalidated by a registry restore gets a snapshot.
        """
        decisions: list[Decision] = []
        snapshots: list[Snapshot] = []
        bytes_left = self._settings.max_batch_bytes
        for name in sorted(self.groups.keys() | peer_versions.keys(), key=_system_groups_first):
            group = self.get(name)
            peer_version, term = peer_versions.get(name, (group.base, 0))
            rolled_back = not group.is_in_history(peer_version, term)
            if peer_version == group.version and not rolled_back:
                continue
            if bytes_left <= 0:
                return decisions, snapshots, False
            newer = None if rolled_back else group.decisions_since(peer_version)
            if newer is None:
                recent = self._recent_batch(group)
                snapshots.append(Snapshot(group.snapshot(), recent, peer_version if rolled_back else 0))
                bytes_left -= MEMBER_BYTES * (1 + len(group.members)) + sum(map(estimate_size, recent))
                continue
            for decision in newer:
                if bytes_left <= 0:
                    return decisions, snapshots, False
                decisions.append(decision)
                bytes_left -= estimate_size(decision)
        return decisions, snapshots, True

    def _recent_batch(self, group: Group) -> tuple[Decision, ...]:
        """Return as many of a group's newest decisions as fit into one batch, oldest first."""
        bytes_left = self._settings.max_batch_bytes

        def fits(decision: Decision) -> bool:
            nonlocal bytes_left
            bytes_left -= estimate_size(decision)
            return bytes_left >= 0

        return tuple(reversed(list(takewhile(fits, reversed(group.recent)))))
