"""Tells a plan what this node would do under declarations that are not stored yet.

A resource is *released* if it is no longer declared. It then stays as it is, unless the apply has `--undefine`. A class
is *previewable* if its controller can look at declarations before they are applied, and warn about them.
"""

import asyncio
import copy
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import replace as replace_fields

from covey.bus.rpc.client import Client
from covey.components.interfaces.resources import DeclaredChange, Origin
from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration, interpret
from covey.components.management.declared.model.fate import ability_of
from covey.components.management.declared.node.class_decisions import reports
from covey.components.management.declared.node.class_decisions.known_values import note_known_values
from covey.components.management.declared.node.execution.surroundings import Surroundings, now
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import CLOCK_TICK_SECONDS, Entry, Observation
from covey.components.management.declared.node.state.workload import Workload
from covey.components.resources.change_roles import requires_admin
from covey.controllers.runtime.interface import ReportedPreview, call_controller
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.file_declarations import without_empty_bodies
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import AssignedResource
from covey.errors import CoveyError
from msgspec import UNSET
from msgspec.structs import replace

from .controller_view import parse_key
from .status import find_exempt

PREVIEW_TIMEOUT_SECONDS = 3.0
"""How long a controller may take for one request about a class. A plan has 10 s for the whole node."""

DISCOVERY_TIMEOUT_SECONDS = 3.0
"""How long a plan waits for new listings of the classes that it changes."""

DISCOVERY_POLL_SECONDS = 0.02
"""The node is told of the discoveries of declared classes only, and a plan may bring a new class."""

DIFF_TIMEOUT_SECONDS = 10.0

UNCHECKED = ReportedPreview(warnings=["it could not be checked, because its controller did not respond in time"])
"""Stands in for a missing response. Its `attributes` are empty and not None, so the resource does not seem missing."""


