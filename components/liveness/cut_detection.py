"""Cut detection: the largest set of members whose removal the alerts support. Pure: no I/O.

A node is down on a network when 90% of its observers say so (the thresholds H and L of Rapid, USENIX ATC 2018, section
4.2), and is removed when it is down on all its networks. Observers removed in the same view do not vote; otherwise a
cluster could never lose most of its nodes at once. Unsure observers abstain if enough others vote.

The search starts with all suspects and repeatedly drops the one with the weakest case. The leader is never removed: if
it is the isolated node, it cannot commit a view.
"""

from collections.abc import Mapping, Set

from .failure_detector import Target
from .topology import dispute_threshold, removal_threshold

Observers = Mapping[str, Mapping[int, tuple[int, ...]]]
"""The observers of each node, on each network."""

Reporters = Mapping[Target, Set[int]]
"""The observers that currently report each node as a suspect, on each network."""


def detect_cut(
    observers: Observers,
    reporters: Reporters,
    leader: int,
    unsure: Set[int] = frozenset(),
    silent: Set[int] = frozenset(),
) -> set[int]:
    """Return the nodes to remove.

    `unsure` observers abstain. For `silent` nodes, which missed the roll call, the leader's suspicion is enough unless
    a confident observer disagrees.
    """
    targets: dict[int, list[Target]] = {}
    for number, network in reporters:
        targets.setdefault(number, []).append((number, network))
    network_count = {number: sum(number in nodes for nodes in observers.values()) for number in targets}
    # A node is a candidate only if it is suspected on every network that it is on.
    cut = {number for number in targets if number != leader and len(targets[number]) == network_count[number]}

    # Most suspects are not removed. This cheap test drops them in bulk, before the search drops one at a time.
    while unsupported := {
        number
        for number in cut
        if not all(_can_reach_threshold(observers, reporters, target, cut, unsure) for target in targets[number])
    }:
        cut -= unsupported

    def lowest_margin(number: int) -> float:
        """Return a node's margin on the network where its removal has the least support."""
        return min(
            _vote_margin(observers[network][number], reporters[number, network], cut, unsure, number in silent)
            for _, network in targets[number]
        )

    margins = {number: lowest_margin(number) for number in cut}
    while cut:
        weakest = min(cut, key=lambda number: (margins[number], -number))
        if margins[weakest] >= 0:
            return cut
        # The node stays, so it regains its vote on the nodes that it observes.
        cut.remove(weakest)
        for number in _subjects_in_cut(weakest, observers, cut):
            margins[number] = lowest_margin(number)
    return cut


def _can_reach_threshold(
    observers: Observers, reporters: Reporters, target: Target, cut: Set[int], unsure: Set[int]
) -> bool:
    """Return whether enough observers suspect a target in the best case, where only dissenters in `cut` are removed."""
    number, network = target
    suspecting = reporters[target]
    voters = [n for n in observers[network][number] if n not in unsure and (n in suspecting or n not in cut)]
    return sum(n in suspecting for n in voters) >= removal_threshold(len(voters))


def _vote_margin(
    observers: tuple[int, ...], suspecting: Set[int], cut: Set[int], unsure: Set[int], missed_roll_call: bool
) -> float:
    """Return the votes for a removal beyond those needed, as a fraction of the voters. Negative means too few."""
    staying = [n for n in observers if n not in cut]
    voters = [n for n in staying if n not in unsure]
    if not voters:
        return -1.0  # No observer is left to vote, so the removal has no support at all.
    # Abstentions must not let very few observers remove a node, unless the leader cannot reach it either.
    min_votes = 1 if missed_roll_call else min(dispute_threshold(len(observers)), len(staying))
    needed = max(removal_threshold(len(voters)), min_votes)
    return (sum(n in suspecting for n in voters) - needed) / len(voters)


def _subjects_in_cut(observer: int, observers: Observers, cut: Set[int]) -> set[int]:
    """Return the nodes in `cut` that `observer` observes on any network."""
    return {number for nodes in observers.values() for number in cut if observer in nodes.get(number, ())}
