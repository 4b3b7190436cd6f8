"""Step 1 of a change: what to save first, what the journal needs, the request, and its outcome. Pure: no I/O."""

from collections.abc import Collection, Mapping
from typing import Any

from covey.components.interfaces.fates import Cause, Fate
from covey.components.interfaces.resources import Origin
from covey.components.management.declared.model.declaration import Secrets, Tombstone, resolve
from covey.components.management.declared.model.fate import Circumstances, decide_direct_deletion, decide_fate
from covey.components.management.declared.model.units import units_in_use
from covey.components.management.declared.node.state.declared_class import DeclaredClass, Identity
from covey.components.management.declared.node.state.entries import Assessment, Entry, ExpectedResult, Observation
from covey.components.management.declared.node.state.lifecycle import Adopted, Created, Deleted, Foreign, Unclaimed
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import (
    Changing,
    Failed,
    Ineffective,
    Restore,
    SetBack,
    Settled,
    State,
    Undefine,
    Undo,
)
from covey.components.management.declared.node.state.transitions import TURN_FAILED
from covey.components.resources.messages import ChangeRequest
from covey.controllers.api.abilities import SavePoint
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.conformance import checked_changes
from covey.controllers.schema.content import is_content_reference
from covey.controllers.schema.value_changes import format_visible
from covey.errors import BadAttribute, CoveyError, OtherKey
from msgspec.structs import replace

from .facts import collect_change_facts, collect_release_facts


