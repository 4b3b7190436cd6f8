"""Follows this node's turn in a rollout, and decides its outcome. Pure: no I/O.

A turn has these steps, in this order:

1. The removals that can be undone, so that a successor finds its place free.
2. The changes, then their actions, their checks and their verification. These are the steps of each record.
3. The removals that cannot be undone. They are *postponed* until step 2 has passed.

`removal_order.py` has the exceptions that `depends` and `replace: remove_first` make.

A turn is *guarded* as a whole if one of its declarations has a policy, because an action or a check judges all its
changes. The first failure in steps 1 and 2 then undoes all of them, and is final. Any other is reported and retried.

The `standing` of a declaration's entry is the result of its last plan: "ok" if the values are in place, "busy" while a
change or a discovery is to come, "failed", or "unknown" if the resource cannot be checked or keeps changing.
"""

from collections.abc import Iterable
from typing import NamedTuple

from covey.components.management.declared.model.assignment import Turn
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.node.class_decisions.reports import turn_warnings
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import (
    Applying,
    Changing,
    Failed,
    Failure,
    GivenUp,
    Passed,
    Undoing,
)
from covey.components.management.declared.node.state.workload import Workload
from covey.components.management.declared.rollouts.state import TurnReport
from covey.config.hints.suggestions import format_some

UNKNOWN_GRACE_SECONDS = 8.0
"""How long a turn keeps quiet about a resource that cannot be checked, since the next discovery may succeed."""

MAX_WARNINGS = 8
"""The resources that the outcome of a turn names because they are not quite as declared."""

MAX_FURTHER_FAILURES = 3
"""The resources besides the culprit that the outcome of a failed turn describes."""


class Problem(NamedTuple):
    """The declaration that holds a turn up or has made it fail, and why."""

    name: str
    message: str


