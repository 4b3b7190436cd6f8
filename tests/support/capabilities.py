"""Makes the nodes of a test seem to lack a feature."""

from __future__ import annotations

from dataclasses import replace
from types import ModuleType

import pytest


def hide_feature(monkeypatch: pytest.MonkeyPatch, module: ModuleType, row: str) -> None:
    """Make one module ask for a row, such as `DcmCapability.LABELS`, by a name that no node announces."""
    table_name, row_name = row.split(".")
    table = getattr(module, table_name)
    hidden = replace(getattr(table, row_name), name="missing")
    monkeypatch.setattr(module, table_name, type(table_name, (table,), {row_name: hidden}))
