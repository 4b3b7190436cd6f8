"""Reads the sources of references on this node, and resolves its declarations. Pure: no I/O.

While a value is unknown, as during a change of its source or after a restart, the declarations that refer to it are
left alone. They keep the last known value meanwhile, so that an unchanged value makes no new version of them.
`model/references.py` defines the terms.

A dependant gets only *accepted* values: those of a resource that matches its declaration, or that may differ from it.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any

import msgspec
from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration, has_secret_file
from covey.components.management.declared.model.order import list_successors
from covey.components.management.declared.model.references import Collected, Reading, Reference, find_references
from covey.components.management.declared.node.class_decisions.comparison import find_differences
from covey.components.management.declared.node.state.entries import CLOCK_TICK_SECONDS, Observation, Wait
from covey.components.management.declared.node.state.states import Changing, SetBack
from covey.components.management.declared.node.state.workload import Workload
from covey.components.management.declared.rollouts.readings import find_reading
from covey.controllers.schema.file_declarations import is_absence
from msgspec.structs import replace

MAX_STORED_VALUE_BYTES = 4096
"""The size of a value as JSON that other nodes can get. All readings of a node share one registry value."""


class Sources:
    """What this node knows about the values of references. `assignment` is its own, with the references in it."""

    def __init__(self, workload: Workload) -> None:
        self.assignment = Assignment({})
        self.names: set[str] = set()
        """The sources that this node's declarations, or those of other nodes, refer to."""
        self._workload = workload
        self._references: dict[str, list[Reference]] = {}
        """Those of each declaration that has some."""
        self._values: dict[str, dict[Reference, Any]] = {}
        """The last known values of each of those declarations."""
        self._changed: set[str] = set()
        """Those for which this run has seen a value change."""
        self._acted_at: dict[str, float] = {}
        """When the last action or undo of each source has ended. It is infinite until then."""

    def assign(self, assignment: Assignment) -> None:
        """Replace the assignment. A turn also gets the dependants of its changes, so that their checks judge it."""
        declarations = assignment.declarations
        self._references = {name: each.references for name, each in declarations.items() if each.sources}
        used = {reference for references in self._references.values() for reference in references}
        self.names = {reference.resource for reference in used | assignment.reported}
        self._values = {
            name: {each: value for each, value in self._values.get(name, {}).items() if each in references}
            for name, references in self._references.items()
        }
        self._changed &= self._references.keys()
        self._acted_at = {name: at for name, at in self._acted_at.items() if name in self.names}
        if (turn := assignment.turn) and used:
            local = {
                name: [each.resource for each in references if each not in assignment.collected]
                for name, references in self._references.items()
                if name not in assignment.outdated
            }
            assignment = assignment._replace(turn=turn._replace(names=frozenset(list_successors(local, turn.names))))
        self.assignment = assignment

    @property
    def _names_in_turn(self) -> frozenset[str]:
        return self.assignment.turn.names if self.assignment.turn else frozenset()

    def resolve(self) -> Assignment:
        """Return the assignment with the last known values."""
        declarations = self.assignment.declarations
        resolved = {name: declarations[name].resolve(values) for name, values in self._values.items()}
        referring = {name: _list_referring(declarations[name]) for name in resolved}
        return self.assignment._replace(declarations=declarations | resolved, referring=referring)

    def awaiting_turn(self) -> set[str]:
        """Return the declarations that need a turn to get a new value."""
        return {name for name, values in self._values.items() for each in values if self._is_withheld(name, each)}

    def _is_withheld(self, name: str, reference: Reference) -> bool:
        """Return whether a collected value has changed, and a declaration that limits `at_once` must await its turn."""
        if name in self._names_in_turn or not _has_pace(self.assignment.declarations[name]):
            return False
        newest = self.assignment.collected.get(reference, Collected()).value
        return newest is not None and newest != self._values[name].get(reference, newest)

    def list_failing(self) -> set[str]:
        """Return the declarations that cannot get their values outside a turn. Only a turn can report that."""
        return set(filter(self._is_failing, self._references.keys() - self._names_in_turn))

    def _is_failing(self, name: str) -> bool:
        entry = self._workload.entries[name]
        if entry.applied or self._workload.record_of(name).has_failed:  # The latter is given up.
            return False
        if entry.standing == "unknown":  # After a mere restart, the resource may well have its values.
            return name in self._changed and not entry.awaited
        return entry.standing == "failed"

    def list_following(self) -> set[str]:
        """Return the declarations that have yet to succeed with the newest values of their references."""
        return self.awaiting_turn() | set(filter(self._is_following, self._references))

    def _is_following(self, name: str) -> bool:
        entry = self._workload.entries[name]
        if entry.awaited:
            return not entry.awaited.is_stuck
        if entry.standing == "unknown":
            return self._is_failing(name)
        # A new value makes a new entry. Once a discovery has shown it, a difference is only drift.
        return not entry.was_seen and (entry.is_busy or entry.standing in ("ok", "failed"))

    def update_values(self, now: float) -> bool:
        """Read all values again, and return whether one has changed."""
        for name in self.names:
            if self._is_acting(name):
                self._acted_at[name] = math.inf
            elif self._acted_at.get(name) == math.inf:
                self._acted_at[name] = now
                self._request_plan(name)
        before = {name: dict(values) for name, values in self._values.items()}
        for name, references in self._references.items():
            self._retry_after_undo(name)
            for reference in references:
                if (reading := self._look_up(name, reference)) and reading.value is not None:
                    if reading.value != self._values[name].get(reference, reading.value):
                        self._changed.add(name)
                    self._values[name][reference] = reading.value
        return self._values != before

    def _retry_after_undo(self, name: str) -> None:
        """Let a dependant that was undone with a turn follow its sources again, once that turn is over.

        The undo of a source need not bring its old values back, so the dependant may need the very ones that it had.
        """
        record = self._workload.record_of(name)
        if name in self._names_in_turn or not record.failed_turn or not record.has_something_to_undo:
            return
        has_local_source = any(each not in self.assignment.collected for each in self._references[name])
        if has_local_source and record.change and record.change.version:
            record.allow_retry()
            self._request_plan(name)

    def update_waits(self) -> None:
        """Note in each entry which value it lacks. Sources go first, since they may lack one themselves."""
        for name in filter(self._references.__contains__, self._workload.linked):
            entry = self._workload.entries[name]
            waits = filter(None, (self._wait_for(name, each) for each in self._references[name]))
            awaited = max(waits, key=lambda wait: wait.is_stuck, default=None)
            if awaited != entry.awaited:
                entry.awaited = awaited
                entry.standing = "busy"
                self._request_plan(name)

    def is_current(self, name: str) -> bool:
        """Return whether no discovery has changed a value of a declaration since `update_values`."""
        values = self._values.get(name, {})
        return all(self._look_up(name, each) == Reading(values.get(each)) for each in self._references.get(name, ()))

    def _wait_for(self, name: str, reference: Reference) -> Wait | None:
        reading = self._look_up(name, reference)
        if reading is None:
            return Wait(reference.text, "busy")
        return Wait(reference.text, "unknown") if reading.value is None else None

    def _request_plan(self, name: str) -> None:
        if name in self._workload.entries:
            self._workload.class_of(name).needs_plan = True

    def _is_acting(self, name: str) -> bool:
        """Return whether a source has actions or an undo to come, either of which may change its attributes."""
        if name not in self._workload.entries:
            return False
        record = self._workload.record_of(name)
        return bool(record.actions) or record.is_about_to_be_undone

    def readable_from(self, name: str) -> float:
        """Return the earliest start of a discovery that shows a source as it is after its last change."""
        entry = self._workload.entries[name]
        changed_at = max(entry.changed_at, self._acted_at.get(name, -math.inf))
        return max(entry.declared_at, changed_at + CLOCK_TICK_SECONDS)

    def _look_up(self, name: str, reference: Reference) -> Reading | None:
        """Return the value that a declaration is to have now, or None if a change or a discovery is about to tell."""
        collected = self.assignment.collected.get(reference)
        if collected is None:
            reading = self.read(reference)
        elif self._is_withheld(name, reference):
            reading = Reading(self._values[name][reference])
        elif reference.nodes and self._names_in_turn >= {name, reference.resource}:
            reading = self._with_own_value(reference, collected)
        else:
            reading = Reading(collected.value)
        # Whoever can change the source must not be able to make this node read a secret file.
        return Reading() if reading and has_secret_file(reading.value) else reading

    def _with_own_value(self, reference: Reference, collected: Collected) -> Reading | None:
        """Return the values of all nodes with this one's newest, which the others get once its turn has passed."""
        own = self.read(reference)
        if own is None:
            return None
        if own.value is None and not own.is_null:
            return Reading(collected.value)
        values = {**(collected.value or {}), self._workload.node_name: own.value}
        return Reading({node: value for node, value in sorted(values.items()) if value is not None} or None)

    def read(self, reference: Reference) -> Reading | None:
        """Return what this node's own resource has, or None if a change or a discovery is about to tell."""
        name = reference.resource
        entry = self._workload.entries.get(name)
        if entry is None or entry.standing == "absent":
            return Reading(is_exempt=entry is not None)
        if entry.standing == "busy":
            return None if entry.is_busy else Reading()
        record = self._workload.record_of(name)
        observation = self._workload.observe(entry.declaration.cls)
        if observation.description is None or observation.problem:
            return Reading()  # The class cannot be discovered.
        if entry.invalid:
            return Reading()  # The declaration does not say which resource is meant.
        if entry.standing == "unknown":
            return Reading()  # The resource cannot be compared with it, or keeps changing.
        if entry.standing in ("failed", "skipped") and observation.is_gone(entry.id):
            return Reading(is_null=True)  # It is missing, and no repair is about to bring it back.
        if record.error or isinstance(record.state, Changing):
            return Reading()  # Its change is unfinished.
        if self._is_acting(name) or observation.listed_at < self.readable_from(name):
            return None
        return self._read_discovered(reference, observation)

    def _read_discovered(self, reference: Reference, observation: Observation) -> Reading:
        """Return what a discovery after the last change of a source has found."""
        entry = self._workload.entries[reference.resource]
        description = observation.description
        assert description is not None
        # This node may have another version of the class than the plan has seen.
        attribute = description.attribute(description.current_name(reference.attribute))
        if attribute is None or attribute.kind != "persistent" or attribute.has_secrets:
            return Reading()
        attributes = observation.attributes(entry.id)
        if attributes is None or entry.target is None:
            return Reading()
        if not self._is_accepted(reference.resource, attribute.name, attributes):
            return Reading()
        if is_absence(description.name, attributes):
            return Reading(is_null=True)
        values = {**attributes, **entry.target.key}  # A listing has the key separately.
        if attribute.name not in values:
            return Reading()  # The reported value does not match the class.
        return Reading(values[attribute.name], is_null=values[attribute.name] is None)

    def _is_accepted(self, name: str, attribute: str, actual: Mapping[str, Any]) -> bool:
        """Return whether dependants may get an attribute of a source whose resource has the attributes `actual`.

        This compares for itself, because a discovery can be read before the source's own plan has judged it.
        """
        entry = self._workload.entries[name]
        record = self._workload.record_of(name)
        if entry.standing == "skipped":
            return True  # It is meant to keep its differences, as with `drift: report`.
        differences = find_differences(self._workload.class_of(name), entry, actual)
        if record.has_failed:
            # An undo may change other attributes too, such as a port that a server picks. Dependants must follow those.
            previous = record.undo.values if isinstance(record.undo, SetBack) else {}
            is_undone = all(each in previous and actual.get(each) == previous[each] for each in differences)
            return is_undone and attribute not in differences
        return not (differences or record.missed or entry.standing == "failed")

    def _read_passed(self, reference: Reference, on_trial: Collection[str]) -> Reading | None:
        """Like `read`, but without the value of a change that may yet be undone, or of a creation that has failed."""
        name = reference.resource
        if name not in self._workload.entries:
            return Reading()
        record = self._workload.record_of(name)
        if name in on_trial or record.check:
            return None
        reading = Reading() if record.has_failed and record.is_new else self.read(reference)
        if reading is None or reading.value is None:
            return reading
        entry = self._workload.entries[name]
        assert entry.target is not None
        key = {each: entry.declaration.values.get(each) for each in entry.target.key}
        return replace(reading, cls=entry.declaration.cls, key=key)

    def list_readings(self, stored: Mapping[str, Reading], on_trial: Collection[str]) -> dict[str, Reading]:
        """Return what other nodes need to know. A `stored` value stays until another one is known to work."""
        readings = {}
        for reference in self.assignment.reported:
            reading = self._read_passed(reference, on_trial)
            if reading and len(msgspec.json.encode(reading.value)) > MAX_STORED_VALUE_BYTES:
                reading = Reading()
            elif reading is None or reading == Reading():
                source = self.assignment.declarations.get(reference.resource)
                reading = (find_reading(stored, reference, source) if source else stored.get(reference.text)) or reading
            if reading:
                readings[reference.text] = reading
        return readings


def _list_referring(declaration: Declaration) -> dict[str, str]:
    return {str(path[0]): reference.text for path, reference in find_references(declaration.values)}


def _has_pace(declaration: Declaration) -> bool:
    return declaration.rollout is not None and isinstance(declaration.rollout.at_once, int)
