"""The declarations of one class on this node, and the records of their resources. Pure: no I/O."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration, Target, declared_key, is_built_in_file
from covey.components.management.declared.model.halts import Verdict
from covey.components.management.declared.model.packages import is_package_class, list_controllers
from covey.components.management.declared.model.units import Units, parse_quantities, with_units
from covey.controllers.packages.manifest import PLUGIN_CLASS
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.file_declarations import is_absence
from covey.controllers.schema.key_notation import key_text
from covey.errors import BadAttribute

from .entries import Entry, ExpectedResult, Provision, Wait, digest, is_comparable
from .lifecycle import OnlyCopy
from .record import Record
from .states import Applying, DataStep, Failure, Settled

_NO_RECORD = Record(name="")


class Identity(NamedTuple):
    """The id of a resource, and its key as text."""

    id: str
    key: str


class DeclaredClass:
    """Connects each declaration, by its name, with the record of its resource, by its id."""

    def __init__(self, node: int, node_name: str, backoff: Callable[[int], float]) -> None:
        self.entries: dict[str, Entry] = {}
        self.records: dict[str, Record] = {}
        self.names_by_id: dict[str, str] = {}
        self.description: ClassDescription | None = None
        self.options_digest = ""
        """Identifies the present options of the class's controller, or is empty if they are not known."""
        self.guarded: Mapping[str, str] = {}
        """The declarations of a guarded turn, each with the turn's id. Changed secrets may have to wait for one."""
        self.awaited: Collection[str] = ()
        """The declarations that a later turn may bring to this node, or remove. Their records are kept."""
        self.assignment = Assignment({})
        """That of the whole node."""
        self.watched_removals: set[str] = set()
        """The tombstones whose resources had no copy when this run first looked, so it knows all their attempts."""
        self.shown_replacements: set[tuple[str, str, str]] = set()
        """The edits, as from `identify_edit`, that the last plan has shown as replacing an earlier original.

        No other change replaces one, since nobody has consented to that: the node was offline, or it corrects drift.
        """
        self.verdicts: Mapping[str, Verdict] = {}
        self.copying: set[str] = set()
        """The ids of the resources whose data a running call saves, deletes or restores, or whose code it ships."""
        self.provision = Provision()
        self.needs_plan = False
        """Whether something has happened since the last plan that may make a change due."""
        self.awaits_contents = False
        """Whether the contents of the due changes are being transferred to this node."""
        self.node_name = node_name
        self.backoff = backoff
        self.units: Units = {}
        self._node = node

    # --- declarations ---

    def declare(self, now: float, declarations: Mapping[str, Declaration], applied: Mapping[str, str]) -> None:
        """Replace the declarations.

        A declaration with the same values keeps its entry. Any other waits for a discovery that begins at `now` or
        later. `applied` has the digests of the declarations that an earlier run has applied, by name.
        """
        before = self.entries
        # A renamed declaration with `drift: report` stays applied, or its values would overwrite the host's edits.
        applied_before = {**applied, **self.applied_digests()}
        renamed = {each for name, each in applied_before.items() if name not in declarations}
        self.entries = {}
        for name, declaration in sorted(declarations.items()):
            entry = before.get(name)
            if entry is None or entry.declaration.values != declaration.values:
                entry = Entry(declaration, now, applied=name in applied and applied[name] == declaration.digest)
                if renamed and declaration.drift == "report" and declaration.digest in renamed:
                    entry.applied = True
            entry.declaration = declaration
            self.entries[name] = entry
        self._index()

    def describe(self, description: ClassDescription | None, units: Units | None = None) -> None:
        """Interpret the declarations anew if the version of the class or the units of their numbers have changed.

        `description` is None while no controller has the class. Without `units`, the previous ones stay.
        """
        if units is None:
            units = self.units
        if description is self.description and units == self.units:
            return
        self.description = description
        self.units = units
        for entry in self.entries.values():
            entry.target = None
        self._index()

    def _index(self) -> None:
        """Fill `names_by_id`, and note in each invalid entry why it cannot be applied.

        Of several entries for one resource, only the first is valid. Tombstones are visited last, so that a resource
        that is declared again is not removed. If a selector is involved, no plan could have refused the conflict, and
        nothing says which declaration is meant, so neither is valid.
        """
        self.names_by_id = {}
        for name, entry in sorted(self.entries.items(), key=lambda item: bool(item[1].declaration.tombstone)):
            entry.invalid = ""
            entry.rival = ""
            if self.description is None:
                continue
            try:
                self._interpret(entry, self.description)
            except BadAttribute as error:
                entry.invalid = _describe_misfit(self.description, error)
                continue
            first = self.names_by_id.setdefault(entry.id, name)
            if first != name:
                entry.invalid = f"is also declared as {first}"
                self._note_rivals(first, name)
            elif entry.declaration.lacks_approval(self.description):
                entry.invalid = "is left alone until an admin applies its declaration, as its class requires"
            if self.records.get(entry.id, _NO_RECORD).is_superseded_by(entry.declaration):
                self.release(entry.id)  # A resource that is declared again is adopted as it is now.
                if entry.declaration.tombstone:  # This node has missed that declaration, so it has adopted nothing.
                    self.records.setdefault(entry.id, Record.foreign(name))
            self.recall_applied(entry)

    def _note_rivals(self, first_name: str, second_name: str) -> None:
        """Mark two entries of one resource as rivals if either has a selector. A tombstone only gives way."""
        first = self.entries[first_name]
        second = self.entries[second_name]
        if not (first.declaration.selector or second.declaration.selector):
            return
        second.rival = first_name
        if second.declaration.tombstone:
            return
        first.rival = second_name
        for entry in (first, second):
            entry.invalid = f"is also declared as {entry.rival}, so this node applies neither"
        # The record stays with its own declaration, or an unfinished change would count as replaced by the rival.
        if self.records.get(second.id, _NO_RECORD).name == second_name:
            self.names_by_id[second.id] = second_name

    def _interpret(self, entry: Entry, description: ClassDescription) -> None:
        """Give an entry its target and the id of its resource, unless it has them. Raises BadAttribute."""
        if entry.target is not None:
            return
        if entry.declaration.tombstone:
            entry.target = Target(entry.declaration.values, {}, {})  # A tombstone's values are only the key.
        else:
            entry.target = entry.declaration.interpret_known(description, self.declared_values(entry))
        entry.id = description.id_of(self._node, entry.target.key)

    def identify(self, entry: Entry) -> Identity | None:
        """Return which resource a declaration means, even if only its key still fits the class."""
        if entry.target is not None:
            return Identity(entry.id, entry.key)
        if self.description is None:
            return None
        key = declared_key(self.description, entry.declaration.values)
        return None if key is None else Identity(self.description.id_of(self._node, key), key_text(key))

    def find_upcoming(self) -> dict[str, Declaration]:
        """Return the declarations that this node may get later, by the ids of their resources.

        These are the declarations that a later turn of the rollout brings, and those whose selectors match no node yet.
        A renamed one has a record under its former name. A declaration without a valid key is omitted.
        """
        assert self.description is not None
        by_id = {}
        for declaration in (*self.assignment.unmatched, *self.assignment.lacking.values()):
            if declaration.cls != self.description.name:
                continue
            key = declared_key(self.description, declaration.for_node(self.node_name).values)
            if key is not None:
                by_id[self.description.id_of(self._node, key)] = declaration
        return by_id

    def find_misfits(self, description: ClassDescription) -> Iterator[str]:
        """Yield a message for each declaration that is not valid for a version of the class."""
        for name, entry in self.entries.items():
            if entry.declaration.tombstone:
                continue
            try:
                values = with_units(description, entry.declaration.values, self.units)
                entry.declaration.interpret_known(description, values)
            except BadAttribute as error:
                yield f"resources/{name} is not enforced, because it {_describe_misfit(description, error)}"

    def declared_values(self, entry: Entry) -> dict[str, Any]:
        """Return a declaration's values, in a form that this version of the class reads as they were meant.

        A plain number means the unit that its attribute had when the cluster first recorded it. If the class has
        another unit now, the number is returned with the recorded unit attached.
        """
        assert self.description is not None
        return with_units(self.description, entry.declaration.values, self.units)

    @property
    def is_restorable(self) -> bool:
        """Whether the controller can save and restore the resources."""
        return self.description is not None and self.description.is_restorable

    @property
    def has_packages(self) -> bool:
        """Whether the resources are packages. Until its controller has started, only a declaration can tell."""
        if self.description is None:
            return any(entry.declaration.is_package for entry in self.entries.values())
        return is_package_class(self.description)

    @property
    def has_plugins(self) -> bool:
        """Whether the resources are packages that bring controllers, unlike apps."""
        if self.description is None:
            return any(list_controllers(each.declaration) for each in self.entries.values()) and self.has_packages
        return self.description.name == PLUGIN_CLASS and self.has_packages

    def id_of(self, key: Mapping[str, Any]) -> str | None:
        """Return the id of the resource with a key, or None while the class is unknown."""
        return self.description.id_of(self._node, key) if self.description else None

    @property
    def is_in_use(self) -> bool:
        """Whether the class must be observed: it has a declaration, or a record of more than a former resource."""
        return bool(self.entries) or not all(record.only_serves_rollback for record in self.records.values())

    def is_writable(self, name: str) -> bool:
        """Return whether the class can set an attribute of an existing resource."""
        attribute = self.description.attribute(name) if self.description else None
        return attribute is not None and attribute.writable

    def writable_attributes(self, entry: Entry) -> tuple[str, ...]:
        """Return the declared attributes that can be set, including the sensitive ones."""
        assert entry.target is not None
        return tuple(filter(self.is_writable, entry.target.values | entry.target.files))

    def secret_files(self) -> set[str]:
        """Return the paths that an observation must have in `secrets`."""
        return {path for entry in self.entries.values() for path in entry.watched_files}

    def applied_digests(self) -> dict[str, str]:
        """Return the digest of each applied declaration that has `drift: report`, by name.

        With `drift: report`, values are set only once. The next run needs these digests to know that this has happened.
        """
        return {
            name: entry.declaration.digest
            for name, entry in self.entries.items()
            if entry.applied and entry.declaration.drift == "report"
        }

    def digest_normal_forms(self) -> Iterator[tuple[str, dict[str, str]]]:
        """Yield the items of `Applied.normal_forms`, with those that only the registry still has."""
        for name in self.applied_digests():
            recorded = {each: digest(forms) for each, forms in self.record_of(self.entries[name]).normal.items()}
            if digests := {**self.assignment.normal_forms.get(name, {}), **recorded}:
                yield name, digests

    def is_normal_form(self, entry: Entry, attribute: str, wanted: Any, actual: Any) -> bool:
        """Return whether the controller is known to turn the declared value of an attribute into `actual`."""
        if self.record_of(entry).normal.get(attribute) == (wanted, actual):
            return True
        stored = self.assignment.normal_forms.get(self.names_by_id.get(entry.id, ""), {})
        return attribute in stored and stored[attribute] == digest((wanted, actual))

    def remember_applied(self, entry: Entry) -> None:
        """Record whether the values that a resource has settled on have `drift: report`."""
        if entry.target is None or entry.invalid:
            return
        record = self.record_of(entry)
        if not entry.applied or not isinstance(record.state, Settled):
            return
        applied = entry.declaration.digest if entry.declaration.drift == "report" else ""
        if applied != record.applied_digest:
            self.keep_record(entry).applied_digest = applied

    def recall_applied(self, entry: Entry) -> None:
        """Count a declaration with `drift: report` as applied if its record says so."""
        if entry.declaration.drift == "report" and self.record_of(entry).applied_digest == entry.declaration.digest:
            entry.applied = True

    def follow(self, entry: Entry, wait: Wait | None, changed_at: float) -> None:
        """Note what a declaration waits for, and require a new discovery once its predecessors have finished.

        `wait` is None if nothing holds it up. `changed_at` is when a predecessor of another class was last changed.
        """
        if wait != entry.wait:
            entry.wait = wait
            self.needs_plan = True
        if wait is None and changed_at > entry.declared_at:
            # The predecessor may have created or altered this resource, so the last discovery is too old.
            entry.declared_at = changed_at
            entry.grace_until = None  # Its class gets time to appear again, as for a new declaration.
            entry.standing = "busy"
            self.needs_plan = True

    def start_over(self, now: float, names: Collection[str]) -> None:
        """Require a new discovery for the declarations `names`, and end their back-off. A given-up one stays so."""
        self.needs_plan = True
        for name, entry in self.entries.items():
            if name in names:
                entry.start_over(now)
        for record in self.records.values():
            if record.name in names and record.error:
                record.attempts.retry_at = -math.inf

    def begin_turn(self, now: float, names: Collection[str], turn_id: str) -> None:
        """Try the declarations of a turn afresh, so that the failures of earlier attempts do not decide it."""
        self.start_over(now, names)
        for name, entry in self.entries.items():
            if name in names:
                entry.error = None
        for resource_id, record in self.records.items():
            is_renamed_in_turn = self.names_by_id.get(resource_id) in names
            if record.name not in names and not is_renamed_in_turn:
                continue
            if record.error:
                record.set_error("")  # An empty message clears the error.
            # After a restart, the node resumes the turn that has failed, and must not try it a second time.
            if record.has_failed and record.failed_turn != turn_id:
                record.allow_retry()

    def note_verdicts(self, now: float, verdicts: Mapping[str, Verdict]) -> None:
        """Replace the verdicts. A halted step that has a new one is tried afresh, as in a turn of its own."""
        for resource_id, record in self.records.items():
            if (step := record.halted) and verdicts.get(step.id) != self.verdicts.get(step.id):
                self.begin_turn(now, (record.name, self.names_by_id.get(resource_id, "")), step.id)
        self.verdicts = verdicts

    # --- records ---

    def record_of(self, entry: Entry) -> Record:
        """Return the record of a declaration's resource, or a blank one that must not be changed."""
        if entry.target is None or entry.invalid:
            return _NO_RECORD
        return self.records.get(entry.id, _NO_RECORD)

    @property
    def restores_deleted(self) -> bool:
        """Whether a deleted resource of this class is restored from a saved copy when it is declared again.

        That holds for every restorable class but `File`. A file is defined anew, so that its `Validate` command runs,
        and its controller supplies the earlier owner and mode. `keeps_edits` makes an exception for some files.
        """
        return self.description is not None and self.is_restorable and not is_built_in_file(self.description)

    def keeps_edits(self, entry: Entry) -> bool:
        """Return whether a deleted resource is to be restored with the edits that were made to it by hand.

        The declaration must tolerate edits (`drift: report`), and have the same values as just before the deletion.
        """
        if not self.is_restorable or entry.declaration.drift != "report":
            return False
        digests_before_deletion = self.record_of(entry).copy.digests  # The newest is last.
        return digests_before_deletion[-1:] == (entry.declaration.digest,)

    def has_copy_for(self, entry: Entry) -> bool:
        """Return whether the entry's resource should be restored from the copy that covey saved before deleting it.

        The entry must declare values that the resource had before that deletion. If the resource has existed again
        since then, and has vanished for another reason, the copy is not used.
        """
        record = self.record_of(entry)
        if record.is_restoring:
            return True
        if entry.declaration.digest not in record.copy.digests:
            return False
        # A `File` is restored from its copy only to preserve manual edits. Other restorable classes always use theirs.
        if not self.restores_deleted and not self.keeps_edits(entry):
            return False
        # A finished removal clears `matched_digests`, and they fill again when the resource matches a declaration.
        # `removed` is set as soon as the removal has been carried out. One that has failed may have deleted it too.
        has_existed_again = not (record.removed or record.is_removing) and bool(record.matched_digests)
        return not has_existed_again

    def decisive_from(self, entry: Entry) -> float:
        """Return the earliest start of a discovery that may decide what to do about a declaration.

        A restoration waits for the class's `settle` time, since a listing may lack what somebody has just created.
        """
        if self.description and entry.action == "define" and self.restores_deleted and self.has_copy_for(entry):
            return entry.declared_at + (self.description.settle or 0.0)
        return entry.declared_at

    def has_unused_copy(self, resource_id: str) -> bool:
        """Return whether the next removal would replace the only copy of deleted data. Files keep several copies."""
        return self.restores_deleted and isinstance(self.records.get(resource_id, _NO_RECORD).copy, OnlyCopy)

    def find_halted_step(self, entry: Entry) -> DataStep | None:
        """Return the halted step that needs a verdict before a declaration or a tombstone may be carried out.

        A halted deletion does not concern a later tombstone or a declaration. A halted restoration does, since their
        plans may not have known of it.
        """
        step = self.record_of(entry).halted
        if step is None or entry.id in self.copying:
            return None
        is_later = self.names_by_id.get(entry.id, step.removal) != step.removal
        needed = "remove" if entry.declaration.tombstone else "restore"
        return step if (step.is_restoring or not is_later) and self.verdicts.get(step.id) != needed else None

    def is_pending(self, name: str) -> bool:
        """Return whether this node has a declaration or a tombstone, or gets it with a later turn."""
        return name in self.entries or name in self.assignment.lacking

    def expect_result(self, before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> ExpectedResult:
        """Return what a discovery must show after a call that has turned the attributes `before` into `after`.

        Either is None without a resource. Only writable attributes count, since the others may change by themselves.
        """
        assert self.description is not None
        if after is None or is_absence(self.description.name, after):
            return ExpectedResult()
        writable = {name: value for name, value in (before or {}).items() if self.is_writable(name)}
        replaced = {name: value for name, value in writable.items() if after.get(name) not in (None, value)}
        return ExpectedResult(exists=True, replaced=replaced)

    def has_other_options(self, record: Record) -> bool:
        """Return whether the controller's options are known to have changed since a resource was last declared here."""
        are_both_known = bool(record.options_digest and self.options_digest)
        return are_both_known and record.options_digest != self.options_digest

    def has_had_other_options(self, record: Record) -> bool:
        """Return whether the controller's options have changed at any time since a record began."""
        return record.has_had_other_options or self.has_other_options(record)

    def has_earlier_original(self, record: Record) -> bool:
        """Return whether the controller has an original of a resource's data that it has saved under other options."""
        is_unreviewed = self.has_other_options(record) and record.has_adopted_original
        return self.restores_deleted and (record.has_earlier_original or is_unreviewed)

    def identify_edit(self, entry: Entry) -> tuple[str, str, str]:
        """Return the id of a declaration's resource, the digest of its values, and that of the controller's options."""
        return entry.id, entry.declaration.digest, self.options_digest

    def values_to_give_back(self, entry: Entry) -> dict[str, Any]:
        """Return the earlier values of the attributes that a rollback has dropped, until they have been set.

        These are the values from before the attributes were first declared, converted to the present units of the
        class. `record.given_back` has the version of the declaration for which they have been set.
        """
        record = self.record_of(entry)
        if not entry.declaration.gives_back or record.given_back == entry.version:
            return {}
        return self._earlier_values(entry)

    def lacks_earlier_values(self, entry: Entry, actual: Mapping[str, Any]) -> bool:
        """Return whether the discovered attributes `actual` contradict a value that a rollback gives back."""
        earlier = self._earlier_values(entry)
        return any(is_comparable(value) and actual.get(name, value) != value for name, value in earlier.items())

    def _earlier_values(self, entry: Entry) -> dict[str, Any]:
        assert self.description is not None
        record = self.record_of(entry)
        values = {name: value for name, value in record.earlier.values.items() if name in dropped_attributes(entry)}
        return parse_quantities(self.description, with_units(self.description, values, record.earlier.units))

    def entry_of(self, resource_id: str) -> Entry | None:
        """Return the declaration of a resource, if it has one."""
        return self.entries.get(self.names_by_id.get(resource_id, ""))

    def must_have_class(self, entry: Entry) -> bool:
        """Return whether a declaration concerns this node even while it lacks the class. Otherwise it is skipped."""
        return bool(entry.declaration.nodes) or entry.declaration.cls in self.assignment.arriving

    def is_outdated(self, resource_id: str) -> bool:
        """Return whether a record is about something other than the present declaration of its resource."""
        entry = self.entry_of(resource_id)
        change = self.records[resource_id].change
        if entry and entry.declaration.sources and change and change.version:
            return False  # Only the values of its references can tell, and a restart has forgotten them.
        return entry is None or change is None or change.version != entry.version

    def new_record(self, name: str) -> Record:
        """Return the initial record for a resource that this node has not managed before.

        It is `Foreign` until `keep_record` sees a declaration. A file does not need that, because its controller knows
        which paths covey has managed.
        """
        is_file = self.description is not None and is_built_in_file(self.description)
        record = Record(name=name) if is_file else Record.foreign(name)
        record.options_digest = self.options_digest
        return record

    def release(self, resource_id: str) -> None:
        """Forget a resource that covey no longer manages, except that its controller has an unused copy."""
        if self.has_unused_copy(resource_id):
            record = self.records[resource_id] = Record.foreign(self.records[resource_id].name)
            record.note_copy_saved((), is_needed=True)
        else:
            del self.records[resource_id]

    def keep_record(self, entry: Entry) -> Record:
        """Return the record of a declaration's resource, and add it to the journal if it is not there."""
        # The declaration may have been dropped during a call.
        name = self.names_by_id.get(entry.id) or self.records.get(entry.id, _NO_RECORD).name
        if entry.id not in self.records:
            self.records[entry.id] = self.new_record(name)
        record = self.records[entry.id]
        tombstone = entry.declaration.tombstone
        if tombstone is None or not tombstone.needs_record:
            record.note_declared()
            record.selector = entry.declaration.selector
        if tombstone is None and record.managed_since is None:
            record.managed_since = self.assignment.settings_version
        record.name = name
        record.released_for = None
        return record

    def open(self, now: float, entry: Entry) -> Record:
        """Begin to apply a declaration, or continue with a further change, and return the record.

        The record gets the actions and the check of the declaration, and an undo if the change is guarded.
        """
        record = self.keep_record(entry)
        if isinstance(record.state, Settled):
            self.records[entry.id] = self.records.pop(entry.id)  # A new change goes to the end of the undo log.
        if not entry.declaration.tombstone:
            record.known_values = {}
        policy = entry.declaration.rollout
        check = policy if policy and policy.check else None
        record.open(now, entry.version, entry.declaration.triggers, check, self.is_guarded(entry))
        return record

    def is_guarded(self, entry: Entry) -> bool:
        """Return whether a change for a declaration would be undone if it failed.

        That takes a policy or a guarded turn. A removal also needs a class that is restorable, both on this node now
        and when the removal was planned. `is_reversible` tells the latter.
        """
        if entry.declaration.tombstone and not (self.is_restorable and entry.declaration.is_reversible):
            return False
        if entry.declaration.rollout is not None or self.names_by_id[entry.id] in self.guarded:
            return True
        # Without turns, a key and its certificate are renewed one by one. Undoing the first would keep them apart.
        may_be_renewal = entry.applied and bool(entry.watched_files)
        return entry.declaration.policy is not None and not may_be_renewal

    def note_error(self, now: float, record: Record, message: str) -> None:
        """Note that a step has failed. A guarded change is then undone, and anything else is retried later."""
        if isinstance(record.state, Applying) and record.undo is not None:
            entry = self.entries.get(record.name)
            # The failure of an earlier version is not that of the present turn. An empty id means no turn.
            is_current = entry is not None and entry.version == record.state.change.version
            turn_id = self.guarded.get(record.name, "") if is_current else ""
            self.fail(now, record, Failure(message, turn_id))
            return
        record.set_error(message)
        self.back_off(now, record, record.attempts.failures + 1)

    def back_off(self, now: float, record: Record, failures: int) -> None:
        """Delay the next try of a record's present step, which has had this many `failures`."""
        record.attempts.failures = failures
        record.attempts.retry_at = now + self.backoff(failures)
        self.needs_plan = True

    def fail(self, now: float, record: Record, failure: Failure) -> None:
        """Have a guarded change undone."""
        record.fail(now, failure)
        self.needs_plan = True

    def close(self, resource_id: str) -> None:
        """Forget a change that has passed, together with its undo."""
        record = self.records[resource_id]
        record.close()
        if entry := self.entry_of(resource_id):
            self.remember_applied(entry)
        if record.is_blank:
            del self.records[resource_id]
        else:
            self.needs_plan = True  # Only a plan notes its values, or marks it as released if it is no longer declared.

    def note_replaced_by_hand(self, now: float, resource_id: str, *, is_defined: bool) -> None:
        """Note that somebody has removed or defined a resource by hand, in case it has a pending tombstone.

        The resource that the tombstone means is gone either way, so the tombstone counts as carried out, and its
        actions still run. A discovery must confirm a removal, but would mistake a defined resource for the old one.
        """
        entry = self.entry_of(resource_id)
        if entry is None or not entry.declaration.tombstone:
            return
        record = self.keep_record(entry)
        if record.removed != entry.version:
            record.note_removed_by_hand(now, entry.version, entry.declaration.triggers)
            entry.error = None
        entry.changed_at = now
        entry.removal_result = ExpectedResult()
        if is_defined and record.is_unverified:
            record.note_removal_seen()

    def forget_secrets(self, resource_id: str) -> None:
        """Have the secrets of a resource sent again, since somebody else may have replaced its sensitive values."""
        # None would mean that this run has sent nothing yet. An empty mapping differs from every file's contents.
        self.entries[self.names_by_id[resource_id]].sent_secrets = {}


def _describe_misfit(description: ClassDescription, error: BadAttribute) -> str:
    """Say why a declaration is invalid for this version of its class. The caller supplies the subject."""
    return f"does not fit this node's class, version {description.version}: {error.message}"


def dropped_attributes(entry: Entry) -> list[str]:
    """Return the attributes that a rollback has dropped from the declaration on this node.

    `gives_back` lists them for the whole cluster, but `per_node` may still declare some of them for this node.
    """
    return [name for name in entry.declaration.gives_back if name not in entry.declaration.values]