class PlannedChange:
    """The action that an assessment asks for on one resource.

    The caller has the controller save the `save_points`, calls `begin`, writes the journal, and sends the `request`.
    It ends with `finish`, or with `withdraw` if nothing was sent.
    """

    def __init__(self, declared: DeclaredClass, name: str, assessment: Assessment) -> None:
        self.name = name
        self.entry = declared.entries[name]
        self.assessment = assessment
        self._declared = declared
        self._previous_state: State | None = None
        state = declared.record_of(self.entry).state
        self._is_retry = isinstance(state, Changing | Ineffective) and state.change.version == self.entry.version
        self._has_unfinished_call = self._is_retry and isinstance(state, Changing)
        self._has_saved_original = False
        self._removal_result: ExpectedResult | None = None
        self.has_kept_edits = False
        """Set once the resource has returned from its copy, and was left as it is."""
        self.stays = ""
        """Why a removal leaves the resource in place. It is over all the same."""

    @property
    def key(self) -> dict[str, Any]:
        """The key of the resource."""
        assert self.entry.target is not None
        return self.entry.target.key

    @property
    def _is_file(self) -> bool:
        """Whether the class is covey's own `File`."""
        return self._declared.is_restorable and not self._declared.restores_deleted

    @property
    def fate(self) -> Fate:
        """What the change does to the resource, by what the node knows now."""
        if tombstone := self.entry.declaration.tombstone:
            return self._decide_removal(tombstone, is_rollback=tombstone.restores)
        facts = collect_change_facts(self._declared, self.name, self.entry, self.assessment.action)
        return decide_fate(facts, Circumstances())

    def _decide_removal(self, tombstone: Tombstone, *, is_rollback: bool) -> Fate:
        identity = Identity(self.entry.id, self.entry.key)
        facts = collect_release_facts(self._declared, self.name, self.entry.declaration.cls, identity)
        if facts.origin is Origin.FOREIGN and not tombstone.needs_record:
            facts = replace(facts, origin=Origin.ADOPTED)
        circumstances = Circumstances(
            is_file=self._is_file,
            is_rollback=is_rollback,
            last_undeclared=tombstone.last_undeclared,
            has_other_values=self.assessment.has_other_values,
        )
        return decide_fate(facts, circumstances)

    @property
    def may_be_made(self) -> bool:
        """Whether the declaration waits for no other, and no earlier change of the resource has failed."""
        return not (self.entry.wait or self.entry.awaited) and not self._declared.record_of(self.entry).has_failed

    @property
    def needs_journal(self) -> bool:
        """Whether a crash without the journal would lose the undo or the actions."""
        change = self._declared.record_of(self.entry).change
        return change is not None and (change.undo is not None or bool(change.on_change))

    @property
    def _uses_present_secrets(self) -> bool:
        """Whether the change gives the resource the present contents of its secret files.

        It does not if the change only repairs drift while changed secrets wait for a turn. `kept_contents` marks that.
        """
        return self.assessment.kept_contents is None

    def save_points(self) -> list[SavePoint]:
        """Return the copies of the resource that the controller must save before the change.

        A rollback restores the `original`, and whatever undoes a removal restores the `removal` copy. What a failed
        restoration has left replaces neither.
        """
        record = self._declared.record_of(self.entry)
        points: list[SavePoint] = []
        is_untrusted = self.fate.outcome == "leave" or record.is_restoring
        if not self._declared.is_restorable or self.assessment.is_resend or is_untrusted:
            return points
        # An original that is left from a halted removal would make a rollback overwrite what this creates.
        is_creation = self._declared.restores_deleted and self.assessment.action == "define" and not record.is_new
        # A resource that covey has created before its class became restorable has no original.
        needs_original = (is_creation or not record.origin.has_original) and not isinstance(record.origin, Created)
        # The copy before a repair would say that the resource does not exist, and a rollback would then delete it.
        is_repair = self.assessment.action == "define" and self._is_known_to_have_existed
        # Restoring data that were saved a moment ago could only lose what was written since.
        is_restored_at_once = self._declared.restores_deleted and self._restores_original
        is_shown = self._declared.identify_edit(self.entry) in self._declared.shown_replacements
        keeps_original = self._takes_removal_back or (self._declared.has_earlier_original(record) and not is_shown)
        if needs_original and not (is_repair or is_restored_at_once or keeps_original):
            points.append("original")
        if self._removes_something and self._needs_removal_copy(record):
            points.append("removal")
        return points

    def _needs_removal_copy(self, record: Record) -> bool:
        """Return whether the controller must save a copy of the resource before this removal.

        Data are saved before each attempt. A file needs a copy only for the undo of a guarded removal or for its manual
        edits, and a retry keeps the copy from the first try.
        """
        if self._declared.restores_deleted:
            return True
        if self._declared.is_guarded(self.entry):
            return not isinstance(record.undo, Restore)
        return self._may_hold_data and not self._is_retry

    @property
    def _may_hold_data(self) -> bool:
        """Whether the resource may contain data that covey could not recreate from a declaration."""
        # A file may have manual edits only with `drift: report`, and only then does its record have `matched_digests`.
        has_data = self._declared.restores_deleted or bool(self._declared.record_of(self.entry).matched_digests)
        return has_data and self.assessment.state != "missing"

    def note_saved(self, point: SavePoint) -> None:
        """Note that the controller has saved a copy."""
        record = self._declared.keep_record(self.entry)
        if point == "removal":
            # The copy of a resource that has never matched its declaration returns for one that has only the key.
            digests = record.matched_digests or (self.entry.declaration.digest,)
            digests = digests if self._may_hold_data and self.is_deletion else ()
            record.note_copy_saved(digests, is_needed=self._declared.restores_deleted and self.is_deletion)
        else:
            record.note_original_saved()
            self._has_saved_original = True
            if (record.is_new or self._declared.restores_deleted) and self.assessment.state != "missing":
                # A rollback now restores the resource. Neither a failed `define` that has met it, nor a later return
                # from its copy, makes it covey's creation.
                record.note_found(self.entry.declaration.digest)

    @property
    def _takes_removal_back(self) -> bool:
        """Whether this defines an adopted resource again, with the values that it had before covey removed it.

        The controller still has the original from before that removal, and a new copy must not replace it.
        """
        origin = self._declared.record_of(self.entry).origin
        if self.assessment.action != "define" or not isinstance(origin, Deleted):
            return False
        return origin.digest == self.entry.declaration.digest or self.fate.outcome == "restore"

    @property
    def _is_known_to_have_existed(self) -> bool:
        """Whether the host is known to have had the resource while it was declared, so that defining it is a repair.

        For an adopted resource, this knowledge survives a restart. For a resource that covey created, only `was_seen`
        counts, which is False after a restart until the resource is seen again.
        """
        return self.entry.was_seen or isinstance(self._declared.record_of(self.entry).origin, Adopted)

    @property
    def is_deletion(self) -> bool:
        """Whether this is a removal that deletes the resource, perhaps by restoring an original that did not exist."""
        return self.fate.outcome == "delete"

    @property
    def gives_back_original(self) -> bool:
        """Whether this is a removal that is to return an existing resource to what covey has found."""
        return self.assessment.state != "missing" and self.fate.outcome == "restore_original"

    @property
    def _restores_original(self) -> bool:
        """Whether this is the removal by a rollback, which gives the resource back as covey has found it."""
        tombstone = self.entry.declaration.tombstone
        is_rollback = tombstone is not None and tombstone.restores
        return is_rollback and self._declared.is_restorable and self.fate.outcome != "leave"

    @property
    def _removes_something(self) -> bool:
        """Whether this removal takes away what an undo may bring back. Of a file, that includes its absence."""
        if self.fate.outcome not in ("delete", "restore_original"):
            return False
        # The absence of data is never saved, since that would replace their only copy.
        return self.assessment.state != "missing" or (self._restores_original and not self._declared.restores_deleted)

    def begin(self, now: float, observation: Observation) -> None:
        """Record that the change is about to be made, and how to undo it. Sending the same secrets is no change."""
        if self.assessment.is_resend:
            return
        self._previous_state = self._declared.record_of(self.entry).state
        record = self._declared.open(now, self.entry)
        # An assessment lists attributes only for a `set`. Any other action concerns all of them.
        attributes = self.assessment.attributes or self._declared.writable_attributes(self.entry)
        undo = self._extend_undo(record, attributes, observation)
        # A `set` leaves the resource new if an earlier try of this change has defined it.
        is_new = {"define": True, "set": record.is_new, "undefine": False}[self.assessment.action]
        record.begin_change(attributes, undo, is_new)
        if self.assessment.action == "undefine":
            return
        if undo is None and not self.entry.applied:  # This replaces the values for good.
            record.applied_digest = ""
        if self._takes_removal_back:
            record.note_original_saved(is_earlier=True)
        elif record.halted and record.halted.removal and record.is_restoring and not isinstance(record.origin, Created):
            # Its removal has not ended, so it stays adopted.
            record.note_found(self.entry.declaration.digest)
        elif self.assessment.action == "set" and self._declared.is_restorable:
            self._keep_earlier_values(record, observation)
        elif self.assessment.action == "set" and not self._declared.has_packages:
            self._note_overwritten(record, observation)

    def _note_overwritten(self, record: Record, observation: Observation) -> None:
        """Record, as text, the values of an adopted resource that this change is about to overwrite.

        They serve only for a warning: a rollback that cannot restore the resource shows them to the user.
        `can_set_back` selects the values that are no secrets, and that the user could set again by hand.
        """
        assert self._declared.description is not None
        if isinstance(record.origin, Created) or record.is_new:
            return
        if self.entry.applied:
            return  # This change corrects drift, so the present values are not the original ones.
        actual = observation.attributes(self.entry.id) or {}
        for name in self.assessment.attributes:
            if can_set_back(self._declared.description, name, actual):
                record.overwritten.setdefault(name, format_visible(actual[name]))

    def _keep_earlier_values(self, record: Record, observation: Observation) -> None:
        """Remember the values of the attributes that this change is the first to set, for a rollback.

        `record.managed` has the attributes that have had declared values before. A resource that the unfinished change
        has defined has no earlier values.
        """
        assert self._declared.description is not None
        first_set = [name for name in self.assessment.attributes if name not in record.managed]
        if first_set and not record.is_new:
            actual = observation.attributes(self.entry.id) or {}
            record.earlier = _with_replaced_values(record.earlier, self._declared.description, first_set, actual)

    def _extend_undo(self, record: Record, attributes: tuple[str, ...], observation: Observation) -> Undo | None:
        """Return what takes back both this change and the earlier ones that the record's undo covers.

        The result is None for an unguarded change, which is never undone.
        """
        assert self._declared.description is not None
        undo, action = record.undo, self.assessment.action
        if undo is None:
            return None
        if self._removes_something:
            return Restore(self.key)
        if action == "define":
            # If this node has seen or created the resource before, somebody has deleted it and this is a repair.
            is_repair = self.entry.was_seen or isinstance(record.origin, Created)
            is_package = self._declared.has_packages
            deletion = decide_direct_deletion(is_declared=True, is_file=self._is_file, is_package=is_package)
            if not (is_repair or deletion.is_irreversible):  # Nobody has confirmed this deletion.
                return Undefine(self.key)
            return SetBack(unknown=record.unknown_attributes)  # Without values, it does nothing.
        # A resource that this unfinished change has defined has no previous values to return to.
        if action == "set" and isinstance(undo, SetBack) and not record.is_new:
            actual = observation.attributes(self.entry.id) or {}
            return _with_replaced_values(undo, self._declared.description, attributes, actual)
        return undo

    def withdraw(self) -> None:
        """Take back `begin` for a change that was never sent, unless its turn has failed meanwhile."""
        record = self._declared.records.get(self.entry.id)
        # No previous state means that `begin` has recorded nothing. A failed turn has moved the record past `Changing`.
        if self._previous_state is None or record is None or not isinstance(record.state, Changing):
            return
        record.withdraw_change(self._previous_state)
        if isinstance(record.state, Settled) and record.is_blank:
            del self._declared.records[self.entry.id]

    def request(self, secrets: Secrets) -> ChangeRequest | None:
        """Return the request for the controller. Raises CoveyError for a bad secret file.

        The result is None only for the removal of a resource that is already gone, or that must stay.
        """
        assert self._declared.description is not None
        if self.assessment.action == "undefine":
            return self._removal_request()
        cls = self.entry.declaration.cls
        values = resolve(self._declared.description, self._declared.declared_values(self.entry), secrets)
        if self.assessment.action == "define":
            return ChangeRequest("define", cls, values=values)
        # Attributes that a rollback has dropped get the values that they had before they were declared.
        values |= self._declared.values_to_give_back(self.entry)
        # While changed secrets wait for a turn, a content is set to what it already is, not made from the new ones.
        values |= self.assessment.kept_contents or {}
        return ChangeRequest("set", cls, self.entry.id, {name: values[name] for name in self.assessment.attributes})

    def copy_request(self) -> ChangeRequest | None:
        """Return a request to restore a deleted resource from its saved copy, which is tried before `define`.

        Return None if this change is no `define`, or if there is no suitable copy.
        """
        if self.fate.outcome != "restore":
            return None
        return ChangeRequest("restore", self.entry.declaration.cls, self.entry.id, self.key, "removal")

    def _removal_request(self) -> ChangeRequest | None:
        """Return the request that carries out a tombstone, with the role of the user who has confirmed it.

        A rollback restores the original instead of undefining, if one was saved. The result is None if nothing is left
        to remove. A call that has not succeeded is repeated even if the resource is no longer listed.
        """
        declaration = self.entry.declaration
        assert declaration.tombstone is not None
        fate = self.fate
        is_missing = self.assessment.state == "missing"
        if fate.outcome == "restore_original":
            return self.original_request()
        if fate.outcome != "delete":
            if not is_missing or Cause.OTHER_OPTIONS in fate.causes:  # It may exist on the other backend.
                self.stays = fate.describe()
            return None
        is_halted = self._declared.record_of(self.entry).halted is not None
        is_permitted_again = is_halted and not self._declared.find_halted_step(self.entry)
        if is_missing and self._declared.restores_deleted and not is_permitted_again:
            return None  # No copy was saved for this call, which would lose the data if the listing is wrong.
        if self._restores_original and (request := self.original_request()):
            return request
        may_have_remains = self._has_unfinished_call or is_permitted_again
        if is_missing and not may_have_remains:
            return None
        return ChangeRequest("undefine", declaration.cls, self.entry.id, self.key, role=declaration.tombstone.role)

    @property
    def is_spared_by_rollback(self) -> bool:
        """Whether a rollback must not delete the resource."""
        tombstone = self.entry.declaration.tombstone
        return tombstone is not None and self._decide_removal(tombstone, is_rollback=True).outcome != "delete"

    def original_request(self) -> ChangeRequest | None:
        """Return the request with which a tombstone restores the original of its resource, if that was saved."""
        declaration = self.entry.declaration
        assert declaration.tombstone is not None
        if not (self._declared.is_restorable and self._declared.record_of(self.entry).origin.has_original):
            return None
        role = declaration.tombstone.role
        return ChangeRequest("restore", declaration.cls, self.entry.id, self.key, "original", role=role)

    def note_removal_result(self, before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> None:
        """Note what a call of this removal has made of the attributes, which are None without a resource.

        A discovery must confirm that.
        """
        self._removal_result = self._declared.expect_result(before, after)

    def learn_normal_forms(self, names: Collection[str], returned: Mapping[str, Any], at: str) -> None:
        """Note in which other form the controller has returned the attributes `names`. This precedes `finish`.

        Such a *normal form* counts as matching the declared value from then on. `at` is the wall-clock time to report.
        """
        record = self._declared.records.get(self.entry.id)
        if self.entry.target is None or record is None:
            return
        normal = {name: forms for name, forms in record.normal.items() if name not in names}
        for name, wanted in self.entry.target.values.items():
            if name not in names or returned.get(name, wanted) == wanted:
                continue
            # Another value is a failure to set it, and no normal form, if the type has only one way to write a value,
            # or if the resource has matched the declared value exactly before.
            has_one_form = isinstance(wanted, bool) or is_content_reference(wanted)
            was_once_exact = self.entry.applied and name not in record.normal
            if not has_one_form and not was_once_exact:
                normal[name] = (wanted, returned[name])
        if normal != record.normal:
            record.normal = normal
            record.normal_at = at

    def finish(self, now: float, observation: Observation, error: CoveyError | None) -> None:
        """Note the outcome of the change in its entry and its record. `error` is None after a success."""
        entry = self.entry
        # A refresh only updates a content, such as that of a template, whose inputs have changed.
        if error is None and self.assessment.is_refresh:
            entry.attempts = 0  # The back-off is for fights with other programs, and must not delay the next input.
        entry.count_attempt(now, error, self._declared.backoff)
        if error is None:
            entry.applied = True
            entry.changed_at = now
            entry.removal_result = self._removal_result
            if self._uses_present_secrets:
                entry.note_secrets_used(observation)
        if record := self._declared.records.get(entry.id):  # There may be none if `begin` was skipped or withdrawn.
            self._finish_record(now, record, observation, error)
        if self.has_kept_edits:
            entry.was_seen = True  # It had the values before its deletion, so a difference is drift and no failure.

    def _note_success(self, record: Record) -> None:
        """Note in the record what a successful call has done to the resource."""
        if self.assessment.action == "undefine":
            note = f"stays: {self.stays}" if self.stays else ""
            is_given_back = self._restores_original or bool(self.stays)
            record.note_removed(self.entry.version, note, is_given_back)
            if not self.stays:
                record.note_step_result(TURN_FAILED if record.has_failed else "")  # It may fail during the call.
            return
        record.note_removal_reset()
        replaces_unshipped = self._declared.has_packages and isinstance(record.origin, Foreign | Unclaimed)
        if self.assessment.action == "define" or replaces_unshipped:
            record.managed_since = self._declared.assignment.settings_version
            # Defining a resource that the host has had before is a repair, and does not make it covey's creation.
            if not self._is_known_to_have_existed:
                record.note_created()

    def _finish_record(self, now: float, record: Record, observation: Observation, error: CoveyError | None) -> None:
        """Note what the change has done to the resource, and end step 1 or note its error."""
        action = self.assessment.action
        if error is None:
            self._note_success(record)
        elif action == "define" and self._has_saved_original and self.fate.outcome != "restore":
            # The saved original says that the resource does not exist. Somebody else may create it before the next
            # attempt, which must therefore save it again. What a failed restoration has left is no original, though.
            record.note_original_outdated()
        if isinstance(error, OtherKey):
            # The controller has created the resource under another key. This note prevents a second `define`.
            record.key_change = error.message
        if isinstance(record.state, Failed):
            record.attempts.since = now  # The turn has failed meanwhile, and the undo needs a discovery after this.
        elif isinstance(record.state, Changing) and error is not None:
            self._declared.note_error(now, record, f"{action} failed: {error.message}")
        elif isinstance(record.state, Changing):
            if self._uses_present_secrets:
                record.note_secrets_sent(self.entry.stamp(observation))
            # The attributes that a rollback has dropped get their earlier values only once for each version.
            record.given_back = self.entry.version if self.entry.declaration.gives_back else ""
            record.note_changed(now)
            if action == "undefine" and self._removal_result is None:  # The resource was gone already, or stays.
                record.note_removal_seen()


def secret_problem(declared: DeclaredClass, entry: Entry, secrets: Secrets) -> CoveyError | None:
    """Return why a secret file of a declaration cannot be used, if that is so."""
    if declared.description is None or not entry.secret_files:
        return None
    try:
        resolve(declared.description, declared.declared_values(entry), secrets)
    except CoveyError as error:
        return error
    return None


def _with_replaced_values(
    undo: SetBack, description: ClassDescription, attributes: Collection[str], actual: Mapping[str, Any]
) -> SetBack:
    """Add the present values of some attributes to an undo. The values that it has already are older, and stay.

    An attribute whose value cannot be set back is listed as `unknown`.
    """
    known = {name: actual[name] for name in attributes if can_set_back(description, name, actual)}
    values = known | undo.values
    unknown = {*undo.unknown, *(name for name in attributes if name not in values)}
    return SetBack(values, units_in_use([description], [known]) | undo.units, tuple(sorted(unknown)))


def can_set_back(description: ClassDescription, name: str, actual: Mapping[str, Any]) -> bool:
    """Return whether the present value of an attribute is known, is no secret, and would be accepted by `set`."""
    attribute = description.attribute(name)
    if attribute is None or attribute.has_secrets or name not in actual:
        return False
    try:
        checked_changes(description, {name: actual[name]})
    except BadAttribute:
        return False
    return True
