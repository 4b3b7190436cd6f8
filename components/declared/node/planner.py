"""Compares one node's resources of a class with their declarations, and decides what to change. Pure: no I/O.

The planner acts only on a complete discovery that began after the declaration changed and after the back-off from the
previous attempt, because an older one may not show what exists now. Only a tombstone makes it remove a resource.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ....bus.messages import Role
from ....config.known_secrets import scrub
from ....config.secret_text import hide_private_keys
from ....config.text_diff import differing_excerpts
from ....controllers.schema.classes import ClassDescription, resource_id
from ....controllers.schema.conformance import checked_changes
from ....controllers.schema.content import FOUND_PREFIX, LAST_REMOVED, ORIGINAL, OUTDATED_PREFIX, is_content_reference
from ....controllers.schema.key_notation import UNIT_CLASS, names_resource
from ....controllers.schema.values import format_value
from ....errors import BadAttribute, CoveyError, Failed
from ...resources.messages import ChangeRequest
from ...resources.rpc.failover_rules import ManagedResource, affected_units, controls_unit, is_among_units
from ..model.declaration import Declaration, Secrets, Target, can_undo, interpret, resolve
from ..model.units import Units, parse_quantities, units_in_use, with_units
from .entries import Assessment, Entry, Observation, Standing, Wait, Work, digest
from .record import ABSENT, Record

MAX_WHOLE_TEXT_CHARACTERS = 75
"""Of a longer text, a message quotes only the part that differs."""

ATTEMPT_MEMORY_SECONDS = 300.0
"""The back-off starts over after this long without an attempt. A success does not reset it, so that covey does not
fight at full speed with a program that keeps changing the resource."""

CLASS_GRACE_SECONDS = 3.0
"""How long a new declaration waits for a missing or failing class, whose controller may be about to start."""

PATIENT_ATTEMPTS = 3
"""After this many attempts, nothing waits for a value that keeps changing, or for a return that is no longer needed.

