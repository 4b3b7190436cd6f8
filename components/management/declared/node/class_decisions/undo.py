"""Works through the undo log of a class, and ends the changes whose declarations are gone. Pure: no I/O.

A record is *outdated* if its change is not about the present declaration of its resource: that declaration was replaced
or dropped, or a failed change may be tried again. `states.py` explains the states, and the three kinds of undo:
`SetBack` sets previous values, `Undefine` removes a new resource, and `Restore` brings a removed one back.
"""

from collections.abc import Mapping
from typing import Any

from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.model.units import parse_quantities, units_in_use, with_units
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import (
    OUTSTANDING,
    PATIENT_ATTEMPTS,
    Entry,
    ExpectedResult,
    Observation,
    Work,
    digest,
    is_comparable,
)
from covey.components.management.declared.node.state.lifecycle import Created
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import (
    Applying,
    Changing,
    DataStep,
    Failed,
    Failure,
    GivenUp,
    Restore,
    Reverting,
    SetBack,
    Settled,
    Undefine,
)
from covey.components.management.declared.node.state.transitions import TURN_FAILED
from covey.components.resources.messages import ChangeRequest
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.file_declarations import is_absence
from covey.errors import CoveyError, ResourceStays
from msgspec.structs import replace

REPLACED = "the declaration was replaced before the change had succeeded"

UNDO_DROPPED = f"it is not undone, because {TEXTS[Cause.OTHER_OPTIONS]}"

APPEARED = "it has appeared although no restoration has succeeded, so it may lack data"

LEFT_AS_IT_IS = "it is left as it is, because an undo neither deletes nor overwrites data"

CLASS_IS_GONE = "it is left as it is, because only the failed version of its plugin has its class"

MAX_FORMER_RESOURCES = 500
"""The removed resources of a class whose records stay for a later rollback."""


def review_records(declared: DeclaredClass, work: Work) -> None:
    """Take each record through the states that need no call to the controller, and add the due undos to `work`.

    This also drops the settled records that are no longer needed.
    """
    for resource_id, record in declared.records.items():
        _review_data_step(declared, resource_id, record)
    if declared.description is None:
        return  # Without the class, it is not known which declaration belongs to which record.
    observation = work.observation
    former_resources = 0
    upcoming = declared.find_upcoming() if declared.records.keys() - declared.names_by_id.keys() else {}
    for resource_id, record in reversed(list(declared.records.items())):  # The last change is undone first.
        _review_options(declared, resource_id, record, observation)
        _review_postponed_restoration(work.now, record, resource_id, observation)
        # An undo never deletes data, whatever the journal says. Only the class's description shows that it has data.
        if declared.restores_deleted and isinstance(record.undo, Undefine):
            _drop_undo(record, LEFT_AS_IT_IS)
        if isinstance(record.state, Settled):
            if record.is_released and resource_id in upcoming and not upcoming[resource_id].tombstone:
                declared.release(resource_id)  # It is declared again, even if this node's turn never comes.
                continue
            if record.data_step or resource_id in upcoming or _is_declared(declared, resource_id):
                continue
            is_needed = _note_release(declared, resource_id, record, observation)
            if is_needed and record.is_released:
                continue  # Only the last rollback has such records, and finishing it needs them all.
            former_resources += is_needed
            if not is_needed:
                declared.release(resource_id)
            elif former_resources > MAX_FORMER_RESOURCES:
                del declared.records[resource_id]
        elif record.has_failed and observation.expects_controller:
            continue  # The undo waits for the controller, which is starting.
        else:
            _convert_units(declared.description, record)
            _Review(declared, resource_id, work).run()


def _review_data_step(declared: DeclaredClass, resource_id: str, record: Record) -> None:
    """End a halted step about which somebody has decided."""
    if (step := record.halted) is None:
        return
    entry = declared.entry_of(resource_id)
    if not step.key and entry and entry.target:  # A step that the journal's decoder has inferred lacks the key.
        record.data_step = replace(step, key=entry.target.key)
    if not step.is_restoring and not declared.is_pending(step.removal):  # It is cancelled, or replaced by a new one.
        record.data_step = None
    elif declared.verdicts.get(step.id) == "keep":
        record.data_step = None
        if _is_declared(declared, resource_id):
            record.note_copy_retired()  # The declaration must not restore the copy again.


