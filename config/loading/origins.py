"""Trace each setting to the file and line that set it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping

from .drop_ins import parse_with
from .findings import Source
from .loader import contents
from .yaml_tree import Section, Tree

_VARIABLE = re.compile(r"\$\{env:([A-Za-z_][A-Za-z0-9_]*)")

Keys = tuple[str, ...]


def origins(path: str | os.PathLike[str], env: Mapping[str, str] | None = None) -> dict[Keys, str]:
    """Map each key path to `FILE:LINE` and the variables used there. Empty if the file does not parse."""
    source = Source(os.fspath(path))
    root, _ = parse_with(path, contents(path), source, os.environ if env is None else env)
    return dict(_values(root, source, ())) if root is not None else {}


def origin_of(keys: Keys, found: Mapping[Keys, str]) -> str:
    """Return the origin of a setting or of its enclosing section, or "default"."""
    return next((found[keys[:end]] for end in range(len(keys), 0, -1) if keys[:end] in found), "default")


def _values(tree: Tree, source: Source, keys: Keys) -> Iterator[tuple[Keys, str]]:
    if isinstance(tree, Section) and tree.items:
        for key, value in tree.items.items():
            yield from _values(value, source, (*keys, key))
        return
    written = source.text[slice(*tree.place.span)] if tree.place.span else ""
    variables = "".join(f", ${name}" for name in _VARIABLE.findall(written))
    file, line = source.origin(tree.place.line)
    yield keys, f"{file}:{line}{variables}"
