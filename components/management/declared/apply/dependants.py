"""Finds the declared resources that a removal may take with it, as a repository takes its hooks. Pure: no I/O.

`depends` relates whole classes, so only the values can tell which hook belongs to which repository. A declaration
*names* a resource if its values include all values of that resource's key. A resource of a dependent class is a
*dependant* of a removed one, unless it names only other resources of the removed one's class.

covey saves a copy only of what it removes itself, so a removal that has a dependant is irreversible.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import Cause
from covey.components.management.declared.model.declaration import SECTION
from covey.components.management.declared.model.references import walk
from covey.components.management.declared.model.removals import Removal
from covey.components.records.declarations import controller_of
from covey.config.hints.suggestions import format_some
from msgspec.structs import replace

from .context import Apply, PlacedResource, declared_resources


class Dependant(NamedTuple):
    """A declared resource on one node or actor. `key` is empty if it is not known, as when no node has the class."""

    name: str
    cls: str
    key: str
    node: str

    @property
    def placed(self) -> PlacedResource:
        return self.cls, self.key, self.node


_Index = dict[str | None, list[Dependant]]
"""The dependants of one class's resources on one node, by key. Those under None name none, and may belong to any."""


@dataclass
class Dependants:
    """The dependants of one apply's removals, among the resources that are declared before it.

    `pending` are the removals of earlier applies, and `confirmed` has the resources whose removal the user has
    confirmed. The plan must have all its rows.
    """

    apply: Apply
    pending: Collection[Removal]
    confirmed: set[PlacedResource]
    _indexes: dict[tuple[str, str], _Index] = field(default_factory=dict, init=False)

    def find(self, removed: PlacedResource) -> list[Dependant]:
        """Return the dependants of a resource, and theirs in turn, except those that the apply deletes first."""
        found: dict[Dependant, None] = {}
        parents = [removed]
        while parents:
            cls, key, node = parents.pop()
            if (cls, node) not in self._indexes:
                self._indexes[cls, node] = self._build_index(cls, node)
            index = self._indexes[cls, node]
            for each in (*index.get(key, ()), *index.get(None, ())):
                if each not in found and each.placed not in self._deleted:
                    found[each] = None
                    parents.append(each.placed)
        return list(found)

    def mark_rows(self) -> list[NodeChange]:
        """Return the rows with the dependants of their removals named. A row is split if these differ by node."""
        marked = []
        for row in self.apply.plan.node_changes:
            if not row.fate or row.outcome not in ("delete", "restore_original"):
                marked.append(row)
                continue
            nodes_by_names: dict[str, list[str]] = {}
            for node in row.nodes:
                subjects = dict.fromkeys(map(self._describe, self.find((row.cls, row.key, node))))
                nodes_by_names.setdefault(format_some(list(subjects)), []).append(node)
            causes = (*row.fate.causes, Cause.DEPENDANTS)
            for names, nodes in nodes_by_names.items():
                fate = replace(row.fate, causes=causes, is_irreversible=True, dependants=names) if names else row.fate
                marked.append(replace(row, nodes=nodes, fate=fate))
        return marked

    def _describe(self, dependant: Dependant) -> str:
        resource = f"{dependant.cls} {dependant.key}".strip()
        owner = self.apply.file.owner_of(SECTION, dependant.name)
        entry = f"resources/{dependant.name} of {owner}" if owner else f"resources/{dependant.name}"
        return f"{resource} ({entry})"

    @cached_property
    def _deleted(self) -> set[PlacedResource]:
        """The resources with a deletion of their own. A plan without confirmations shows what all of them would do."""
        deletions = self.list_with_outcome("delete")
        return deletions & self.confirmed if self.confirmed else deletions

    def list_with_outcome(self, outcome: str) -> set[PlacedResource]:
        """Return the resources whose rows say that `--undefine` would have this outcome."""
        rows = [row for row in self.apply.plan.node_changes if row.action == "release"]
        return {(row.cls, row.key, node) for row in rows if row.outcome == outcome for node in row.nodes}

    def _build_index(self, cls: str, node: str) -> _Index:
        index: _Index = {}
        candidates = list(self._list_candidates(cls, node))
        keys = self._list_keys(cls, node) if candidates else {}
        for candidate, values in candidates:
            texts = _as_texts(values)
            named = [key for key, parts in keys.items() if parts <= texts]
            for key in named:
                index.setdefault(key, []).append(candidate)
            is_known_to_depend = bool(self.apply.classes.get(candidate.cls))
            if not named and is_known_to_depend:
                index.setdefault(None, []).append(candidate)
        return index

    def _list_keys(self, cls: str, node: str) -> dict[str, set[str]]:
        """Return the values in the key of each resource of a class that the apply knows, by the key as text."""
        keys = {each.key: each.values for each in self.pending if each.cls == cls}
        for declarations in (self.apply.before, self.apply.after):
            resources = declared_resources(declarations, {cls: self.apply.classes.get(cls, ())}, node)
            keys |= {key: declared.key for (_, key), declared in resources.items()}
        return {key: _as_texts(values) for key, values in keys.items()}

    def _list_candidates(self, cls: str, node: str) -> Iterator[tuple[Dependant, Mapping[str, Any]]]:
        """Yield the resources that could depend on those of a class on a node, with their values at the removal.

        A class that no online node has may depend on any other.
        """
        classes = {
            name: descriptions
            for name, descriptions in self.apply.classes.items()
            if not descriptions or any(cls in each.depends for each in descriptions)
        }
        before = {name: each for name, each in sorted(self.apply.before.items()) if each.cls in classes}
        removes_first = any(each.removes_first for each in self.apply.classes.get(cls, ()))
        for place in self._list_related_nodes(node) if before else ():
            keys = {each.name: key for (_, key), each in declared_resources(before, classes, place).items()}
            later = declared_resources(self.apply.after, classes, place)
            for name, declaration in before.items():
                if not declaration.concerns(place):
                    continue
                key = keys.get(name, "")
                successor = later.get((declaration.cls, key))
                # The apply may move the resource to another parent, which usually precedes the old parent's removal.
                current = self.apply.after[successor.name] if successor and not removes_first else declaration
                yield Dependant(name, declaration.cls, key, place), current.for_node(place).values

    def _list_related_nodes(self, node: str) -> list[str]:
        """Return the nodes whose resources can depend on those of a node. An actor's belong to the whole cluster."""
        if controller_of(node):
            return sorted(self.apply.nodes_and_actors)
        return [node, *sorted(filter(controller_of, self.apply.nodes_and_actors))]


def _as_texts(value: Any) -> set[str]:
    """Return the single values in a value, which may have lists and mappings, as text."""
    return {str(part) for _, part in walk(value) if not isinstance(part, Mapping | list | tuple)}
