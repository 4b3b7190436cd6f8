"""Tells a plan which contents it would lose, because their copies do not fit within the store's limit.

Only a *foreign* content can be lost: one that covey has not written, and that is not an original.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from covey.controllers.api.base import Failed

from .location import MAX_FOUND_BYTES, locate
from .spec import BODY_ATTRIBUTES
from .store import MAX_SAVED_BYTES, Store

NO_SPACE = f"its content is lost, because the node keeps only {MAX_SAVED_BYTES >> 20} MiB of saved copies"

Declarations = Mapping[str, Mapping[str, Any]]
"""The declared values by path."""


def find_unkept(store: Store, before: Declarations, after: Declarations) -> set[str]:
    """Return the paths with a foreign content whose copies would not outlast a change of the declarations.

    The paths that are no longer declared count as removed, since `--undefine` may remove them.
    """
    absent = sorted(path for path, values in after.items() if values.get("Type") == "absent")
    dropped = sorted(path for path, values in before.items() if values and path not in after)
    replaced = [path for path in after.keys() - absent if _replaces_content(before.get(path, {}), after[path])]
    sizes = {path: size for path in (*absent, *dropped, *replaced) if (size := _read_size(path))}
    if not sizes:
        return set()
    available = store.count_available_bytes()
    if sum(sizes.values()) <= available:
        return set()

    reasons = {path: _predict_reason(store, path) for path in sizes}
    available -= sum(size for path, size in sizes.items() if reasons[path] == "original")
    foreign = {path for path in sizes if reasons[path] == "edited"}
    unkept = set()
    for path in filter(foreign.__contains__, (*absent, *dropped)):
        if sizes[path] <= available:
            available -= sizes[path]  # Its copy is permanent.
        else:
            unkept.add(path)
    # The other copies displace each other in the order of the changes, which is not known yet.
    own = {path for path in sizes if reasons[path] == "previous"}
    overwritten = foreign.intersection(replaced)
    if sum(sizes[path] for path in own | overwritten | unkept) > available:
        unkept |= overwritten
    return unkept


def _replaces_content(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    has_body = any(after.get(name) is not None for name in BODY_ATTRIBUTES)
    return has_body and any(before.get(name) != after.get(name) for name in (*BODY_ATTRIBUTES, "Variables"))


def _read_size(path: str) -> int:
    """Return the size of a path's copy. There is none if it is missing, or so large that its change fails."""
    try:
        size = os.lstat(path).st_size
    except OSError:
        return 0
    return size if size <= MAX_FOUND_BYTES else 0


def _predict_reason(store: Store, path: str) -> str:
    """Return the kind of copy that a change of a path would save, or "" for none."""
    with suppress(Failed, OSError), locate(path, store.directory.parent) as location:
        found = location.read()
        if found is not None and found.data:
            return store.predict_reason(path, found)
    return ""