@dataclass
class NodePreview:
    """One plan's view of this node. It works on copies, and changes nothing."""

    _surroundings: Surroundings
    _workload: Workload
    _new_class: Callable[[], DeclaredClass]
    _node_name: str

    async def list_changes(
        self, before: Mapping[str, Declaration], after: Mapping[str, Declaration]
    ) -> list[DeclaredChange]:
        """Return a row for each resource that would be changed or released, and each missing target of an action."""
        old_by_class = self._group_by_class(before)
        new_by_class = self._group_by_class(after)
        changed = {cls: self._list_changed(cls, each) for cls, each in new_by_class.items()}
        outdated = await self._discover([*old_by_class, *(cls for cls, names in changed.items() if names)])
        rows = []
        for cls in sorted(old_by_class.keys() | new_by_class.keys()):
            old = old_by_class.get(cls, {})
            of_class = await self._preview_class(cls, old, new_by_class.get(cls, {}))
            rows += _mark_outdated(of_class, cls, {*old, *changed.get(cls, ())}) if cls in outdated else of_class
        for cls in sorted({trigger.cls for declaration in after.values() for trigger in declaration.on_change}):
            missing, is_unchecked = await self._check_targets(cls, after.values())
            if is_unchecked:
                rows = [_with_target_warning(row, after.get(row.name), cls) for row in rows]
            # These rows belong to no single declaration, so their name is empty.
            rows += [DeclaredChange("", cls, text, action="missing", note="") for text in missing]
        return rows

    def _running(self, cls: str) -> DeclaredClass:
        """Return what the node enforces for a class, which may be nothing."""
        return self._workload.classes.get(cls) or self._new_class()

    def _list_changed(self, cls: str, declarations: Mapping[str, Declaration]) -> list[str]:
        """Return the declarations of a class whose values this node does not enforce yet."""
        enforced = {name: entry.declaration.values for name, entry in self._running(cls).entries.items()}
        return [name for name, each in declarations.items() if enforced.get(name) != each.values]

    async def _discover(self, classes: Sequence[str]) -> set[str]:
        """Discover some classes anew, and return those for which that has not finished in time.

        Nothing waits for a class with a `problem`, whose rows say that it cannot be checked.
        """
        if not classes:
            return set()
        await asyncio.sleep(CLOCK_TICK_SECONDS)  # On a virtual clock, an earlier discovery may have the present time.
        since = now()
        for cls in classes:
            self._surroundings.discover(cls, since)
        while True:
            observations = {cls: self._surroundings.observe(cls) for cls in classes}
            outdated = {cls for cls, each in observations.items() if not each.problem and each.listed_at < since}
            if not outdated or now() >= since + DISCOVERY_TIMEOUT_SECONDS:
                return outdated
            await asyncio.sleep(DISCOVERY_POLL_SECONDS)

    def _group_by_class(self, declarations: Mapping[str, Declaration]) -> dict[str, dict[str, Declaration]]:
        """Return the declarations that concern this node, with its own values."""
        by_class: dict[str, dict[str, Declaration]] = {}
        for name, declaration in declarations.items():
            if declaration.concerns(self._node_name):
                by_class.setdefault(declaration.cls, {})[name] = declaration.for_node(self._node_name)
        return by_class

    async def _preview_class(
        self, cls: str, before: Mapping[str, Declaration], after: Mapping[str, Declaration]
    ) -> list[DeclaredChange]:
        """Return the rows of one class, with its controller's warnings."""
        old = self._new_class()
        old.declare(0.0, before, applied={})  # Nothing is planned for these copies, so any time will do.
        new = self._copy_class(cls)
        new.declare(0.0, after, applied={})
        new.guarded = dict.fromkeys(after, "")  # A plan shows what a turn would do, also with changed secrets.
        observation = await self._with_unlisted(new, await self._surroundings.observe_with_secrets(cls, new))
        old.describe(observation.description)
        if not all(map(self._is_enforced, old.entries.values())):  # As when a repeated rollback asks what it has left.
            observation = await self._with_unlisted(old, observation, except_for=new.names_by_id)
        # A declaration without `nodes` does not concern a node that lacks its class.
        exempt = find_exempt(self._surroundings, cls, old) | find_exempt(self._surroundings, cls, new)
        changes = [row for row in reports.preview_changes(new, observation) if row.name not in exempt]
        maintained = self._list_maintained(cls)
        releases = [
            row for row in reports.preview_releases(old, new, observation, maintained) if row.name not in exempt
        ]
        shown = [old.identify(old.entries[row.name]) for row in releases if row.action == "release"]
        self._note_shown(cls, [identity.id for identity in shown if identity], observation)
        if new.restores_deleted:
            changes = await self._with_copies(self._show_replaced_originals(cls, changes, new), new)
            releases = await self._with_copies(releases, old)
        changes = await self._with_warnings(changes, new, new, is_removal=False)
        releases = await self._with_warnings(releases, old, new, is_removal=True)
        if releases and observation.description:
            releases = await self._with_ability(releases, observation.description)
        return changes + releases

    def _note_shown(self, cls: str, resource_ids: Iterable[str], observation: Observation) -> None:
        """Note the values of the resources whose removal a user may confirm. A pending removal keeps its own."""
        running = self._running(cls)
        for resource_id in resource_ids:
            present = running.entry_of(resource_id)
            if present is None or not present.declaration.tombstone:
                note_known_values(running, resource_id, observation)

    def _show_replaced_originals(
        self, cls: str, rows: list[DeclaredChange], new: DeclaredClass
    ) -> list[DeclaredChange]:
        """Mark the edits that replace an original from other options of the controller, and let only them do so."""
        running = self._running(cls)
        edited = self._list_changed(cls, {name: entry.declaration for name, entry in new.entries.items()})
        names = {row.name for row in rows if row.action == "set"}.intersection(edited)
        names = {name for name in names if new.has_earlier_original(new.record_of(new.entries[name]))}
        running.shown_replacements = {new.identify_edit(new.entries[name]) for name in names}
        return [replace(row, has_earlier_original=True) if row.name in names else row for row in rows]

    def _list_maintained(self, cls: str) -> set[str]:
        """Return the ids of the applied resources that this node would recreate if they went missing."""
        entries = self._running(cls).entries.values()
        applied = [entry for entry in entries if entry.applied and not entry.declaration.tombstone]
        return {entry.id for entry in applied if entry.declaration.drift == "correct"}

    def _copy_class(self, cls: str) -> DeclaredClass:
        """Return a copy of the `DeclaredClass` that the node enforces, to which a plan can give other declarations.

        Its entries keep what was applied, so an unchanged declaration is assessed as it is now. Its records are shared,
        and only read.
        """
        declared = self._new_class()
        running = self._running(cls)
        declared.describe(running.description, running.units)  # Unchanged entries then keep their targets.
        declared.entries = {name: copy.copy(entry) for name, entry in running.entries.items()}
        declared.records = dict(running.records)
        declared.copying = running.copying
        declared.assignment = Assignment({}, normal_forms=running.assignment.normal_forms)
        return declared

    async def _with_unlisted(
        self, declared: DeclaredClass, observation: Observation, except_for: Container[str] = ()
    ) -> Observation:
        """Return the observation with the resources added that exist, but that no discovery has listed.

        Some controllers, such as that of files, discover only what is declared. Without asking them, a plan would take
        each newly declared resource for missing. One that is released or being removed is listed without its content.
        """
        description = observation.description
        if description is None or not description.is_previewable or observation.problem:
            return observation
        entries = [each for each in declared.entries.values() if _may_be_previewed(each, description)]
        unlisted = [each for each in entries if each.id not in except_for and not self._is_listed(each, observation)]
        previews = await _ask(self._surroundings.bus, description, _as_items(unlisted), wants_attributes=True)
        found = {entry.id: preview.attributes for entry, preview in zip(unlisted, previews, strict=True)}
        # Empty attributes mean that the controller cannot tell, so those of a discovery are better.
        found = {each: values for each, values in found.items() if values or observation.attributes(each) is None}
        return replace_fields(observation, attributes=lambda each: found.get(each, observation.attributes(each)))

    def _is_listed(self, entry: Entry, observation: Observation) -> bool:
        """Return whether the last discovery shows a resource as it would under the declaration `entry`."""
        declaration = entry.declaration
        # A file's content is listed only while it is declared, so a null one would seem to need a `set`.
        has_empty_body = without_empty_bodies(declaration.cls, declaration.values) != declaration.values
        return observation.attributes(entry.id) is not None and self._is_enforced(entry) and not has_empty_body

    def _is_enforced(self, entry: Entry) -> bool:
        """Return whether this node already has a declaration, other than a removal, of the resource of `entry`."""
        present = self._running(entry.declaration.cls).entry_of(entry.id)
        return present is not None and not present.declaration.tombstone

    async def _with_warnings(
        self, rows: list[DeclaredChange], source: DeclaredClass, new: DeclaredClass, *, is_removal: bool
    ) -> list[DeclaredChange]:
        """Add the controller's warnings to rows about the declarations of `source`.

        With `is_removal`, the warnings are about removing those resources. `new` has all declarations after the apply,
        which the controller gets as context.
        """
        if new.description is None or not new.description.is_previewable:
            return rows
        names = [row.name for row in rows if _may_be_previewed(source.entries[row.name], new.description)]
        items = _as_items(source.entries[name] for name in names)
        declared = _as_items(each for each in new.entries.values() if _may_be_previewed(each, new.description))
        previews = await _ask(self._surroundings.bus, new.description, items, declared, is_removal=is_removal)
        by_name = dict(zip(names, previews, strict=True))
        for name in names:
            if source.entries[name].declaration.sources:  # The change may need the values that are not known yet.
                by_name[name] = replace(by_name[name], failure="")
        return [_with_preview(row, by_name.get(row.name, ReportedPreview())) for row in rows]

    async def _with_copies(self, rows: list[DeclaredChange], declared: DeclaredClass) -> list[DeclaredChange]:
        """Ask the controller whether the creations and releases have copies that their rows do not show.

        The node's records cannot show that there is no copy. They may have been lost or reverted while the copies have
        survived, for example in a database.
        """
        description = declared.description
        assert description is not None

        def is_doubtful(row: DeclaredChange) -> bool:
            return row.action in ("define", "release") and not (row.has_copy or row.restores_copy)

        names = [row.name for row in rows if is_doubtful(row)]
        asked = [name for name in names if _may_be_previewed(declared.entries[name], description)]
        responses: list[bool | None] = []
        if asked:
            items = _as_items(declared.entries[name] for name in asked)
            service = f"controller.{description.controller}"
            controller = call_controller(self._surroundings.bus, service=service, timeout=PREVIEW_TIMEOUT_SECONDS)
            with suppress(CoveyError):
                responses = await controller.has_removal_copy(cls=description.name, items=items)
        # The responses may end early.
        known = {name: has_copy for name, has_copy in zip(asked, responses, strict=False) if has_copy is not None}
        return [replace(row, has_copy=known.get(row.name, UNSET)) if is_doubtful(row) else row for row in rows]

    async def _with_ability(self, rows: list[DeclaredChange], description: ClassDescription) -> list[DeclaredChange]:
        """Note in each `release` row whether its class can delete and restore resources."""
        can_undefine = True  # This is assumed if the controller does not respond.
        service = f"controller.{description.controller}"
        controller = call_controller(self._surroundings.bus, service=service, timeout=PREVIEW_TIMEOUT_SECONDS)
        with suppress(CoveyError):
            can_undefine = await controller.can_undefine(cls=description.name)
        ability = ability_of(description.name, can_restore=description.is_restorable, can_undefine=can_undefine)
        return [replace(row, ability=ability) if row.action == "release" else row for row in rows]

    async def _check_targets(self, cls: str, declarations: Iterable[Declaration]) -> tuple[list[str], bool]:
        """Check the resources of a previewable class that `on_change` names.

        Return the keys of those that will not exist, and whether the controller has left any unchecked.
        """
        observation = self._surroundings.observe(cls)
        if observation.description is None or not observation.description.is_previewable:
            return [], False
        keys, admin_keys = _action_targets(observation.description, list(declarations))
        # If the class requires an admin, a target that only an operator names does not become a resource. So it counts
        # as missing, unless the controller has already discovered it.
        permitted = admin_keys if requires_admin(observation.description) else keys.keys()
        reachable = [text for text in keys if text in permitted or observation.find(text)]
        items = [AssignedResource(keys[text], {}) for text in reachable]
        previews = await _ask(self._surroundings.bus, observation.description, items, wants_attributes=True)
        existing = {text for text, preview in zip(reachable, previews, strict=True) if preview.attributes is not None}
        return sorted(keys.keys() - existing), any(preview is UNCHECKED for preview in previews)


