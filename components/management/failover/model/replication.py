"""Which instances of a replicated service hold every acknowledged write, and what follows from that. Pure: no I/O.

When a primary is lost, nobody can ask it which replicas had its last writes. So the answer is stored beforehand: the
registry has a *roster* of copies, and the primary acknowledges a write only when all of them have it. Any copy that was
complete when it entered the roster is then still complete, and can take over. The difficulty is that the roster and the
primary's settings cannot change at the same instant. Each change is therefore ordered so that the primary always waits
for at least those copies that the roster calls complete:

    outside --keeps up--> joining --is waited for, and has caught up--> synced --lags or is untrusted--> outside

Terms:

- An *instance* is the database server on one node, and its *copy* is its data. A *data id* identifies a copy. It
  changes when the copy is wiped, restored or rewound. The *origin* identifies the database that all of them copy.
- A *member* is a copy in the roster. Those in `synced` are complete, and those in `joining` are not known to be yet.
- The *owner* is the node that the registry records as the primary's. It has *claimed* the service, which begins a
  *term*. A node's *guard* is the process that drives its instance, as told by an `Assignment`.
- The *resting* node has shut its primary down cleanly for a planned stop. Its instance starts as the primary again,
  because a start as a replica loses what is not replicated, such as PostgreSQL's unlogged tables.
- A *position* is a timeline and an *offset* in the database's log. A copy has *diverged* if it has writes that the
  primary lacks, so that it cannot follow without losing them.

No acknowledged write is lost as long as these rules hold:

1. *Promote only the synced* (`unfit`). Any other copy may lack writes, however recent it looks.
2. *Wait before trusting* (`_with_admissions`). The primary waits for a replica before that becomes synced. Otherwise
   it could acknowledge a write that a synced copy lacks.
3. *Catch up before trusting* (`_with_admissions`). Waiting covers only the new writes, so the replica must also have
   those that were acknowledged before the waiting began.
4. *Distrust before releasing* (`_primary_assignment`). The primary stops waiting for a replica only when the stored
   roster lacks it. A primary that cannot reach the registry thus blocks, and leaves no synced copy behind.
5. *One writer* (`ServiceMachine`). Only the owner changes the roster, by compare-and-swap of the state that names it.
   A deposed primary could otherwise drop its successor from the roster, and go on alone.
6. *Wait from the first write* (`Replicable.promote`). The promotion itself sets the replicas to wait for, since
   clients may write before a second call arrives.
7. *Trust data, not hosts* (`has_other_data`). A member is a data id, because a host may return with an empty disk or an
   old backup.
8. *Never follow an older term* (`guard/replica.py`). A deposed primary waits for its successor's copy, so it can
   acknowledge nothing once that copy refuses to follow it.
9. *Reach the confirmed offset* (`required_offset`). A disk that is reverted to a snapshot keeps its data id. So a copy
   is promoted only if it reaches the last offset that all members were seen to have, and a former primary only if it
   reaches its own replicas.
10. *Keep what may be unique* (`guard/replica.py`). A diverged copy is normally overwritten, since its extra writes were
    never acknowledged. That does not hold if it was promoted by hand, if those writes were confirmed, or if it got them
    from the very primary that now lacks them. Such a copy is left to an operator.

With asynchronous writes the primary waits for nobody, and `synced` means only that a copy was within `max_lag`.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from covey.components.records.failover import Definition, Roster, State
from msgspec.structs import replace

from .messages import Assignment, Instance

NOBODY = "nobody"
"""A data id that no replica has. Commits wait for it while there are too few copies."""


class Comparison(NamedTuple):
    """The database's origin if it is known, and the nodes that have all of its writes, or else why that is open."""

    origin: str = ""
    nodes: tuple[str, ...] = ()
    reason: str = ""


