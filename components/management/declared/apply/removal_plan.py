"""Adds the confirmed removals to the transaction of an apply.

A resource that is no longer declared stays on its nodes, unless the user confirms its removal with `--undefine`.
`file.undefine` has the class, key and node of each. The removal is then *pending* until those nodes have carried it
out. An *absence* is a declaration that a file must not exist.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from .....bus.messages import Role
from .....config.utilities.suggestions import format_some
from .....controllers.schema.file_declarations import ABSENT, is_absence
from .....errors import ChangedMeanwhile, Refused
from ....client.registry.listing import read_prefix
from ....interfaces.cluster_file import CancelledRemoval, NodeChange
from ....interfaces.registry_keys import NODES_PREFIX
from ....resources.messages import APPLIED_PREFIX
from ....sections.service import read_stored
from ..model.actors import actor_definitions
from ..model.declaration import GUARD_KEY, MAX_DECLARATIONS, SECTION, Declaration
from ..model.removals import CONTROLLERS_PREFIX, Removal, Removals
from ..model.selectors import bind_to
from ..rollouts.stored import Applied
from ..store.removals import find_in_flight
from .context import Apply, Classes, DeclaredKey, PlacedResource, Resource, declared_resources


class RemovalUpdate(NamedTuple):
    """The pending removals before and after an apply, and the newly confirmed ones that their fates have `allowed`."""

    before: Removals
    after: Removals
    allowed: Sequence[PlacedResource]


async def bind_to_appliers(apply: Apply) -> None:
    """Bind each replaced selector in `apply.before` to only those of its nodes that have applied the declaration.

    A node can match without that, as when it gets its labels during a halt or a hold. A resource with the same key is
    then the host's own, and `--undefine` must not remove it.
    """
    replaced = {name: each for name, each in apply.before.items() if each.selector and each != apply.after.get(name)}
    if not replaced:
        return
    entries = await read_prefix(apply.bus, APPLIED_PREFIX)
    selected = {entry.value["node"]: set(entry.value_as(Applied).selected) for entry in entries}
    spared: dict[str, list[str]] = {}
    for name, declaration in replaced.items():
        appliers = []
        for node in declaration.named_nodes:
            if name in selected.get(apply.nodes[node], ()):
                appliers.append(node)
            elif name not in apply.after or not apply.after[name].concerns(node):
                spared.setdefault(node, []).append(f"resources/{name}")
        apply.before[name] = bind_to(declaration, appliers)
    for node, names in spared.items():
        apply.plan.warnings.append(
            f"{node} is not known to have applied {format_some(names)}, so --undefine does not apply there"
        )


async def plan_removals(
    apply: Apply,
    stored: Removals,
    allowed: Sequence[PlacedResource],
    unfinished: Collection[str],
    rows: Sequence[NodeChange],
    last_undeclared: Mapping[str, int],
) -> Removals:
    """Return the `stored` removals with the `allowed` ones added, and without those that are declared again.

    A rollback also cancels a removal if it goes back to before the apply that confirmed it, and the removal's name is
    among those that the rollout has left `unfinished`. Raises Refused if too many removals would be pending.
    """
    file = apply.file
    ended = [(name, each) for name, each in apply.before.items() if each != apply.after.get(name)]
    ended_absences = {name: each for name, each in ended for node in ("", *each.per_node) if is_absent_on(node, each)}
    may_add = bool(allowed or ended_absences)
    may_cancel = bool(stored.items) and (apply.before != apply.after or file.is_rollback)
    if not may_add and not may_cancel:
        return stored

    # Finding a declaration's resource is work for each node, so it is done only for the classes that removals concern.
    relevant = {each.cls for each in stored.items}
    relevant |= {each.cls for each in ended_absences.values()}
    relevant |= {cls for cls, _, _ in allowed}
    classes = {cls: descriptions for cls, descriptions in apply.classes.items() if cls in relevant}
    definitions = [entry.value for entry in await read_prefix(apply.bus, NODES_PREFIX)]
    definitions += actor_definitions(apply.actors)
    planner = _RemovalPlanner(apply, classes, definitions, last_undeclared)
    kept, declared_again = planner.drop_obsolete(stored)
    await planner.note_declared_again(declared_again, rows)

    def is_taken_back(item: Removal) -> bool:
        return item.name in unfinished and apply.rolls_back_past(item)

    await note_cancelled(apply, list(filter(is_taken_back, kept.items)))
    kept = kept.without(lambda item, _: is_taken_back(item))
    added = []
    if may_add:
        settings = (await read_stored(apply.bus, CONTROLLERS_PREFIX)).revisions
        added = planner.list_new(allowed, ended_absences, settings)
        added = planner.note_nodes_without_copy(added, rows)
    if not added and kept == stored:
        return stored
    items = [*kept.items, *added]
    if added and len(items) > MAX_DECLARATIONS:
        message = f"{len(items)} removals would be pending; the limit is {MAX_DECLARATIONS}"
        raise Refused(message, "nothing was changed; `covey cluster drift` lists the earlier ones")
    return Removals(items, planner.definition_ids)


async def note_cancelled(apply: Apply, removals: Collection[Removal]) -> None:
    """Record in the plan that it cancels these removals, warn of each, and require the role admin if one needs it.

    This is for resources that stay undeclared. `note_declared_again` handles those that are declared again.
    """
    for cls in {item.cls for item in removals}:
        descriptions = [variant.description for variant in await apply.variants.fetch_variants(cls)]
        if any(item.needs_admin_to_cancel(descriptions) for item in removals if item.cls == cls):
            apply.plan.role = Role.ADMIN
    warnings = {
        item.resource: f"this cancels the unfinished removal of {item.cls} {item.key}, which stays as it is"
        for item in removals
    }
    await _add_cancellations(apply, removals, warnings)


async def _add_cancellations(apply: Apply, removals: Collection[Removal], warnings: Mapping[Resource, str]) -> None:
    """Add the resources of cancelled removals to the plan, each with its warning, unless it may be too late for it."""
    in_flight = await find_in_flight(apply.bus, removals)
    names = {item.resource: item.name for item in removals}
    for (cls, key), name in sorted(names.items()):
        is_in_flight = (cls, key) in in_flight
        apply.plan.cancelled_removals.append(CancelledRemoval(name, cls, key, is_in_flight or msgspec.UNSET))
        if is_in_flight:
            warning = f"covey stops trying to remove {cls} {key}, but a call that was sent may still remove it"
            apply.plan.warnings.append(warning)
        elif (cls, key) in warnings:
            apply.plan.warnings.append(warnings[cls, key])


class _RemovalPlanner:
    """Works out the removals of one apply, and adds the warnings about them to its plan."""

    def __init__(
        self,
        apply: Apply,
        classes: Classes,
        definitions: Sequence[Mapping[str, Any]],
        last_undeclared: Mapping[str, int],
    ) -> None:
        self.definition_ids = {str(node["number"]): node["definition_id"] for node in definitions}
        self._node_names: dict[int, str] = {node["number"]: node["name"] for node in definitions}
        self._apply = apply
        self._classes = classes
        self._last_undeclared = last_undeclared
        self._declared = {
            number: declared_resources(apply.after, classes, name) for number, name in self._node_names.items()
        }
        """The resources of each node after the apply."""

    def drop_obsolete(self, stored: Removals) -> tuple[Removals, list[Removal]]:
        """Return the stored removals that stay pending, and the cancelled ones.

        A removal is dropped for a node that is no longer defined. It is cancelled for a node on which the resource is
        declared again. No role is checked here, because the new declaration already requires the role of the class.

        Raises Refused if a cancelled removal belongs to another owner.
        """

        def is_of_former_node(_: Removal, node: int) -> bool:
            # A node's number can be reused, but the id of its definition cannot.
            return stored.definitions[str(node)] != self.definition_ids.get(str(node))

        current = stored.without(is_of_former_node)
        kept = current.without(lambda item, node: item.resource in self._declared[node])
        cancelled = [item for item in current.items if item not in kept.items]
        for item in cancelled:
            if not self._apply.file.may_change(item.owner):
                message = f"{item.owner} is removing {item.cls} {item.key}, and declaring it would cancel that"
                raise Refused(message, "nothing was changed; wait for the removal, or apply with --take-over")
        return kept, cancelled

    async def note_declared_again(self, cancelled: Collection[Removal], rows: Sequence[NodeChange]) -> None:
        """Add to the plan the removals that new declarations cancel."""
        # Warn only if the resource still exists. A removal stays stored until the end of the node's turn in the
        # rollout, so the node may have carried it out already. The plan then has a `define` row.
        missing = {(row.cls, row.key, node) for row in rows if row.action == "define" for node in row.nodes}
        warnings = {
            item.resource: f"{item.cls} {item.key} is declared again, which cancels its pending removal"
            for item in cancelled
            if any((*item.resource, self._node_names[node]) not in missing for node in item.nodes)
        }
        await _add_cancellations(self._apply, cancelled, warnings)

    def list_new(
        self, allowed: Sequence[PlacedResource], ended_absences: Mapping[str, Declaration], settings: Mapping[str, int]
    ) -> list[Removal]:
        """Return the removals that the apply adds. `settings` has the revision of each controller's settings.

        Raises ChangedMeanwhile if a confirmed one no longer fits the declarations.
        """
        added: dict[tuple[str, Resource, bool], Removal] = {}
        growing_classes: set[str] = set()
        for number, node in self._node_names.items():
            earlier = declared_resources(self._apply.before, self._classes, node)
            growing_classes.update(cls for cls, _ in self._declared[number].keys() - earlier.keys())
            resources = {(cls, key) for cls, key, place in allowed if place == node}
            if number not in self._apply.online and not self._apply.file.is_rollback:
                # The node may never have seen a `Type: absent` that ends now, so it gets a removal in its place.
                # A rollback is exempt, since it means that the absence should not have been declared.
                own = {name: each for name, each in ended_absences.items() if is_absent_on(node, each)}
                absent = declared_resources(own, self._classes, node)
                resources |= absent.keys() - self._declared[number].keys()
            subjects_by_verb: dict[str, list[str]] = {}
            for resource in sorted(resources):
                subject = " ".join(resource)
                if resource not in earlier or resource in self._declared[number]:
                    raise ChangedMeanwhile(f"the declaration of {subject} has changed; nothing was changed")
                removal = self._new_removal(resource, earlier[resource], node, settings)
                replaces_absence = bool(removal.last_values)
                added.setdefault((removal.name, resource, replaces_absence), removal).nodes.append(number)
                if number not in self._apply.online:
                    may_give_back = removal.restores and any(each.is_restorable for each in self._classes[removal.cls])
                    verb = "removes or gives back" if may_give_back else "removes"
                    subjects_by_verb.setdefault(verb, []).append(subject)
            for verb, subjects in subjects_by_verb.items():
                self._apply.plan.warnings.append(
                    f"{node} is offline, and {verb} {format_some(subjects)} when it returns"
                )
        first = self._find_making_way(added.values(), growing_classes)
        return [msgspec.structs.replace(each, makes_way=each.name in first) for each in added.values()]

    def note_nodes_without_copy(self, removals: Sequence[Removal], rows: Sequence[NodeChange]) -> list[Removal]:
        """Return the removals with their `nodes_without_copy`, which are the same for all those of one declaration."""
        numbers = {name: number for number, name in self._node_names.items()}
        nodes: dict[str, set[int]] = {}
        for row in rows:
            if row.fate and row.outcome == "delete" and not row.fate.is_irreversible:
                nodes.setdefault(row.name, set()).update(numbers[node] for node in row.nodes if node in numbers)
        return [
            msgspec.structs.replace(each, nodes_without_copy=tuple(sorted(nodes.get(each.name, ()))))
            for each in removals
        ]

    def _find_making_way(self, removals: Collection[Removal], growing_classes: Collection[str]) -> set[str]:
        """Return the names of the removals that must be carried out before new resources are created.

        `growing_classes` are the classes that get new resources. If such a class has `replace: remove_first`, its
        removals go first. So do the removals of all resources that depend on the removed ones, directly or not.
        """
        replacing = {cls for cls in growing_classes if any(each.removes_first for each in self._classes[cls])}
        found = [each for each in removals if each.cls in replacing]
        names: set[str] = set()
        while found:
            names.update(each.name for each in found)
            classes = {each.cls for each in found}
            found = [each for each in removals if each.name not in names and self._depends_on(each, names, classes)]
        return names

    def _depends_on(self, removal: Removal, names: set[str], classes: set[str]) -> bool:
        if names.intersection(removal.after):
            return True
        return any(classes.intersection(each.depends) for each in self._classes[removal.cls])

    def _new_removal(
        self, resource: Resource, declared: DeclaredKey, node: str, settings: Mapping[str, int]
    ) -> Removal:
        """Return the removal of a resource as it is declared for `node`, as yet with an empty list of nodes."""
        cls, key = resource
        file = self._apply.file
        description = self._classes[cls][0]  # Any version of the class will do.
        declaration = self._apply.before[declared.name].for_node(node)
        # A removal keeps the pace of its declaration, but not the check. The check needs the resource. Also, a removal
        # that cannot be undone is not guarded, and a record that is not guarded cannot fail a check.
        policy = declaration.rollout and msgspec.structs.replace(declaration.rollout, check=())
        # Until an absence's removal is carried out, the controller is still told that the file is to be absent.
        replaces_absence = is_absent_on(node, declaration) and not file.is_rollback
        return Removal(
            name=declared.name,
            cls=description.name,
            key=key,
            values=declared.key,
            token=self._apply.plan.compare[GUARD_KEY],  # The revision of the declarations differs for each apply.
            nodes=[],
            role=file.role,
            settings=settings.get(description.controller, 0),  # 0 if the controller has no stored settings.
            after=declaration.after,
            on_change=declaration.triggers,
            rollout=policy,
            restores=file.is_rollback,
            is_reversible=description.is_restorable,
            last_values=ABSENT if replaces_absence else {},
            follows=file.version,
            owner=file.owner or file.owner_of(SECTION, declared.name),
            needs_record=True,
            last_undeclared=self._last_undeclared.get(declared.name),
        )


def is_absent_on(node: str, declaration: Declaration) -> bool:
    """Return whether a declaration says that a file must not exist on a node. "" stands for one without overrides."""
    return is_absence(declaration.cls, declaration.for_node(node).values)