def _with_warning(row: DeclaredChange, *warnings: str) -> DeclaredChange:
    return replace(row, warnings=(*row.warnings, *warnings))


def _mark_outdated(rows: list[DeclaredChange], cls: str, changed: set[str]) -> list[DeclaredChange]:
    """Warn in the rows of the `changed` declarations that they rest on an older listing. Each gets at least one row."""
    warning = f"the plan uses an older listing, because the discovery took more than {DISCOVERY_TIMEOUT_SECONDS:g} s"
    rowless = sorted(changed - {row.name for row in rows})
    rows = rows + [DeclaredChange(name, cls, "", "skip", "the last listing shows nothing to do") for name in rowless]
    return [_with_warning(row, warning) if row.name in changed else row for row in rows]


def _with_preview(row: DeclaredChange, preview: ReportedPreview) -> DeclaredChange:
    """Return the row with the controller's warnings and, for a released resource, its objection to a deletion.

    The `origin` of a released resource says whether covey has created or adopted it. If the controller knows the
    origin, its answer replaces the row's. But the answer "created" is ignored if it is about an earlier declaration of
    the same resource.
    """
    failure = [f"it will fail: {preview.failure}"] if preview.failure else []
    row = replace(_with_warning(row, *preview.warnings, *failure), loss=preview.loss)
    if row.action != "release":
        return row
    # The controller's answer comes from the *original*, the state that it saved before covey's first change. If the
    # node's record has no original, that state was saved for an earlier declaration.
    is_earlier_creation = preview.is_created and not row.has_original
    if preview.is_created is not None and not is_earlier_creation:
        row = replace(row, origin=Origin.CREATED if preview.is_created else Origin.ADOPTED)
    return replace(row, stays=preview.stays)


