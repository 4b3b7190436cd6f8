"""Reviews the entries of an apply with their classes: who may change them, what their numbers mean, and what stays.

A stored entry has an *approval* if an admin has applied it. The nodes act without a caller, so that is how they know
that they may apply it. `model/units.py` explains why a plain number may need its unit spelled out.

An entry is a declaration as plain data. Its `gives_back` lists the attributes that a rollback has dropped, and that the
nodes set back to the values that they had found. Any other dropped attribute keeps its present value.
"""

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import SECTION, Declaration, declared_key, has_secret_file
from covey.components.management.declared.model.packages import is_package_class, with_app_defaults
from covey.components.management.declared.model.selectors import decode_selector
from covey.components.management.declared.model.units import (
    NO_UNIT,
    UNITS_PREFIX,
    replace_quantities,
    unit_of,
    units_in_use,
    with_units,
)
from covey.components.management.declared.store.removals import read_removals
from covey.components.records.declarations import attributes_by_node
from covey.components.resources.change_roles import requires_admin
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.node_names import with_matching_nodes
from covey.components.sections.plan import ClusterFile, Stored
from covey.components.sections.service import read_stored
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import ClassDescription, Field, from_wire
from covey.controllers.schema.file_declarations import is_absence, without_empty_bodies
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.values import format_value

from .context import Apply
from .parsing import Entries, problem_at
from .reference_checks import with_sources
from .resource_checks import warn_about_octal_numbers

MAX_WARNINGS = 20
"""The warnings of a review that an apply prints."""

_ADDED_KEYS = ("approval", "gives_back", "is_package", "sources")
"""The keys of a stored entry that no cluster file has."""