def _review_postponed_restoration(now: float, record: Record, resource_id: str, observation: Observation) -> None:
    """Halt a restoration that has left something behind, although its controller has asked for a retry."""
    step = record.data_step
    if step is None or step.problem or step.removal or observation.problem:
        return
    if observation.attributes(resource_id) is not None:
        record.begin_data_step(now, resource_id, replace(step, problem=APPEARED))
    elif isinstance(record.state, Settled) and observation.listed_at > record.attempts.since:
        record.data_step = None


def _drop_undo(record: Record, reason: str) -> None:
    """Leave the resource as it is, instead of removing it or bringing it back."""
    if isinstance(record.state, Reverting):
        record.set_error(reason)
        record.skip_undo()
    elif record.is_undo_unverified:
        record.note_undo_seen()  # It must not be repeated, whatever a discovery shows.
    elif not isinstance(record.state, GivenUp):
        record.replace_undo(SetBack())


def _review_options(declared: DeclaredClass, resource_id: str, record: Record, observation: Observation) -> None:
    """Keep a record from being applied to a namesake on another backend, if the controller's options have changed.

    A resource that is still declared is adopted under the new options. Any other record keeps its earlier digest, which
    stops its removal. A record without a digest is assumed to be about the present backend.
    """
    if not record.options_digest:
        record.options_digest = declared.options_digest
    if not declared.has_other_options(record):
        return
    if isinstance(record.undo, Undefine | Restore):
        _drop_undo(record, UNDO_DROPPED)
    entry = declared.entry_of(resource_id)
    if entry is None or entry.declaration.tombstone or observation.problem:
        return
    record.note_options_changed()
    may_await_removal = source_name(record.name) in declared.awaited  # It would be from before the change of options.
    if not may_await_removal:
        record.options_digest = declared.options_digest


def _is_declared(declared: DeclaredClass, resource_id: str) -> bool:
    """Return whether a recorded resource still counts as declared on this node.

    Besides a declaration in force, these count: one that a later turn of the rollout may bring, one whose selector no
    longer matches the node's labels, and one whose values do not fit the class (it has no `target`).
    """
    name = declared.records[resource_id].name
    if resource_id in declared.names_by_id or source_name(name) in declared.awaited:
        return True
    has_only_lost_label = declared.assignment.unselected.get(name) == declared.records[resource_id].selector
    if has_only_lost_label:
        # If the label returns, a rollback will need the record of the original.
        return True
    return name in declared.entries and declared.entries[name].target is None


def _note_release(declared: DeclaredClass, resource_id: str, record: Record, observation: Observation) -> bool:
    """Update the record of a resource that is no longer declared. Return whether the record must be kept.

    After a rollback, the user may repeat the command with `--undefine` to delete or restore the resource, which needs
    the record. That is possible only until any declaration changes again. `finishing_token` identifies the rollback
    that can now be repeated, or is None. `released_for` identifies the rollback that has dropped this resource.
    """
    is_changed_by_covey = isinstance(record.origin, Created) or record.origin.has_original
    if not (is_changed_by_covey or record.has_had_other_options) or observation.is_gone(resource_id):
        # `--undefine` has nothing to do here. Keep the record only if a rollback could restore a removed resource.
        record.released_for = None
        return record.only_serves_rollback
    if record.released_for is None:
        record.released_for = declared.assignment.finishing_token
    return record.released_for is not None and record.released_for == declared.assignment.finishing_token


def _convert_units(description: ClassDescription, record: Record) -> None:
    """Convert the numbers that an undo would set to the class's present units, which an upgrade may have changed."""
    undo = record.undo
    if isinstance(undo, SetBack) and undo.units:
        values = parse_quantities(description, with_units(description, undo.values, undo.units))
        record.replace_undo(SetBack(values, units_in_use([description], [values]), undo.unknown))


def abandon_undos(declared: DeclaredClass) -> None:
    """End the undos of a class that has gone with the failed version of its package."""
    for record in declared.records.values():
        if isinstance(record.state, Failed):
            record.begin_undo()
        if isinstance(record.state, Reverting):
            _drop_undo(record, CLASS_IS_GONE)