As many corrections within `ATTEMPT_MEMORY_SECONDS` are a failure.
"""

NOT_WRITABLE = "only a new resource can get that value"
KEEPS_CHANGING = "it was corrected three times in five minutes, so something else keeps changing it"
DRIFT_IS_REPORTED = "its declaration has `drift: report`"
NORMAL_FORM_HINT = "if that is another form of the same value, the controller's `set` can return it"

_NO_RECORD = Record(name="")


class ClassPlanner:
    """The declarations of one class that concern this node."""

    def __init__(self, node: int, node_name: str, backoff: Callable[[int], float]) -> None:
        self.entries: dict[str, Entry] = {}
        self.names_by_id: dict[str, str] = {}
        self.records: dict[str, Record] = {}
        self.guarded: Mapping[str, str] = {}
        """The declarations of a turn that has a `rollout`, each with the turn's id."""
        self.needs_plan = False
        self.awaits_contents = False
        """Whether the contents of the due changes are being transferred to this node."""
        self._node = node
        self.node_name = node_name
        self._backoff = backoff
        self._description: ClassDescription | None = None
        self._units: Units = {}

    def declare(self, now: float, declarations: Mapping[str, Declaration], applied: Mapping[str, str]) -> None:
        """Replace the declarations. `applied` has the digests of those that were applied in an earlier run."""
        before, self.entries = self.entries, {}
        for name, declaration in sorted(declarations.items()):
            if (entry := before.get(name)) is not None and entry.declaration.values == declaration.values:
                entry.declaration = declaration
            else:
                entry = Entry(declaration, now, applied=name in applied and applied[name] == declaration.digest)
            self.entries[name] = entry
        self._index()

    def start_over(self, now: float, names: Collection[str], turn: str | None = None) -> None:
        """Ask for a new discovery, and retry some declarations at once. One that was given up needs a new `turn`."""
        self.needs_plan = True
        for entry in (entry for name, entry in self.entries.items() if name in names):
            entry.declared_at, entry.retry_at, entry.attempts = max(entry.declared_at, now), -math.inf, 0
            entry.standing = "busy"
        for record in (record for record in self.records.values() if record.name in names):
            if record.error:
                record.attempts.retry_at = -math.inf
            if record.has_failed and turn not in (None, record.turn):
                record.version = ""

    def forget_errors(self, names: Collection[str]) -> None:
        """Keep the errors of earlier attempts from deciding a new turn."""
        for entry in (entry for name, entry in self.entries.items() if name in names):
            entry.error = None
        for record in (record for record in self.records.values() if record.name in names):
            record.error = ""

    def follow(self, entry: Entry, wait: Wait | None, changed_at: float) -> None:
        """Note what a declaration waits for, and when a predecessor of another class was last changed."""
        self.needs_plan |= wait != entry.wait
        entry.wait = wait
        if wait is None and changed_at > entry.declared_at:
            entry.declared_at, entry.grace_until, entry.standing = changed_at, None, "busy"
            self.needs_plan = True

    def describe(self, description: ClassDescription | None, units: Units | None = None) -> None:
        """Interpret the declarations for this version of the class, and the recorded `units` if they are given."""
        units = self._units if units is None else units
        if description is not self._description or units != self._units:
            self._description, self._units = description, units
            for entry in self.entries.values():
                entry.target = None
            self._index()

    def secret_files(self) -> set[str]:
        """Return the paths that an observation must have in `secrets`."""
        return {path for entry in self.entries.values() for path in _paths(entry)}

    def plan(self, now: float, observation: Observation) -> Work:
        """Decide what to do next."""
        work = Work()
        records = list(self.records.items()) if self._description else []
        for identity, record in reversed(records):  # Returns undo the last change first.
            return_must_wait = record.has_failed and observation.expects_controller
            if not return_must_wait:
                self._review(now, identity, observation, work)
        for name, entry in self.entries.items():
            entry.standing, entry.reason = self._plan_entry(now, name, observation, work)
        return work

    def _plan_entry(self, now: float, name: str, observation: Observation, work: Work) -> tuple[Standing, str]:
        entry = self.entries[name]
        record, assessment = self.record_of(entry), self.assess(entry, observation)
        if record.has_failed:
            entry.applied, entry.error, entry.retry_at = False, None, -math.inf
            return ("busy", "") if record.version != entry.version else ("failed", record.describe_failure())
        if record.phase == "open" and not record.is_pending:
            assessment = self._verify(now, entry, assessment, observation, work)
        elif assessment.state == "ok" and observation.listed_at >= entry.changed_at:
            entry.was_seen = True
        if record.has_failed:
            return "failed", record.describe_failure()
        if entry.fights_until > now:
            work.plan_at(entry.fights_until)
        if entry.had_obstacle and assessment.action:  # Failover may have started the resource since the last discovery.
            entry.retry_at = max(entry.retry_at, now)
        entry.had_obstacle = bool(assessment.obstacle)
        not_before = max(entry.declared_at, entry.retry_at) if assessment.action else entry.declared_at
        if not_before > now:
            work.plan_at(not_before)
        elif observation.listed_at < not_before:
            work.discover(not_before)
        elif assessment.action:
            work.due.append(name)
        standing, reason = self._standing(now, entry, assessment, observation, work)
        if standing == "ok":
            entry.applied, entry.error = True, None
            if record.is_pending:  # Nothing is left to set of a change that was interrupted.
                record.confirm(now)
        return standing, reason

    def _verify(
        self, now: float, entry: Entry, assessment: Assessment, observation: Observation, work: Work
    ) -> Assessment:
        """Judge a change by the discovery that follows its actions. Return the assessment to act on meanwhile."""
        record, is_different = self.record_of(entry), assessment.state in ("missing", "different")
        is_drift = entry.was_seen or assessment.is_refresh or bool(self._unsent_secrets(entry, observation.secrets))
        if record.is_unseen and observation.listed_at < record.attempts.observe_at:
            if record.attempts.observe_at <= now:
                work.discover(record.attempts.observe_at)
            elif record.attempts.observe_at < math.inf:
                work.plan_at(record.attempts.observe_at)
            # The value may appear only with the actions.
            return Assessment("ok") if is_different and not (is_drift or record.error) else assessment
        if assessment.state == "ok":
            has_appeared, entry.was_seen = bool(record.missed and record.is_unseen), True
            record.is_unseen, record.missed = False, ""
            if has_appeared:
                record.confirm(now)
        elif is_different and record.is_unseen:
            record.is_unseen = False
            if not is_drift and (assessment.action or assessment.obstacle == DRIFT_IS_REPORTED):
                hint = f"; {NORMAL_FORM_HINT}" if assessment.state == "different" else ""
                record.missed = f"a discovery after the change shows that it {assessment.message}{hint}"
                entry.applied, entry.error = False, Failed(record.missed)
                if record.is_guarded:
                    self.record_error(now, record, record.missed)
                return self.assess(entry, observation)
        if assessment.obstacle:
            record.missed = ""
        return assessment

    def _standing(
        self, now: float, entry: Entry, assessment: Assessment, observation: Observation, work: Work
    ) -> tuple[Standing, str]:
        if observation.expects_controller:
            return "busy", ""
        if entry.grace_until is None:
            entry.grace_until = now + CLASS_GRACE_SECONDS
        if assessment.state == "invalid":
            return "failed", f"it {assessment.message}"
        if assessment.state == "unknown" and now < entry.grace_until:
            work.plan_at(entry.grace_until)
            return "busy", ""
        if observation.problem:
            is_absent = observation.is_absent and not entry.declaration.nodes
            return "absent" if is_absent else "unknown", f"it {assessment.message}"
        if assessment.action and entry.error:
            return "failed", f"{assessment.action} failed: {entry.error.message}"
        if assessment.action and entry.attempts >= PATIENT_ATTEMPTS and entry.retry_at > now:
            return "unknown", f"it keeps changing, and {assessment.message}"
        if assessment.action or observation.listed_at < entry.declared_at:
            return "busy", ""
        if assessment.obstacle:
            standing: Standing = "failed" if assessment.obstacle == NOT_WRITABLE else "skipped"
            return standing, f"it {assessment.message}, but {assessment.obstacle}"
        if assessment.state == "unknown":
            return "unknown", f"it {assessment.message}"
        return "ok", ""

    def _review(self, now: float, resource_id: str, observation: Observation, work: Work) -> None:
        """Take a record through the phases that need no change."""
        record, entry = self.records[resource_id], self._entry_of(resource_id)
        self._convert_found(record)
        if record.phase == "open" and self.is_outdated(resource_id):
            record.missed = ""
            if record.is_guarded:
                record.fail(now, "the declaration was replaced before the change had succeeded", "")
                record.version = ""
            elif entry is None and record.is_pending:
                record.on_change = () if record.error else record.on_change
                record.confirm(now)
            record.is_unseen = False
        if record.phase == "failed":
            self._choose_return(now, resource_id, observation, work)
        if record.phase == "returning":
            is_hopeless = self.is_outdated(resource_id) and record.attempts.failures >= PATIENT_ATTEMPTS
            is_gone = not observation.problem and observation.attributes(resource_id) is None
            if is_hopeless or (is_gone and LAST_REMOVED not in record.found.values()):
                record.end_return(now, has_changed=is_gone and record.found == ABSENT)
            elif record.attempts.retry_at > now:
                work.plan_at(record.attempts.retry_at)
            else:
                work.returns.append(resource_id)
        if record.phase == "given_up" and self._is_released(resource_id, observation, work):
            record.release()
            # A new resource may match already, but nothing has shown that it works.
            if entry is not None and record.is_new and not entry.declaration.tombstone:
                self._open(now, entry)
                record.is_pending, record.unconfirmed = True, self._writable_attributes(entry)
        if record.owed and record.attempts.failures and record.phase == "open" and self.is_outdated(resource_id):
            self._replace_actions(now, record, entry)
        if entry is None and record.phase == "idle":
            del self.records[resource_id]

    def _convert_found(self, record: Record) -> None:
        """Give the found numbers the units that the class has now."""
        if record.units and self._description:
            found = with_units(self._description, record.found, record.units)
            record.found = parse_quantities(self._description, found)
            record.units = units_in_use([self._description], [record.found])

    def _replace_actions(self, now: float, record: Record, entry: Entry | None) -> None:
        """Stop retrying the failing actions of a replaced declaration, since they may be the mistake."""
        if entry is not None:
            record.owed, record.error = list(entry.declaration.triggers), ""
            self._open(now, entry)
        elif record.attempts.failures >= PATIENT_ATTEMPTS:
            record.owed, record.error = [], ""

    def _choose_return(self, now: float, resource_id: str, observation: Observation, work: Work) -> None:
        """Find the values to set back. Only a new discovery shows what a failed change has done."""
        record = self.records[resource_id]
        needs_discovery = record.is_pending and (record.found or record.is_new) and not observation.problem
        if needs_discovery and observation.listed_at < record.attempts.since:
            work.discover(record.attempts.since)
            return
        if needs_discovery and observation.attributes(resource_id) is None:
            record.is_new = False
        actual = {} if observation.problem else observation.attributes(resource_id) or {}
        if record.found == ABSENT and not (actual or observation.problem) and record.is_pending:
            record.found = {}  # The file was never created.
        if differing := [name for name in record.found if name not in actual or actual[name] != record.found[name]]:
            record.begin_return(differing)
        else:
            record.end_return(now, has_changed=bool(record.found) and not record.is_pending)

    def _is_released(self, resource_id: str, observation: Observation, work: Work) -> bool:
        """Return whether the declaration, its secrets or the found values have changed since a return."""
        record, entry = self.records[resource_id], self._entry_of(resource_id)
        actual = observation.attributes(resource_id)
        if entry is None:  # A retry must still run the actions for a new resource, although it will match.
            return not record.is_new or (actual is None and not observation.problem)
        if entry.declaration.tombstone or self.is_outdated(resource_id):
            return self.is_outdated(resource_id)
        assert entry.target is not None
        if observation.problem or (actual is not None and entry.target.values.keys() - actual.keys()):
            return False
        if observation.listed_at < record.attempts.since:
            work.discover(record.attempts.since)
            return False
        values = actual and [actual[name] for name in sorted(entry.target.values)]
        left = digest([values, _stamp(entry, observation)])
        record.left = record.left or left
        return record.left != left

    def is_outdated(self, resource_id: str) -> bool:
        """Return whether a record is about something other than the present declaration."""
        entry = self._entry_of(resource_id)
        return entry is None or entry.version != self.records[resource_id].version

    def record_of(self, entry: Entry) -> Record:
        """Return the record of a declaration's resource, or an idle one that is not kept."""
        return self.records.get(entry.id, _NO_RECORD) if entry.target and not entry.invalid else _NO_RECORD

    def assess(self, entry: Entry, observation: Observation) -> Assessment:
        """Compare a resource with its declaration."""
        if entry.invalid:
            return Assessment("invalid", entry.invalid)
        if observation.problem or entry.target is None or self._description is None:
            return Assessment("unknown", f"cannot be checked: {observation.problem}")
        actual = observation.attributes(entry.id)
        if entry.declaration.tombstone:  # It acts once, since a resource that is defined later is another one.
            if self.record_of(entry).removed == entry.version:
                return Assessment("ok")
            return Assessment("missing" if actual is None else "different", "is not removed yet", (), "undefine")
        if actual is None:
            obstacle = self._obstacle(entry, observation)
            return Assessment("missing", "does not exist", (), "" if obstacle else "define", obstacle)
        wanted, record = entry.target.values, self.record_of(entry)
        differences = {
            name: _describe_difference(name, actual[name], value)
            for name, value in wanted.items()
            if name in actual and actual[name] != value and record.normal.get(name) != (value, actual[name])
        }
        for name in record.unconfirmed if record.phase == "open" else ():
            if name in wanted or name in entry.target.files:
                differences.setdefault(name, f"{name} has not been set successfully")
        is_resend = not differences and entry.sent_secrets is None and record.secrets == _stamp(entry, observation)
        for name in self._unsent_secrets(entry, observation.secrets):
            differences.setdefault(name, f"{name} has not been set from its file")
        if not differences:
            unreadable = ", ".join(name for name in wanted if name not in actual)
            return Assessment("unknown", f"has no known value of {unreadable}") if unreadable else Assessment("ok")
        message = "differs: " + "; ".join(differences.values())
        writable = tuple(name for name in differences if self._is_writable(name))
        if not writable:
            return Assessment("different", message, tuple(differences), "", NOT_WRITABLE)
        is_refresh = all(str(actual.get(name)).startswith(OUTDATED_PREFIX) for name in differences)
        obstacle = self._obstacle(entry, observation, is_refresh)
        return Assessment("different", message, writable, "" if obstacle else "set", obstacle, is_resend, is_refresh)

    def change(self, entry: Entry, assessment: Assessment, secrets: Secrets) -> ChangeRequest | None:
        """Return the request for an assessment's action, if it needs one. Raises CoveyError for a bad secret file."""
        assert self._description is not None and entry.target is not None
        if tombstone := entry.declaration.tombstone:
            exists, cls = assessment.state != "missing", entry.declaration.cls
            if tombstone.restores and can_undo(self._description):
                return _write(cls, entry.id, entry.target.key | {"Content": ORIGINAL}, exists, tombstone.role)
            return ChangeRequest("undefine", cls, entry.id, role=tombstone.role) if exists else None
        cls, values = entry.declaration.cls, resolve(self._description, self._values(entry), secrets)
        if assessment.action == "define":
            return ChangeRequest("define", cls, "", values)
        return ChangeRequest("set", cls, entry.id, {name: values[name] for name in assessment.attributes})

    def return_request(self, cls: str, resource_id: str, observation: Observation) -> ChangeRequest:
        """Return the request that sets the found values of a resource back."""
        record = self.records[resource_id]
        if LAST_REMOVED in record.found.values():
            return _write(cls, resource_id, record.found, observation.attributes(resource_id) is not None)
        return ChangeRequest("set", cls, resource_id, {name: record.found[name] for name in record.unconfirmed})

    def begin(self, now: float, entry: Entry, assessment: Assessment, observation: Observation) -> Record | None:
        """Record that a change is about to be made. Return the previous record, for `cancel`."""
        previous = copy.copy(self.records.get(entry.id))
        if assessment.is_resend:
            return previous
        record = self._open(now, entry)
        record.is_pending, record.unconfirmed = True, list(assessment.attributes or self._writable_attributes(entry))
        record.is_new |= assessment.action == "define"
        if tombstone := entry.declaration.tombstone:
            record.is_new, record.note = False, ""
            if entry.target and record.is_guarded and (assessment.state != "missing" or tombstone.restores):
                record.found = entry.target.key | {"Content": LAST_REMOVED}
        elif record.is_guarded and assessment.action == "define" and can_undo(self._description):
            # A file that somebody has deleted stays once it is back, since it has worked before.
            record.found = {} if entry.was_seen or record.is_created else dict(ABSENT)
        elif record.is_guarded and not record.is_new:
            actual = observation.attributes(entry.id) or {}
            known = {name: actual[name] for name in record.unconfirmed if self._can_return(name, actual)}
            unknown = [name for name in record.unconfirmed if name not in known and name not in record.found]
            record.found, record.staying = known | record.found, sorted({*record.staying, *unknown})
            record.units = units_in_use(filter(None, [self._description]), [known]) | record.units
        return previous

    def cancel(self, resource_id: str, previous: Record | None) -> None:
        """Take back `begin` for a change that was never sent."""
        if self.records.get(resource_id, _NO_RECORD).has_failed:
            return
        self.records.pop(resource_id, None)
        if previous is not None:
            self.records[resource_id] = previous

    def record_attempt(
        self, now: float, entry: Entry, observation: Observation, error: CoveyError | None, action: str = "set"
    ) -> None:
        """Note the outcome of a change. Retries fall on whole seconds, so that many share one discovery."""
        entry.attempts = entry.attempts + 1 if now - entry.attempted_at < ATTEMPT_MEMORY_SECONDS else 1
        entry.attempted_at, entry.error = now, error
        entry.was_interrupted = False
        record = self.records.get(entry.id, _NO_RECORD)
        if error is None and record is not _NO_RECORD:
            record.is_created |= action == "define" and not entry.was_seen
            record.removed = entry.version if action == "undefine" else ""
        entry.retry_at = math.ceil(now + self._backoff(entry.attempts))
        if error is None:
            entry.applied, entry.changed_at = True, now
            entry.sent_secrets = {path: observation.secrets.get(path, "") for path in _paths(entry)}
        if record.phase == "failed":  # Its turn has failed meanwhile.
            record.attempts.since = now
        elif record.is_pending and error is not None:
            self.record_error(now, record, f"{action} failed: {error.message}")
        elif record.is_pending:
            record.secrets = _stamp(entry, observation)
            record.confirm(now)

    def record_correction(self, now: float, entry: Entry) -> None:
        """Count a correction of drift. Many of them mean that another program or declaration undoes them."""
        recent = [at for at in entry.corrected_at if at > now - ATTEMPT_MEMORY_SECONDS]
        entry.corrected_at = [*recent, now][-PATIENT_ATTEMPTS:]
        if len(entry.corrected_at) == PATIENT_ATTEMPTS:
            entry.fights_until = now + ATTEMPT_MEMORY_SECONDS

    def lasting_failure(self, now: float, entry: Entry) -> str:
        """Return why a declaration fails although its changes succeed, or "". One look at it may not show that."""
        return self.record_of(entry).missed or (KEEPS_CHANGING if now < entry.fights_until else "")

    def learn_normal_forms(self, entry: Entry, names: Collection[str], returned: Mapping[str, Any], at: str) -> None:
        """Note what a change has returned for the attributes `names`, before `record_attempt`.

        A boolean or a content has no other form, and neither has a value that the resource has had exactly.
        """
        if entry.target is None or (record := self.records.get(entry.id)) is None:
            return
        normal = {name: forms for name, forms in record.normal.items() if name not in names}
        for name in entry.target.values.keys() & returned.keys() & set(names):
            wanted, result = entry.target.values[name], returned[name]
            is_exact = isinstance(wanted, bool) or is_content_reference(wanted)
            may_differ = not is_exact and (not entry.applied or name in record.normal)
            if result != wanted and may_differ:
                normal[name] = (wanted, result)
        if normal != record.normal:
            record.normal, record.normal_at = normal, at

    def record_error(self, now: float, record: Record, message: str) -> None:
        """Give up a guarded change, and retry anything else."""
        if record.phase == "open" and record.is_guarded:
            is_current = record.name in self.entries and self.entries[record.name].version == record.version
            record.fail(now, message, self.guarded.get(record.name, "") if is_current else "")
        else:
            record.error = message
            record.attempts.failures += 1
            record.attempts.retry_at = now + self._backoff(record.attempts.failures)
        self.needs_plan = True

    def record_return(self, now: float, record: Record, error: CoveyError | None) -> None:
        """Note the outcome of setting the found values back."""
        if error is None:
            record.end_return(now, has_changed=True)
        else:
            self.record_error(now, record, f"set failed: {error.message}")

    def require_check(self, now: float, name: str) -> None:
        """Owe the check of a declaration that matches its resource."""
        if not self.record_of(self.entries[name]).check:
            self._open(now, self.entries[name])

    def repeat_actions(self, now: float, name: str) -> None:
        """Owe the actions of a declaration that matches its resource."""
        self._open(now, self.entries[name]).confirm(now)

    def note_removed(self, now: float, resource_id: str) -> None:
        """Note that somebody has removed or defined a resource, which is then not the one that a tombstone means."""
        entry = self._entry_of(resource_id)
        if entry and entry.declaration.tombstone and self.record_of(entry).removed != entry.version:
            record = self._open(now, entry)
            record.release()
            record.removed, entry.error = entry.version, None
            record.confirm(now)

    def close(self, resource_id: str) -> None:
        """Forget a change that has succeeded."""
        record = self.records[resource_id]
        record.close()
        if not (record.normal or record.secrets or record.is_created or record.removed):
            del self.records[resource_id]

    def _open(self, now: float, entry: Entry) -> Record:
        name = self.names_by_id[entry.id]
        record = self.records.setdefault(entry.id, Record(name=name))
        if record.phase == "idle":  # The records are in the order of their changes.
            self.records[entry.id] = self.records.pop(entry.id)
        record.name = name
        is_guarded = bool(entry.declaration.rollout) or name in self.guarded
        is_final = entry.declaration.tombstone is not None and not can_undo(self._description)
        record.open(now, entry.declaration, entry.version, is_guarded and not is_final)
        return record

    def _writable_attributes(self, entry: Entry) -> list[str]:
        assert entry.target is not None
        return list(filter(self._is_writable, entry.target.values | entry.target.files))

    def _entry_of(self, resource_id: str) -> Entry | None:
        return self.entries.get(self.names_by_id.get(resource_id, ""))

    def _can_return(self, name: str, actual: Mapping[str, Any]) -> bool:
        """Return whether a found value is no secret, and `set` would accept it."""
        assert self._description is not None
        attribute = self._description.attribute(name)
        with suppress(BadAttribute):
            if attribute and not attribute.has_secrets and name in actual:
                return bool(checked_changes(self._description, {name: actual[name]}))
        return False

    def secret_problem(self, entry: Entry, secrets: Secrets) -> CoveyError | None:
        """Return why a secret file of a declaration cannot be used."""
        try:
            if self._description is not None and _paths(entry):
                resolve(self._description, self._values(entry), secrets)
        except CoveyError as error:
            return error
        return None

    def forget_secrets(self, resource_id: str) -> None:
        """Note that somebody else may have replaced the sensitive values of a resource."""
        self.entries[self.names_by_id[resource_id]].sent_secrets = {}

    def applied_digests(self) -> dict[str, str]:
        """Return what must outlast this run: the applied declarations whose drift is only reported."""
        return {
            name: entry.declaration.digest
            for name, entry in self.entries.items()
            if entry.applied and entry.declaration.drift == "report"
        }

    def _index(self) -> None:
        self.names_by_id = {}
        for name, entry in sorted(self.entries.items(), key=lambda item: bool(item[1].declaration.tombstone)):
            entry.invalid = ""
            if self._description is None:
                continue
            try:
                if entry.target is None:
                    is_key = entry.declaration.tombstone is not None
                    values = entry.declaration.values if is_key else self._values(entry)
                    entry.target = Target(values, {}, {}) if is_key else interpret(self._description, values)
                    entry.id = resource_id(self._node, entry.target.key)
            except BadAttribute as error:
                entry.invalid = f"does not fit this node's class: {error.message}"
                continue
            if (first := self.names_by_id.setdefault(entry.id, name)) != name:
                entry.invalid = f"is also declared as {first}"
            elif entry.declaration.lacks_approval(self._description):
                entry.invalid = "is left alone until an admin applies its declaration, as its class requires"

    def _values(self, entry: Entry) -> dict[str, Any]:
        assert self._description is not None
        return with_units(self._description, entry.declaration.values, self._units)

    def _is_writable(self, name: str) -> bool:
        attribute = self._description.attribute(name) if self._description else None
        return attribute is not None and attribute.writable

    def _unsent_secrets(self, entry: Entry, secrets: Secrets) -> list[str]:
        """Return the writable attributes whose files have contents that the controller may not have."""
        sent = entry.sent_secrets
        if entry.target is None or (sent is None and entry.applied and entry.declaration.drift == "report"):
            return []
        return [
            name
            for name, paths in entry.target.files.items()
            if self._is_writable(name) and (sent is None or any(sent.get(path) != secrets.get(path) for path in paths))
        ]

    def _obstacle(self, entry: Entry, observation: Observation, is_refresh: bool = False) -> str:
        """Return why a difference must be left alone, or ""."""
        assert entry.target is not None
        if entry.applied and entry.declaration.drift == "report" and not is_refresh:
            return DRIFT_IS_REPORTED
        if entry.declaration.cls == UNIT_CLASS:
            return _unit_obstacle(entry.target, observation.attributes(entry.id) or {}, observation.managed)
        record = self.record_of(entry)
        is_new = observation.attributes(entry.id) is None or (record.is_new and record.is_pending)
        for resource in observation.managed:
            if is_new and self._can_define_anywhere(entry.target, resource):
                continue
            if names_resource(resource.key, entry.id, entry.target.key) and (
                reason := resource.why_not_running_on(self.node_name)
            ):
                return f"the failover service {resource.service} {reason}"
        return ""

    def _can_define_anywhere(self, target: Target, resource: ManagedResource) -> bool:
        """A service cannot start where its resource is missing. But a declared value might start it on every node."""
        assert self._description is not None
        actions = map(self._description.action, (resource.start_action, resource.stop_action))
        effects = {name for action in actions if action for name in action.effects}
        return effects.isdisjoint(target.values) and not (resource.state.get("paused") or resource.state.get("blocked"))


