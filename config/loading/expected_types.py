"""Reinterpret scalars that have the wrong type but only one possible meaning.

This applies only to values that the model rejected, so `no` stays a string wherever a string is valid.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from .yaml_scalars import BOOLEANS, resolve
from .yaml_tree import Scalar, Section, Sequence, Tree, put, subtree

BOOLEAN, WHOLE, NUMBER, MAPPING, LIST = "true or false", "a whole number", "a number", "a mapping", "a list"


class Expected(NamedTuple):
    """The value at `path` must be of a kind. A check yields this where the model allows any value."""

    path: tuple[str | int, ...]
    kind: str


def reinterpret(root: Tree, expected: Iterable[Expected]) -> bool:
    """Replace the scalars that can be read as the expected kind, and return whether there were any."""
    changed = False
    for path, kind in expected:
        found = subtree(root, path)
        if path and isinstance(found, Scalar) and not found.broken and (meant := _meant(found, kind)) is not None:
            put(root, path, meant)
            changed = True
    return changed


def _meant(found: Scalar, kind: str) -> Tree | None:
    if found.value is None:  # typically a section whose children are all commented out
        place = found.place._replace(span=None)
        return Section(place) if kind == MAPPING else Sequence(place, []) if kind == LIST else None
    if not isinstance(found.value, str):
        return None
    if kind == BOOLEAN and found.value.lower() in BOOLEANS:
        return replace(found, value=BOOLEANS[found.value.lower()])
    number = resolve(found.value)
    if kind in (WHOLE, NUMBER) and type(number) is int:
        return replace(found, value=number)
    if kind == NUMBER and type(number) is float and math.isfinite(number):
        return replace(found, value=number)
    return None
