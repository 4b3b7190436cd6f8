"""What the steps of planning an apply share."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from covey.bus.rpc.client import Client
from covey.components.management.declared.model.actors import Actors, actor_definitions, assign_to_actors
from covey.components.management.declared.model.declaration import Classes, Declaration, declared_key
from covey.components.management.declared.model.removals import Removal
from covey.components.management.declared.model.selectors import LabelsByNode, bind_selectors
from covey.components.management.declared.rollouts.driver import list_online
from covey.components.management.declared.rollouts.state import Change, Progress
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.plan import ClusterFile, Plan
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.key_notation import key_text

from .parsing import Entries, as_declarations

Resource = tuple[str, str]
"""A class, and a key as text."""

PlacedResource = tuple[str, str, str]
"""A class, a key as text, and the name of a node."""


class DeclaredKey(NamedTuple):
    """The name of a resource's declaration, and the attributes of its key."""

    name: str
    key: dict[str, Any]


@dataclass
class Apply:
    """An apply or a rollback. Each step of planning adds its part to `plan`.

    `definitions` are those of the real nodes. `stored_entries` is the section before the apply, and `entries` after it.
    """

    bus: Client
    variants: ClassVariants
    file: ClusterFile
    plan: Plan
    classes: dict[str, list[ClassDescription]]
    definitions: Sequence[Mapping[str, Any]]
    stored_actors: Actors
    actors: Actors
    stored_entries: Entries
    entries: Entries

    def __post_init__(self) -> None:
        members = [*actor_definitions(self.actors), *self.definitions]
        self.nodes: dict[str, int] = {each["name"]: each["number"] for each in self.definitions}
        self.labels: LabelsByNode = {each["name"]: each.get("labels", {}) for each in self.definitions}
        self.nodes_and_actors: dict[str, int] = {each["name"]: each["number"] for each in members}
        self.definition_ids: dict[str, str] = {str(each["number"]): each["definition_id"] for each in members}
        self.stored = as_declarations(self.stored_entries)
        self.written = as_declarations(self.entries)
        self.wanted = assign_to_actors(self.written, self.actors)
        """The declarations after the apply, assigned to their `actors`."""
        self.enforced = assign_to_actors(self.stored, self.stored_actors)
        """The stored declarations with their stored actors, from which the rollout starts."""
        self.after = bind_selectors(self.wanted, self.labels)
        """The wanted declarations, with each selector resolved to node names."""
        self.before = bind_selectors(assign_to_actors(self.stored, self.actors), self.labels)
        """The stored ones in that form. They have the same actors, so a change of scope releases no resource."""
        self.changed = {change.name for change in self.plan.changes}
        self.left_alone: set[str] = set()
        """The names that the apply must not retry: those of other owners, and those omitted with their sources."""
        self.unfinished: set[str] = set()
        """The names that the present rollout has not finished."""
        self.open_changes: Mapping[str, Change] = {}
        """The changes of that rollout, unless it has nothing left to do."""
        self.progress = Progress()
        self.stopped: set[str] = set()
        """Those that a failure has stopped: the parked ones, and in a failed rollout all of each unfinished owner."""

    @cached_property
    def online(self) -> Collection[int]:
        """The numbers of the nodes and actors that can be asked, as of the first use."""
        return list_online(self.variants.table, self.actors, self.file.classes)

    @property
    def replaced(self) -> dict[str, Declaration]:
        """The previous versions of the declarations that the apply changes or drops."""
        return {name: each for name, each in self.before.items() if name in self.changed}

    def rolls_back_past(self, removal: Removal) -> bool:
        """Return whether this is a rollback, for a removal's owner or all, to a version from before that removal."""
        return self.file.rollback_to is not None and removal.is_after(self.file.rollback_to, self.file.owner)

    async def add_classes(self, names: Collection[str]) -> None:
        """Add classes that no entry has to `classes`."""
        for name in set(names) - self.classes.keys():
            self.classes[name] = [variant.description for variant in await self.variants.fetch_variants(name)]


def declared_resources(
    declarations: Mapping[str, Declaration], classes: Classes, node: str
) -> dict[Resource, DeclaredKey]:
    """Return the resources that some declarations have on a node. Those of unknown classes are left out."""
    resources = {}
    for name, declaration in declarations.items():
        if not declaration.concerns(node):
            continue
        for description in classes.get(declaration.cls, ()):
            if key := declared_key(description, declaration.for_node(node).values):
                resources[declaration.cls, key_text(key)] = DeclaredKey(name, key)
    return resources
