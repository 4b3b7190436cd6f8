"""Trace each setting to the file and line that set it."""

import os
import re
from collections.abc import Mapping

from .drop_ins import parse_with_drop_ins, walk_settings
from .findings import Source
from .loader import read_contents
from .yaml_tree import Tree

_VARIABLE = re.compile(r"\$\{env:([A-Za-z_][A-Za-z0-9_]*)")

Keys = tuple[str, ...]


def origins(path: str | os.PathLike[str], env: Mapping[str, str] | None = None) -> dict[Keys, str]:
    """Map each key path to `FILE:LINE` and the variables used there. Empty if the file does not parse."""
    source = Source(os.fspath(path))
    root, _ = parse_with_drop_ins(path, read_contents(path), source, os.environ if env is None else env)
    if root is None:
        return {}
    return {keys: _describe_origin(value, source) for keys, value in walk_settings(root)}


def origin_of(keys: Keys, origins_by_keys: Mapping[Keys, str]) -> str:
    """Return the origin of a setting or of its enclosing section, or "default"."""
    return next(
        (origins_by_keys[keys[:end]] for end in range(len(keys), 0, -1) if keys[:end] in origins_by_keys), "default"
    )


def _describe_origin(tree: Tree, source: Source) -> str:
    written = source.text[slice(*tree.position.span)] if tree.position.span else ""
    variables = "".join(f", ${name}" for name in _VARIABLE.findall(written))
    file, line = source.origin(tree.position.line)
    return f"{file}:{line}{variables}"
