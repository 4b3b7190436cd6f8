"""Reinterpret scalars that have the wrong type but only one possible meaning.

This applies only to values that the model rejected, so `no` stays a string wherever a string is valid.
"""

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from .yaml_scalars import BOOLEANS, resolve
from .yaml_tree import Scalar, Section, Sequence, Tree, replace_subtree, subtree

BOOLEAN, WHOLE, NUMBER, MAPPING, LIST = "true or false", "a whole number", "a number", "a mapping", "a list"


class Expected(NamedTuple):
    """The value at `path` must be of a kind. A check yields this where the model allows any value."""

    path: tuple[str | int, ...]
    kind: str


def reinterpret(root: Tree, expected: Iterable[Expected]) -> bool:
    """Replace the scalars that can be read as the expected kind, and return whether there were any."""
    changed = False
    for path, kind in expected:
        node = subtree(root, path)
        if path and isinstance(node, Scalar) and not node.broken and (converted := _convert(node, kind)) is not None:
            replace_subtree(root, path, converted)
            changed = True
    return changed


def _convert(node: Scalar, kind: str) -> Tree | None:
    if node.value is None:  # typically a section whose children are all commented out
        position = node.position._replace(span=None)
        return Section(position) if kind == MAPPING else Sequence(position, []) if kind == LIST else None
    if not isinstance(node.value, str):
        return None
    if kind == BOOLEAN and node.value.lower() in BOOLEANS:
        return replace(node, value=BOOLEANS[node.value.lower()])
    number = resolve(node.value)
    if kind in (WHOLE, NUMBER) and type(number) is int:
        return replace(node, value=number)
    if kind == NUMBER and type(number) is float and math.isfinite(number):
        return replace(node, value=number)
    return None
