"""Which instances of a replicated service hold every acknowledged write, and what follows from that. Pure: no I/O.

The primary waits for every replica in the `Roster`. No acknowledged write is lost as long as these rules hold:

1. Only a member of `synced` is promoted (`unfit`).
2. The primary waits for a replica before that is added to `synced` (`joining`, and `Instance.applied`).
3. A replica has caught up before it is added (`Instance.caught_up`).
4. A replica is removed before the primary stops waiting for it (`assignment` derives the waits from the stored roster).
5. Only the recorded owner changes the roster, by compare-and-swap of the state that names it (`ServiceMachine`).
6. A new primary waits for the roster from its first write (`Replicable.promote`).
7. A member is a data id, so a copy that was wiped, restored or rewound is no member (`has_other_data`).
8. A replica never follows an older term (`guard/replica.py`).
9. A data id does not change when a disk is reverted, so a copy is promoted only if it reaches the last offset that all
   members have confirmed, and a former primary only if it reaches its own replicas (`required_offset`).
10. A diverged copy is kept if it was promoted by hand, if it has confirmed writes that the primary lacks, or if it has
    got its writes from that very primary (`guard/replica.py`).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from .messages import Assignment, Definition, Instance, Roster, State

NOBODY = "nobody"
"""A data id that no replica has. Commits wait for it while there are too few copies."""


class Comparison(NamedTuple):
    """The database's origin if it is known, and the nodes that have all of its writes, or else why that is open."""

    origin: str = ""
    nodes: tuple[str, ...] = ()
    reason: str = ""


