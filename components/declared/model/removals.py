"""The resources that `--undefine` has confirmed, and that their nodes have yet to remove. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from ....bus.messages import Role
from .declaration import (
    Declaration,
    RolloutPolicy,
    Tombstone,
    Trigger,
)

CONTROLLERS_PREFIX = "/cluster/controllers/"


class Removal(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A resource of the former declaration `name`, and the nodes that still have to remove it.

    `settings` is the revision of the controller's settings, since with other ones the key may name another resource.
    `values` has the attributes of the key. `role` is that of the user who confirmed it, and `token` tells it from an
    earlier removal of the same key. One that `restores` gives a file back as covey has found it.
    """

    name: str
    cls: str = msgspec.field(name="class")
    key: str
    values: dict[str, Any]
    token: int
    nodes: list[int]
    role: Role
    settings: int = 0
    after: tuple[str, ...] = ()
    on_change: tuple[Trigger, ...] = ()
    rollout: RolloutPolicy | None = None
    restores: bool = False
    follows: int | None = None
    """The version of the settings before the apply that confirmed it. 0.4.0 does not record that."""

    def is_taken_back(self, version: int, unfinished: Collection[str]) -> bool:
        """Return whether a rollback to `version` cancels it. `unfinished` names what the rollout has yet to do."""
        return self.name in unfinished and (self.follows is None or self.follows >= version)

    @property
    def tombstone_name(self) -> str:
        """The name under which it is rolled out, which no declaration can have. Each node may have another key."""
        return f"{self.name} (removal {self.token})"

    @property
    def resource(self) -> tuple[str, str]:
        """The class, and the key as text."""
        return self.cls, self.key


class Removals(msgspec.Struct, frozen=True):
    """All pending removals. `definitions` has the nodes' definition ids, because a number can be reused."""

    items: list[Removal] = []
    definitions: dict[str, str] = {}

    def without(self, is_over: Callable[[Removal, int], bool]) -> Removals:
        """Drop the removals for which `is_over(removal, node)` holds."""
        items = [
            msgspec.structs.replace(item, nodes=[node for node in item.nodes if not is_over(item, node)])
            for item in self.items
        ]
        return Removals([item for item in items if item.nodes], self.definitions)

    def describe_taken_back(self, version: int, unfinished: Collection[str]) -> list[str]:
        """Return a warning for each resource whose removal a rollback to `version` cancels."""
        resources = sorted({item.resource for item in self.items if item.is_taken_back(version, unfinished)})
        return [f"this cancels the unfinished removal of {cls} {key}, which stays as it is" for cls, key in resources]

    def tombstones(self) -> dict[str, Declaration]:
        """Return a declaration for each removal, so that it takes turns as any change does. `after` is reversed."""
        dependants: dict[str, list[str]] = {}
        for item in self.items:
            for name in item.after:
                dependants.setdefault(name, []).append(item.tombstone_name)
        keys: dict[str, dict[str, dict[str, Any]]] = {}
        for item in self.items:
            keys.setdefault(item.tombstone_name, {}).update({self.definitions[str(n)]: item.values for n in item.nodes})
        return {
            name: Declaration(
                cls=item.cls,
                nodes=tuple(keys[name]),
                values=item.values,
                per_node={node: values for node, values in keys[name].items() if values != item.values},
                after=tuple(dict.fromkeys(dependants.get(item.name, ()))),
                on_change=item.on_change,
                rollout=item.rollout,
                tombstone=Tombstone(item.token, item.role, item.settings, item.restores),
            )
            for name, item in {item.tombstone_name: item for item in self.items}.items()
        }
