"""What one node does about one service: its lock, its shared state and the guard's orders. Pure: no I/O.

`decide` is called after every change. The caller sends the order, then performs the action, and calls it again.

Invariants: 1. The guard is told to run a service only under its lock, and after the state names this node and token.
2. The state is claimed only after the previous owner has confirmed its stop, been fenced, or (if it cannot be fenced)
outlived its lease while guarded. 3. The lock is released only once the service has stopped, or the state records why it
has not. 4. The guard is told to leave an owned service alone only after the state records that. The same goes for a
service whose owner a restore may have forgotten.
5. Only the recorded owner changes the roster of a replicated service: under its lock, or during a pause.
6. A name is no evidence. A *foreign* lock has this node's name, but another host or an earlier boot has taken it. It is
not renewed, and no stop is confirmed while it exists.
"""

import dataclasses
from typing import Literal, NamedTuple

import msgspec
from covey.components.management.failover.model.messages import (
    FOUND_ACTIVE,
    NO_RENEWAL,
    ORDERED,
    Member,
    Mode,
    Order,
    Status,
)
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import ONLY_A_STOP, State
from covey.components.records.shutdown import SHUTDOWN
from msgspec.structs import replace

PREPARE_TIMEOUT_SECONDS = 1.0
"""How long a healthy owner goes on serving while its successor loads the controllers."""

FINAL_POSITIONS_SECONDS = 3.0
"""How long a planned stop waits for the instances of a replicated service to report their final positions."""

Action = Literal["wait", "acquire", "adopt", "fence", "write", "release", "finish"]
"""*adopt* resumes a lease of this node's previous process. *finish* means that nothing is left to do here."""


class Decision(msgspec.Struct, frozen=True):
    """The guard's mode (None: as before) and one action. `state` is what to write, and `node` whom to fence."""

    mode: Mode | None
    action: Action = "wait"
    state: State | None = None
    node: str = ""


class Cause(NamedTuple):
    """Why a running service is stopped. The text completes "because"."""

    text: str
    is_failure: bool = False
    is_stop_request: bool = False


LOST_LOCK = Cause(NO_RENEWAL, is_failure=True)


