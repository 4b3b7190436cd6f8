"""Asks each node what an apply would make it do, and merges the responses into the rows of the plan.

A *row* is about one resource. Its action is `define`, `set`, `skip`, `release` or `unknown`, as in `NodeChange`, or
`missing` for a resource that `on_change` names and that does not exist.

To *release* a resource is to stop declaring it. It then stays as it is, unless the user has confirmed its removal,
which `file.undefine` lists by class, key and node. An *adopted* resource is one that covey is not known to have
created. `file.classes` has the classes of the controllers whose settings the same file changes.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from covey.bus.messages import Role
from covey.bus.rpc.typed.interface import Interface
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import Cause, Fate
from covey.components.interfaces.resources import DeclaredChange, Origin
from covey.components.management.declared.model.declaration import SECTION, Classes, Declaration, is_built_in_file
from covey.components.management.declared.model.references import Reading, Reference
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.records.declarations import controller_of
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.change_roles import requires_admin
from covey.components.resources.messages import SERVICE
from covey.config.hints.suggestions import format_some
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.content import is_content_reference
from covey.errors import BadAttribute, CoveyError, ResourceNotFound, Timeout
from msgspec import UNSET
from msgspec.structs import replace

from .context import Apply, declared_resources
from .deletion_history import DeletionHistory, read_deletion_history
from .fates import Fates
from .reference_plan import Values, describe_values, predict_values
from .review import MAX_WARNINGS

PREVIEW_TIMEOUT_SECONDS = 10.0
"""How long a node may take to tell what it would change."""

ACTOR_WAIT_SECONDS = 5.0
"""How long a plan waits for a takeover."""

MAX_RENDERED_DIFFS = 20
"""The templates of each node for which a plan shows the difference."""


_Declarations = dict[str, Declaration]


class _PeerMethods(Protocol):
    async def declared_preview(
        self, *, before: dict[str, Declaration], after: dict[str, Declaration], actor: str = ...
    ) -> list[DeclaredChange]: ...
    async def declared_readings(self, *, references: list[Reference], actor: str = ...) -> dict[str, Reading]: ...
    async def declared_diffs(self, *, after: dict[str, Declaration], contents: list[bytes]) -> list[DeclaredChange]: ...
    async def declared_start_over(self) -> None: ...


call_peer = Interface(SERVICE, _PeerMethods)
"""Calls this package on another node."""


class NodePreview:
    """The preview of one apply."""

    def __init__(self, apply: Apply, contents: ContentStore, directory: ActorDirectory, fates: Fates) -> None:
        self.warnings: list[str] = []
        self._nodes_by_warning: dict[str, set[str]] = defaultdict(set)
        """The warnings that several nodes may have, which are printed once."""
        self._apply = apply
        self._file = apply.file
        self._contents = contents
        self._directory = directory
        self._fates = fates
        self._values: dict[str, Values] = {}
        """The known values of references, by node."""
        self._deletions: DeletionHistory | None = None
        """It is read only if some node cannot tell whether it has a copy."""
        self._data_classes = {
            cls: versions
            for cls, versions in apply.classes.items()
            if any(each.is_restorable for each in versions) and not fates.is_file(cls)
        }

    async def run(self, *, is_held: bool) -> list[NodeChange]:
        """Return the rows of all nodes and actors, with equal ones merged, and fill `warnings`."""
        nodes = self._apply.nodes_and_actors
        self._values = await predict_values(self._apply, self._read_sources)
        # A check on the nodes reads their secret files, so the caller needs the role that the changes require.
        rows_of = self._rows_of if self._file.role >= self._apply.plan.role else self._releases_of
        merged: dict[tuple[str, ...], NodeChange] = {}
        rows_by_node = await asyncio.gather(*map(rows_of, nodes))
        # After a restore, a resource may have been deleted although it is declared, and the history does not show it.
        if not is_held and any(self._has_unknown_copy(row) for rows in rows_by_node for row in rows):
            self._deletions = await read_deletion_history(self._apply, self._data_classes)
        for node, rows in zip(nodes, rows_by_node, strict=True):
            for row, fate in self._decide_fates(node, rows, existing={} if is_held else self._apply.before):
                self._warn_about_leftover(node, row, fate)
                for warning in self._list_warnings(node, row, fate):
                    self._nodes_by_warning[warning].add(node)
                change = self._with_values(_as_node_change(row, fate), node)
                if self._is_correction(row):
                    change = replace(change, is_correction=True)
                # `repr` makes the other fields hashable, and lets one that is unset be sorted with one that is set.
                identity = (row.name, row.action, row.cls, row.key, change.note, repr(change))
                merged.setdefault(identity, change).nodes.append(node)
        self._add_shared_warnings(list(nodes))
        self.warnings = list(dict.fromkeys(self.warnings))
        return [merged[identity] for identity in sorted(merged)]

    async def _connect(self, node: str) -> _PeerMethods:
        """Return the methods of a node, or of the real node that plays an actor. Raises CoveyError."""
        number = self._apply.nodes_and_actors[node]
        if controller := controller_of(node):
            number = await self._directory.require(controller, ACTOR_WAIT_SECONDS)
        return call_peer(self._apply.bus, node=number, timeout=PREVIEW_TIMEOUT_SECONDS)

    async def _read_sources(self, node: str, references: list[Reference]) -> dict[str, Reading]:
        """Return the readings of a node or an actor. Raises CoveyError."""
        return await (await self._connect(node)).declared_readings(references=references, actor=controller_of(node))

    async def _releases_of(self, node: str) -> list[DeclaredChange]:
        """Return only the `release` rows of one node, for a caller whose role is too low for the full preview.

        The node is sent only declarations that are stored already, and none of the caller's new ones.
        """
        old = _concerning(node, self._apply.replaced)
        # Work out from the declarations alone, as for an offline node, which of them are released.
        expected = self._offline_rows(node, old, _concerning(node, self._apply.after))
        released = {row.name: old[row.name] for row in expected if row.action == "release"}
        rows = await self._ask(node, old=released, new={})
        return [_without_host_details(row) for row in rows]

    async def _rows_of(self, node: str) -> list[DeclaredChange]:
        """Return all rows of one node. They include the differences of declarations that the caller may not change."""
        old = _concerning(node, self._apply.replaced)
        if self._file.role >= Role.ADMIN:
            # A node previews a class that requires an admin only with an approval, which an operator's entry lacks.
            old = {name: replace(each, approval=each.approval or "given") for name, each in old.items()}
        new = _concerning(node, self._apply.after)
        lacking = self._list_unshipped_classes(node)
        new = {name: each for name, each in new.items() if each.nodes or each.cls not in lacking}
        new |= {
            name: each.for_node(node).resolve(self._values.get(node, {})) for name, each in new.items() if each.sources
        }
        rows = await self._ask(node, old, new)
        return [row if self._may_see_previews(row.cls) else _without_host_details(row) for row in rows]

    def _list_unshipped_classes(self, node: str) -> set[str]:
        """Return the classes of shipped plugins that a node neither has now nor gets."""
        plugins, number = self._file.plugins, self._apply.nodes_and_actors[node]
        shipped = {cls["name"] for plugin in plugins for cls in plugin.classes}
        own = {cls["name"] for plugin in plugins if node in plugin.nodes for cls in plugin.classes}
        return {cls for cls in shipped - own if number not in self._apply.variants.nodes(cls)}

    def _may_see_previews(self, cls: str) -> bool:
        """Return whether the caller's role is known to allow changes of a class, in all its versions."""
        if self._file.role >= Role.ADMIN:
            return True
        descriptions = self._apply.classes.get(cls, ())
        return bool(descriptions) and not any(map(requires_admin, descriptions))

    async def _ask(self, node: str, old: _Declarations, new: _Declarations) -> list[DeclaredChange]:
        """Return a node's rows about some declarations, or rows that say why it cannot be asked."""
        if not old and not new:
            return []
        if self._apply.nodes_and_actors[node] not in self._apply.online:
            return self._offline_rows(node, old, new)
        controller = controller_of(node)  # This is empty unless the node stands for an actor.
        has_only_planned_classes = not old and all(each.cls in self._file.classes for each in new.values())
        if controller and has_only_planned_classes:
            return self._with_changed_controllers(new, [])  # The controller may not have an actor yet.
        try:
            peer = await self._connect(node)
            rows = await peer.declared_preview(before=old, after=new, actor=controller)
            if self._file.role >= Role.ADMIN:  # Only an admin may see what is on a host.
                rows = await self._with_diffs(node, peer, new, rows)
        except CoveyError as error:
            return self._unknown_rows(old | new, f"the node did not respond: {error.message}")
        return self._with_changed_controllers(new, rows)

    def _unknown_rows(self, declarations: _Declarations, note: str) -> list[DeclaredChange]:
        """Return a row `unknown` for each of the declarations that the apply changes."""
        return [_unknown_row(name, each, note) for name, each in declarations.items() if name in self._apply.changed]

    def _offline_rows(self, node: str, old: _Declarations, new: _Declarations) -> list[DeclaredChange]:
        """Return the rows of a node that cannot be asked. The declarations tell which resources it releases.

        Only the node knows whether covey has created a resource.
        """
        earlier = declared_resources(old, self._apply.classes, node)
        later = declared_resources(new, self._apply.classes, node) if earlier else {}
        released = sorted(earlier.keys() - later.keys())
        rows = [DeclaredChange(earlier[cls, key].name, cls, key, "release", "") for cls, key in released]
        rows += [replace(row, is_offline=True) for row in self._unknown_rows(new, "")]
        # Without its class, the key of a declaration is not known, and so neither is whether it is released.
        unidentified = old.keys() - {each.name for each in earlier.values()}
        rows += [_unknown_row(name, old[name], "no online node has its class") for name in sorted(unidentified)]
        return rows

    def _with_changed_controllers(self, new: _Declarations, rows: list[DeclaredChange]) -> list[DeclaredChange]:
        """Give each of the `new` declarations whose controller this file changes a row `unknown` instead of its own.

        The node has responded under the old settings. It may still make the change under them, so its losses count.
        """
        unpredictable = {name: each for name, each in new.items() if each.cls in self._file.classes}
        corrected = [row for row in rows if row.action == "release" or row.name not in unpredictable]
        note = "this file changes its controller, and the node applies it after the next discovery"
        responses = {row.name: row for row in rows if row.action != "release"}
        for name, declaration in unpredictable.items():
            row = _unknown_row(name, declaration, note)
            if response := responses.get(name):
                row = replace(row, has_earlier_original=response.has_earlier_original, loss=response.loss)
            corrected.append(row)
        return corrected

    async def _with_diffs(
        self, node: str, peer: _PeerMethods, declarations: _Declarations, rows: list[DeclaredChange]
    ) -> list[DeclaredChange]:
        """Add to a node's rows what its templates would change.

        This takes a second request, which carries the templates, since the node lacks one that is not stored yet.
        """
        differing = [row.name for row in rows if row.action in ("define", "set", "skip", "unknown")]
        # A change that only drops `Variables` or `Syntax` has no row yet, since no declared value differs.
        rowless = sorted(self._apply.changed - {row.name for row in rows})
        templates = _with_possible_diffs([*differing, *rowless], declarations, self._apply.classes, node)
        rendered = await self._render(node, peer, templates)
        completed = [self._with_diff(row, rendered.get(row.name)) for row in rows]
        return completed + [rendered[name] for name in rowless if name in rendered]

    def _with_diff(self, row: DeclaredChange, rendered: DeclaredChange | None) -> DeclaredChange:
        """Return a row with what the rendering of its template has shown: the diffs, or in `note` why it would fail.

        `rendered` is None if the template was not rendered, or changes nothing.
        """
        if rendered is None or row.action == "release":
            return row
        # The node did not have the template yet. A diff does not show that a resource with data exists, though.
        if row.action == "unknown" and row.cls not in self._data_classes:
            return replace(rendered, warnings=row.warnings, loss=row.loss)
        return replace(row, failure=rendered.note or row.failure, diffs=rendered.diffs)

    async def _render(self, node: str, peer: _PeerMethods, templates: _Declarations) -> dict[str, DeclaredChange]:
        """Return a row for each template that would change its file on a node, or that would fail there."""
        names = list(templates)
        # Other declarations lose only their diffs, since their preview has already said whether they would fail.
        untried = [name for name in names[MAX_RENDERED_DIFFS:] if _list_contents(templates[name])]
        self._warn_unrendered(node, untried, f"a plan renders {MAX_RENDERED_DIFFS} at most")
        templates = {name: templates[name] for name in names[:MAX_RENDERED_DIFFS]}
        if not templates:
            return {}
        references = {reference for each in templates.values() for reference in _list_contents(each)}
        try:
            contents = [await self._contents.read(reference) for reference in sorted(references)]
            rows = await peer.declared_diffs(after=templates, contents=contents)
        except (BadAttribute, ResourceNotFound) as error:  # The node has another version of the class, or none.
            self._warn_unrendered(node, list(templates), error.message)
            return {}
        except Timeout:
            self._warn_unrendered(node, list(templates), "that took too long")
            return {}
        return {row.name: row for row in rows if row.diffs or row.note}

    def _warn_unrendered(self, node: str, names: Sequence[str], reason: str) -> None:
        if names:
            self._nodes_by_warning[f"the templates of {format_some(names)} were not tried: {reason}"].add(node)

    def _list_warnings(self, node: str, row: DeclaredChange, fate: Fate) -> Iterator[str]:
        """Yield the warnings of a node's controller about a row, and those about data that does not come back."""
        resource = f"{row.cls} {row.key}"
        # The warnings of a release are about removing the resource, so they count only if that removal is confirmed.
        if row.action != "release" or (row.cls, row.key, node) in self._file.undefine:
            yield from (f"resources/{row.name}: {warning}" for warning in row.warnings)
        if row.overwritten and self._file.is_rollback:
            found = ", ".join(f"{name} was {value}" for name, value in row.overwritten.items())
            yield f"{resource} cannot be restored; before covey changed it, {found}"
        if row.action == "release" and self._file.is_rollback and Cause.OTHER_OPTIONS in fate.causes:
            yield f"{resource} cannot be restored: {fate.describe()}; {_describe_original(row)}"
        if row.name not in self._apply.changed:
            return
        # covey deletes a file only if its declaration has the content, and a package consists of its wheels.
        is_fully_declared = self._fates.is_file(row.cls) or self._fates.is_package(row.cls)
        if fate.outcome == "create_over_copy":
            advice = "until then, declaring the earlier values may restore the copy; afterwards, restore it by hand"
            yield f"{resource} is created anew, although covey has a copy from its deletion; {advice}"
        elif fate.outcome == "create" and self._file.is_rollback and not is_fully_declared:
            yield f"{resource} is created anew: covey has no copy, so its earlier data is lost"
        elif Cause.AWAITS_CODE in fate.causes and self._file.is_rollback and row.name not in self._apply.before:
            yield f"resources/{row.name} is declared again: if it was deleted without a copy, its earlier data is lost"
        elif fate.outcome == "change" and self._file.is_rollback and row.has_copy:
            yield f"{resource} keeps its present data: the copy from its deletion is not restored"

    def _add_shared_warnings(self, nodes: Sequence[str]) -> None:
        """Add each warning of the nodes to `warnings` once, with the names of those that have it."""
        warnings = sorted(self._nodes_by_warning)
        for warning in warnings[:MAX_WARNINGS]:
            listed = format_some([node for node in nodes if node in self._nodes_by_warning[warning]])
            self.warnings.append(f"on {listed}, {warning}")
        if len(warnings) > MAX_WARNINGS:
            self.warnings.append(f"the nodes have {len(warnings) - MAX_WARNINGS} more warnings")

    def _warn_about_leftover(self, node: str, row: DeclaredChange, fate: Fate) -> None:
        """Warn about a released resource that stays although its change has failed, or is rolled back."""
        if (row.cls, row.key, node) in self._file.undefine:
            return
        resource = f"{row.cls} {row.key}"
        if row.is_failed and not row.is_unlisted:
            flag = "use --undefine, or " if fate.outcome == "delete" else ""
            self.warnings.append(
                f"the failed resources/{row.name} has defined {resource} on {node}, which stays in effect "
                f"unless you {flag}run `covey resource undefine {resource} --node {node}`"
            )
        if fate.outcome == "restore_original" and self._file.is_rollback:
            self.warnings.append(f"{resource} stays as it is; with --undefine, covey gives back what it has found")

    def _decide_fates(
        self, node: str, rows: Sequence[DeclaredChange], existing: _Declarations
    ) -> Iterator[tuple[DeclaredChange, Fate]]:
        """Yield each of a node's rows with its fate."""
        may_create = any(row.action == "unknown" or row.restores_copy for row in rows)
        new, edited = self._compare_data(node, existing) if may_create else (set(), set())
        unchecked = new | (edited & self._apply.unfinished)
        for row in rows:
            fate = self._fates.decide(
                row,
                node,
                may_add_data=row.name in unchecked,
                is_edited=row.name in edited,
                was_never_deleted=self._was_never_deleted(node, row),
            )
            if self._awaits_only_code(node, row):
                yield replace(row, note=""), replace(fate, causes=(Cause.AWAITS_CODE,))
            else:
                yield row, fate

    def _awaits_only_code(self, node: str, row: DeclaredChange) -> bool:
        """Return whether a row is unknown only because of its plugin's new version, and releases no resource."""
        apply = self._apply
        has_new_code = row.cls in self._file.classes and not self._file.changes_settings_of(row.cls)
        if row.action != "unknown" or row.is_offline or not has_new_code or row.name not in apply.after:
            return False
        later = declared_resources({row.name: apply.after[row.name]}, apply.classes, node)
        if row.name not in apply.before:
            return True
        return bool(later) and declared_resources({row.name: apply.before[row.name]}, apply.classes, node) == later

    def _has_unknown_copy(self, row: DeclaredChange) -> bool:
        """Return whether a row may create a resource with data, without knowing whether it has a saved copy."""
        may_create = row.action == "unknown" or (row.action == "define" and row.has_copy is UNSET)
        return may_create and row.cls in self._data_classes

    def _was_never_deleted(self, node: str, row: DeclaredChange) -> bool:
        """Return whether covey has never deleted the resource of a row that cannot tell whether it has a copy."""
        declaration = self._apply.after.get(row.name)
        if self._deletions is None or declaration is None or not self._has_unknown_copy(row):
            return False
        # A node that has responded knows the deletions before the oldest retained version from its own records.
        if row.action == "unknown" and not self._deletions.is_complete:
            return False
        resources = declared_resources({row.name: declaration}, self._data_classes, node)
        return self._deletions.dropped.isdisjoint(resources)

    def _is_correction(self, row: DeclaredChange) -> bool:
        """Return whether a row is about one of the file's declarations that its node must apply outside the rollout."""
        apply = self._apply
        if row.name in apply.changed or row.name in apply.unfinished or row.name in apply.left_alone:
            return False
        if row.action in ("define", "set") or row.failure:
            return True
        if row.action != "unknown" or row.name not in apply.after:
            return False
        # New settings of its controller, or a new value of a reference, may call for a step.
        return row.cls in self._file.classes or bool(apply.after[row.name].sources)

    def _with_values(self, change: NodeChange, node: str) -> NodeChange:
        """Add the values that the references of a row's declaration have on a node."""
        declaration = self._apply.after.get(change.name)
        if declaration is None or not declaration.sources or change.action == "release":
            return change
        return replace(change, references=describe_values(declaration.for_node(node), self._values.get(node, {})))

    def _compare_data(self, node: str, existing: _Declarations) -> tuple[set[str], set[str]]:
        """Return the declarations that add a resource with data to a node, and those that give one other values."""
        after = self._apply.after
        earlier = declared_resources(existing, self._data_classes, node)
        new, edited = set(), set()
        for resource, (name, _) in declared_resources(after, self._data_classes, node).items():
            if resource not in earlier:
                new.add(name)
            elif existing[earlier[resource].name].for_node(node).values != after[name].for_node(node).values:
                edited.add(name)
        return new, edited


