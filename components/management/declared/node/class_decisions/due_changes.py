"""Decides which resources of a class to change, and when to discover them. Pure: no I/O.

The planner acts only on a complete discovery that began after the declaration changed and after the back-off from the
previous attempt, because an older one may not show what exists now. Only a tombstone makes it remove a resource.

The *standing* of a declaration tells its turn and its successors how far it is: "ok", "busy" (a change or a discovery
is to come), "failed", "unknown", "skipped" (it must be left alone) or "absent" (the node lacks the class). An
*assessment* compares a resource with its declaration. Its `action` is the change that may be made, and its `obstacle`
says why a difference must be left alone.
"""

import math

from covey.components.management.declared.model.packages import is_unshipped
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import (
    CLOCK_TICK_SECONDS,
    OUTSTANDING,
    PATIENT_ATTEMPTS,
    Assessment,
    Entry,
    ExpectedResult,
    Observation,
    Standing,
    Work,
)
from covey.components.management.declared.node.state.lifecycle import OnlyCopy
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import (
    Applying,
    Changing,
    DataStep,
    Ineffective,
    Settled,
    Verifying,
)
from covey.errors import Failed

from .comparison import AWAITS_TURN, DRIFT_IS_REPORTED, MATCHES, assess, unsent_secrets
from .known_values import note_known_values
from .undo import APPEARED, review_records

CLASS_GRACE_SECONDS = 3.0
"""How long a new declaration waits for a missing or failing class, whose controller may be about to start."""

NORMAL_FORM_HINT = "if that is another form of the same value, the controller's `set` can return it"


def plan(now: float, declared: DeclaredClass, observation: Observation) -> Work:
    """Decide what to do next about a class, and update the standing of each of its declarations."""
    work = Work(now, observation)
    if not declared.provision.is_going_back:  # The faulty code must not run an undo.
        review_records(declared, work)
    if waiting := _wait_for_package(declared, work):
        for entry in declared.entries.values():
            entry.standing, entry.reason = waiting
            entry.action = ""
            entry.grace_until = None  # The class gets its time to appear once the package is there.
        return work
    planner = _Planner(declared, work)
    for name, entry in declared.entries.items():
        entry.standing, entry.reason = planner.plan_entry(name, entry)
    return work


def _wait_for_package(declared: DeclaredClass, work: Work) -> tuple[Standing, str] | None:
    """Return the standing of all declarations of a class until its package's code has discovered, and then None."""
    provision = declared.provision
    if provision.is_switching:
        return "busy", ""
    if provision.wait:
        return "unknown", f"it {provision.wait}"
    if provision.is_going_back:
        return "unknown", "the previous version of its plugin is not back yet"
    if not work.observation.problem and work.await_discovery(provision.changed_at):
        return "busy", ""
    return None