@dataclass(frozen=True)
class Replication:
    """What is known about the instances of one service.

    `instances` are the reports by node, and `addresses` has all nodes of the cluster. `holder` has the service's lock.
    A roster of another `generation` predates a restore. All nodes must make the same choice, so the fields of version
    4 count only if all of them are `upgraded` to it. The service `is_shut_down` with the rest of the cluster.
    """

    definition: Definition
    state: State
    instances: dict[str, Instance]
    addresses: dict[str, str]
    holder: str = ""
    standby: Collection[str] = ()
    generation: int = 0
    upgraded: bool = True
    is_shut_down: bool = False

    @property
    def must_stop(self) -> bool:
        """Whether all instances are to stop: first the primary, and then the replicas."""
        return self.state.stopped or self.is_shut_down

    @property
    def roster(self) -> Roster | None:
        """None if it is unknown which copies are complete: after the first definition, and after a restore."""
        roster = self.state.roster
        return roster if roster is not None and roster.generation == self.generation else None

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that may have an instance."""
        return self.definition.nodes or tuple(sorted(self.addresses))

    @property
    def owner(self) -> str:
        """The node that is recorded as the primary's, or ""."""
        return self.state.owner if self.state.active else ""

    @property
    def is_vacant(self) -> bool:
        """Whether no node is entitled to run the primary."""
        return not self.owner or (self.holder != self.owner and not self.state.paused)

    @property
    def primary(self) -> str:
        """The node whose instance is known to have been promoted in the current term, or ""."""
        roster, instance = self.roster, self.instances.get(self.owner)
        if roster is None or instance is None or self.is_vacant or self.has_other_data(self.owner):
            return ""
        return self.owner if (instance.role, instance.term) == ("primary", roster.term) else ""

    @property
    def starting(self) -> list[str]:
        """The nodes whose guards are about to start their instances, or are doing so."""
        origins = {node: (self.assignment(node) or Assignment()).origin for node in self.instances}
        copies = {node: each for node, each in self.instances.items() if each.data_id and not each.problem}
        return [node for node, each in copies.items() if each.position is None and each.origin == origins[node] != ""]

    def instance(self, node: str) -> Instance:
        """Return a node's report, which has the role *unknown* if there is none."""
        return self.instances.get(node, Instance())

    def has_other_data(self, node: str) -> bool:
        """Return whether a node of the roster reports that it no longer has the data with which it joined."""
        roster, instance = self.roster, self.instances.get(node)
        if roster is None or instance is None or instance.role in ("unknown", "absent"):
            return False
        return instance.data_id != roster.members.get(node)

    def required_offset(self, node: str) -> int:
        """Return the offset that a node's copy is known to have had. The last primary had what any replica has."""
        roster = self.roster
        if roster is None or not roster.synchronous or not self.upgraded:
            return 0
        offsets = [roster.confirmed.get(node, 0)]
        # The position of a running primary is published less often than it grows, so a replica may seem to be ahead.
        if node == self.state.owner and self.instance(node).role != "primary":
            offsets += [self._follower_report(other, roster).replayed or 0 for other in self.instances if other != node]
        return max(offsets)

    def _follower_report(self, node: str, roster: Roster) -> Instance:
        """Return a node's report if its offsets are those of the roster's primary, and otherwise an empty one."""
        instance = self.instance(node)
        has_followed = (instance.origin, instance.term) == (roster.origin, roster.term)
        return instance if has_followed and not instance.promoted_by_hand else Instance()

    def is_reverted(self, node: str) -> bool:
        """Return whether a node's copy has fewer writes than it once had."""
        position = self.instance(node).position
        return node != self.primary and position is not None and position[1] < self.required_offset(node)

    def has_foreign_writes(self, node: str) -> bool:
        """Return whether a node's copy was promoted by hand, and no admin has accepted it since."""
        roster, instance = self.roster, self.instance(node)
        is_accepted = roster is None or instance.term < roster.kept_before
        return self.upgraded and instance.promoted_by_hand and node != self.owner and not is_accepted

    def is_untrusted(self, node: str) -> bool:
        """Return whether a member's copy was replaced, reverted or promoted by hand."""
        return self.has_other_data(node) or self.is_reverted(node) or self.has_foreign_writes(node)

    # --- choosing the primary ---------------------------------------------------------------------------------

    def unfit(self, node: str) -> str:
        """Return why a node's instance must not be the primary, or ""."""
        roster, instance = self.roster, self.instance(node)
        if roster is None:
            if node not in self.comparison.nodes:
                return self.comparison.reason or f"{self.comparison.nodes[0]} has the most recent copy"
        elif node not in roster.synced:
            return "its copy may lack acknowledged writes"
        elif self.has_other_data(node):
            return "its data has been wiped or replaced"
        elif self.is_reverted(node):
            return "its data has been reverted to an earlier state"
        elif self.has_foreign_writes(node):
            return "its instance was promoted by hand"
        elif node == self.owner:
            return ""
        elif instance.role == "primary":
            return "its instance was promoted without the lock"
        if instance.position is None:
            return "its instance is not running" + (f" ({instance.problem})" if instance.problem else "")
        return ""

    def handicap(self, node: str) -> str:
        """Return why a replica that is fit should become the primary only if no other can, or ""."""
        instance = self.instance(node)
        if not self.upgraded or instance.role == "primary":
            return ""
        return instance.unfit or ("its replay is held up" if instance.replay_lags else "")

    def rank(self, nodes: list[str], target: str) -> list[str]:
        """Sort the nodes that are fit, which are given by preference.

        With synchronous writes, the position only spares the other replicas a rewind. So the target of a move comes
        first, what the last primary alone has does not count, and a replica that can serve at once is worth more.
        """
        settled = {node: self.instances[node] for node in nodes if self.instance(node).settled}
        is_synchronous = all(instance.synchronous for instance in settled.values())
        positions = {node: each.position for node, each in settled.items() if each.position and self.is_vacant}
        if is_synchronous:
            positions.pop(self.state.owner, None)
        behind = {node for node, position in positions.items() if position < max(positions.values())}
        handicapped = set(filter(self.handicap, nodes))
        if not is_synchronous:
            return sorted(nodes, key=lambda node: (node in behind, node in handicapped, node != target))
        behind.discard(target)
        return sorted(nodes, key=lambda node: (node in handicapped, node in behind, node != target))

    def obstacle(self, node: str, rivals: Collection[str]) -> str:
        """Return why a fit node must not be promoted yet, or "". `rivals` are the hosts that could run the service."""
        if not self.generation:
            return "its roster is being prepared"
        roster, instance = self.roster, self.instance(node)
        if roster is None or not self.is_vacant or instance.role == "primary":
            return ""
        if roster.synchronous and node == self.state.target != self.state.owner:
            return ""
        for other in sorted(roster.synced.keys() & self.instances.keys() & set(rivals)):
            if not self.instances[other].settled or self._delays_move(roster, other):
                return f"{other} has not reported its position yet"
        return ""

    def _delays_move(self, roster: Roster, node: str) -> bool:
        """An asynchronous primary may have stopped with writes that no replica has, which shows when it has started."""
        is_moved_from = bool(self.state.target) and node == self.state.owner
        return is_moved_from and not roster.synchronous and node in self.starting and not self.has_other_data(node)

    @cached_property
    def comparison(self) -> Comparison:
        """Find the most recent copy without a roster. That needs all instances, since any may have been the primary."""
        expected = self.definition.nodes or (self.state.roster.members if self.state.roster else ())
        for node in self.nodes:
            role = self.instance(node).role
            if role == "unknown" or (role == "absent" and node in expected):
                return Comparison(reason=f"all copies must be compared, and that of {node} is unknown")
        copies = {node: self.instances[node] for node in self.nodes if self.instances[node].origin}
        copies = {node: instance for node, instance in copies.items() if instance.data_id}
        if not copies:
            return Comparison(reason="no node has a database")
        origin = _choose_origin(copies.values())
        if not origin:
            remedy = "stop the unwanted ones, and move their data away"
            return Comparison(reason=f"there are different databases on {', '.join(copies)} ({remedy})")
        return _compare_copies(origin, {node: each for node, each in copies.items() if each.origin == origin})

    # --- changing the roster ----------------------------------------------------------------------------------

    def claim(self, node: str, token: int) -> Roster:
        """Return the roster of a new term. It leaves out the members that could only hold up the first commits."""
        roster = self.roster
        if roster is None:
            kept_before = self.state.roster.kept_before if self.state.roster else 0
            roster = self.reset(node, token)
            return replace(roster, kept_before=kept_before, led_since=self._led_since(roster, node, roster.term))
        others = [other for other in roster.synced if other != node and not self.is_untrusted(other)]
        ready = [other for other in others if self.instance(other).position is not None]
        reserve = sorted(set(others) - set(ready), key=lambda other: (other not in self.instances, other))
        lacking = max(0, self._min_members(roster) - 1 - len(ready))
        synced = {member: roster.synced[member] for member in (node, *ready, *reserve[:lacking])}
        roster, term = self._with_confirmed_offset(roster), max(token, roster.term + 1)
        roster = replace(roster, led_since=self._led_since(roster, node, term))
        return replace(roster, term=term, synced=synced, joining={}, serial=roster.serial + 1, shutdown=None)

    def _led_since(self, roster: Roster, node: str, term: int) -> int:
        if not (self.upgraded and roster.synchronous):
            return 0
        return roster.led_since if node == self.state.owner and roster.led_since else term

    def after_stop(self) -> Roster | None:
        """Return the roster that the owner should store when it has stopped its primary."""
        return self._with_confirmed_offset(self.roster) if self.roster else self.state.roster

    def before_restart(self) -> Roster | None:
        """Like `after_stop`, but for `failover restart`, after which the instance may start as a primary."""
        roster = self.after_stop()
        if roster is None or not self.upgraded:
            return roster
        return replace(roster, shutdown=self.instance(self.owner).shutdown)

    @property
    def has_seen_stop(self) -> bool:
        """Whether the instances that report their replay or shutdown have done so since the primary stopped."""
        own = self.instance(self.owner)
        replicas = [each for each in self.instances.values() if each.replayed is not None]
        return own.role != "primary" and not any(each.streaming for each in replicas)

    def _with_confirmed_offset(self, roster: Roster) -> Roster:
        """Record the offset that all members have. Only a replayed offset or a shutdown is sure to outlast a crash."""
        own = self.instance(self.state.owner)
        replicas = roster.members.keys() - {self.state.owner}
        if not (roster.synchronous and self.upgraded) or any(map(self.has_other_data, roster.members)):
            return roster
        followers = [self._follower_report(node, roster) for node in replicas]
        offset = min((each.replayed or 0 for each in followers), default=0)
        shutdown = own.shutdown if own.term == roster.term else None
        if shutdown and all(each.position and each.position[1] >= shutdown[1] for each in followers):
            offset = max(offset, shutdown[1])
        if own.role == "primary" and (own.position is None or own.position[1] < offset):
            return roster  # The primary would seem reverted until its next report.
        raised = {node: offset for node in roster.synced if offset > roster.confirmed.get(node, 0)}
        return replace(roster, confirmed=roster.confirmed | raised)

    def reset(self, node: str, token: int = 0) -> Roster:
        """Return a roster that declares one node's copy complete. Older copies that have more are kept."""
        instance, previous = self.instances[node], self.state.roster.term if self.state.roster else 0
        term = max(token, previous + 1, *(each.term + 1 for each in self.instances.values()))
        synced = {node: instance.data_id}
        return Roster(self.generation, instance.origin, instance.synchronous, term, synced, kept_before=term)

    def next_roster(self) -> Roster | None:
        """Return the roster that the owner should store, given what its primary reports."""
        roster, me = self.roster, self.owner
        if roster is None:
            is_confirmed = self.generation and not self.unfit(me) and self.instances[me].role == "primary"
            return self.claim(me, self.state.token) if is_confirmed else self.state.roster
        roster = self._with_confirmed_offset(roster)
        if self.primary != me:
            return roster
        roster, own = replace(roster, shutdown=None), self.instances[me]
        synced = {node: data for node, data in roster.synced.items() if node == me or not self._must_leave(node, own)}
        joining = {node: data for node, data in roster.joining.items() if not self._must_leave(node, own)}
        joining = {node: data for node, data in joining.items() if not self._is_dispensable(node, data, own)}
        if own.applied == (roster.term, roster.serial):
            synced |= {node: data for node, data in joining.items() if data in own.caught_up}
            joining = {node: data for node, data in joining.items() if node not in synced} | self._newcomers(roster)
        for node, data in list(synced.items()):
            if node != me and len(synced) > self._min_members(roster) and self._is_dispensable(node, data, own):
                del synced[node]
        if (synced, joining) == (roster.synced, roster.joining):
            return roster
        return replace(roster, synced=synced, joining=joining, serial=roster.serial + 1)

    def _min_members(self, roster: Roster) -> int:
        """Below this size commits wait anyway, so a member that is down stays, and can take over when it returns."""
        return self.definition.min_copies if roster.synchronous else 1

    def _must_leave(self, node: str, own: Instance) -> bool:
        """Whether a member lacks writes, or cannot get the next ones."""
        return own.lapsed or self.is_untrusted(node) or self.instance(node).diverged

    def _is_dispensable(self, node: str, data_id: str, own: Instance) -> bool:
        return data_id in own.lagging or not self._is_wanted(node)

    def _is_wanted(self, node: str) -> bool:
        """A replica outlives its node's definition, but could never be promoted then."""
        is_undefined = bool(self.addresses) and node not in self.addresses
        return node in self.nodes and node not in self.standby and not is_undefined

    def _newcomers(self, roster: Roster) -> dict[str, str]:
        """Return the replicas that keep up with the primary, so that waiting for them costs little."""
        own = self.instances[self.owner]
        if own.lapsed:
            return {}
        outside = {node: each for node, each in self.instances.items() if node not in roster.members}
        fit = {node: each.data_id for node, each in outside.items() if self._is_wanted(node) and not each.diverged}
        fit = {
            node: data for node, data in fit.items() if not (self.is_reverted(node) or self.has_foreign_writes(node))
        }
        ids = [*roster.members.values(), *fit.values()]  # Clones of a virtual machine can have the same data id.
        return {node: data for node, data in fit.items() if data in own.current and ids.count(data) == 1}

    # --- orders -----------------------------------------------------------------------------------------------

    def assignment(self, node: str) -> Assignment | None:
        """Return what a node's guard needs to know, or None if its instance should be stopped."""
        roster = self.roster
        members = roster.members if roster else {}
        if (self.must_stop and not self.state.active) or not (node in members or self._is_needed(node)):
            return None
        if roster is None:
            return Assignment(self.comparison.origin, vacant=self.is_vacant)
        if node == self.owner and (self.must_stop or self.state.restart) and not self.state.paused:
            return None  # A start as a replica would overwrite the record of the primary's shutdown.
        common = Assignment(roster.origin, roster.term, members.get(node, ""), roster.kept_before, self.is_vacant)
        if node != self.owner or node not in roster.synced:
            primary = self.primary if self.primary in self.addresses else ""
            confirmed = 0 if node in members else roster.confirmed.get(node, 0)
            address = self.addresses.get(primary, "")
            return replace(common, primary=primary, address=address, confirmed=confirmed, led_since=roster.led_since)
        replicas = tuple(sorted(data for other, data in members.items() if other != node))
        padding = (NOBODY,) if len(roster.synced) < self._min_members(roster) else ()
        synced = tuple(sorted(data for other, data in roster.synced.items() if other != node))
        return replace(
            common,
            leads=True,
            serial=roster.serial,
            replicas=replicas,
            synced=synced if roster.synchronous else (),
            wait_for=replicas + padding if roster.synchronous else (),
            peers={other: address for other, address in self.addresses.items() if other in (*self.nodes, *members)},
            max_lag=None if roster.synchronous else self.definition.max_lag,
            confirmed=self.required_offset(node),
            shutdown=roster.shutdown,
        )

    def _is_needed(self, node: str) -> bool:
        """A replica that has left the roster runs on until the primary has really stopped waiting for it."""
        awaited = self.instance(self.primary).awaited
        return self._is_wanted(node) or self.instance(node).data_id in awaited