def undo_request(cls: str, resource_id: str, record: Record) -> ChangeRequest:
    """Return the request that takes back the change of a reverting record."""
    assert isinstance(record.state, Reverting) and record.undo is not None
    match record.undo:
        case SetBack(values):
            return ChangeRequest("set", cls, resource_id, {name: values[name] for name in record.state.attributes})
        case Undefine(key):
            return ChangeRequest("undefine", cls, resource_id, key)
        case Restore(key):
            # "removal" selects the copy that the controller has saved just before it removed the resource.
            return ChangeRequest("restore", cls, resource_id, key, "removal")


def note_undo(
    now: float,
    declared: DeclaredClass,
    record: Record,
    before: Mapping[str, Any] | None,
    restored: Mapping[str, Any] | None,
) -> None:
    """Note that an `undo_request` has succeeded, and what a discovery must show.

    `before` has the attributes from before the call, and `restored` those that a `restore` has returned. Either is None
    without a resource.
    """
    if not isinstance(record.state, Reverting):
        return  # Somebody has carried out the record's tombstone by hand meanwhile.
    if not isinstance(record.undo, SetBack):
        if record.data_step:  # The resource is whole again, but the attempt to remove it is used.
            record.data_step = replace(record.data_step, is_restoring=False, problem=TURN_FAILED)
        record.note_undo_made(now, declared.expect_result(before, restored))
        return
    replaced = {}
    for name in record.state.attributes:
        value = record.undo.values[name]
        if is_comparable(value) and before is not None and before.get(name, value) != value:
            replaced[name] = before[name]
    record.note_undo_made(now, ExpectedResult(exists=True, replaced=replaced))


def note_undo_error(now: float, declared: DeclaredClass, record: Record, error: CoveyError) -> None:
    """Note that an `undo_request` has failed.

    After an ordinary error, the record stays `Reverting`, and the undo is retried after a back-off.
    """
    if not isinstance(record.state, Reverting):
        return  # Somebody has carried out the record's tombstone by hand meanwhile.
    if isinstance(error, ResourceStays):  # The controller leaves the resource as it is, so no retry can help.
        _drop_undo(record, error.message)
    else:
        method = {Undefine: "undefine", Restore: "restore", SetBack: "set"}[type(record.undo or SetBack())]
        declared.note_error(now, record, f"{method} failed: {error.message}")