def _with_target_warning(row: DeclaredChange, declaration: Declaration | None, cls: str) -> DeclaredChange:
    """Add a warning to a row if its declaration has an action on a class whose resources could not be checked."""
    if declaration is None or all(trigger.cls != cls for trigger in declaration.on_change):
        return row
    warning = f"the {cls} of its `on_change` could not be checked, because its controller did not respond in time"
    return _with_warning(row, warning)


def _action_targets(
    description: ClassDescription, declarations: Sequence[Declaration]
) -> tuple[dict[str, dict[str, object]], set[str]]:
    """Return the resources of a class that `on_change` names: the key for each text, and the texts from an admin.

    A target is left out if it equals a declared path or that path's last part, because the declaration may create it.
    For example, the file `/etc/systemd/system/a.service` creates the unit `a.service`. A text that cannot be parsed as
    a key is left out too.
    """
    paths = {value for each in declarations for value in each.values.values() if str(value).startswith("/")}
    provided = paths | {path.rpartition("/")[2] for path in paths}
    keys, admin_keys = {}, set()
    for declaration in declarations:
        for trigger in declaration.on_change:
            if trigger.cls != description.name:
                continue
            with suppress(CoveyError, ValueError):
                key = parse_key(description, trigger.key)
                keys[key_text(key)] = key
                if declaration.approval:  # An admin has applied it.
                    admin_keys.add(key_text(key))
    return {text: key for text, key in keys.items() if text not in provided}, admin_keys