class _Planner:
    """One pass over the declarations of a class, which adds to `work`."""

    def __init__(self, declared: DeclaredClass, work: Work) -> None:
        self._now = work.now
        self._declared = declared
        self._observation = work.observation
        self._work = work
        changed_at = max((entry.changed_at for entry in declared.entries.values()), default=-math.inf)
        self._after_changes = changed_at + CLOCK_TICK_SECONDS
        """The time just after the last change of a resource of the class."""

    def plan_entry(self, name: str, entry: Entry) -> tuple[Standing, str]:
        """Schedule what one declaration needs, and return its standing with the reason."""
        record = self._declared.record_of(entry)
        entry.action = ""
        self._note_adoption(entry)
        if record.has_failed:
            return self._leave_failed(entry, record)
        if entry.awaited and not (self._observation.problem or entry.invalid):
            is_stuck = entry.awaited.is_stuck and entry.wait is None  # Otherwise a predecessor explains it better.
            return ("unknown", f"it {entry.describe_awaited()}") if is_stuck else ("busy", "")
        self._declared.recall_applied(entry)  # A failure has made the entry forget that.
        if waiting := self._wait_for_calls(entry, record):
            return waiting
        if self._has_unseen_removal(entry, record):
            self._verify_removal(entry, record)
            if record.has_failed:
                return "failed", record.describe_failure()
        self._verify_restoration(entry, record)
        assessment = assess(self._declared, entry, self._observation)
        is_past_step_1 = isinstance(record.state, Applying) and not isinstance(record.state, Changing)
        if is_past_step_1:
            assessment = self._verify(entry, record, assessment)
            if record.has_failed:
                return "failed", record.describe_failure()
        elif assessment.state == "ok" and self._observation.listed_at >= entry.changed_at:
            # Until a discovery has begun after the last change, the values may only be the controller's reply to it.
            entry.was_seen = True
        entry.action = assessment.action
        self._schedule(name, entry, assessment)
        standing, reason = self._standing(entry, assessment)
        if standing == "ok":
            entry.applied = True  # From now on, a difference is drift.
            entry.error = None
            if isinstance(record.state, Changing):  # Nothing is left to set of a change that was interrupted.
                record.note_changed(self._now)
            if not entry.declaration.tombstone:
                self._note_attributes(entry, record)
                self._note_restorable_match(entry)
                self._note_secrets(entry)
                note_known_values(self._declared, entry.id, self._observation)
        elif assessment.state == "different" and assessment.obstacle is DRIFT_IS_REPORTED:
            self._note_restorable_match(entry)
        self._note_normal_forms(entry)
        self._declared.remember_applied(entry)
        return standing, reason

    def _wait_for_calls(self, entry: Entry, record: Record) -> tuple[Standing, str] | None:
        """Return the standing of a declaration while no discovery can tell what earlier calls have done, else None."""
        # Within its class's `settle`, the resource may be in doubt, or its last change may not be visible yet. It is
        # then too early to judge or to change it. The Resource Manager keeps discovering meanwhile.
        if not self._observation.problem and self._observation.is_settling(entry.id):
            return ("failed", record.error) if record.error else ("busy", "")
        if self._observation.is_outstanding(entry.id):
            return ("failed", record.error) if record.error else ("unknown", OUTSTANDING)
        # The discovery must follow all changes of the class, since a concurrent call may have undone the removal.
        if self._has_unseen_removal(entry, record) and self._work.await_discovery(self._after_changes):
            return "busy", ""
        return None

    def _note_restorable_match(self, entry: Entry) -> None:
        """Record that a restorable resource now matches its declaration.

        If covey deletes the resource later, declaring the same values again restores it from a saved copy.
        """
        if not self._declared.is_restorable:
            return
        record = self._declared.keep_record(entry)
        record.note_match(entry.declaration.digest)
        may_hold_undeclared_data = self._declared.restores_deleted or entry.declaration.drift == "report"
        if may_hold_undeclared_data:
            record.add_matched_digest(entry.declaration.digest)
        else:  # This is a file that can be recreated from its declaration alone, so it needs no copy.
            record.matched_digests = ()
            record.note_copy_retired()

    def _note_adoption(self, entry: Entry) -> None:
        """Note that a resource which cannot be saved exists, whatever its values, so that a later `define` is a repair.

        A listing may miss it, and `define` may then succeed. If that were a creation, a rollback would delete its data.
        """
        if self._declared.is_restorable or entry.declaration.tombstone:
            return
        if entry.target is None or entry.invalid or self._observation.problem:
            return
        observation = self._observation
        if is_unshipped(self._declared.description, observation.attributes(entry.id)):
            return  # The shipped version is covey's creation, and its removal gives the other one back.
        is_listed = observation.listed_at >= entry.declared_at and observation.attributes(entry.id) is not None
        may_yet_appear = observation.is_outstanding(entry.id) and self._declared.record_of(entry).is_new
        if is_listed or may_yet_appear:
            self._declared.keep_record(entry).note_match(entry.declaration.digest)

    def _note_attributes(self, entry: Entry, record: Record) -> None:
        """Note that covey manages the declared attributes of a matching resource. Only a restorable class needs that.

        A rollback (`gives_back`) returns the attributes that it drops to their earlier values. Once that change has
        settled, they are no longer managed.
        """
        assert entry.target is not None
        if not self._declared.is_restorable:
            return
        if unnoted := [name for name in entry.target.values if name not in record.managed]:
            record = self._declared.keep_record(entry)
            record.managed = (*record.managed, *unnoted)
        if entry.declaration.gives_back and isinstance(record.state, Settled):
            self._declared.keep_record(entry).forget_attributes_except(entry.target.values)

    def _note_normal_forms(self, entry: Entry) -> None:
        """Copy the normal forms that only the registry knows to the record, as after the loss of the journal.

        The record is about to say that the values are applied. It must then explain them too, because a restore or a
        rename takes the forms out of the registry, and with `drift: report` no `set` would learn them again.
        """
        actual = self._observation.attributes(entry.id)
        if entry.target is None or actual is None:
            return
        for name, wanted in entry.target.values.items():
            forms = (wanted, actual.get(name))
            is_recorded = self._declared.record_of(entry).normal.get(name) == forms
            if not is_recorded and self._declared.is_normal_form(entry, name, *forms):
                record = self._declared.keep_record(entry)
                record.normal = {**record.normal, name: forms}

    def _note_secrets(self, entry: Entry) -> None:
        """Note the secret files with which a resource matches, so that a later change of them waits for a turn.

        Only a declaration with `rollout:` takes turns for its secrets. Contents other than those last used are not
        noted: the resource may only seem to match, because its controller has not noticed them yet.
        """
        if entry.declaration.rollout is None or not entry.watched_files:
            return
        present = entry.read_secrets(self._observation)
        if entry.used_secrets in (None, present):  # None means that this run has not used any yet.
            entry.used_secrets = present
            self._declared.keep_record(entry).secrets = entry.stamp(self._observation)

    def _leave_failed(self, entry: Entry, record: Record) -> tuple[Standing, str]:
        """Return the standing of a declaration whose guarded change has failed, and schedule nothing for it.

        The entry forgets what it has achieved and its back-off, so that a retry starts afresh.
        """
        entry.applied = False
        entry.awaits_turn = False
        entry.used_secrets = None  # The record says which secrets the undo has left.
        entry.error = None
        entry.retry_at = -math.inf
        if self._declared.is_outdated(entry.id):
            return "busy", ""  # Another version has failed, and this one follows its undo.
        return "failed", record.describe_failure()

    def _has_unseen_removal(self, entry: Entry, record: Record) -> bool:
        """Return whether the call of a removal has succeeded, and a discovery can and must still confirm that."""
        return record.removed == entry.version and record.is_unverified and not self._observation.problem

    def _verify_removal(self, entry: Entry, record: Record) -> None:
        """Judge a removal by the last discovery. One without effect is made again, or undone if it is guarded."""
        assert record.change is not None
        result = entry.removal_result or ExpectedResult()
        actual = self._observation.attributes(entry.id)
        contradiction = result.find_contradiction(entry.declaration.cls, actual)
        if not contradiction or is_unshipped(self._declared.description, actual):
            record.note_removal_seen()
            return
        # The result may show only after the actions, such as a reload. `_verify` asks for the discovery after them.
        has_actions = bool(record.actions or record.change.on_change)
        if has_actions and self._observation.listed_at < record.attempts.observe_at:
            return
        message = f"a discovery after the removal shows that it {contradiction}"
        record.note_removal_reset()
        record.note_step_result(message)
        if entry.removal_result is None:
            # An earlier run has made the call, which may have restored an original. Only a repetition can tell.
            record.begin_change((), record.undo, is_new=False)
        else:
            self._note_ineffective(entry, record, message)

    def _verify_restoration(self, entry: Entry, record: Record) -> None:
        """Halt if a resource is missing after its restoration, or exists although none has succeeded."""
        declared, observation = self._declared, self._observation
        if not declared.restores_deleted or entry.declaration.tombstone or record.is_restoring:
            return
        if not record.copy.digests or observation.listed_at < entry.declared_at:
            return
        exists = not observation.problem and observation.attributes(entry.id) is not None
        is_restored = not isinstance(record.copy, OnlyCopy)
        if is_restored and observation.is_gone(entry.id):
            problem = "a discovery after the restoration shows that it does not exist"
        elif not is_restored and exists and record.is_being_defined and declared.has_copy_for(entry):
            problem = APPEARED
        else:
            return
        assert entry.target is not None
        record.begin_data_step(self._now, entry.id, DataStep(entry.target.key, problem, is_restoring=True))

    def _verify(self, entry: Entry, record: Record, assessment: Assessment) -> Assessment:
        """Judge a change by the discovery that follows its actions. Return the assessment to act on meanwhile.

        The declared values end the verification. A difference fails it if the change is to blame, and otherwise ends it
        without a failure. An `Ineffective` change stops counting as a failure once an obstacle forbids its repetition.
        """
        if record.is_unverified and self._work.await_discovery(record.attempts.observe_at):
            # A new value may show only after the actions, such as a reload. So a difference counts as a match for now,
            # and the change is not repeated, unless a step is failing or the difference has another cause.
            may_yet_match = assessment.differs and not record.error and not self._has_other_cause(entry, assessment)
            return MATCHES if may_yet_match else assessment
        if isinstance(record.state, Verifying) and self._has_failed_to_give_back(entry, record):
            record.given_back = ""
            assessment = assess(self._declared, entry, self._observation)
        if assessment.state == "ok":
            entry.was_seen = True
            self._accept_values(record)
            return assessment
        if assessment.differs and isinstance(record.state, Verifying):
            # A difference without an `action` has an obstacle, such as a failover service that has moved away, so the
            # node need not have the values. `drift: report` is no such excuse: it only forbids later corrections.
            should_have_values = bool(assessment.action) or assessment.obstacle is DRIFT_IS_REPORTED
            if should_have_values and not self._has_other_cause(entry, assessment):
                return self._reject_values(entry, record, assessment)
            record.end_verification(record.missed)
        if assessment.obstacle and isinstance(record.state, Ineffective):
            record.end_verification()
        return assessment

    def _has_failed_to_give_back(self, entry: Entry, record: Record) -> bool:
        """Return whether the last discovery lacks an earlier value that a rollback's change has set."""
        if record.given_back != entry.version or self._observation.problem:
            return False
        return self._declared.lacks_earlier_values(entry, self._observation.attributes(entry.id) or {})

    def _has_other_cause(self, entry: Entry, assessment: Assessment) -> bool:
        """Return whether a difference comes from drift or from new inputs, and not from an ineffective change.

        It is drift if a discovery has already shown the declared values (`was_seen`). New inputs are those from which
        the controller derives a content (`is_refresh`), or changed secret files.
        """
        if entry.was_seen or assessment.is_refresh:
            return True
        return bool(unsent_secrets(self._declared, entry, self._observation.secrets))

    def _accept_values(self, record: Record) -> None:
        """End the verification of a change whose values a discovery has shown."""
        if isinstance(record.state, Verifying) and record.state.missed:
            record.end_verification()
            record.note_changed(self._now)  # The actions were left out while the change had no effect.
        elif isinstance(record.state, Verifying | Ineffective):
            record.end_verification()

    def _reject_values(self, entry: Entry, record: Record, assessment: Assessment) -> Assessment:
        """Count a change as failed because its values are missing, and return the assessment for its retry."""
        message = f"a discovery after the change shows that it {assessment.message}"
        if assessment.state == "different":
            message += f"; {NORMAL_FORM_HINT}"
        self._note_ineffective(entry, record, message)
        return assess(self._declared, entry, self._observation)

    def _note_ineffective(self, entry: Entry, record: Record, message: str) -> None:
        """Note that a change has had no effect. An unguarded one is then made again, and a guarded one is undone."""
        entry.applied = False
        entry.error = Failed(message)
        if record.undo is None:
            record.end_verification(message)
        else:
            self._declared.note_error(self._now, record, message)

    def _schedule(self, name: str, entry: Entry, assessment: Assessment) -> None:
        """Make a change due, or ask for the time or the discovery that it needs first."""
        # Frequent corrections of drift count as a failure until `fights_until`, so plan again when that ends.
        if entry.fights_until > self._now:
            self._work.plan_at(entry.fights_until)
        if entry.had_obstacle and assessment.action:
            # The obstacle has just gone. Failover may have started the resource meanwhile, so require a new discovery.
            entry.retry_at = max(entry.retry_at, self._now)
        entry.had_obstacle = bool(assessment.obstacle)
        entry.awaits_turn = assessment.obstacle is AWAITS_TURN
        # The deciding discovery must begin after the declaration has arrived, and for a change after the back-off.
        not_before = self._declared.decisive_from(entry)
        if assessment.action:
            not_before = max(not_before, entry.retry_at)
        if not self._work.await_discovery(not_before) and assessment.action:
            self._work.due.append(name)

    def _standing(self, entry: Entry, assessment: Assessment) -> tuple[Standing, str]:
        """Return the standing of a declaration, and the reason unless it is "ok" or "busy"."""
        observation = self._observation
        if observation.expects_controller:  # The controller is starting, so its class is not missing yet.
            return "busy", ""
        if entry.grace_until is None:  # This is its first plan.
            entry.grace_until = self._now + CLASS_GRACE_SECONDS
        if entry.declaration.tombstone and entry.rival:
            return "skipped", f"it {assessment.message}"
        if assessment.state == "invalid":
            return "failed", f"it {assessment.message}"
        if assessment.state == "unknown" and self._now < entry.grace_until:
            self._work.plan_at(entry.grace_until)
            return "busy", ""
        if observation.problem:
            is_absent = observation.is_absent and not self._declared.must_have_class(entry)
            return "absent" if is_absent else "unknown", f"it {assessment.message}"
        if assessment.action and entry.error:
            return "failed", f"{assessment.action} failed: {entry.error.message}"
        # It differs again after several changes. As "busy", it would hold others up for the whole back-off.
        if assessment.action and entry.attempts >= PATIENT_ATTEMPTS and entry.retry_at > self._now:
            return "unknown", f"it keeps changing, and {assessment.message}"
        if assessment.action or observation.listed_at < entry.declared_at:
            return "busy", ""
        if assessment.obstacle:
            standing: Standing = "failed" if assessment.obstacle.is_failure else "skipped"
            return standing, f"it {assessment.message}, but {assessment.obstacle.reason}"
        if assessment.state == "unknown":
            return "unknown", f"it {assessment.message}"
        return "ok", ""
