"""The resources that `--undefine` has confirmed, and that their nodes have yet to remove. Pure: no I/O."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.components.resources.change_roles import requires_admin
from covey.controllers.schema.classes import ClassDescription

from .declaration import Declaration, RolloutPolicy, Tombstone, Trigger

CONTROLLERS_PREFIX = "/cluster/controllers/"
"""The settings of each controller, whose revision a `Removal` records."""


class Removal(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A resource that is no longer declared, and the nodes that still have to remove it."""

    name: str
    """The name of its former declaration, from which `after`, `on_change` and `rollout` come."""
    cls: str = msgspec.field(name="class")
    key: str
    values: dict[str, Any]
    """The attributes of the key."""
    token: int
    """Tells it from an earlier removal of the same key."""
    nodes: list[int]
    role: Role
    """The role of the user who has confirmed it."""
    settings: int = 0
    """The revision of the controller's settings, since with other ones the key may name another resource."""
    after: tuple[str, ...] = ()
    on_change: tuple[Trigger, ...] = ()
    rollout: RolloutPolicy | None = None
    restores: bool = False
    """Whether a rollback has confirmed it. 0.4.0 to 0.6.0 have stored this only for a restorable class."""
    is_reversible: bool = False
    """Whether its class is restorable, so that it need not wait for the check of the other changes."""
    last_values: dict[str, Any] = {}
    """`Type: absent` if the removal replaces such a declaration. The controller is told it until the removal."""
    follows: int | None = None
    """The version of the settings before the apply that confirmed it. 0.4.0 does not record that."""
    owner: str | None = None
    """The owner of its former declaration."""
    makes_way: bool = False
    """Whether it must be carried out before its apply creates resources, because of `replace: remove_first`."""
    needs_record: bool = False
    """Whether a node without a record of the resource leaves it. Up to 0.6.0, not every managed resource had one."""
    last_undeclared: int | None = None
    """For a rollback, the last earlier version without the resource. Up to 0.6.0, that was not recorded."""
    nodes_without_copy: tuple[int, ...] = ()
    """The nodes on which the plan has shown the deletion as reversible, so that no earlier deletion had left a copy."""
    is_package: bool = False
    """As in its former declaration."""

    def is_after(self, version: int, owner: str | None) -> bool:
        """Return whether this removal was confirmed after `version` of the settings, and belongs to `owner`.

        An `owner` of None matches every removal. A removal without a recorded version counts as confirmed later.
        """
        if owner not in (None, self.owner):
            return False
        # `follows` is the version just before the confirming apply, so equality also means "after".
        return self.follows is None or self.follows >= version

    def needs_admin_to_cancel(self, descriptions: Collection[ClassDescription]) -> bool:
        """Return whether only an admin may cancel this removal, given the known versions of its class.

        While no online node has the class, the role of the user who has confirmed the removal decides.
        """
        if not descriptions:
            return self.role >= Role.ADMIN
        return any(map(requires_admin, descriptions))

    @property
    def tombstone_name(self) -> str:
        """The name under which it is rolled out, which no declaration can have. Each node may have another key."""
        return f"{self.name} (removal {self.token})"

    @property
    def resource(self) -> tuple[str, str]:
        """The class, and the key as text."""
        return self.cls, self.key


class Removals(msgspec.Struct, frozen=True):
    """All pending removals. `definitions` has each node's definition id by its number, since a number can be reused."""

    items: list[Removal] = []
    definitions: dict[str, str] = {}

    def without(self, is_over: Callable[[Removal, int], bool]) -> Removals:
        """Drop the removals for which `is_over(removal, node)` holds."""
        items = []
        for item in self.items:
            if nodes := [node for node in item.nodes if not is_over(item, node)]:
                items.append(msgspec.structs.replace(item, nodes=nodes))
        return Removals(items, self.definitions)

    def tombstones(self) -> dict[str, Declaration]:
        """Return a *tombstone* for each removal: a declaration, so that it takes turns as any change does."""
        groups: dict[str, list[Removal]] = {}
        dependants: dict[str, list[str]] = {}
        for item in self.items:
            groups.setdefault(item.tombstone_name, []).append(item)
            for name in item.after:
                dependants.setdefault(name, []).append(item.tombstone_name)
        return {name: self._tombstone(items, dependants) for name, items in groups.items()}

    def _tombstone(self, items: list[Removal], dependants: Mapping[str, list[str]]) -> Declaration:
        """Merge the removals of one declaration, which are several if its nodes had different keys or types.

        `dependants` has the tombstones of what came `after` each declaration. They are removed before it.
        """
        keys_by_node = {self.definitions[str(node)]: item.values for item in items for node in item.nodes}
        # The items come from one declaration and one apply, so they differ only in their keys, nodes and `last_values`.
        # Any of them could supply the rest. All nodes must choose the same one, and it is the last.
        common = items[-1]
        # `Type: absent` lets a node delete a file that is not covey's, so it must have been declared for all of them.
        last_values = common.last_values if all(item.last_values for item in items) else {}
        tombstone = msgspec.convert(common, Tombstone, from_attributes=True)
        return Declaration(
            cls=common.cls,
            nodes=tuple(keys_by_node),
            values=common.values,
            per_node={node: key for node, key in keys_by_node.items() if key != common.values},
            after=tuple(dict.fromkeys(dependants.get(common.name, ()))),
            on_change=common.on_change,
            rollout=common.rollout,
            is_package=common.is_package,
            tombstone=msgspec.structs.replace(tombstone, last_values=last_values),
        )