async def preview_diffs(
    bus: Client, description: ClassDescription, declarations: Mapping[str, Declaration]
) -> list[DeclaredChange]:
    """Return a row for each declaration of a class, with the controller's diffs or with why its change would fail."""
    targets = [interpret(description, declaration.values) for declaration in declarations.values()]
    items = [AssignedResource(target.key, target.values) for target in targets]
    previews = await _ask(bus, description, items, wants_diffs=True)
    rows = []
    for name, item, preview in zip(declarations, items, previews, strict=True):
        note = f"will fail: {preview.failure}" if preview.failure else ""
        diffs = {attribute: lines for attribute, lines in preview.diffs.items() if any(lines) and not note}
        for attribute, lines in diffs.items():
            if len(lines) > reports.MAX_NODE_DIFF_LINES:
                diffs[attribute] = [*lines[: reports.MAX_NODE_DIFF_LINES], "…"]
        rows.append(DeclaredChange(name, description.name, key_text(item.key), "set", note, diffs or UNSET))
    return rows


async def _ask(
    bus: Client,
    description: ClassDescription,
    items: list[AssignedResource],
    declared: Sequence[AssignedResource] = (),
    *,
    is_removal: bool = False,
    wants_attributes: bool = False,
    wants_diffs: bool = False,
) -> list[ReportedPreview]:
    """Return the controller's preview of each item. `declared` has all declarations of the class, as context.

    If the class is not previewable or the call fails, each preview is `UNCHECKED`.
    """
    previews: list[ReportedPreview] = []
    if items and description.is_previewable:
        timeout = DIFF_TIMEOUT_SECONDS if wants_diffs else PREVIEW_TIMEOUT_SECONDS
        controller = call_controller(bus, service=f"controller.{description.controller}", timeout=timeout)
        with suppress(CoveyError):
            previews = await controller.preview(
                cls=description.name,
                items=items,
                declared=list(declared),
                is_removal=is_removal,
                wants_attributes=wants_attributes,
                wants_diffs=wants_diffs,
            )
    return previews + [UNCHECKED] * (len(items) - len(previews))


def _may_be_previewed(entry: Entry, description: ClassDescription) -> bool:
    """Return whether a controller may see a declaration: it is valid, and its author's role may change the class.

    A controller runs as the daemon's user, so its preview could reveal what an operator may not read. The class may
    be stricter here than the planning node knows, so this node tests the `approval`, the mark of an admin.
    """
    return entry.target is not None and not entry.declaration.lacks_approval(description)


def _as_items(entries: Iterable[Entry]) -> list[AssignedResource]:
    """Return the keys and values of valid declarations, as a controller receives them."""
    return [AssignedResource(entry.target.key, entry.target.values) for entry in entries if entry.target]