class LocalTurn:
    """The turn that this node is taking. A restart begins it anew, from the records in the journal."""

    def __init__(self, now: float, turn: Turn, workload: Workload) -> None:
        self.turn = turn
        self.names = turn.names
        self.failure: Problem | None = None
        """Why a guarded turn has failed for good."""
        self.has_passed = False
        """Whether step 2 is over, and the postponed removals may follow."""
        self.is_over = False
        self.skipped: set[str] = set()
        """The declarations of which an action or the check did not run here."""
        self._workload = workload
        declarations = [workload.entries[name].declaration for name in self._assigned_names()]
        policies = [declaration.policy for declaration in declarations if declaration.policy]
        self._timeout = max(policy.timeout_seconds for policy in policies or [RolloutPolicy()])
        # A rename removes a resource before its successor is tried, so a failure must bring that back in any case.
        self._wants_guard = bool(policies) or is_rename(declarations) or turn.tests_package
        self._started_at = now
        self._waited = 0.0
        """The seconds that do not count towards the timeout. See `_count_waiting`."""
        self._waiting_since: float | None = None
        self._quiet_until = now
        """Until then a problem is put down to a backend's rate limit, and is not reported."""
        self._scheduled: set[str] = set()
        """The declarations that `_schedule_actions_and_checks` has dealt with, which it does once per turn."""
        self._reported: TurnReport | None = None

    @property
    def is_guarded(self) -> bool:
        """Whether a failure undoes the turn. Step 3 cannot be undone, so a failure in it is retried instead."""
        return self._wants_guard and not self.has_passed

    def _assigned_names(self) -> list[str]:
        """Return the declarations of the turn that this node enforces."""
        return sorted(self.names & self._workload.entries.keys())

    def _due_names(self) -> frozenset[str]:
        """Return the declarations of the turn without its postponed removals."""
        entries = self._workload.entries
        return self.names.difference(name for name in self._workload.removals if entries[name].is_postponed)

    # --- advancing ---

    def advance(self, now: float) -> None:
        """Look for a failure of a guarded turn. Have all its changes undone after one, and else schedule its checks."""
        self._count_waiting(now)
        if self.is_guarded and any(self._workload.observe(cls).is_paused for cls in self._needed_classes()):
            # The timeout ends this wait. The grace is for the discovery or the retry that follows the pause.
            self._quiet_until = now + UNKNOWN_GRACE_SECONDS
        if self.is_guarded and self.failure is None:
            self.failure = self._find_failure(now)
        if self.failure is None:
            self._schedule_actions_and_checks(now)
        else:
            self._undo_changes(now, self.failure)

    def _count_waiting(self, now: float) -> None:
        """Add up the time that does not count towards the turn's timeout, and note whether the turn is waiting now.

        The turn's clock stops while it waits for a controller, for contents, packages or data, for a change to
        become visible, or for an absence to be confirmed. Each of those has a time limit of its own.
        """
        if self._waiting_since is not None:
            self._waited += now - self._waiting_since
        is_waiting = any(map(self._is_awaited, self._needed_classes())) or self._has_settling_change()
        self._waiting_since = now if is_waiting else None

    def _is_awaited(self, cls: str) -> bool:
        """Return whether a class's controller, contents or data are on their way, or a declared resource is in doubt.

        A resource counts as gone only after its class's `settle` time, since a backend's listing may lag behind.
        """
        observation = self._workload.observe(cls)
        declared = self._workload.classes.get(cls)
        if declared is None:
            return observation.expects_controller
        if observation.expects_controller or declared.awaits_contents or declared.copying:
            return True
        if declared.description is None or not declared.description.settle or observation.problem:
            return False
        entries = declared.entries.values()
        is_returning = any(each.declared_at <= observation.listed_at < declared.decisive_from(each) for each in entries)
        return is_returning or any(map(observation.is_in_doubt, declared.names_by_id))

    def _has_settling_change(self) -> bool:
        """Return whether a change of the turn has succeeded, and a discovery has yet to show it.

        This concerns only a class with `settle`, which is the time that its changes may take to become visible.
        """
        return any(
            observation.description and observation.description.settle and observation.is_settling(resource_id)
            for observation, resource_id, record in self._workload.observe_active()
            if record.name in self.names and not record.error  # A failing step must not stop the turn's clock.
        )

    def _needed_classes(self) -> set[str]:
        """Return the classes of the turn's declarations, of their actions, and of what they wait for."""
        entries = self._workload.entries
        classes = set()
        for name in self.names & entries.keys():
            entry = entries[name]
            classes.add(entry.declaration.cls)
            for trigger in entry.declaration.on_change:
                classes.add(trigger.cls)
            if entry.wait and entry.wait.name in entries:
                classes.add(entries[entry.wait.name].declaration.cls)
        return classes

    def _find_failure(self, now: float) -> Problem | None:
        """Return what makes a guarded turn fail: a failed step, an impossible declaration, or the timeout."""
        if failed := self._failed_records():
            # After a restart, the records that were only undone along with the culprit have failed too.
            culprit = next((record for record in failed if not _failure_of(record).is_collateral), failed[0])
            return Problem(culprit.name, _failure_of(culprit).message)
        entries = self._workload.entries
        for name in sorted(self._due_names() & entries.keys()):
            if entries[name].standing == "failed":
                return Problem(name, entries[name].reason)
        if now < self._started_at + self._timeout + self._waited:
            return None
        # The turn has timed out. A known problem explains that better than the step that is unfinished.
        return self._find_problem() or self._find_unfinished_step()

    def _failed_records(self) -> list[Record]:
        """Return the records whose changes have failed in this turn."""
        return [record for record in self._workload.active_records() if record.failed_turn == self.turn.id]

    def _undo_changes(self, now: float, failure: Problem) -> None:
        """Make every guarded change of the turn fail. The culprit gets the failure's message, and the rest name it."""
        for declared, _, record in self._workload.active():
            if record.name in self.names and isinstance(record.state, Applying) and record.undo is not None:
                is_culprit = record.name == failure.name
                cause = Failure(failure.message, self.turn.id) if is_culprit else blame(failure.name, self.turn.id)
                declared.fail(now, record, cause)

    def _schedule_actions_and_checks(self, now: float) -> None:
        """Give each declaration whose values are in place its check, even if the turn has not had to change it.

        The rollout lists a declaration as `repeated` if the node has tried another version meanwhile, which a service
        may still have loaded. Its `on_change` is then due too, unless a change in this turn has already made it so.
        """
        workload = self._workload
        for name in sorted((self.names - self._scheduled) & workload.entries.keys()):
            entry = workload.entries[name]
            if entry.standing != "ok" or workload.record_of(name).has_failed:
                continue
            self._scheduled.add(name)
            policy = entry.declaration.rollout
            is_unchanged = entry.changed_at < self._started_at
            if name in self.turn.repeated and is_unchanged and entry.declaration.on_change:
                # Opening the record makes the check due, and `note_changed` adds the actions.
                record = workload.class_of(name).open(now, entry)
                was_verified = not record.is_unverified
                record.note_changed(now)
                if entry.declaration.tombstone and was_verified:  # A resource that exists now is another one.
                    record.note_removal_seen()
            elif policy and policy.check and not workload.record_of(name).check:
                workload.class_of(name).open(now, entry)

    # --- judging ---

    def is_making_progress(self) -> bool:
        """Return whether some changes, actions or checks of the turn are unfinished, and none of them is failing."""
        return self._find_unfinished_step() is not None and self._find_problem() is None

    def _find_problem(self) -> Problem | None:
        """Return a declaration of the turn that makes no progress, and why."""
        names = self._due_names()
        entries = [(name, self._workload.entries[name]) for name in self._workload.ordered if name in names]
        for name, entry in entries:
            if entry.standing in ("failed", "unknown"):
                return Problem(name, entry.reason)
        for record in self._workload.active_records(names):
            if record.error:
                return Problem(record.name, record.error)
        for name, entry in entries:
            # `is_busy` is the standing "busy" without a wait for something that is not about to finish.
            has_stuck_predecessor = entry.standing == "busy" and not entry.is_busy
            if has_stuck_predecessor:
                return Problem(name, f"it {entry.wait}")
        return None

    def _find_unfinished_step(self) -> Problem | None:
        """Return the earliest step that is unfinished, described as having timed out."""
        names = self._due_names()
        late = f"did not finish within {self._timeout:g} s"
        for name in self._workload.ordered:
            if name in names and self._workload.entries[name].standing == "busy":
                return Problem(name, f"the change {late}")
        records = self._workload.active_records(names)
        for record in records:
            # A record in step 1 gets its `actions` only when that step ends, so they are unfinished too.
            if record.actions or _is_changing(record):
                return Problem(record.name, f"on_change {late}")
        for record in records:
            if record.check:
                return Problem(record.name, f"the check {late}")
        return None

    def conclude(self, now: float) -> TurnReport | None:
        """Return the outcome of the turn, or None if there is none yet or the same one was returned before.

        A success or a final failure ends the turn. After any other failure, the node retries and may report again.
        """
        outcome = self._find_outcome(now)
        if outcome is None:
            return None
        self.is_over = outcome.is_final or not outcome.failed
        if not outcome.failed:
            self._mark_passed(outcome)
        if outcome == self._reported:
            return None
        self._reported = outcome
        return outcome

    def _find_outcome(self, now: float) -> TurnReport | None:
        """Return how the turn stands, or None if it is too early to say."""
        if self.failure:
            return self._failure_outcome(self.failure)
        if problem := self._find_problem():
            entry = self._workload.entries.get(problem.name)
            may_recover = entry is not None and entry.standing == "unknown"
            if may_recover and now < self._started_at + UNKNOWN_GRACE_SECONDS:
                return None
            if now < self._quiet_until:
                return None
            return TurnReport(self.turn.id, *problem)
        if unfinished := self._find_unfinished_step():
            # The timeout of a guarded turn is a failure, which `advance` finds.
            return TurnReport(self.turn.id, *unfinished) if not self.is_guarded and self._has_stalled(now) else None
        if any(self._workload.record_of(name).is_unverified for name in self._assigned_names()):
            return None  # A discovery has yet to confirm some change.
        return self._success_outcome(now)

    def _has_stalled(self, now: float) -> bool:
        """Return whether the timeout has passed since the turn's start or its last change, not counting its waits."""
        changed_at = (self._workload.entries[name].changed_at for name in self._assigned_names())
        return now >= max([self._started_at, *changed_at]) + self._timeout + self._waited

    def _failure_outcome(self, failure: Problem) -> TurnReport | None:
        """Describe a failed turn, or return None until each undo and its actions have finished or failed themselves.

        The message begins with the culprit. It adds the other resources that are not as they were: a new one that
        stays, one whose undo or actions are failing, and one whose previous values are not known.
        """
        records = self._failed_records()
        observed = self._workload.observe_active()
        # A discovery must confirm an undo, unless its class cannot be discovered.
        unverified = {record.name for each, _, record in observed if record.is_undo_unverified and not each.problem}
        # An undo that waits for the previous code of its class may never be made.
        blocked = {record.name for each, _, record in self._workload.active() if each.provision.has_failing_undo}
        for record in records:
            is_finished = isinstance(record.state, GivenUp) and not record.actions and record.name not in unverified
            if not is_finished and not record.error and record.name not in blocked:
                return None
        parts = [record.describe_failure() for record in records if record.name == failure.name] or [failure.message]
        others = [record for record in records if record.name != failure.name]
        not_undone = [record for record in others if record.is_new or record.error or record.unknown_attributes]
        parts += [f"{record.name}: {record.describe_failure()}" for record in not_undone[:MAX_FURTHER_FAILURES]]
        return TurnReport(self.turn.id, failure.name, "; ".join(parts), is_final=True)

    def _success_outcome(self, now: float) -> TurnReport | None:
        """Describe a turn whose due steps have all passed, or return None and go on to its postponed removals.

        The removals cannot be undone, so they begin only if this node has really tested all other declarations of the
        turn. The outcome's `absent` tells the rollout which declarations this turn has not proved.
        """
        workload = self._workload
        postponed = self.names - self._due_names()
        unchecked = frozenset(name for name in self.names if name in self.skipped or workload.proves_nothing(name))
        are_others_checked = unchecked <= postponed
        if postponed and are_others_checked and not self.has_passed:
            self.has_passed = True
            self._started_at = now  # The removals get a timeout of their own.
            return None
        # Without a check here, the postponed removals follow once another node has proved the changes.
        warnings = []
        for name in self._assigned_names():
            warnings += turn_warnings(name, workload.entries[name], workload.record_of(name))
        absent = tuple(sorted(unchecked | postponed))
        return TurnReport(self.turn.id, message=format_some(warnings, MAX_WARNINGS), absent=absent)

    def _mark_passed(self, outcome: TurnReport) -> None:
        """Note which changes need no undo once the rollout has stored the outcome of this successful turn.

        A change that no node has checked may still be taken back, so it keeps its undo. The rollout lists such changes
        as `reserved`. This turn adds those that it could not test (`absent`) and no other node has proved.
        """
        assignment = self._workload.assignment
        still_unproved = assignment.unproved.intersection(outcome.absent)
        passed = self.names - assignment.reserved - still_unproved
        for record in self._workload.active_records(passed):
            if isinstance(record.state, Passed):
                record.note_turn_passed()
        for name in passed & self._workload.entries.keys():
            entry = self._workload.entries[name]
            record = self._workload.record_of(name)
            # An attribute that an edit has dropped is no longer managed, so its earlier value is forgotten. A rollback
            # (`gives_back`) needs those values as long as it can be undone and tried again.
            if record.managed and entry.target and not entry.declaration.gives_back:
                record.forget_attributes_except(entry.target.values)


def is_rename(declarations: Iterable[Declaration]) -> bool:
    """Return whether some declarations both change and reversibly remove resources of one class.

    The changed resource may then be the successor of the removed one, under another key.
    """
    declarations = list(declarations)
    removing = {each.cls for each in declarations if each.is_reversible}
    return any(each.cls in removing for each in declarations if not each.tombstone)


def blame(name: str, turn_id: str = "") -> Failure:
    """Return the failure of a change that is undone only because the declaration `name` has failed."""
    return Failure(f"it was applied together with {name}, which has failed", turn_id, is_collateral=True)


def _failure_of(record: Record) -> Failure:
    """Return why the change of a failed record is undone."""
    assert isinstance(record.state, Undoing)
    return record.state.failure


def _is_changing(record: Record) -> bool:
    """Return whether a record is in step 1 of a change, or has failed there and its undo has not begun."""
    return isinstance(record.state, Changing) or (isinstance(record.state, Failed) and record.state.was_changing)
