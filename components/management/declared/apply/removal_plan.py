"""Adds the confirmed removals to the transaction of an apply.

A resource that is no longer declared stays on its nodes, unless the user confirms its removal with `--undefine`.
`file.undefine` has the class, key and node of each. The removal is then *pending* until those nodes have carried it
out. An *absence* is a declaration that a file must not exist.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from covey.bus.messages import Role
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import CancelledRemoval, NodeChange
from covey.components.management.declared.model.declaration import (
    GUARD_KEY,
    MAX_DECLARATIONS,
    SECTION,
    Declaration,
    removal_group,
)
from covey.components.management.declared.model.order import list_successors
from covey.components.management.declared.model.removals import CONTROLLERS_PREFIX, Removal, Removals
from covey.components.management.declared.model.selectors import bind_to
from covey.components.management.declared.rollouts.stored import Applied
from covey.components.management.declared.store.removals import find_in_flight
from covey.components.resources.messages import APPLIED_PREFIX
from covey.components.sections.service import read_stored
from covey.config.hints.suggestions import format_some
from covey.controllers.schema.file_declarations import ABSENT, is_absence
from covey.errors import ChangedMeanwhile, Refused
from msgspec import UNSET
from msgspec.structs import replace

from .context import Apply, DeclaredKey, PlacedResource, Resource, declared_resources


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


async def note_cancelled(apply: Apply, removals: Collection[Removal]) -> None:
    """Record in the plan that it cancels these removals, warn of each, and require the role admin if one needs it.

    This is for resources that stay undeclared. `RemovalPlanner` handles those that are declared again.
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
        apply.plan.cancelled_removals.append(CancelledRemoval(name, cls, key, is_in_flight or UNSET))
        if is_in_flight:
            warning = f"covey stops trying to remove {cls} {key}, but a call that was sent may still remove it"
            apply.plan.warnings.append(warning)
        elif (cls, key) in warnings:
            apply.plan.warnings.append(warnings[cls, key])