@dataclass(frozen=True)
class Replication:
    """What is known about the instances of one service."""

    definition: Definition
    state: State
    instances: dict[str, Instance]
    """The reports by node."""
    addresses: dict[str, str]
    """The address of each node of the cluster."""
    holder: str = ""
    """The node that has the service's lock, or ""."""
    standby: Collection[str] = ()
    """The nodes that an operator has excluded."""
    generation: int = 0
    """Changes with a restore of the registry, whose roster is outdated. It is 0 until it has been stored."""
    is_shut_down: bool = False
    """Whether the whole cluster is being shut down."""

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
        roster = self.roster
        if roster is None or self.is_vacant or self.has_other_data(self.owner):
            return ""
        instance = self.instance(self.owner)
        is_promoted = instance.role == "primary" and instance.term == roster.term
        return self.owner if is_promoted else ""

    @property
    def resting(self) -> str:
        """The last owner if its copy is not known to have changed since a planned stop, or ""."""
        roster = self.roster
        state = self.state
        if roster is None or roster.shutdown is None or state.active:
            return ""
        if state.target not in ("", state.owner):
            return ""  # The service is to start elsewhere.
        instance = self.instances.get(state.owner)
        is_unchanged = instance is None or (instance.term, instance.shutdown) == (roster.term, roster.shutdown)
        return state.owner if is_unchanged else ""

    @property
    def starting(self) -> list[str]:
        """The nodes whose guards are about to start their instances, or are doing so."""
        return [node for node in self.instances if self._is_starting(node)]

    def _is_starting(self, node: str) -> bool:
        instance = self.instances[node]
        if instance.position is not None:
            return False  # It is running already.
        if not instance.data_id or instance.problem:
            return False
        assignment = self.assignment(node)
        if assignment is None or not assignment.origin:
            return False
        return instance.origin == assignment.origin  # A guard starts only a copy of the assigned database.

    def instance(self, node: str) -> Instance:
        """Return a node's report, which has the role *unknown* if there is none."""
        return self.instances.get(node, Instance())

    def has_other_data(self, node: str) -> bool:
        """Return whether a node of the roster reports that it no longer has the data with which it joined."""
        roster = self.roster
        instance = self.instances.get(node)
        if roster is None or instance is None or instance.role in ("unknown", "absent"):
            return False
        return instance.data_id != roster.members.get(node)

    def required_offset(self, node: str) -> int:
        """Return the offset that a node's copy is known to have had. The last primary had what any replica has."""
        roster = self.roster
        if roster is None or not roster.synchronous:
            return 0
        offsets = [roster.confirmed.get(node, 0)]
        # The position of a running primary is published less often than it grows, so a replica may seem to be ahead.
        if node == self.state.owner and self.instance(node).role != "primary":
            offsets += [self._follower_report(other, roster).replayed or 0 for other in self.instances if other != node]
        return max(offsets)

    @property
    def lacks_final_offset(self) -> bool:
        """Whether there are synced replicas, but none has reported how far it got before the primary stopped.

        `required_offset` may then be too low for the owner. A report of a replica that streams predates the stop.
        """
        roster = self.roster
        if roster is None or not roster.synchronous:
            return False
        replicas = [self.instance(node) for node in roster.synced if node != self.state.owner]
        return bool(replicas) and all(each.position is None or each.streaming for each in replicas)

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
        instance = self.instance(node)
        if not instance.promoted_by_hand:
            return False
        if node == self.owner or self.roster is None:
            return False
        # An admin's choice of a copy resets the roster, which settles all terms before `kept_before`.
        return instance.term >= self.roster.kept_before

    def is_untrusted(self, node: str) -> bool:
        """Return whether a member's copy was replaced, reverted or promoted by hand."""
        return self.has_other_data(node) or self.is_reverted(node) or self.has_foreign_writes(node)

    # --- choosing the primary ---------------------------------------------------------------------------------

    def unfit(self, node: str) -> str:
        """Return why a node's instance must not be the primary, or ""."""
        roster = self.roster
        instance = self.instance(node)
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
            return ""  # It has claimed the service, so its instance may be the primary already, or still be starting.
        elif node == self.resting and node in self.instances:
            return ""
        elif instance.role == "primary":
            return "its instance was promoted without the lock"
        if instance.position is None:
            return "its instance is not running" + (f" ({instance.problem})" if instance.problem else "")
        return ""

    def handicap(self, node: str) -> str:
        """Return why a replica that is fit should become the primary only if no other can, or ""."""
        instance = self.instance(node)
        if instance.role == "primary":
            return ""
        if instance.unfit:
            return instance.unfit
        return "its replay is held up" if instance.replay_lags else ""

    def rank(self, nodes: list[str], target: str) -> list[str]:
        """Sort the nodes that are fit, which are given by preference.

        With asynchronous writes, the most recent copy comes first, because it loses the fewest writes.

        With synchronous writes, every fit copy is complete, and choosing the most recent one only spares the others a
        rewind. So it matters more that a replica can serve at once, or is the `target` of a move. The last primary's
        position does not count, since the writes that it alone has were never acknowledged.
        """
        if self.resting in nodes:
            return [self.resting, *self.rank([node for node in nodes if node != self.resting], target)]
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
        roster = self.roster
        instance = self.instance(node)
        if roster is None or not self.is_vacant or instance.role == "primary":
            return ""
        is_move_target = node == self.state.target and node != self.state.owner
        if roster.synchronous and is_move_target:
            return ""  # Its copy is complete, and `rank` does not compare its position.
        for other in sorted(roster.synced.keys() & self.instances.keys() & set(rivals) - {self.resting}):
            if not self.instances[other].settled or self._delays_move(roster, other):
                return f"{other} has not reported its position yet"
        return ""

    def _delays_move(self, roster: Roster, node: str) -> bool:
        """Return whether a move must wait until the former primary on `node` has started as a replica.

        An asynchronous primary may have stopped with writes that no replica has. Only its position can show that.
        """
        if roster.synchronous or not self.state.target:
            return False
        return node == self.state.owner and self._is_starting(node) and not self.has_other_data(node)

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
        # Stopped members stay only as far as `min_copies` needs them. Those whose nodes still report come first.
        reserve = sorted(set(others) - set(ready), key=lambda other: (other not in self.instances, other))
        lacking = max(0, self._min_members(roster) - 1 - len(ready))
        term = max(token, roster.term + 1)
        return replace(
            self._with_confirmed_offset(roster),
            term=term,
            serial=roster.serial + 1,
            synced={member: roster.synced[member] for member in (node, *ready, *reserve[:lacking])},
            joining={},
            led_since=self._led_since(roster, node, term),
            shutdown=roster.shutdown if node == self.resting else None,
        )

    def _led_since(self, roster: Roster, node: str, term: int) -> int:
        """Return the first of the consecutive terms of a node that claims `term`, or 0 if that is not tracked."""
        if not roster.synchronous:
            return 0
        if node == self.state.owner and roster.led_since:
            return roster.led_since
        return term

    def after_stop(self) -> Roster | None:
        """Return the roster that the owner should store when it has stopped its primary."""
        return replace(self._with_confirmed_offset(self.roster), shutdown=None) if self.roster else self.state.roster

    def after_planned_stop(self) -> Roster | None:
        """Like `after_stop`, for a stop or restart of the service, after which the instance may start as a primary."""
        roster = self.after_stop()
        return replace(roster, shutdown=self.instance(self.owner).shutdown) if roster else None

    @property
    def has_seen_stop(self) -> bool:
        """Whether the instances that report their replay or shutdown have done so since the primary stopped."""
        replicas = [each for each in self.instances.values() if each.replayed is not None]
        return self.has_read_stopped_primary and not any(each.streaming for each in replicas)

    @property
    def has_read_stopped_primary(self) -> bool:
        """Whether the owner's report is from after the stop. A read during the shutdown may have failed."""
        return self.instance(self.owner).role not in ("primary", "unknown")

    def _with_confirmed_offset(self, roster: Roster) -> Roster:
        """Record the offset that all members have. Only a replayed offset or a shutdown is sure to outlast a crash."""
        own = self.instance(self.state.owner)
        replicas = roster.members.keys() - {self.state.owner}
        if not roster.synchronous or any(map(self.has_other_data, roster.members)):
            return roster
        followers = [self._follower_report(node, roster) for node in replicas]
        offset = min((each.replayed or 0 for each in followers), default=0)
        shutdown = own.shutdown if own.term == roster.term else None
        if shutdown and all(each.position and each.position[1] >= shutdown[1] for each in followers):
            offset = max(offset, shutdown[1])
        if own.role == "primary" and (own.position is None or own.position[1] < offset):
            # The primary's report is older than the replicas'. With their offset, it would seem to have lost writes.
            return roster
        raised = {node: offset for node in roster.synced if offset > roster.confirmed.get(node, 0)}
        return replace(roster, confirmed=roster.confirmed | raised)

    def reset(self, node: str, token: int = 0) -> Roster:
        """Return a roster that declares one node's copy complete. Older copies that have more are kept."""
        instance = self.instances[node]
        previous = self.state.roster.term if self.state.roster else 0
        term = max(token, previous + 1, *(each.term + 1 for each in self.instances.values()))
        synced = {node: instance.data_id}
        return Roster(self.generation, instance.origin, instance.synchronous, term, synced, kept_before=term)

    def next_roster(self) -> Roster | None:
        """Return the roster that the owner should store, given what its primary reports."""
        if self.roster is None:
            return self._adopt_running_primary()
        roster = self._with_confirmed_offset(self.roster)
        if self.primary != self.owner:
            return roster  # Only a running primary knows how its replicas are doing.
        roster = replace(roster, shutdown=None)
        primary = self.instances[self.owner]
        changed = self._without_unusable(roster, primary)
        changed = self._with_admissions(changed, primary, self._newcomers(roster, primary))
        changed = self._without_dispensable(changed, primary)
        if changed == roster:
            return roster
        return replace(changed, serial=roster.serial + 1)

    def _adopt_running_primary(self) -> Roster | None:
        """Return a first roster if the comparison of all copies confirms the owner's primary, else the stored one."""
        if not self.generation or self.unfit(self.owner):
            return self.state.roster
        if self.instances[self.owner].role != "primary":
            return self.state.roster
        return self.claim(self.owner, self.state.token)

    def _without_unusable(self, roster: Roster, primary: Instance) -> Roster:
        """Drop the members that must leave even if too few remain, and the joining ones that are dispensable."""
        synced = {
            node: data_id
            for node, data_id in roster.synced.items()
            if node == self.owner or not self._must_leave(node, primary)
        }
        joining = {
            node: data_id
            for node, data_id in roster.joining.items()
            if not self._must_leave(node, primary) and not self._is_dispensable(node, data_id, primary)
        }
        return replace(roster, synced=synced, joining=joining)

    @staticmethod
    def _with_admissions(roster: Roster, primary: Instance, newcomers: dict[str, str]) -> Roster:
        """Move the joining members that have caught up to `synced`, and let the newcomers join."""
        if primary.applied != (roster.term, roster.serial):
            return roster  # *Wait before trusting*: the primary may not be waiting for the joining members yet.
        caught_up = {node: data_id for node, data_id in roster.joining.items() if data_id in primary.caught_up}
        synced = roster.synced | caught_up
        joining = {node: data_id for node, data_id in roster.joining.items() if node not in synced}
        return replace(roster, synced=synced, joining=joining | newcomers)

    def _without_dispensable(self, roster: Roster, primary: Instance) -> Roster:
        """Drop the synced replicas that are dispensable, as long as enough members remain."""
        synced = dict(roster.synced)
        for node, data_id in roster.synced.items():
            if len(synced) <= self._min_members(roster):
                break
            if node != self.owner and self._is_dispensable(node, data_id, primary):
                del synced[node]
        return replace(roster, synced=synced)

    def _min_members(self, roster: Roster) -> int:
        """Return how many synced members a commit needs.

        Dropping one of those would unblock no commit. So it stays while it is down, and can take over when it returns.
        """
        return self.definition.min_copies if roster.synchronous else 1

    def _must_leave(self, node: str, primary: Instance) -> bool:
        """Return whether a member may lack writes, or cannot get the next ones."""
        if primary.lapsed:
            return True  # The primary was found not to wait for its replicas, so any of them may lack writes.
        return self.is_untrusted(node) or self.instance(node).diverged

    def _is_dispensable(self, node: str, data_id: str, primary: Instance) -> bool:
        """Return whether a member holds commits up, or should no longer have a replica."""
        return data_id in primary.lagging or not self._is_wanted(node)

    def _is_wanted(self, node: str) -> bool:
        """Return whether a node should have an instance."""
        # A replica may keep running after its node was undefined, but could never be promoted there.
        is_undefined = bool(self.addresses) and node not in self.addresses
        return node in self.nodes and node not in self.standby and not is_undefined

    def _newcomers(self, roster: Roster, primary: Instance) -> dict[str, str]:
        """Return the replicas outside the roster that keep up with the primary, so that waiting for them is cheap."""
        if primary.lapsed:
            return {}
        candidates = {node: each.data_id for node, each in self.instances.items() if self._may_join(roster, node)}
        # Clones of a virtual machine can have the same data id, and the primary could not tell which one has a write.
        ids = [*roster.members.values(), *candidates.values()]
        unique = {node: data_id for node, data_id in candidates.items() if ids.count(data_id) == 1}
        return {node: data_id for node, data_id in unique.items() if data_id in primary.current}

    def _may_join(self, roster: Roster, node: str) -> bool:
        if node in roster.members or not self._is_wanted(node):
            return False
        if self.instances[node].diverged:
            return False
        return not self.is_reverted(node) and not self.has_foreign_writes(node)

    # --- assignments ------------------------------------------------------------------------------------------

    def assignment(self, node: str) -> Assignment | None:
        """Return what a node's guard needs to know, or None if its instance should be stopped."""
        roster = self.roster
        members = roster.members if roster else {}
        if self.must_stop and not self.state.active:
            return None  # The primary has stopped, so its commits no longer need the replicas.
        if node not in members and not self._is_needed(node):
            return None
        if roster is None:
            return Assignment(self.comparison.origin, vacant=self.is_vacant)
        is_stop_requested = self.must_stop or self.state.restart
        is_stopping = node == self.owner and is_stop_requested and not self.state.paused
        if is_stopping or node == self.resting:
            return None  # A start as a replica would overwrite the record of the primary's shutdown.
        common = Assignment(roster.origin, roster.term, members.get(node, ""), roster.kept_before, self.is_vacant)
        if node == self.owner and node in roster.synced:
            return self._primary_assignment(roster, common)
        return self._replica_assignment(roster, common, node)

    def _replica_assignment(self, roster: Roster, common: Assignment, node: str) -> Assignment:
        """Add whom a replica follows, and what its guard needs to *keep what may be unique*."""
        primary = self.primary if self.primary in self.addresses else ""
        confirmed = 0 if node in roster.members else roster.confirmed.get(node, 0)
        address = self.addresses.get(primary, "")
        return replace(common, primary=primary, address=address, confirmed=confirmed, led_since=roster.led_since)

    def _primary_assignment(self, roster: Roster, common: Assignment) -> Assignment:
        """Add the primary's settings. They follow only from the stored roster: *distrust before releasing*."""
        replicas = tuple(sorted(data_id for node, data_id in roster.members.items() if node != self.owner))
        peers = {*self.nodes, *roster.members}
        assignment = replace(
            common,
            leads=True,
            serial=roster.serial,
            replicas=replicas,
            peers={node: address for node, address in self.addresses.items() if node in peers},
            confirmed=self.required_offset(self.owner),
            shutdown=roster.shutdown,
        )
        if not roster.synchronous:
            return replace(assignment, max_lag=self.definition.max_lag)
        synced = tuple(sorted(data_id for node, data_id in roster.synced.items() if node != self.owner))
        if len(roster.synced) < self._min_members(roster):
            return replace(assignment, synced=synced, wait_for=(*replicas, NOBODY))
        return replace(assignment, synced=synced, wait_for=replicas)

    def _is_needed(self, node: str) -> bool:
        """Return whether an instance outside the roster should run."""
        # Stopping a replica for which the primary is still waiting would block the commits.
        awaited = self.instance(self.primary).awaited
        return self._is_wanted(node) or self.instance(node).data_id in awaited


def _choose_origin(copies: Collection[Instance]) -> str:
    """Return the database that has been replicated before, or else the one that is in use, or else the only one."""
    former = [copy for copy in copies if copy.term]
    in_use = [copy for copy in copies if copy.role == "primary"]
    origins = {copy.origin for copy in former or in_use or copies}
    return origins.pop() if len(origins) == 1 else ""


def _compare_copies(origin: str, copies: dict[str, Instance]) -> Comparison:
    """Find the copies of one database that have all of its writes.

    Timelines of different terms cannot be ordered, so such a copy must lead by both term and position. A promotion by
    hand begins a later timeline within a term, while the primary may go on. That position proves nothing.
    """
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
    has_forked = len(best) < len(copies) and any(copies[node].promoted_by_hand for node in best)
    if has_forked or not best:
        return Comparison(origin, reason=f"the copies on {', '.join(copies)} have different histories")
    return Comparison(origin, best)