class ServiceMachine:
    """The decisions of the node `me`, with one method for each situation."""

    def __init__(self, me: str, definition_id: str = "") -> None:
        self.leaving = False
        """Whether the node is giving up its services."""
        self.expelled = False
        """Whether it does so because it is no longer in the view."""
        self.is_lock_foreign = False
        """Whether the service has a foreign lock; see invariant 6."""
        self.cause = Cause("")
        """The cause of the last order to stop a running service."""
        self._me = me
        self._definition_id = definition_id
        self._handover_token: int | None = None
        """The token of the lock under which a hand-over has begun. It is never called off under that token."""
        self._mode: Mode | None = None
        """The mode of the last order."""
        self._healthy_since: float | None = None
        """Since when the service has run without a failing check, while the state names a `fenced` node."""
        self._successor_since: float | None = None
        """Since when this node has waited for a successor to load its controllers."""
        self._stopped_since: float | None = None
        """Since when the service has been stopped under a *stop* order."""
        self._was_blocked = False
        self._has_reported_stop = False
        """Whether the registry has a report of this node in which the service is not active."""
        self._has_unseen_run = False
        """Whether the lock was adopted from a previous process, and this one has not seen the service run."""

    def decide(
        self, now: float, situation: Situation, status: Status | None, token: int | None, *, retiring: bool = False
    ) -> Decision:
        """Return the next step.

        `status` is the guard's, or None until it has acknowledged the last order. `token` is that of the lock, if this
        node holds it. `retiring` means that the service was undefined or that the node is leaving.
        """
        reported = situation.status(self._me)
        self._has_reported_stop = reported is not None and reported.phase in ("stopped", "probing")
        if status is not None:  # The registry's copy of this node's report lags behind.
            own = Member(
                {situation.name: replace(status, disowns_lock=self.is_lock_foreign)},
                retiring,
                generation=situation.generation,
                definition_id=self._definition_id,
            )
            situation = dataclasses.replace(situation, members=situation.members | {self._me: own})
            self._track_health(now, situation.state, status)
            if not self._is_stopped_by_order(status):
                self._stopped_since = None
            elif self._stopped_since is None:
                self._stopped_since = now
        decision = self._decide(now, situation, status, token, retiring)
        self._mode = decision.mode or self._mode
        if decision.action in ("adopt", "acquire"):
            self._has_unseen_run = decision.action == "adopt"
        elif status is not None and status.phase == "running":
            self._has_unseen_run = False
        return decision

    def make_order(self, situation: Situation, mode: Mode) -> Order:
        """Return the order for this node's guard, without its times."""
        order = situation.order(self._me, mode)
        state = situation.state
        is_handing_over = state.is_owned_by(self._me) and state.token == self._handover_token
        if is_handing_over and self.cause.is_stop_request and not state.paused:
            # The request may have been withdrawn, but a start as a replica would still overwrite the shutdown's record.
            return replace(order, assignment=None)
        return order

    def _track_health(self, now: float, state: State, status: Status) -> None:
        """Note since when the service has run without a failing check, after a node was fenced for a failed stop."""
        is_healthy = status.phase == "running" and not status.failing
        if not (is_healthy and state.fenced):
            self._healthy_since = None
        elif self._healthy_since is None:
            self._healthy_since = now

    def _decide(
        self, now: float, situation: Situation, status: Status | None, token: int | None, retiring: bool
    ) -> Decision:
        state = situation.state
        if self._me in state.blocked:
            return self._while_blocked(situation, status, token)
        is_gone = not situation.defined and not state.active
        if self._was_blocked and is_gone:
            return self._leave_alone(status, token, retiring)  # The block was all that was left of the service.
        self._was_blocked = False
        is_owner = state.is_owned_by(self._me)
        must_guard = is_owner and not state.unguarded  # See invariant 4.
        has_unrecorded_run = state.paused and situation.is_unrecorded(self._me) and self._may_be_active(status)
        if state.paused and not (must_guard or has_unrecorded_run):
            if is_owner and (updated := _update_roster(situation)) != state:
                return Decision("leave", "write", updated)
            return self._leave_alone(status, token, retiring)
        if status is not None and status.phase == "blocked" and status.epoch == state.epoch:
            return self._record_failed_stop(situation, status)
        if has_unrecorded_run:
            mode: Mode = "stop" if retiring else "keep"
            return Decision(mode) if token is None else Decision(mode, "release")
        if token is None and situation.holder == self._me and not self.is_lock_foreign:
            return Decision(None, "adopt")
        # A restore can bring back a lock that this node has released since, and that another host has taken.
        may_be_released = token is not None and self._has_unseen_run and situation.has_lost_record
        overrides_hold = state.paused or self.leaving or situation.shutting_down
        if (situation.held or may_be_released) and not overrides_hold:
            return self._while_held(situation, status, token)
        if token is not None:
            return self._with_lock(now, situation, status, token, retiring)
        return self._without_lock(situation, status, retiring)

    # --- held, paused or blocked ------------------------------------------------------------------------------

    def _may_be_active(self, status: Status | None) -> bool:
        """Whether the guard has yet to find the service stopped. It has, if it is now told to leave it alone."""
        if status is None:
            return self._mode != "leave"
        return status.phase != "stopped"

    def _while_held(self, situation: Situation, status: Status | None, token: int | None) -> Decision:
        """Leave active resources running, because the restored state may be wrong about their owner."""
        state = situation.state
        if status is None or status.phase != "stopped" or status.epoch != state.epoch:
            return Decision("keep")
        if token is not None and not state.is_owned_by(self._me):
            return Decision("keep", "release")
        return self._stand_by(situation, status, is_chosen=False, retiring=not situation.defined)

    def _while_blocked(self, situation: Situation, status: Status | None, token: int | None) -> Decision:
        """The guard tries the stop again when the settings change, even if the service has been undefined."""
        self._was_blocked = True
        if status is not None and status.recovered and token is None:
            return Decision("leave", "write", situation.state.after_recovery(self._me))
        return self._leave_alone(status, token, self.leaving)

    def _leave_alone(self, status: Status | None, token: int | None, retiring: bool) -> Decision:
        if status is None:
            return Decision("leave")
        if token is not None:
            return Decision("leave", "release")
        return Decision("leave", "finish" if retiring else "wait")

    def _record_failed_stop(self, situation: Situation, status: Status) -> Decision:
        state = situation.state
        waiver = self._fence_waiver(situation, status)
        blocked = state.blocking(self._me, status.problem, situation.definition.resources, escalate=not waiver)
        blocked_ids = state.blocked_ids | {self._me: self._definition_id} if self._definition_id else state.blocked_ids
        return Decision(None, "write", replace(blocked, fence_waiver=waiver, blocked_ids=blocked_ids))

    def _fence_waiver(self, situation: Situation, status: Status) -> str:
        """Return why this node should not be fenced for its failed stop, or ""."""
        state = situation.state
        if situation.stop_reason or not situation.defined:
            return ONLY_A_STOP
        if state.is_owned_by(self._me) and state.restart:
            return "an operator asked only for a restart"
        if state.is_owned_by(self._me) and _is_being_edited(situation):
            return "an operator asked only for a change of its resources"
        return "a resource is misconfigured, which is no fault of the host" if status.misconfigured else ""

    # --- without the lock -------------------------------------------------------------------------------------

    def _without_lock(self, situation: Situation, status: Status | None, retiring: bool) -> Decision:
        if self._mode == "run":
            self.cause = LOST_LOCK
        if status is None:
            must_stop = retiring or self._mode in ("run", "stop")
            return Decision("stop" if must_stop else "keep")
        if status.epoch != situation.state.epoch and status.phase in ("stopped", "found", "blocked"):
            return Decision("keep")  # The guard probes again when it learns of the new epoch.
        if status.phase == "probing":
            must_stop = retiring or self._mode == "run"
            return Decision("stop" if must_stop else "keep")
        is_chosen = not retiring and self._is_chosen(situation, status)
        if status.phase == "stopped":
            return self._stand_by(situation, status, is_chosen, retiring)
        if status.phase == "found" and is_chosen:
            return self._seek_lock(situation)
        if status.phase == "found" and not retiring and self._adopts_after_restore(situation):
            return Decision("keep")
        if status.phase == "found" and not retiring and _is_best_copy_unknown(situation):
            return Decision("stop" if _awaits_instance_start(situation, self._me) else "keep")
        return Decision("stop")

    def _is_chosen(self, situation: Situation, status: Status) -> bool:
        """Return whether this node should take the service's lock."""
        if situation.holder:
            return False
        has_probed = status.fingerprint == situation.definition.fingerprint
        can_adopt = situation.is_edited_during_pause(self._me) and self._can_change_in_place(situation)
        return (has_probed or can_adopt) and situation.choice == self._me

    def _adopts_after_restore(self, situation: Situation) -> bool:
        """Return whether this node is to adopt the service, once a lock from the backup has expired."""
        return situation.has_lost_record and not situation.is_holder_heard and situation.choice == self._me

    def _stand_by(self, situation: Situation, status: Status, is_chosen: bool, retiring: bool) -> Decision:
        """The service is stopped here."""
        state = situation.state
        if self.is_lock_foreign and not self.leaving:
            return Decision("keep")
        if state.is_owned_by(self._me) and not self.is_lock_foreign:
            doubt = _doubt_about_stop(situation, status)
            if not doubt:
                return Decision("keep", "write", self._confirm_stop(situation, status))
            if not situation.defined:  # Nothing would probe an undefined service again.
                return Decision("keep", "write", state.blocking(self._me, doubt, ()))
        if retiring:
            must_stop_replica = not situation.defined and status.has_replica
            is_done = self._is_stopped_by_order(status) and not must_stop_replica
            return Decision("stop", "finish" if is_done else "wait")
        if is_chosen:
            return self._seek_lock(situation)
        return Decision("keep")

    def _confirm_stop(self, situation: Situation, status: Status) -> State:
        """Return the shared state which records that the service has stopped on this node.

        An unplanned stop is recorded with its cause. A stop counts as planned if it was requested, or has happened
        during a pause of the service (`unguarded`) or during the hold after a restore (`held`).

        The state's `target` is the node on which the service is to start next, or "" to leave the choice open.
        """
        state = situation.state
        is_planned = state.unguarded or situation.stop_reason or situation.held
        # If the guard has only followed an order to stop, `self.cause` says why this node gave that order.
        cause = self.cause.text if status.stop_cause == ORDERED else status.stop_cause
        failure = cause or f"{self._me} was restarted"
        ended = state.ended("" if is_planned else failure)
        if situation.stop_reason or situation.definition.failback:
            return ended  # No `target` is needed: the service is to run nowhere, or on its preferred node.
        if state.unguarded:
            # The service has stopped during a pause, as for a reboot of this host, and is to start here again.
            return replace(ended, target=state.target or self._me)
        return ended

    def _seek_lock(self, situation: Situation) -> Decision:
        can_proceed = situation.fence_target or not situation.obstacle(self._me)
        return Decision("keep", "acquire" if can_proceed else "wait")

    # --- with the lock ----------------------------------------------------------------------------------------

    def _with_lock(
        self, now: float, situation: Situation, status: Status | None, token: int, retiring: bool
    ) -> Decision:
        state = situation.state
        has_claimed = state.is_owned_by(self._me) and state.token == token
        is_handing_over = self._handover_token == token
        if state.paused and has_claimed and not is_handing_over:
            return Decision(None, "write", replace(state, unguarded=True))
        if is_handing_over:
            return self._hand_over(now, situation, status)
        cause = self._cause_to_retire() if retiring else None
        if has_claimed and not retiring:
            cause = self._cause_to_hand_over(now, situation, status)
        if cause:
            self.cause = cause
            self._handover_token = token
            self._successor_since = None
            return self._hand_over(now, situation, status)
        if has_claimed and state.restart and not state.unguarded:
            self.cause = Cause("an operator restarted it")
            return self._restart(now, situation, status)
        if has_claimed and not state.unguarded:
            return self._keep_running(now, situation, status)
        if status is None:
            return Decision("keep")
        if state.token == token and not state.paused:
            return self._reclaim(situation, token)
        return self._take_over(situation, token)

    def _cause_to_retire(self) -> Cause:
        if self.expelled:
            return Cause(f"{self._me} dropped out of the cluster", is_failure=True)
        return Cause("its node is leaving" if self.leaving else "it was undefined")

    def _take_over(self, situation: Situation, token: int) -> Decision:
        """The lock is newly acquired."""
        if situation.choice != self._me:
            return Decision("keep", "release")
        if node := situation.fence_target:
            return Decision("keep", "fence", node=node)
        if situation.obstacle(self._me):
            return Decision("keep", "release")
        claim = self._new_claim(situation, token)
        if situation.is_edited_during_pause(self._me):  # The old resources are adopted, and then changed as usual.
            claim = replace(claim, fingerprint=situation.state.fingerprint, resources=situation.state.resources)
        return self._write_claim(situation, claim)

    def _reclaim(self, situation: Situation, token: int) -> Decision:
        """A pause has ended before this node released the lock, so the lock's terms still apply."""
        state = situation.state
        if situation.replication and situation.replication.unfit(self._me):
            return Decision("keep", "release")
        claim = replace(self._new_claim(situation, token), blocked=state.blocked, terms=state.terms)
        claim = replace(claim, fingerprint=state.fingerprint, resources=state.resources)  # They may still be active.
        return self._write_claim(situation, claim)

    def _new_claim(self, situation: Situation, token: int) -> State:
        state = situation.state
        definition = situation.definition
        move_is_pending = state.unguarded and state.target != self._me
        keeps_target = definition.failback or move_is_pending
        return State(
            self._me,
            token,
            definition.fingerprint,
            active=True,
            epoch=state.epoch,
            target=state.target if keeps_target else "",
            terms=definition.terms,
            resources=definition.resources,
            stopped=state.stopped,
            fenced=state.fenced,
            proven=state.proven,
            roster=situation.replication.claim(self._me, token) if situation.replication else None,
            owner_id=self._definition_id,
        )

    def _write_claim(self, situation: Situation, claim: State) -> Decision:
        """Record this node as the owner, after fencing a previous one that has not confirmed its stop."""
        state = situation.state
        has_other_owner = state.active and state.owner != self._me
        if has_other_owner and situation.can_fence(state.owner):
            return Decision("keep", "fence", node=state.owner)
        return Decision("keep", "write", claim)

    def _keep_running(self, now: float, situation: Situation, status: Status | None) -> Decision:
        state = situation.state
        definition = situation.definition
        if node := situation.fence_target:
            return Decision("run", "fence", node=node)
        if state.fingerprint != definition.fingerprint and not situation.obstacle(self._me, ignoring=self._me):
            # No other node has the new resources active. The old ones are listed until the guard has stopped them.
            resources = tuple(dict.fromkeys(state.resources + definition.resources))
            return Decision("run", "write", replace(state, fingerprint=definition.fingerprint, resources=resources))
        if status is not None and (confirmed := _confirm_resources(situation, status)) != state:
            return Decision("run", "write", confirmed)
        if (updated := _update_roster(situation)) != state:
            return Decision("run", "write", updated)
        has_recovered = self._healthy_since is not None and now >= self._healthy_since + definition.failure_window
        if state.fenced and has_recovered:
            return Decision("run", "write", replace(state, fenced=""))
        return Decision("run")

    def _restart(self, now: float, situation: Situation, status: Status | None) -> Decision:
        """The request ends only after the stop has been published, so that a report of the old run cannot follow it."""
        is_published = self._is_stopped_by_order(status) and self._has_reported_stop
        if not is_published or _has_primary(status):
            return Decision("stop")
        replication = situation.replication
        if replication and not replication.has_read_stopped_primary and not self._are_positions_overdue(now):
            return Decision("stop")
        roster = replication.after_planned_stop() if replication else None
        return Decision("stop", "write", replace(situation.state, restart=False, roster=roster))

    def _can_change_in_place(self, situation: Situation) -> bool:
        """Return whether the owner can change over to the defined resources without a hand-over."""
        state = situation.state
        if situation.definition.extends(state.resources):
            return True
        # Two services that exchange resources would wait for each other, unless they stop first.
        return bool(state.resources) and not situation.formers

    def _cause_to_hand_over(self, now: float, situation: Situation, status: Status | None) -> Cause | None:
        state = situation.state
        definition = situation.definition
        if situation.stop_reason:
            return Cause(situation.stop_reason, is_stop_request=True)
        if self._me in situation.standby:
            return Cause(f"{self._me} is in standby")
        if not situation.allows(self._me):
            change = "no longer has the labels" if definition.selector else "is no longer listed"
            return Cause(f"{self._me} {change} in `nodes`")
        if state.fingerprint != definition.fingerprint and not self._can_change_in_place(situation):
            return Cause("its resources have changed")
        if status is None:
            return None
        if failure := self._failure(situation, status):
            return Cause(failure, is_failure=True)
        if self._is_successor_ready(now, situation):
            return Cause("an operator moved it" if state.target else "it returns to a preferred node")
        return None

    def _failure(self, situation: Situation, status: Status) -> str:
        """Return why the service cannot stay on this node, or ""."""
        # A primary whose address has failed can still serve some clients, so it is stopped only for a successor.
        is_last_primary = _has_primary(status) and not situation.spares(self._me)
        if status.failure(retrying=True) and not is_last_primary:
            return f"it failed ({status.failed})"
        if status.missing:
            return f"a resource is not available ({status.missing})"
        if status.unmet:
            return f"a requirement was lost ({status.unmet})"
        if self._must_compare_copies(situation, status):
            return f"{self._me} was restarted"
        return "its copy cannot be promoted again" if self._lacks_writes(situation, status) else ""

    def _must_compare_copies(self, situation: Situation, status: Status) -> bool:
        """Whether an adopted lock must be given up, because nothing shows that the owner's copy is still complete.

        A lock can outlast a power cut of all hosts. A start under it would not wait for the replicas to report their
        positions, whereas the choice of a node for a free lock does.
        """
        replication = situation.replication
        if not self._has_unseen_run or replication is None or status.instance is None:
            return False
        return status.instance.role in ("stopped", "replica") and replication.lacks_final_offset

    def _lacks_writes(self, situation: Situation, status: Status) -> bool:
        """Whether the owner's copy cannot be promoted again. After a restore, a primary runs on meanwhile."""
        replication = situation.replication
        if replication is None or status.instance is None:
            return False
        if replication.roster is None:
            return status.instance.role in ("stopped", "replica")
        return bool(replication.unfit(self._me))

    def _is_successor_ready(self, now: float, situation: Situation) -> bool:
        successor = situation.successor(self._me)
        status = situation.status(successor)
        if status is None:
            self._successor_since = None
            return False
        if self._successor_since is None:
            self._successor_since = now
        return status.prepared or now >= self._successor_since + PREPARE_TIMEOUT_SECONDS

    def _hand_over(self, now: float, situation: Situation, status: Status | None) -> Decision:
        """Stop the service, record that, and release the lock."""
        if status is None or not self._is_stopped_by_order(status):
            return Decision("stop")
        state = situation.state
        replication = situation.replication
        if not state.is_owned_by(self._me):
            return Decision("stop", "release")
        ended = replace(state.ended(self._failure_at_hand_over(situation, status)), fenced="")
        if situation.stop_reason == SHUTDOWN and not situation.definition.failback:
            ended = replace(ended, target=state.target or self._me)  # It returns here, if this node does in time.
        if replication is None:
            return Decision("stop", "write", ended)
        # A successor records the final positions in its claim. Without a successor, only this node can.
        is_requested = situation.stop_reason or self.cause.is_stop_request  # A start may already have followed.
        if is_requested and not replication.has_seen_stop and not self._are_positions_overdue(now):
            return Decision("stop")
        roster = replication.after_planned_stop() if is_requested else replication.after_stop()
        return Decision("stop", "write", replace(ended, roster=roster))

    def _are_positions_overdue(self, now: float) -> bool:
        return self._stopped_since is None or now >= self._stopped_since + FINAL_POSITIONS_SECONDS

    def _failure_at_hand_over(self, situation: Situation, status: Status) -> str:
        """Return why the run has ended unplanned, or "". A fault may have ended it before a planned hand-over."""
        if self.cause.is_failure:
            return self.cause.text
        if situation.stop_reason or situation.held:
            return ""
        was_down_already = self._has_unseen_run and status.stop_cause not in (ORDERED, FOUND_ACTIVE)
        if was_down_already:
            return status.stop_cause or f"{self._me} was restarted"
        return status.interruption

    def _is_stopped_by_order(self, status: Status | None) -> bool:
        """Whether the service is stopped and the guard knows that it must stay so."""
        return self._mode == "stop" and status is not None and status.phase == "stopped"