class _Review:
    """The review of one record that is not settled."""

    def __init__(self, declared: DeclaredClass, resource_id: str, work: Work) -> None:
        self._now = work.now
        self._declared = declared
        self._id = resource_id
        self._record = declared.records[resource_id]
        self._entry = declared.entry_of(resource_id)
        self._observation = work.observation
        self._work = work

    @property
    def _is_outdated(self) -> bool:
        """Whether the record's change is about something other than the present declaration of its resource."""
        return self._declared.is_outdated(self._id)

    def run(self) -> None:
        """Advance the record as far as possible. Each part may lead to the state that the next one deals with."""
        record = self._record
        if isinstance(record.state, Applying) and self._is_outdated:
            self._end_outdated_change()
        if isinstance(record.state, Failed | Reverting):
            self._omit_lost_attributes()
        if isinstance(record.state, Failed):
            self._choose_undo(record.state)
        if record.is_undo_unverified:
            self._verify_undo()
        if isinstance(record.state, Reverting):
            self._schedule_undo()
        if record.is_undo_unverified:
            return
        if self._entry is not None and self._entry.rival:
            return  # What follows may begin to apply the declaration.
        if isinstance(record.state, GivenUp) and self._may_try_again(record.state):
            self._release()
        # A record that `has_failed` keeps its actions until it is released. Its `failures` may be those of the undo.
        has_failing_actions = bool(record.actions and record.attempts.failures)
        if has_failing_actions and not record.has_failed and self._is_outdated:
            self._replace_failing_actions()

    def _end_outdated_change(self) -> None:
        """Undo a guarded change whose declaration was replaced or dropped. Of any other, only the actions still run."""
        record = self._record
        if record.undo is not None:
            record.fail(self._now, Failure(REPLACED))
            record.allow_retry()  # The declaration is not at fault, and is tried if it returns.
            return
        if record.change and record.is_removing:
            if self._observation.is_outstanding(self._id) or self._observation.is_settling(self._id):
                return
            if self._observation.is_gone(self._id):  # The call has failed, but the resource needs its copy anyway.
                record.note_removed(record.change.version)
        is_dropped = self._entry is None
        if is_dropped and isinstance(record.state, Changing):
            record.abandon_change(self._now)
        record.note_replaced()

    def _omit_lost_attributes(self) -> None:
        """Take the attributes out of the undo that the class no longer has, since its package has gone back.

        If the failed version has only renamed one, the previous declaration sets it under its former name.
        """
        undo, description = self._record.undo, self._declared.description
        if not isinstance(undo, SetBack) or description is None:
            return
        if lost := [name for name in undo.values if description.attribute(description.current_name(name)) is None]:
            self._record.forget_lost_attributes(lost)

    def _choose_undo(self, state: Failed) -> None:
        """Begin the undo of a failed change, or give up at once if the resource is as it was before.

        A change that has failed during the controller's call may have done anything or nothing. Its undo waits for a
        discovery that began after the failure, unless the class cannot be discovered. With a backend that is late, it
        also waits until the change appears or the class's `settle` time has passed.
        """
        record, observation = self._record, self._observation
        is_effect_unknown = state.was_changing and (record.has_something_to_undo or record.is_new)
        if is_effect_unknown and not observation.problem:
            if self._work.await_discovery(record.attempts.since) or observation.is_settling(self._id):
                return
            if observation.is_gone(self._id):
                record.note_never_created()  # This turns an `Undefine` into an empty `SetBack`.
        if isinstance(record.undo, Undefine | Restore):
            record.begin_undo()
        elif attributes := self._attributes_to_set_back():
            record.begin_undo(attributes)
        elif record.has_something_to_undo and not state.was_changing:
            record.note_undone_otherwise(self._now)  # The change had succeeded, so somebody has set the values back.
        else:
            record.skip_undo()

    def _attributes_to_set_back(self) -> tuple[str, ...]:
        """Return the attributes that are not known to have their previous values."""
        undo = self._record.undo
        if not isinstance(undo, SetBack):
            return ()
        is_unknown = self._observation.problem or self._observation.is_outstanding(self._id)
        actual = None if is_unknown else self._observation.attributes(self._id)
        if actual is None:
            return tuple(undo.values)
        return tuple(name for name, value in undo.values.items() if name not in actual or actual[name] != value)

    def _schedule_undo(self) -> None:
        """Make an undo due after its back-off, and not while the controller asks for a pause or a call is outstanding.

        It ends without a request if the resource to remove or to set back is gone, or if it has failed repeatedly and
        its declaration is no longer the present one.
        """
        record = self._record
        restores_data = self._declared.restores_deleted and isinstance(record.undo, Restore)
        if restores_data and not self._may_restore_data():
            return
        is_gone = self._observation.is_gone(self._id)
        is_hopeless = self._is_outdated and record.attempts.failures >= PATIENT_ATTEMPTS and not restores_data
        # A failed `undefine` may have removed only the part of the resource that a discovery looks for.
        may_have_remains = isinstance(record.undo, Undefine) and bool(record.undo.key and record.attempts.failures)
        is_removed = is_gone and isinstance(record.undo, Undefine) and (is_hopeless or not may_have_remains)
        if self._observation.is_outstanding(self._id):
            record.set_error(record.error or OUTSTANDING)  # The turn reports this, and ends.
        elif is_removed:  # The undo's aim is reached, so its actions are due.
            record.note_undone_otherwise(self._now)
        elif is_hopeless or (is_gone and isinstance(record.undo, SetBack)):
            record.skip_undo()
        elif record.attempts.retry_at > self._now:
            self._work.plan_at(record.attempts.retry_at)
        elif not self._observation.is_paused:
            self._work.undos.append(self._id)

    def _may_restore_data(self) -> bool:
        """Return whether a discovery since the failure shows that the resource is gone. End the undo if it exists.

        It also ends once a restoration has failed, since that has only one attempt.
        """
        record, observation = self._record, self._observation
        since = max(record.attempts.since, record.attempts.retry_at)  # A retry needs a discovery after its back-off.
        if record.is_restoring:
            _drop_undo(record, record.error or LEFT_AS_IT_IS)
        elif observation.problem or observation.is_outstanding(self._id):
            record.set_error(observation.problem or OUTSTANDING)  # The turn reports this, and ends.
        elif not self._work.await_discovery(since) and not observation.is_settling(self._id):
            if observation.is_gone(self._id):
                return True
            _drop_undo(record, LEFT_AS_IT_IS)
        return False

    def _verify_undo(self) -> None:
        """Judge an undo by a discovery that follows it, and have it repeated if it has had no effect."""
        record, observation = self._record, self._observation
        if self._work.await_discovery(record.attempts.observe_at):
            return
        if observation.problem or observation.is_settling(self._id) or record.attempts.awaits_actions:
            return
        contradiction = self._find_contradiction()
        if not contradiction:
            record.note_undo_seen()
            return
        if record.is_about_to_act:  # The result may show only after an action, such as a reload.
            record.attempts.awaits_actions = True
            return
        record.note_undo_missed(self._now, f"a discovery after the return shows that it {contradiction}")
        assert isinstance(record.state, Reverting)
        if self._declared.restores_deleted and isinstance(record.undo, Restore):  # The data are not back, so it halts.
            step = DataStep(record.undo.key, record.error, record.name, is_restoring=True)
            record.begin_data_step(self._now, self._id, step)
        self._declared.back_off(self._now, record, record.state.misses)

    def _find_contradiction(self) -> str:
        """Return how the last discovery contradicts the result of the undo, or ""."""
        state, description = self._record.state, self._declared.description
        assert isinstance(state, GivenUp) and state.expected is not None and description is not None
        actual = self._observation.attributes(self._id)
        is_missing = actual is None or is_absence(description.name, actual)
        if is_missing and isinstance(self._record.undo, SetBack):
            return ""  # Nothing is left to set back.
        return state.expected.find_contradiction(description.name, actual)

    def _may_try_again(self, state: GivenUp) -> bool:
        """Return whether a resource that was given up may be changed again.

        It may if the declaration, its secret files or the resource have changed since the undo. To notice that, the
        first call after a new discovery stores a digest of what the undo has left behind.
        """
        if self._entry is None:
            # A new resource that has stayed is remembered. If it is declared again, it matches but needs its actions.
            return not state.change.is_new or self._observation.is_gone(self._id)
        if self._is_outdated:
            return True
        if self._entry.declaration.tombstone:
            return False  # A removal has no values to watch, so only another declaration or a new turn retries it.
        present = self._digest_resource(self._entry)
        if present is None:
            return False
        if not state.left:
            self._record.note_left_behind(present)
            return False
        return present != state.left

    def _digest_resource(self, entry: Entry) -> str | None:
        """Identify the values of the declared attributes and the secret files, or return None if they are not known."""
        assert entry.target is not None
        observation = self._observation
        actual = observation.attributes(self._id)
        is_partly_unreadable = actual is not None and not entry.target.values.keys() <= actual.keys()
        if entry.awaited or observation.listed_at < entry.declared_at:
            return None
        if observation.problem or is_partly_unreadable or self._work.await_discovery(self._record.attempts.since):
            return None
        # For a resource that does not exist, `actual` is None, and the digest identifies that.
        values = [actual[name] for name in sorted(entry.target.values)] if actual else actual
        return digest([values, entry.stamp(observation)])

    def _release(self) -> None:
        """Allow changes again. A new resource that has stayed is set anew, since nothing has shown that it works."""
        record, entry = self._record, self._entry
        record.allow_changes()
        if record.is_new and entry is not None and not entry.declaration.tombstone:
            self._declared.open(self._now, entry)
            # In step 1, these attributes count as different until they have been set, so the next plan sets them.
            record.begin_change(self._declared.writable_attributes(entry), record.undo, is_new=True)

    def _replace_failing_actions(self) -> None:
        """Stop retrying the actions of a replaced declaration, since they may be the mistake.

        The actions of the new declaration take their place. If there is no new declaration, they are dropped after
        `PATIENT_ATTEMPTS` failures.
        """
        record, entry = self._record, self._entry
        if entry is not None:
            record.set_error("")  # An empty message clears the error.
            record.keep_actions(entry.declaration.triggers)
            self._declared.open(self._now, entry)
        elif record.attempts.failures >= PATIENT_ATTEMPTS:
            record.keep_actions(())