@dataclass
class RemovalPlanner:
    """Works out the removals of one apply, and adds the warnings about them to its plan. `rows` are its preview."""

    apply: Apply
    stored: Removals
    allowed: Sequence[PlacedResource]
    rows: Sequence[NodeChange]
    last_undeclared: Mapping[str, int]

    def __post_init__(self) -> None:
        apply = self.apply
        ended = [(name, each) for name, each in apply.before.items() if each != apply.after.get(name)]
        self._ended_absences = {
            name: each for name, each in ended for node in ("", *each.per_node) if is_absent_on(node, each)
        }
        # Finding a declaration's resource is work for each node, so it is done only for the classes of removals.
        relevant = {each.cls for each in self.stored.items}
        relevant |= {each.cls for each in self._ended_absences.values()}
        relevant |= {cls for cls, _, _ in self.allowed}
        self._classes = {cls: descriptions for cls, descriptions in apply.classes.items() if cls in relevant}
        self._node_names = {number: name for name, number in apply.nodes_and_actors.items()}

    @cached_property
    def _declared(self) -> dict[int, dict[Resource, DeclaredKey]]:
        """The resources of each node after the apply."""
        after = self.apply.after
        return {number: declared_resources(after, self._classes, name) for number, name in self._node_names.items()}

    async def run(self, unfinished: Collection[str]) -> Removals:
        """Return the `stored` removals with the `allowed` ones added, and without those that are declared again.

        A rollback also cancels a removal if it goes back to before the apply that confirmed it, and the removal's name
        is among those that the rollout has left `unfinished`. Raises Refused if too many removals would be pending.
        """
        apply = self.apply
        may_add = bool(self.allowed or self._ended_absences)
        may_cancel = bool(self.stored.items) and (apply.before != apply.after or apply.file.is_rollback)
        if not may_add and not may_cancel:
            return self.stored
        current = await self._drop_obsolete()
        taken_back = [item for item in current.items if item.name in unfinished and apply.rolls_back_past(item)]
        await note_cancelled(apply, taken_back)
        kept = [item for item in current.items if item not in taken_back]
        added = self._list_new((await read_stored(apply.bus, CONTROLLERS_PREFIX)).revisions) if may_add else []
        items = [*kept, *added]
        if added and len(items) > MAX_DECLARATIONS:
            message = f"{len(items)} removals would be pending; the limit is {MAX_DECLARATIONS}"
            raise Refused(message, "nothing was changed; `covey cluster drift` lists the earlier ones")
        return self.stored if items == self.stored.items and not added else Removals(items, apply.definition_ids)

    async def _drop_obsolete(self) -> Removals:
        """Return the stored removals that stay pending, and add the cancelled ones to the plan.

        A removal is dropped for a node that is no longer defined. It is cancelled for a node on which the resource is
        declared again. No role is checked here, because the new declaration already requires the role of the class.

        Raises Refused if a cancelled removal belongs to another owner.
        """

        def is_of_former_node(_: Removal, node: int) -> bool:
            # A node's number can be reused, but the id of its definition cannot.
            return self.stored.definitions[str(node)] != self.apply.definition_ids.get(str(node))

        current = self.stored.without(is_of_former_node)
        kept = current.without(lambda item, node: item.resource in self._declared[node])
        cancelled = [item for item in current.items if item not in kept.items]
        # Warn only if the resource still exists. A removal stays stored until the end of the node's turn in the
        # rollout, so the node may have carried it out already. The plan then has a `define` row.
        missing = {(row.cls, row.key, node) for row in self.rows if row.action == "define" for node in row.nodes}
        warnings = {}
        for item in cancelled:
            if not self.apply.file.may_change(item.owner):
                message = f"{item.owner} is removing {item.cls} {item.key}, and declaring it would cancel that"
                raise Refused(message, "nothing was changed; wait for the removal, or apply with --take-over")
            if any((*item.resource, self._node_names[node]) not in missing for node in item.nodes):
                warnings[item.resource] = f"{item.cls} {item.key} is declared again, which cancels its pending removal"
        await _add_cancellations(self.apply, cancelled, warnings)
        return kept

    def _list_new(self, settings: Mapping[str, int]) -> list[Removal]:
        """Return the removals that the apply adds. `settings` has the revision of each controller's settings.

        Raises ChangedMeanwhile if a confirmed one no longer fits the declarations.
        """
        added: dict[tuple[str, Resource, bool], Removal] = {}
        growing_classes: set[str] = set()
        for number, node in self._node_names.items():
            earlier = declared_resources(self.apply.before, self._classes, node)
            growing_classes.update(cls for cls, _ in self._declared[number].keys() - earlier.keys())
            resources = {(cls, key) for cls, key, place in self.allowed if place == node}
            if number not in self.apply.online and not self.apply.file.is_rollback:
                # The node may never have seen a `Type: absent` that ends now, so it gets a removal in its place.
                # A rollback is exempt, since it means that the absence should not have been declared.
                own = {name: each for name, each in self._ended_absences.items() if is_absent_on(node, each)}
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
                if number not in self.apply.online:
                    may_give_back = removal.restores and any(each.is_restorable for each in self._classes[removal.cls])
                    verb = "removes or gives back" if may_give_back else "removes"
                    subjects_by_verb.setdefault(verb, []).append(subject)
            for verb, subjects in subjects_by_verb.items():
                self.apply.plan.warnings.append(
                    f"{node} is offline, and {verb} {format_some(subjects)} when it returns"
                )
        first = self._find_making_way(added.values(), growing_classes)
        without_copy = self._find_nodes_without_copy()
        return [
            replace(each, makes_way=name in first, nodes_without_copy=tuple(sorted(without_copy.get(name, ()))))
            for (name, _, _), each in added.items()
        ]

    def _find_nodes_without_copy(self) -> dict[str, set[int]]:
        """Return the `nodes_without_copy` of each declaration, which all its removals share."""
        nodes: dict[str, set[int]] = {}
        for row in self.rows:
            if row.fate and row.outcome == "delete" and not row.fate.is_irreversible:
                nodes.setdefault(row.name, set()).update(self.apply.nodes_and_actors[node] for node in row.nodes)
        return nodes

    def _find_making_way(self, removals: Collection[Removal], growing_classes: Collection[str]) -> set[str]:
        """Return the names of the removals that must be carried out before new resources are created.

        `growing_classes` are the classes that get new resources. If such a class has `replace: remove_first`, its
        removals go first. So do the removals of all resources that depend on the removed ones, directly or not.
        """
        replacing = {cls for cls in growing_classes if any(each.removes_first for each in self._classes[cls])}
        predecessors: dict[str, list[str]] = {}  # The group of a class follows each of its removals.
        for each in removals:
            groups = [removal_group(cls) for description in self._classes[each.cls] for cls in description.depends]
            predecessors[each.name] = [*each.after, *groups]
            predecessors.setdefault(removal_group(each.cls), []).append(each.name)
        return list_successors(predecessors, [each.name for each in removals if each.cls in replacing])

    def _new_removal(
        self, resource: Resource, declared: DeclaredKey, node: str, settings: Mapping[str, int]
    ) -> Removal:
        """Return the removal of a resource as it is declared for `node`, as yet with an empty list of nodes."""
        cls, key = resource
        file = self.apply.file
        description = self._classes[cls][0]  # Any version of the class will do.
        declaration = self.apply.before[declared.name].for_node(node)
        # A removal keeps the pace of its declaration, but not the check. The check needs the resource. Also, a removal
        # that cannot be undone is not guarded, and a record that is not guarded cannot fail a check.
        policy = declaration.rollout and replace(declaration.rollout, check=())
        # Until an absence's removal is carried out, the controller is still told that the file is to be absent.
        replaces_absence = is_absent_on(node, declaration) and not file.is_rollback
        return Removal(
            name=declared.name,
            cls=description.name,
            key=key,
            values=declared.key,
            token=self.apply.plan.compare[GUARD_KEY],  # The revision of the declarations differs for each apply.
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
            is_package=declaration.is_package,
            last_undeclared=self.last_undeclared.get(declared.name),
        )


def is_absent_on(node: str, declaration: Declaration) -> bool:
    """Return whether a declaration says that a file must not exist on a node. "" stands for one without overrides."""
    return is_absence(declaration.cls, declaration.for_node(node).values)