def _unit_obstacle(target: Target, actual: Mapping[str, Any], managed: Sequence[ManagedResource]) -> str:
    """An apply refuses the same contradiction, but it knows no aliases, and a node may have an earlier version."""
    units = affected_units({**actual, **target.key})
    services = [resource.service for resource in managed if is_among_units(resource.key, units)]
    if services and controls_unit(UNIT_CLASS, target.values):
        return f"the failover service {services[0]} starts and stops this unit"
    return ""


def _write(cls: str, resource_id: str, values: dict[str, Any], exists: bool, role: Role | None = None) -> ChangeRequest:
    """Return the request that gives a file a saved content. `values` also has the key."""
    if exists:
        return ChangeRequest("set", cls, resource_id, {"Content": values["Content"]}, role=role)
    return ChangeRequest("define", cls, "", values, role=role)


def _stamp(entry: Entry, observation: Observation) -> str:
    return " ".join(f"{path}:{observation.stamps.get(path, '')}" for path in _paths(entry))


def _paths(entry: Entry) -> list[str]:
    return [path for paths in entry.target.files.values() for path in paths] if entry.target else []


def _describe_difference(name: str, actual: Any, wanted: Any) -> str:
    if str(actual).startswith(OUTDATED_PREFIX):
        return f"{name} now gives another result"
    if isinstance(wanted, list | dict) or is_content_reference(wanted) or str(actual).startswith(FOUND_PREFIX):
        return f"{name} is not as declared"
    actual, wanted = hide_private_keys(actual), hide_private_keys(wanted)
    if (
        isinstance(actual, str)
        and isinstance(wanted, str)
        and max(len(actual), len(wanted)) > MAX_WHOLE_TEXT_CHARACTERS
    ):
        return "{} has {!r}, not {!r}".format(name, *differing_excerpts(scrub(actual), wanted))
    return f"{name} is {format_value(actual)}, not {format_value(wanted)}"
