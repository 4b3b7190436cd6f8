"""The entry to all decisions of a node. Pure: no I/O.

The caller passes each new assignment to `assign`. It calls `plan` for a class and makes the changes that are due. It
calls `step` for the actions, checks and outcomes that follow. It makes the records durable before it carries out
anything that is returned from here.

To *close* a change is to settle its record and drop its undo. Two sets of an assignment often prevent that:

- `reserved` has the changes that no node has checked yet. The rollout may still take them back.
- `lacking` has the declarations of which this node has no version now, and which a later turn brings.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.node.class_decisions import due_changes
from covey.components.management.declared.node.class_decisions.reports import KEEPS_CHANGING
from covey.components.management.declared.node.class_decisions.undo import abandon_undos
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import CLOCK_TICK_SECONDS, Observation, Work
from covey.components.management.declared.node.state.record import Records
from covey.components.management.declared.node.state.states import (
    Applying,
    Passed,
    Restore,
    Settled,
    Undefine,
    Verifying,
)
from covey.components.management.declared.node.state.workload import Workload
from covey.components.management.declared.rollouts.state import TurnReport

from .actions_and_checks import CHECK_INTERVAL_SECONDS, ActionOrCheck, JobScheduler
from .providers import find_provision, is_needed_for_undos
from .sources import Sources
from .turn_outcome import LocalTurn, blame
from .waits import find_unsettled_changes, update_waits


@dataclass
class Step:
    """The jobs to start, a new outcome to report, and when to step again."""

    jobs: list[ActionOrCheck] = field(default_factory=list)
    report: TurnReport | None = None
    next_at: float = math.inf


class Convergence:
    """Decides how a node comes to match its assignment. `records` is the content of its journal.

    For an actor, `host` is the workload of the node that plays it, which has the packages.
    """

    def __init__(
        self,
        records: Records,
        new_class: Callable[[], DeclaredClass],
        observe: Callable[[str], Observation],
        host: Workload | None = None,
    ) -> None:
        self.workload = Workload(records, new_class, observe)
        self._host = host or self.workload
        self.jobs = JobScheduler(self.workload)
        self.sources = Sources(self.workload)
        self._turn: LocalTurn | None = None

    @property
    def _names_in_turn(self) -> frozenset[str]:
        return self._turn.names if self._turn else frozenset()

    @property
    def on_trial(self) -> frozenset[str]:
        """The declarations of a guarded turn that has no outcome yet."""
        return self._turn.names if self._turn and self._turn.is_guarded and not self._turn.is_over else frozenset()

    # --- assignments ---

    def assign(
        self, now: float, node_name: str, assignment: Assignment, since: float, applied: Mapping[str, str]
    ) -> None:
        """Replace the turn and the declarations. A changed declaration needs a discovery begun at `since` or later.

        `applied` has the digests of the declarations that an earlier run has applied, by name.
        """
        self.sources.assign(assignment)
        assignment = self.sources.resolve()
        is_other_turn = assignment.turn != self.workload.assignment.turn
        self.workload.add_classes(assignment)
        self._close_reported_changes(assignment, is_other_turn)
        self.workload.assign(node_name, assignment, since, applied)
        if assignment.turn is None:
            self._turn = None
        elif is_other_turn:  # It needs new discoveries too.
            self._turn = LocalTurn(now, assignment.turn, self.workload)
            for declared in self.workload.classes.values():
                declared.begin_turn(since, assignment.turn.names, assignment.turn.id)
        # In a guarded turn, every change gets an undo, even if its own declaration has no policy.
        guarded = {}
        if self._turn and self._turn.is_guarded:
            guarded = dict.fromkeys(self._turn.names, self._turn.turn.id)
        for declared in self.workload.classes.values():
            declared.guarded = guarded
        self.follow_sources(now)

    def follow_sources(self, now: float) -> bool:
        """Give the references their present values. Return whether that has changed the workload's declarations.

        This must precede each `step`. Afterwards, each class with `needs_plan` must be planned.
        """
        has_changed = self.sources.update_values(now)
        if has_changed:
            self.workload.assign(self.workload.node_name, self.sources.resolve(), now + CLOCK_TICK_SECONDS, {})
            for declared in self.workload.classes.values():
                declared.needs_plan = True
        self.sources.update_waits()
        return has_changed

    def _close_reported_changes(self, assignment: Assignment, is_other_turn: bool) -> None:
        """Close the changes of a successful turn if the next assignment shows that the rollout has not taken them back.

        Otherwise a declaration that is dropped or removed right after its turn would count as replaced, and be undone.
        """
        being_removed = {source_name(name) for name, each in assignment.declarations.items() if each.tombstone}
        for declared, resource_id, record in self.workload.active():
            name = record.name
            is_reported = isinstance(record.state, Passed) and record.state.is_reported
            if not is_reported or name in assignment.reserved:
                continue
            before = self.workload.entries.get(name)
            after = assignment.declarations.get(name)
            # The turn is over, and the node goes on enforcing what it has applied.
            is_kept = assignment.turn is None and before is not None and after == before.declaration
            # The declaration has left the cluster file, as opposed to waiting for another turn.
            is_dropped = after is None and name not in assignment.lacking
            # A tombstone for it has arrived, and does not belong to the turn that has made the change.
            is_removed_later = name in being_removed and is_other_turn
            if is_kept or is_dropped or is_removed_later:
                declared.close(resource_id)

    def settle_removals(self) -> None:
        """Drop the undo of each removal that has been carried out, but whose record is not closed yet.

        This is for a restore of the registry, which may delete tombstones. A guarded change whose declaration vanishes
        is undone, and that would bring the removed resource back.
        """
        for record in self.workload.active_records():
            if record.removed and isinstance(record.state, Applying):
                record.replace_undo(None)

    def start_over(self, now: float) -> None:
        """Compare everything with a new discovery, and retry what has failed and is not given up."""
        for declared in self.workload.classes.values():
            declared.start_over(now, declared.entries)

    # --- changes ---

    def plan(self, now: float, cls: str, observation: Observation) -> Work:
        """Return the changes, undos and discovery that a class needs, given the order among all classes."""
        declared = self.workload.classes[cls]
        declared.needs_plan = False
        if observation.description:  # It names the classes whose resources must be in place first.
            self.workload.learn_dependencies(cls, observation.description.depends)
        if self.workload.removals:  # A removal must also wait for a dependent class that has not been planned yet.
            for other in self.workload.classes:
                if description := self.workload.observe(other).description:
                    self.workload.learn_dependencies(other, description.depends)
        declared.provision = find_provision(self._host, cls)
        if self._is_gone_with_package(declared, observation):
            abandon_undos(declared)
        work = due_changes.plan(now, declared, observation)
        if self._host is not self.workload and (declared.provision.wait or declared.provision.is_going_back):
            work.plan_at(now + CHECK_INTERVAL_SECONDS)  # The progress of its host does not wake an actor.
        for name in self.sources.names & declared.entries.keys():
            work.await_discovery(self.sources.readable_from(name))
        update_waits(self.workload, self._turn)
        # The new waits may hold a due change up, or require a newer discovery for it.
        due = ((name, declared.entries[name]) for name in work.due if self.sources.is_current(name))
        work.due = [name for name, entry in due if not entry.wait and entry.declared_at <= observation.listed_at]
        if declared.has_plugins:
            self._keep_code_for_undos(now, declared, work)
        elif work.undos:
            self._delay_undos(now, cls, work)
        return work

    def _keep_code_for_undos(self, now: float, packages: DeclaredClass, work: Work) -> None:
        """Postpone a further change of a package, or the removal of its first version, while its code has undos due."""
        changed = {packages.entries[name].id for name in work.due}
        changed.update(each for each in work.undos if isinstance(packages.records[each].undo, Undefine))
        if needed := {each for each in changed if is_needed_for_undos(self.workload, packages, each)}:
            work.due = [name for name in work.due if packages.entries[name].id not in needed]
            work.undos = [each for each in work.undos if each not in needed]
            work.plan_at(now + CHECK_INTERVAL_SECONDS)

    def _is_gone_with_package(self, declared: DeclaredClass, observation: Observation) -> bool:
        """Return whether a class is missing after the undo of a package, so that no code is left for its own undos."""
        if observation.description or observation.expects_controller or declared.provision.is_going_back:
            return False
        return any(each.has_plugins and record.has_failed for each, _, record in self.workload.active())

    def _delay_undos(self, now: float, cls: str, work: Work) -> None:
        """Postpone the undos of `cls` that must wait for an undo in another class.

        They are taken out of `work`, and the class is planned again later. The undo `Undefine` deletes a file that
        the failed change has created. The undo `Restore` brings back a resource that the change has removed.
        """
        declared = self.workload.classes[cls]
        dependencies = [self.workload.classes.get(other) for other in self.workload.depends.get(cls, ())]
        others = [(other, record.undo) for other, record in self.workload.list_due_undos() if other is not declared]
        # A dependency is restored first. For example, a group must exist before an account can return to it.
        if any(isinstance(undo, Restore) and other in dependencies for other, undo in others):
            work.undos = []
        # Deletions come last, since other undos may need the file: stopping a systemd unit needs its own.
        elif any(not isinstance(undo, Undefine) for _, undo in others):
            work.undos = [each for each in work.undos if not isinstance(declared.records[each].undo, Undefine)]
        else:
            return
        work.plan_at(now + CHECK_INTERVAL_SECONDS)

    # --- what follows the changes ---

    def step(self, now: float) -> Step:
        """Decide what follows the changes. Afterwards, each class with `needs_plan` must be planned."""
        turn = self._turn if self._turn and not self._turn.is_over else None
        step = Step()
        self.workload.forget_stopped()  # Which resources are meant to be stopped is cached for one step only.
        if turn:
            turn.advance(now)
        self._undo_removals_outside_turn(now)
        update_waits(self.workload, self._turn)
        self._update_provisions()
        step.jobs, step.next_at = self.jobs.start_due(now, self._turn, self.sources.names)
        self._request_verifications(now)
        self._request_verifications_of_undos(now)
        if turn:
            self._conclude_turn(now, turn, step)
        self._close_passed_changes()
        return step

    def _update_provisions(self) -> None:
        """Have each class planned whose package has made progress."""
        for cls, declared in self.workload.classes.items():
            provision = find_provision(self._host, cls)
            if provision != declared.provision:
                declared.provision = provision
                declared.needs_plan = True

    def _undo_removals_outside_turn(self, now: float) -> None:
        """Bring back what a node has removed while catching up, if a change that followed has failed.

        A node *catches up* when it applies changes without a turn, for example after it was offline.
        """
        workload = self.workload
        unsettled = find_unsettled_changes(workload)
        culprits = {name: wait.name for name, wait in unsettled.items() if wait.standing == "failed"}
        if not culprits:
            return
        # A turn undoes its own removals, and the rollout decides about those of an unchecked change.
        names = culprits.keys() - self._names_in_turn - workload.assignment.reserved
        for declared, _, record in workload.active():
            if record.name in names and not record.has_failed and record.has_something_to_undo:
                declared.fail(now, record, blame(culprits[record.name]))

    def _request_verifications(self, now: float) -> None:
        """Ask for the discovery of step 4. The changes of a turn wait for each other, so that they can share one.

        A record whose `observe_at` is infinite has not asked for that discovery yet.
        """
        unrequested = [
            (declared, record)
            for declared, _, record in self.workload.active()
            if isinstance(record.state, Verifying) and record.attempts.observe_at == math.inf
        ]
        if not unrequested:
            return
        # A turn makes progress while it has unfinished changes, actions or checks, and none of them is failing.
        waiting = self._turn.names if self._turn and self._turn.is_making_progress() else frozenset()
        for declared, record in unrequested:
            if record.name not in waiting:
                # The tick excludes a discovery that has begun earlier at this same time.
                record.attempts.observe_at = now + CLOCK_TICK_SECONDS
                declared.needs_plan = True

    def _request_verifications_of_undos(self, now: float) -> None:
        """Ask for the discovery that follows an undo. If that is too early, ask for another after the actions."""
        for declared, _, record in self.workload.active():
            attempts = record.attempts
            are_actions_over = attempts.awaits_actions and not record.is_about_to_act
            if record.is_undo_unverified and (attempts.observe_at == math.inf or are_actions_over):
                attempts.observe_at = now + CLOCK_TICK_SECONDS
                attempts.awaits_actions = False
                declared.needs_plan = True

    def _conclude_turn(self, now: float, turn: LocalTurn, step: Step) -> None:
        """Add the turn's outcome to a step if there is a new one, and make sure that another step follows."""
        # A turn has *passed* once its changes have succeeded, and only the removals that cannot be undone are left.
        had_passed = turn.has_passed
        step.report = turn.conclude(now)
        if turn.has_passed and not had_passed:
            step.next_at = now  # The postponed removals can begin.
        step.next_at = min(step.next_at, now + CHECK_INTERVAL_SECONDS)  # A class can vanish without an event.

    def _close_passed_changes(self) -> None:
        """Close each change that has passed its steps, unless its undo may still be needed."""
        workload = self.workload
        # An *unsettled* change is one with a policy that has failed or is unfinished.
        unsettled = find_unsettled_changes(workload)
        for declared, resource_id, record in workload.active():
            if not isinstance(record.state, Passed):
                continue
            if record.name in declared.guarded:
                continue  # The rollout may halt until it has stored the success of this turn.
            if record.undo is not None and record.name in workload.assignment.reserved:
                continue  # No node has checked the change yet.
            if record.undo is not None and declared.is_outdated(resource_id):
                continue  # The declaration of this guarded change was replaced or dropped, so the next plan undoes it.
            if record.name in unsettled and record.has_something_to_undo:
                continue  # A change with a policy has not succeeded yet, and its failure undoes this removal.
            declared.close(resource_id)

    # --- what the node tells the cluster ---

    def given_up(self) -> dict[str, str]:
        """Return why each declaration is given up, except for those whose failure the present turn reports.

        A declaration is *given up* if its guarded change has failed. A failure of an earlier version does not count.
        """
        turn_id = self._turn.turn.id if self._turn else None
        return {
            declared.names_by_id[resource_id]: record.describe_failure()  # The record may have a former name.
            for declared, resource_id, record in self.workload.active()
            if record.has_failed and record.failed_turn != turn_id and not declared.is_outdated(resource_id)
        }

    def failing(self, now: float) -> dict[str, str]:
        """Return why declarations outside the present turn keep failing, although no change of them fails.

        Another declaration has the same resource, the discovery after the change has missed the declared values, or
        something keeps undoing the corrections of drift.
        """
        reasons = {}
        for declared in self.workload.classes.values():
            for name, entry in declared.entries.items():
                if entry.rival and not entry.declaration.tombstone:
                    reasons[name] = f"{entry.declaration.cls} '{entry.key}' {entry.invalid}"
                elif missed := declared.record_of(entry).missed:
                    reasons[name] = missed
                elif now < entry.fights_until:
                    reasons[name] = KEEPS_CHANGING
        return {name: reason for name, reason in reasons.items() if name not in self._names_in_turn}

    def awaiting_turn(self) -> list[str]:
        """Return the declarations for which this node needs a turn, because their secrets or sources have changed."""
        with_new_secrets = {name for name, entry in self.workload.entries.items() if entry.awaits_turn}
        return sorted(with_new_secrets | self.sources.awaiting_turn() | self.sources.list_failing())

    def finished_removals(self) -> list[str]:
        """Return the tombstones that are carried out for good: closed, and not part of the present turn.

        `record.removed` is the version of the tombstone that was last carried out on the resource. A removal also ends
        once the node's labels declare the resource again, as it would if an apply did.
        """
        finished = []
        for name in self.workload.removals:
            record = self.workload.record_of(name)
            entry = self.workload.entries[name]
            is_done = isinstance(record.state, Settled) and record.removed == entry.version
            is_cancelled = bool(entry.rival) and entry.rival not in self.workload.assignment.outdated
            if (is_done or is_cancelled) and name not in self._names_in_turn:
                finished.append(name)
        return finished
