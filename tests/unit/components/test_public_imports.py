"""Failover and queues use only what any plugin may use."""

from __future__ import annotations

import ast
from pathlib import Path

import covey
import pytest

INTERFACE_MODULES = ("interfaces.", "bus.rpc.typed.results", "controllers.schema.queries")
LABEL_MODULES = ("config.labels", "config.fields.label_types")
"""They define the form of a selector, which must be the same in all sections."""


@pytest.mark.parametrize("name", [pytest.param("failover", marks=pytest.mark.slow), "queue"])
def test_only_public_names_of_covey_are_used(name: str) -> None:
    """The interfaces only give types to RPC methods that any plugin may call."""
    public = set(covey.__all__)
    package = Path(covey.__file__).parent / "components" / name
    assert package.is_dir()
    for path in package.rglob("*.py"):
        depth = len(path.relative_to(package).parts)
        for node in ast.walk(ast.parse(path.read_text())):
            where = f"{path.name}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.ImportFrom):
                module = node.module or ""
                assert node.level <= depth or module.startswith(INTERFACE_MODULES + LABEL_MODULES), where
                assert not module.startswith("covey"), where
            elif isinstance(node, ast.Import):
                assert not [one for one in node.names if one.name.startswith("covey.")], where
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                assert node.value.id != "covey" or node.attr in public, where
                assert node.value.id == "self" or not node.attr.startswith("_") or node.attr.endswith(("__", "_exit"))