def needs_admin(before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> bool:
    """Return whether a change makes the nodes read a secret file, or concerns a command that they run as a check.

    `before` and `after` are the entry, or None where it does not exist. `has_secret_file` finds `{file: PATH}`.
    """
    if any(entry and entry.get("rollout", {}).get("check") for entry in (before, after)):
        return True
    all_values = [after["values"], *after.get("per_node", {}).values()] if after else []
    return any(has_secret_file(value) for values in all_values for value in values.values())


def as_written(entry: Any) -> Any:
    """Return a stored entry as a file has it. None stays None."""
    return entry and decode_selector(_without_added_keys(entry))


def _without_added_keys(entry: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in entry.items() if key not in _ADDED_KEYS}


class Review:
    """The review of one file.

    `classes` has every known version of each class, and none for a class that is unknown. The first is that of this
    node, if it has one. A version that the file's controller settings bring comes last.
    """

    def __init__(self, file: ClusterFile, classes: dict[str, list[ClassDescription]], units: Stored) -> None:
        self.classes = classes
        self.problems: list[Problem] = []
        self._warnings: list[str] = []
        self._file = file
        self._stored_units = units
        self._units = dict(units.values)
        """By class, the units that plain numbers have: the stored ones, and those that this file uses first."""

    @classmethod
    async def load(cls, bus: Client, variants: ClassVariants, file: ClusterFile, *sections: Entries) -> Review:
        """Return a review that knows the classes and units of these entries, and the classes of their `on_change`."""
        classes: dict[str, list[ClassDescription]] = {}
        all_entries = [entry for entries in sections for entry in entries.values()]
        for name in {each["class"] for entry in all_entries for each in (entry, *entry.get("on_change", ()))}:
            classes[name] = [variant.description for variant in await variants.fetch_variants(name)]
            if name in file.classes:
                classes[name].append(from_wire(file.classes[name].description))
        review = cls(file, classes, await read_stored(bus, UNITS_PREFIX))
        for name, descriptions in classes.items():
            entries = [entry for entry in all_entries if entry["class"] == name]
            all_values = [values for entry in entries for values in attributes_by_node(entry).values()]
            used = units_in_use(descriptions, all_values)
            review._units[name] = used | review._units.get(name, {})  # A stored unit takes precedence.
        return review

    def spell_out_units(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return an entry with the unit added to each plain number that some version of its class would misread."""
        result = dict(entry)
        for description in self.classes[entry["class"]]:
            convert = partial(with_units, description, units=self._units[entry["class"]])
            result["values"] = convert(result["values"])
            if "per_node" in result:
                result["per_node"] = {node: convert(values) for node, values in result["per_node"].items()}
        return result

    async def revise(self, bus: Client, wanted: Entries, stored: Entries) -> dict[str, Any]:
        """Return the file's entries as they are to be stored. One that means the same as before stays as it is.

        `wanted` has the file's entries, and `stored` the cluster's. If the caller is an admin, the changed entries get
        an approval, as do unchanged ones that need it now. Errors are added to `problems`.
        """
        revised: dict[str, Any] = {}
        unapproved = []
        # A whole version has all its sources, so a mapping that names anything else was stored by 0.9.0 as a value.
        among = wanted.keys() if self._file.is_rollback and not self._file.owner else None
        for name, entry in wanted.items():
            entry = with_app_defaults(entry, self.classes[entry["class"]])
            explicit = self.spell_out_units(entry)
            before = self.spell_out_units(_without_added_keys(stored[name])) if name in stored else None
            for problem in warn_about_octal_numbers({name: entry}, self.classes):
                self._warnings.append(f"resources/{name}: {problem.message}")
            self._check_units(name, entry, explicit, before)
            if explicit != before:
                revised[name] = with_sources(explicit, among)
                if any(map(is_package_class, self.classes[entry["class"]])):
                    revised[name] = revised[name] | {"is_package": True}
                unapproved.append(name)
                continue
            revised[name] = stored[name]
            if "sources" not in stored[name] and "sources" in with_sources(explicit, wanted):
                self._warnings.append(f"resources/{name} has a mapping that becomes a reference once the entry changes")
            if self._requires_admin(entry) and "approval" not in stored[name]:  # Its class has become stricter.
                unapproved.append(name)
        await self._mark_given_back(bus, revised, stored)
        if unapproved and self._file.role >= Role.ADMIN:
            self._approve(revised, unapproved, stored)
        return revised

    async def _mark_given_back(self, bus: Client, revised: dict[str, Any], stored: Entries) -> None:
        """Add `gives_back` to the changed entries of restorable classes."""
        # `revise` keeps the stored object itself for an entry that is unchanged.
        changed = [name for name, entry in revised.items() if entry is not stored.get(name)]
        restorable = [name for name in changed if self._is_restorable(revised[name]["class"])]
        if not restorable:
            return
        removals, _ = await read_removals(bus)
        being_restored = {item.resource for item in removals.items if item.restores}
        for name in restorable:
            attributes = self._list_left_by_removal(revised[name], being_restored)
            if name in stored:
                attributes |= self._list_given_back(stored[name], revised[name])
            if attributes:
                revised[name] = revised[name] | {"gives_back": sorted(attributes)}

    def _describe_afterwards(self, cls: str) -> ClassDescription:
        """Return the version of a known class that the file brings, or else the present one."""
        return self.classes[cls][-1 if cls in self._file.classes else 0]

    def _is_restorable(self, cls: str) -> bool:
        versions = self.classes[cls]
        return bool(versions) and versions[0].is_restorable

    def _list_left_by_removal(self, entry: Mapping[str, Any], being_restored: Collection[tuple[str, str]]) -> set[str]:
        """Return the attributes to give back because an entry declares a resource that a rollback is still restoring.

        The entry cancels that restoration, which some nodes may have finished. To end up alike, the other nodes must
        give back every writable attribute that the entry does not declare.
        """
        if not being_restored:
            return set()
        description = self.classes[entry["class"]][0]
        writable = dict.fromkeys(each.name for each in description.attributes if each.writable)
        declaration = msgspec.convert(entry, Declaration)
        names: set[str] = set()
        for node in ("", *declaration.per_node):  # "" stands for a node without overrides.
            values = declaration.for_node(node).values
            key = declared_key(description, values)
            if key and (declaration.cls, key_text(key)) in being_restored:
                names |= _dropped_attributes(description, writable, values)
        return names

    def _list_given_back(self, before: Mapping[str, Any], after: Mapping[str, Any]) -> set[str]:
        """Return the attributes that a rollback drops from an entry, on any node.

        Those of an earlier rollback are kept while they are undeclared, since an offline node may not have seen it.
        """
        if before["class"] != after["class"]:
            return set()
        if not self._file.is_rollback and "gives_back" not in before:
            return set()
        description = self._describe_afterwards(after["class"])
        old, new = msgspec.convert([before, after], list[Declaration])
        names: set[str] = set()
        for node in ("", *old.per_node, *new.per_node):  # "" stands for a node without overrides.
            earlier = dict.fromkeys(old.gives_back)
            if self._file.is_rollback:
                earlier |= old.for_node(node).values
            names |= _dropped_attributes(description, earlier, new.for_node(node).values)
        if after["class"] in self._file.classes:  # The restored code cannot set what only the later code had.
            names = {name for name in names if description.attribute(name)}
        return names - set(description.key)

    def complete(self, apply: Apply) -> None:
        """Add the role, the units to record and the warnings to the section's plan, and hide the approvals."""
        plan = apply.plan
        if self._file.may_reassign:
            after = apply.entries
            privileged = [name for name, each in after.items() if needs_admin(each, each) or self._is_privileged(each)]
            plan.reserve_for_admin(SECTION, privileged)
        entries = [entry for change in plan.changes for entry in (change.before, change.after) if entry]
        if any(needs_admin(each.before, each.after) for each in plan.changes) or any(map(self._is_privileged, entries)):
            plan.role = Role.ADMIN
        for cls in {entry["class"] for entry in entries}:
            if self._units[cls] != self._stored_units.values.get(cls, {}):
                # The transaction fails if the stored units have changed since they were read.
                plan.put[UNITS_PREFIX + cls] = self._units[cls]
                plan.rely_on(self._stored_units, cls)
        for change in plan.changes:
            if change.action == "update":
                self._warnings += self._describe_kept_values(change.name, apply)
        plan.warnings += self._warnings[:MAX_WARNINGS]
        if more := len(self._warnings[MAX_WARNINGS:]):
            plan.warnings.append(f"there are {more} more warnings about declarations")
        plan.changes = [
            msgspec.structs.replace(each, before=as_written(each.before), after=as_written(each.after))
            for each in plan.changes
        ]
        plan.changes = [with_matching_nodes(each, apply.labels) for each in plan.changes]

    def _is_privileged(self, entry: Mapping[str, Any]) -> bool:
        """Return whether only an admin may change an entry, because of its class or its actions.

        An entry whose approval is `required` needed an admin when it was applied. Changing it needs one too, even if
        its class is unknown now.
        """
        return entry.get("approval") == "required" or self._requires_admin(entry)

    def _requires_admin(self, entry: Mapping[str, Any]) -> bool:
        """Return whether an entry's class, or an action of its `on_change`, requires an admin in any version.

        No node checks that later, so the plan must.
        """
        for trigger in entry.get("on_change", ()):
            actions = [description.action(trigger["action"]) for description in self.classes[trigger["class"]]]
            # A role that only a later release knows counts as admin.
            if any(action and action.role != "operator" for action in actions):
                return True
        return any(map(requires_admin, self.classes[entry["class"]]))

    def _approve(self, revised: dict[str, Any], names: list[str], stored: Entries) -> None:
        """Mark entries as an admin's, so that nodes apply them even if their classes require that role later.

        The approval is `required` if the entry needs an admin now, and otherwise `given`.
        """
        for name in names:
            if revised[name] == stored.get(name):
                self._warnings.append(f"this approves resources/{name}, which requires the role admin now")
            revised[name] = revised[name] | {"approval": "required" if self._requires_admin(revised[name]) else "given"}

    def _check_units(
        self, name: str, entry: Mapping[str, Any], explicit: Mapping[str, Any], before: Mapping[str, Any] | None
    ) -> None:
        """Report the plain numbers whose unit has changed, which are those that `explicit` spells out.

        `explicit` is the entry with the original units written out, and `before` the stored entry in that form. A
        number that `before` has too, or that comes from a rollback, keeps its meaning and gets a warning. A new one
        could have either unit, so it is refused.
        """
        if explicit == entry:
            return
        known = self._quantities(before) if before else {}
        current = {path: field for (path, _), field in self._quantities(entry).items()}
        for path, text in sorted(self._quantities(explicit).keys() - self._quantities(entry).keys()):
            number, old_unit = text.split(" ", 1)
            if new_unit := unit_of(current[path]):
                subject = f"the unit of {path} has changed from {old_unit} to {new_unit}"
                advice = f"write '{text}' or '{number} {new_unit}'"
            else:
                subject = f"{path} no longer has the unit {old_unit}"
                advice = f"check what the number means now, and write it as in '{number} {NO_UNIT}'"
            if (path, text) in known or self._file.is_rollback:
                self._warnings.append(f"resources/{name}: {subject}, and {number} still means {text}; {advice}")
            else:
                self.problems.append(problem_at((name, "values"), f"{subject}, so {number} is ambiguous", advice))

    def _quantities(self, entry: Mapping[str, Any]) -> dict[tuple[str, str], Field]:
        """Return the field of each quantity, by the value's path and text. The newest version wins."""
        found: dict[tuple[str, str], Field] = {}

        def note(path: str, value: Any, field: Field) -> None:
            found[path, str(value)] = field

        for description in sorted(self.classes[entry["class"]], key=lambda each: each.version):
            for values in attributes_by_node(entry).values():
                replace_quantities(description, values, note)
        return found

    def _describe_kept_values(self, name: str, apply: Apply) -> Iterator[str]:
        """Yield a warning for each attribute that a resource keeps although it is no longer declared."""
        old = apply.before[name]
        new = apply.after[name]
        if old.cls != new.cls or not self.classes[old.cls]:
            return
        description = self._describe_afterwards(old.cls)
        node_option = "" if new.has_actor else " --node NODE"
        dropped: dict[str, dict[str, str]] = {}  # By attribute, the key of the resource on each node.
        for node in apply.nodes_and_actors:
            if not (old.concerns(node) and new.concerns(node)):
                continue
            earlier = without_empty_bodies(old.cls, old.for_node(node).values)
            later = without_empty_bodies(new.cls, new.for_node(node).values)
            if is_absence(description.name, earlier):
                continue  # A file that was declared absent has no values to keep.
            gone = _dropped_attributes(description, earlier, later) - set(new.gives_back)
            if not gone:
                continue
            key = declared_key(description, later)
            if key and key == declared_key(description, earlier):  # With another key, it is another resource.
                for attribute in gone:
                    dropped.setdefault(attribute, {})[node] = key_text(key)
        for attribute, places in sorted(dropped.items()):
            keys = set(places.values())
            resource = keys.pop() if len(keys) == 1 else "KEY"
            if (field := description.attribute(attribute)) is not None and field.writable:
                has_plain_default = field.has_default and not (field.many or field.parts or field.sensitive)
                default = f" (its default is {format_value(field.default)})" if has_plain_default else ""
                yield (
                    f"resources/{name} no longer declares {attribute}, so its present value stays on "
                    f"{', '.join(places)}; to set it back{default}, declare the value, or run "
                    f"`covey resource set {old.cls} {resource} {attribute}=VALUE{node_option}`"
                )


def _dropped_attributes(
    description: ClassDescription, earlier: Mapping[str, Any], later: Mapping[str, Any]
) -> set[str]:
    """Return the attributes that only the `earlier` values have, unless a `later` one takes their place.

    Nothing counts as dropped if the `later` values declare the file absent. A renamed attribute has its present name.
    """
    if is_absence(description.name, later):
        return set()
    declared = set(map(description.current_name, later))
    # `replaced_by` names the attributes that end this one's effect when they are declared without it.
    replaced = {each.name for each in description.attributes if declared.intersection(each.replaced_by)}
    return set(map(description.current_name, earlier)) - declared - replaced