def _choose_origin(copies: Collection[Instance]) -> str:
    """Return the database that has been replicated before, or else the one that is in use, or else the only one."""
    former = [copy for copy in copies if copy.term]
    in_use = [copy for copy in copies if copy.role == "primary"]
    origins = {copy.origin for copy in former or in_use or copies}
    return origins.pop() if len(origins) == 1 else ""


def _compare_copies(origin: str, copies: dict[str, Instance]) -> Comparison:
    """Timelines of different terms cannot be ordered, so the best copy must lead by both term and position."""
    term = max(copy.term for copy in copies.values())
    primaries = tuple(node for node, copy in copies.items() if copy.role == "primary" and copy.term == term)
    if len(primaries) == 1:
        return Comparison(origin, primaries)
    if primaries:
        return Comparison(origin, reason=f"{' and '.join(primaries)} are both primaries")
    positions = {node: copy.position for node, copy in copies.items() if copy.position is not None}
    if unknown := sorted(copies.keys() - positions.keys()):
        return Comparison(origin, reason=f"all copies must be compared, and the position of {unknown[0]} is unknown")
    latest = max(positions.values())
    best = tuple(node for node, copy in copies.items() if (copy.term, copy.position) == (term, latest))
    return Comparison(origin, best, "" if best else f"the copies on {', '.join(copies)} have different histories")
