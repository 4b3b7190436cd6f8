"""Combine the cluster's `controllers` section with that of a node file, which takes precedence.

Mappings are merged key by key. Any other value, including a list, replaces the cluster's.
"""

from collections.abc import Iterator, Mapping
from typing import Any

Keys = tuple[str, ...]


def merge_settings(base: Any, override: Any) -> Any:
    """Return `base` with `override` applied."""
    if not (isinstance(base, Mapping) and isinstance(override, Mapping)):
        return override
    return {**base, **{name: merge_settings(base.get(name), value) for name, value in override.items()}}


def leaf_settings(value: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield the path and value of everything that is not a mapping with entries."""
    if isinstance(value, Mapping) and value:
        for name, inner in value.items():
            yield from leaf_settings(inner, (*keys, name))
    else:
        yield keys, value


def overridden_settings(base: Any, override: Any, keys: Keys = ()) -> Iterator[Keys]:
    """Yield the paths that both set, to different values."""
    if isinstance(base, Mapping) and isinstance(override, Mapping):
        for name in override.keys() & base.keys():
            yield from overridden_settings(base[name], override[name], (*keys, name))
    elif base != override:
        yield keys
