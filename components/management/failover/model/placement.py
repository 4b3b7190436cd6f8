"""Where a service should run, and what it waits for. Pure: no I/O.

Every node derives the same answers from the same registry contents. They need not agree for safety, which rests on the
lock and on compare-and-swap of the service's state.

A node's *backlog* is the declarations that the service may need, and that the node has yet to apply. The *owner* is the
node that runs the service, or ran it last.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from covey.components.records.failover import ONLY_A_STOP, ServiceRecords
from covey.components.records.shutdown import SHUTDOWN

from .messages import Event, Member, Mode, Order, Status
from .replication import Replication

ACTIVITY = {
    "probing": "is still probing it",
    "found": "has active resources of it",
    "starting": "is starting it",
    "running": "is running it",
    "stopping": "is stopping it",
    "blocked": "could not stop it",
}


class Restore(NamedTuple):
    """A restore or forced recovery of the registry: its `revision`, and for how many seconds this node has known it."""

    revision: int
    age: float


@dataclass(frozen=True)
class Situation(ServiceRecords):
    """What is known about one service."""

    members: dict[str, Member] = field(default_factory=dict)
    """The reports of the nodes that take part in failover."""
    holder: str = ""
    """The node that has the service's lock, or ""."""
    awaited: tuple[str, ...] = ()
    """The online nodes, while it is worth waiting for those of them that do not report yet."""
    formers: tuple[str, ...] = ()
    """Other services under which some of its resources may still be active. Its lock does not cover them."""
    unfenceable: dict[str, str] | None = None
    """Why a node must not be fenced for a failed stop, by node. None while that is unknown."""
    fenceable: frozenset[str] = frozenset()
    """The nodes that have a fence device."""
    restart_overdue: bool = False
    """Whether a pause for a node's restart has lasted longer than a restart should."""
    held: bool = False
    """Whether the cluster is held after a restore.

    The definition and the state may then be out of date, so they cause no start, stop or fencing.
    """
    addresses: dict[str, str] = field(default_factory=dict)
    """See `Replication.addresses`."""
    generation: int = 0
    """See `Replication.generation`."""
    recent_move: str = ""
    """The state's `moved`, unless that was long ago."""
    other_clusters: dict[str, str] = field(default_factory=dict)
    """The cluster of each node that is in another one."""
    shutting_down: bool = False
    """True from `covey cluster offline` until shortly after the quorum has returned."""
    recent_recovery: Event | None = None
    """The last recovery, unless that was long ago."""
    declarations_revision: int = 0
    """Identifies the declared resources. It is 0 if there have never been any."""
    restore: Restore | None = None
    """The last restore, until its marker is deleted."""
    definition_ids: dict[str, str] = field(default_factory=dict)
    """The id of each node's definition, where it is known. A node that reports gives its own."""

    def allowed_nodes(self, default: Iterable[str] = ()) -> list[str]:
        """Return the service's `nodes` by preference, or the `default` if it may run on all."""
        if self.definition.selector:
            return sorted(filter(self.allows, self.labels))
        return list(self.definition.nodes or default)

    @property
    def stop_reason(self) -> str:
        """Why the service must run on no node, or "". A shutdown spares a paused service."""
        if self.state.stopped:
            return "an operator stopped it"
        return SHUTDOWN if self.shutting_down and not self.state.paused else ""

    @property
    def longest_lease(self) -> float:
        """The defined lease, or that of the last claim if it was longer."""
        return max(self.definition.ttl, self.state.terms[0] if self.state.terms else 0.0)

    @property
    def has_lost_record(self) -> bool:
        """Whether a host may still run the service under a lease that a restore has made the registry forget."""
        return self.forgotten_lease_seconds > 0

    @property
    def forgotten_lease_seconds(self) -> float:
        """For how much longer the service `has_lost_record`.

        The reports cannot rule that out. The holder may be a node that was defined after the backup, or an earlier
        host of a node that reports. So this lasts for one lease, or until a node that has waited as long makes a claim.
        """
        if self.restore is None or not self.has_restored_owner:
            return 0.0
        return max(self.longest_lease - self.restore.age, 0.0)

    @property
    def has_restored_owner(self) -> bool:
        """Whether the state's owner comes from a restore, because no node has made a claim since."""
        return self.restore is not None and self.state.token <= self.restore.revision

    def is_unrecorded(self, node: str) -> bool:
        """Return whether a restore may have lost the record that a node runs the service."""
        return self.has_restored_owner and not self.state.is_owned_by(node)

    @property
    def is_holder_heard(self) -> bool:
        """Whether the host that has taken the lock reports."""
        return self.holder in self.members and not self._report(self.holder).disowns_lock

    @property
    def is_owner_heard(self) -> bool:
        """Whether a node reports that can confirm the owner's stop."""
        return self.state.owner in self.members and not self.is_left_on_former_host

    @property
    def has_former_owner(self) -> bool:
        """Whether the last claim is that of a host whose name now belongs to another node."""
        return self._is_redefined(self.state.owner, self.state.owner_id)

    @property
    def former_blockers(self) -> list[str]:
        """The names under which a stop has failed on such a host."""
        state = self.state
        recorded_ids = {state.owner: state.owner_id} | state.blocked_ids
        return [node for node in sorted(state.blocked) if self._is_redefined(node, recorded_ids.get(node, ""))]

    def _is_redefined(self, node: str, recorded_id: str) -> bool:
        member = self.members.get(node)
        present_id = member.definition_id if member else self.definition_ids.get(node, "")
        is_comparable = bool(recorded_id and present_id)
        return is_comparable and present_id != recorded_id

    @property
    def is_left_on_former_host(self) -> bool:
        """Whether the service may outlast its lease on such a host."""
        state = self.state
        outlasts_lease = state.unguarded or state.owner in state.blocked
        return outlasts_lease and self.has_former_owner

    @property
    def escapes_fencing(self) -> bool:
        """Whether the service may still run on such a host, which a fencing of its former name need not reach."""
        has_lease = self.holder == self.state.owner
        return self.is_left_on_former_host or (self.has_former_owner and has_lease)

    @property
    def is_left_unattended(self) -> bool:
        """Whether a pause has left the service on a host that neither reports nor can be fenced."""
        state = self.state
        if not (state.active and state.unguarded) or self.is_owner_heard:
            return False
        if self.is_left_on_former_host:
            return self._phase(state.owner) != "found"  # The host may be the same, and then adopts the service.
        return not self.can_fence(state.owner)

    @cached_property
    def replication(self) -> Replication | None:
        """What is known about the instances, if the service is replicated."""
        if not self.definition.replicated:
            return None
        current = {node: member for node, member in self.members.items() if member.generation == self.generation}
        statuses = {node: member.services.get(self.name, Status()) for node, member in current.items()}
        instances = {node: status.instance for node, status in statuses.items() if status.instance}
        return Replication(
            self.definition,
            self.state,
            instances,
            self.addresses,
            self.holder,
            self.standby,
            self.generation,
            is_shut_down=self.stop_reason == SHUTDOWN,
        )

    @property
    def defined(self) -> bool:
        """False for a service that was undefined, but is not known to have stopped."""
        return bool(self.definition.resources)

    @property
    def active_nodes(self) -> list[str]:
        """The nodes that report active resources, even if those are of another definition."""
        return sorted(node for node in self.members if self._report(node).is_active)

    def status(self, node: str) -> Status | None:
        """Return a node's status. One that predates the definition or the epoch counts as probing."""
        if node not in self.members:
            return None
        return Status() if self._is_outdated(node) else self._report(node)

    def order(self, node: str, mode: Mode) -> Order:
        """Return an order for a node's guard, without its times."""
        state = self.state
        is_candidate = self.allows(node) and not self.is_catching_up(node)
        is_owner = state.is_owned_by(node)
        is_wanted = node == state.target or self.definition.failback
        return Order(
            mode,
            state.epoch,
            fingerprint=state.fingerprint,
            paused=state.paused,
            proven=state.proven,
            witness=not (is_candidate or is_owner),
            expected=is_wanted and not is_owner and self.choice == node,
            assignment=self.replication.assignment(node) if self.replication else None,
            has_spare=is_owner and self.replication is not None and bool(self.spares(node)),
            has_other_owner=state.active and not is_owner,
        )

    def spares(self, owner: str) -> list[str]:
        """Return the other nodes that can run the service, and on which it has not failed."""
        return [node for node in self.ranking if node != owner and not self.unfit(node)]

    def unfit(self, node: str, *, retrying: bool = False) -> str:
        """Return why a node cannot run the service, or "". With `retrying`, failures of some time ago do not count."""
        return self.unfit_host(node, retrying=retrying) or (self.replication.unfit(node) if self.replication else "")

    def unfit_host(self, node: str, *, retrying: bool = False) -> str:
        """Like `unfit`, but without regard to the node's copy of the data."""
        if not self.allows(node) or node in self.standby:
            return self.exclusion(node)
        is_absent = node not in self.members
        if is_absent and self.addresses and node not in self.addresses:
            return "it is no longer a node of the cluster"
        if node in self.state.blocked:
            return f"a stop failed there ({self.state.blocked[node]})"
        if is_absent and node in self.other_clusters:
            return f"it is in the cluster {self.other_clusters[node]}"
        return self.exclusion(node) or self.current_report(node).unfit(retrying=retrying)

    @property
    def ranking(self) -> list[str]:
        """The nodes that can run the service: the target of a move first, then by preference.

        Nodes on which it has failed get another try only if there are no others. Those that are held down come last,
        after those that are behind.
        """
        nodes = self.allowed_nodes(sorted(self.members))
        fit = [node for node in nodes if not self.unfit(node)]
        fit = fit or [node for node in nodes if not self.unfit(node, retrying=True)]
        if self.replication:
            return self._rank_copies(self.replication, fit)
        return sorted(fit, key=lambda node: (self._demotion(node), node != self.state.target))

    def _rank_copies(self, replication: Replication, nodes: list[str]) -> list[str]:
        """A demotion only lowers a node's preference, so it never makes a less complete copy the choice."""
        target = "" if any(self._demotion(self.state.target)) else self.state.target
        return replication.rank(sorted(nodes, key=self._demotion), target)

    def _demotion(self, node: str) -> tuple[bool, bool]:
        """Return a sort key with two reasons to rank a node lower, the weightier one first.

        1. The node has not yet met the service's requirements for long enough that the service may move back to it.
        2. Its backlog is unknown or not empty, and the service has run before.
        """
        must_meet_requirements_longer = bool(self.hold_down(node))
        # Backlogs do not count before the first start, whose node would otherwise depend on which node reports first.
        is_demoted_for_backlog = bool(self.state.owner) and self.is_behind(node)
        return must_meet_requirements_longer, is_demoted_for_backlog

    def backlog(self, node: str) -> list[str] | None:
        """Return declarations of the service that a node has yet to apply, or None until it has compared them."""
        if not self.declarations_revision or node not in self.labels:
            return []
        reported = self.labels[node].backlog
        if reported.revision == self.declarations_revision:
            return reported.services.get(self.name)
        return None if node in self.members else []

    def lost_by_move(self, node: str) -> list[str]:
        """Return the declarations that the owner has applied and `node` has not. Return [] if that is unknown."""
        owner_backlog = self.backlog(self.state.owner)
        if owner_backlog is None:
            return []
        return [name for name in self.backlog(node) or () if name not in owner_backlog]

    def is_behind(self, node: str) -> bool:
        """Return whether a healthy service should not move to a node, because its backlog is unknown or not empty.

        A node that is behind can still take the service over after a failure.
        """
        state = self.state
        if state.is_owned_by(node):
            return False  # The service is on this node already.
        if state.is_exempt(node):
            return False  # The move to this node was told to ignore the backlog.
        # With `failback`, `target` is a lasting preference. Without it, `target` is set for a single move, such as
        # the service's return after a shutdown or a reboot. A backlog does not hold up that move.
        is_target_of_single_move = node == state.target and not self.definition.failback
        if is_target_of_single_move:
            return False
        return self.backlog(node) != []  # None, an unknown backlog, counts too.

    def hold_down(self, node: str) -> float:
        """Return for how many seconds a node must have met its requirements before a failback, or 0 if it has."""
        if not self.definition.failback or self.state.is_owned_by(node):
            return 0.0
        return self._report(node).hold_down

    @property
    def choice(self) -> str:
        """The node that should take the free lock, or "". Where the service is already active, it is adopted."""
        ranking = [] if self.stop_reason else self.ranking
        found = [node for node in ranking if self._phase(node) == "found"]
        if self.state.owner in found:
            return self.state.owner
        return next(iter(found or ranking), "")

    def successor(self, node: str) -> str:
        """Return the node to which a healthy holder should hand the service, or ""."""
        best = next(iter(self.ranking), node)
        wanted = best == self.state.target or self.definition.failback
        if not wanted or best == node:
            return ""
        if self.state.blocked:
            return ""
        if self.unfit(best) or self.is_behind(best):
            return ""
        return "" if self.obstacle(best, ignoring=node) else best

    def can_fence(self, node: str) -> bool:
        return node in self.fenceable or bool(self.definition.fence)

    @property
    def fence_target(self) -> str:
        """The node whose failed stop is to be resolved by fencing it, or ""."""
        return next(iter(self.state.blocked)) if self.state.blocked and not self.fence_obstacle else ""

    @property
    def fence_obstacle(self) -> str:
        """Why the failed stop of a blocked service is left to an operator, or ""."""
        state = self.state
        if not all(map(self.can_fence, state.blocked)):
            return "the node has no fence device, and the service no fence command"
        if formers := self.former_blockers:
            return f"the stop has failed on an earlier node named {formers[0]}"
        if state.paused:
            return "the service is paused"
        if self.held:
            return "the cluster is held"
        if self.stop_reason:
            return ONLY_A_STOP
        if not state.escalate:
            return state.fence_waiver or "its node has ruled that out"
        if len(state.blocked) > 1:
            return "the stop has failed on several nodes"
        if state.fenced:
            return f"{state.fenced} has already been fenced for a failed stop"
        if self.unfenceable is None:
            return "the state of the registry servers is unknown"
        return next((self.unfenceable[node] for node in state.blocked if node in self.unfenceable), "")

    def obstacle(self, node: str, ignoring: str = "") -> str:
        """Return why `node` must not start the service yet, or "". `ignoring` is a holder that would stop first."""
        state = self.state
        if state.paused:
            return "it is paused"
        if self.held:
            return "the cluster is held"
        if self.stop_reason:
            return self.stop_reason
        if state.blocked:
            return f"a stop failed on {', '.join(sorted(state.blocked))}"
        if self.formers:
            return f"its resources may still be active as part of the service {self.formers[0]}"
        for other in sorted(self.members.keys() - {ignoring}):
            phase = self._phase(other)
            if phase != "stopped" and (other, phase) != (node, "found"):
                return f"{other} {ACTIVITY[phase]}"
        silent = [other for other in self.awaited if other not in self.members]
        if silent and state.fingerprint != self.definition.fingerprint:
            return f"it has not been probed on {', '.join(silent)} yet"
        if doubt := self._doubt_about_last_run(node, ignoring):
            return doubt
        if self.replication:
            return self.replication.obstacle(node, [other for other in self.members if not self.unfit_host(other)])
        return ""

    def _doubt_about_last_run(self, node: str, ignoring: str) -> str:
        """Return why the service may still be active on a host that has run it before, or ""."""
        state = self.state
        if self.is_left_on_former_host and self.is_left_unattended:
            return f"it was left running during a pause, on an earlier node named {state.owner}"
        if state.active and state.owner not in (node, ignoring):
            will_be_fenced = state.owner not in self.members and self.can_fence(state.owner)
            if state.unguarded and not will_be_fenced:
                return f"it was left running on {state.owner} during a pause, and {state.owner} has not stopped it"
            if state.owner in self.members:
                return f"{state.owner} has not confirmed the stop yet"
        return self.describe_lost_record() if self.has_lost_record else ""

    def describe_lost_record(self) -> str:
        """Return why the service waits while it `has_lost_record`."""
        absent = [node for node in self.allowed_nodes(sorted(self.addresses)) if node not in self.members]
        suspects = " or ".join(absent) or "a host that the restored data does not know"
        return f"{suspects} may run it until {self.longest_lease:g} s, its lease, after the registry's recovery"

    def _report(self, node: str) -> Status:
        return self.members[node].services.get(self.name, Status()) if node in self.members else Status()
