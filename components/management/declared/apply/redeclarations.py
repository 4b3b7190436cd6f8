"""Finds in the history of the settings when the resources that a rollback drops were last undeclared.

A node may have missed that version, so its own record cannot tell. See `_has_missed_release` in `model/fate.py`.
"""

import asyncio
from collections.abc import Mapping

from covey.components.management.declared.model.declaration import SECTION, Classes, Declaration
from covey.components.sections.service import read_stored
from covey.components.sections.versions import CONTENTS_PREFIX, decode_content

from .context import Apply
from .slips import list_resources


async def find_last_undeclared(apply: Apply) -> dict[str, int]:
    """Return, for each declaration that a rollback replaces, the last version that had none of its resources.

    Only the versions after the rollback's target are searched. If the search finds none for a declaration, its result
    is the target version. Return {} unless the apply is a rollback.
    """
    file = apply.file
    if file.rollback_to is None:
        return {}
    remaining = apply.replaced
    last_undeclared = dict.fromkeys(remaining, file.rollback_to)
    for version in reversed(range(file.rollback_to + 1, file.version)):
        if not remaining:
            break
        parts = (await read_stored(apply.bus, f"{CONTENTS_PREFIX}{version}/")).values
        if not parts:
            break  # Another change has dropped the version meanwhile.
        for name in await asyncio.to_thread(_list_undeclared, parts, remaining, apply.classes):
            last_undeclared[name] = version
            del remaining[name]
    return last_undeclared


def _list_undeclared(parts: Mapping[str, str], sought: Mapping[str, Declaration], classes: Classes) -> list[str]:
    """Return the names of the `sought` declarations whose resources a version of the settings does not declare.

    `parts` has the chunks of that stored version, by index. A declaration under any name and for any node counts.
    """
    entries = decode_content(parts[index] for index in sorted(parts, key=int)).get(SECTION, {})
    if entries is None:
        return []  # The section could not be read when the version was recorded.
    earlier = {
        name: Declaration(cls=entry["class"], values=entry["values"], per_node=entry.get("per_node", {}))
        for name, entry in entries.items()
    }
    differing = {name: each for name, each in sought.items() if not _has_same_key(each, earlier.get(name), classes)}
    if not differing:
        return []
    declared = {resource for each in earlier.values() for resource in list_resources(each, classes)}
    return [name for name, each in differing.items() if declared.isdisjoint(list_resources(each, classes))]


def _has_same_key(declaration: Declaration, other: Declaration | None, classes: Classes) -> bool:
    """Return whether two declarations have literally the same class, key attributes and per-node values.

    This is a fast first test. After False, the keys may still be equal once they are normalised.
    """
    if other is None or (other.cls, other.per_node) != (declaration.cls, declaration.per_node):
        return False
    attributes = {name for description in classes.get(declaration.cls, ()) for name in description.key}
    return all(declaration.values.get(name) == other.values.get(name) for name in attributes)
