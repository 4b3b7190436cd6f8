"""The results of `bus.resources`."""

from collections.abc import Iterable
from typing import Any, Literal

import msgspec


class ResourceRow(msgspec.Struct, frozen=True):
    """A resource on the node with the number `node`. `attributes` includes those of `key`.

    `age_s` is the age of the dynamic attributes, or None if it is unknown. While a resource is `unreadable`, they are
    None or absent, and `reason` says why.
    """

    cls: str = msgspec.field(name="class")
    id: str
    node: int
    key: dict[str, Any]
    attributes: dict[str, Any]
    age_s: float | None = None
    unreadable: bool = False
    reason: str = ""
    gone: bool = False
    warnings: tuple[str, ...] = ()


class ResourceList(list[ResourceRow]):
    """Resources, sorted by node and key. `warnings` says why the list may be incomplete or out of date."""

    def __init__(self, rows: Iterable[ResourceRow] = (), warnings: Iterable[str] = ()) -> None:
        super().__init__(rows)
        self.warnings = tuple(warnings)


class ActionResult(msgspec.Struct, frozen=True):
    """The outcome of an action on the resource `id`. `result` has the fields that the class declares for it."""

    id: str
    node: int
    result: dict[str, Any] = {}
    warnings: tuple[str, ...] = ()


class ResourceChange(msgspec.Struct, frozen=True):
    """A change of one resource. `row` is its new state, or its last one if it is gone.

    `changed` names the attributes that differ from the previous state.
    """

    type: Literal["appeared", "changed", "gone"]
    row: ResourceRow
    changed: tuple[str, ...] = ()