def _doubt_about_stop(situation: Situation, status: Status) -> str:
    """Return why the service may still run, although a node with its owner's name has found it stopped, or ""."""
    if situation.is_left_on_former_host:
        return f"it was left active on an earlier node named {situation.state.owner}"
    # A resource that was left running during a pause may still run, even if it can no longer be found.
    return status.missing if situation.state.unguarded else ""


def _update_roster(situation: Situation) -> State:
    replication = situation.replication
    return replace(situation.state, roster=replication.next_roster()) if replication else situation.state


def _is_best_copy_unknown(situation: Situation) -> bool:
    """Whether the copies have yet to be compared. A database that was found running is not stopped meanwhile."""
    replication = situation.replication
    if replication is None or situation.stop_reason:
        return False
    return replication.roster is None and not (replication.comparison.nodes and situation.choice)


def _awaits_instance_start(situation: Situation, node: str) -> bool:
    """Whether a node's instance is stopped, and must start so that its copy can be compared.

    A guard starts an instance only while the service is stopped on its node. So any resources that were found active
    there must stop first, or the comparison would never end.
    """
    replication = situation.replication
    if replication is None or node not in replication.starting:
        return False
    return replication.instance(node).role == "stopped"


def _has_primary(status: Status | None) -> bool:
    """Whether the node's instance was a primary when the guard last read it."""
    return status is not None and status.instance is not None and status.instance.role == "primary"


def _is_being_edited(situation: Situation) -> bool:
    """Whether the owner has yet to change over to the defined resources. A stored state may list none."""
    state = situation.state
    definition = situation.definition
    return state.fingerprint != definition.fingerprint or state.resources not in ((), definition.resources)


def _confirm_resources(situation: Situation, status: Status) -> State:
    """Return the state with the resources that the owner's guard runs, and those of them that have worked."""
    state = situation.state
    definition = situation.definition
    is_current = status.fingerprint == state.fingerprint == definition.fingerprint
    if status.phase != "running" or not is_current:
        return state
    return replace(state, resources=definition.resources, proven=status.proven)
