"""The resources that `--undefine` has confirmed, and that their nodes have yet to remove. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable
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

    @property
    def tombstone_name(self) -> str:
        """The name under which it is rolled out, which no declaration can have."""
        return f"{self.name} (removal {self.token} of {self.cls} {self.key})"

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

    def tombstones(self) -> dict[str, Declaration]:
        """Return a declaration for each removal, so that it takes turns as any change does. `after` is reversed."""
        dependants: dict[str, list[str]] = {}
        for item in self.items:
            for name in item.after:
                dependants.setdefault(name, []).append(item.tombstone_name)
        return {
            item.tombstone_name: Declaration(
                cls=item.cls,
                nodes=tuple(self.definitions[str(node)] for node in item.nodes),
                values=item.values,
                after=tuple(dependants.get(item.name, ())),
                on_change=item.on_change,
                rollout=item.rollout,
                tombstone=Tombstone(item.key, item.token, item.role, item.settings, item.restores),
            )
            for item in self.items
        }