def _as_node_change(row: DeclaredChange, fate: Fate) -> NodeChange:
    """Convert a row of a node's response to a row of the plan. The caller fills in the list of nodes."""
    # A node of 0.10.0 repeats the facts of a creation or a release in the `note`. Nor is that about an awaited value
    # shown, since a node gets a declaration's values only together, and cannot tell which of them is unknown.
    note = row.failure or ("" if row.action in ("define", "release") or row.awaits_value else row.note)
    is_adopted = row.action == "release" and row.origin is not Origin.CREATED
    change = NodeChange(SECTION, row.name, [], row.cls, row.key, row.action, note, row.diffs, fate=fate)
    return replace(change, is_adopted=True) if is_adopted else change


def _describe_original(row: DeclaredChange) -> str:
    """Say what is left of a released resource's original after a change of its controller's options."""
    if row.has_earlier_original:
        return "its controller still has the original from before that change, which you can restore by hand"
    return "it keeps covey's changes, and no original from before that change is known"


def _without_host_details(row: DeclaredChange) -> DeclaredChange:
    """Return a row without the fields that could reveal the host's contents to a caller whose role is too low."""
    return replace(row, warnings=(), stays="", overwritten={})


def _list_contents(declaration: Declaration) -> list[str]:
    return list(filter(is_content_reference, declaration.values.values()))


def _concerning(node: str, declarations: Mapping[str, Declaration]) -> _Declarations:
    return {name: each for name, each in declarations.items() if each.concerns(node)}


def _unknown_row(name: str, declaration: Declaration, note: str) -> DeclaredChange:
    return DeclaredChange(name, declaration.cls, "", "unknown", note)


def _with_possible_diffs(
    names: Sequence[str], declarations: _Declarations, classes: Classes, node: str
) -> _Declarations:
    """Return those of the named declarations whose controller may have diffs, with a node's own values."""
    chosen = {}
    for name in filter(declarations.__contains__, names):
        own = declarations[name].for_node(node)
        descriptions = classes.get(own.cls, ())
        if descriptions and not own.sources and all(_may_have_diffs(description, own) for description in descriptions):
            chosen[name] = own
    return chosen


def _may_have_diffs(description: ClassDescription, declaration: Declaration) -> bool:
    """Return whether to ask a node for the diffs of a declaration. A file needs that only if it has a template."""
    if is_built_in_file(description):
        return bool(declaration.values.get("Template"))
    return description.is_previewable
