"""The rules of the class `File` that a plan needs without a running controller. Its validator checks all others."""

from collections.abc import Mapping
from typing import Any

from .catalog import FILE_CLASS

ABSENT = {"Type": "absent"}
"""The values of an *absence*, which declares that a path must not exist."""

UNKNOWN_VALUE = {"file": "/unknown"}
"""Stands for a reference in the `Variables` that the validator gets. It makes up a value, as for a secret."""


def is_absence(cls: str, values: Mapping[str, Any]) -> bool:
    """Return whether a declaration is a `File` with `Type: absent`, which means that its path must not exist."""
    return cls == FILE_CLASS and values.get("Type") == ABSENT["Type"]


def without_empty_bodies(cls: str, values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the values that a declaration enforces. In a `File`, a null `Content`, `Template` or `Target` is none."""
    if cls != FILE_CLASS:
        return values
    bodies = ("Content", "Template", "Target")
    return {name: value for name, value in values.items() if value is not None or name not in bodies}


def find_forbidden_overrides(cls: str, overrides: Mapping[str, Any]) -> dict[str, str]:
    """Return an error message for each attribute in `overrides` that must be the same on all nodes.

    `overrides` has the values that a declaration sets for one node only, under `per_node`.
    The class's validator cannot find these errors, because it gets the common and the per-node values already merged.
    """
    if cls == FILE_CLASS and "Syntax" in overrides:
        return {"Syntax": "Syntax cannot differ between nodes, because it decides how the common Variables are read"}
    return {}
