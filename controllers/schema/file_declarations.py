"""The rules of the class `File` that a plan needs without a running controller. Its validator checks all others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .catalog import FILE_CLASS

ABSENT = {"Type": "absent"}
"""The values of an *absence*, which declares that a path must not exist."""


def is_absence(cls: str, values: Mapping[str, Any]) -> bool:
    """Return whether some values declare that a path must not exist."""
    return cls == FILE_CLASS and values.get("Type") == ABSENT["Type"]


def find_forbidden_overrides(cls: str, overrides: Mapping[str, Any]) -> dict[str, str]:
    """Return an error message for each attribute in `overrides`, a node's `per_node` values, that must be common.

    The class's validator cannot check this, because it gets the common and the per-node values already merged.
    """
    if cls == FILE_CLASS and "Syntax" in overrides:
        return {"Syntax": "Syntax cannot differ between nodes, because it decides how the common Variables are read"}
    return {}
