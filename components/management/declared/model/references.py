"""References from one declaration to an attribute of another's resource. Pure: no I/O.

A *reference* is a mapping `{resource: NAME, attribute: A}` among a declaration's values. The declaration `NAME` is its
*source*. Each node *resolves* its declarations: it replaces their references by the values that it knows. A changed
source thus becomes a changed declaration, to which actions, checks and undos apply as to any other.

A node reads the sources that it enforces itself. For the others, it *collects* the *readings* that their nodes or their
actor have stored in the registry.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

ALL_NODES = "all"

VARIABLES = "Variables"
"""The attribute that has a template's variables."""

Path = tuple[str | int, ...]
"""An attribute's name, and then the keys and indexes that lead to a part of its value."""


class Reference(NamedTuple):
    """`nodes` is `ALL_NODES` for a mapping from node names to values, and otherwise empty."""

    resource: str
    attribute: str
    nodes: str = ""

    @property
    def text(self) -> str:
        """Names the attribute in messages, and among a node's readings."""
        return f"{self.resource}.{self.attribute}"


class Reading(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node has found for a reference. A `value` of None is unknown."""

    value: Any = None
    is_exempt: bool = False
    """Whether the node lacks the source's class, and so is not expected to have a value."""
    is_null: bool = False
    """Whether the resource is known to have no value, so that an earlier one must not stay."""
    cls: str = ""
    key: dict[str, Any] = {}
    """A stored reading has the class and the declared key of its resource, by which it outlasts a rename."""


class Collected(NamedTuple):
    """The value that the stored readings give a reference, or None, and the nodes that have yet to contribute."""

    value: Any = None
    left_out: tuple[str, ...] = ()


def parse_reference(value: Any) -> Reference | None:
    """Return the reference that a value has the form of, or None. A plan checks whether it is valid."""
    if not isinstance(value, Mapping) or value.keys() - {"nodes"} != {"resource", "attribute"}:
        return None
    if not all(isinstance(value[key], str | int) for key in ("resource", "attribute")):
        return None
    return Reference(str(value["resource"]), str(value["attribute"]), str(value.get("nodes", "")))


def find_references(values: Mapping[str, Any]) -> Iterator[tuple[Path, Reference]]:
    """Yield each part of a declaration's values that has the form of a reference."""
    return ((path, reference) for path, mapping in find_mappings(values) if (reference := parse_reference(mapping)))


def find_mappings(values: Mapping[str, Any]) -> Iterator[tuple[Path, Mapping[str, Any]]]:
    """Yield the mappings among a declaration's values that are where a reference can be."""
    return ((path, part) for path, part in walk(values) if isinstance(part, Mapping) and path)


def walk(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield a value and then its parts at any depth, each with its path."""
    yield path, value
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from walk(item, (*path, key))


def put_at(value: Any, path: Path, part: Any) -> Any:
    """Return a copy of a value that has `part` at a path."""
    if not path:
        return part
    result = value.copy()
    result[path[0]] = put_at(value[path[0]], path[1:], part)
    return result
