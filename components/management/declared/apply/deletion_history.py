"""Finds in the history of the settings which resources covey may have deleted, and so may have saved copies of.

covey deletes a resource only after a version has *dropped* it: no longer declares it, or declares it for other nodes.
A plan needs this for the nodes that cannot tell whether they have a copy.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from covey.components.management.declared.model.declaration import SECTION, Classes, Declaration
from covey.components.sections.service import read_stored
from covey.components.sections.versions import CONTENTS_PREFIX, decode_content

from .context import Apply, Resource
from .slips import list_resources

_Parts = dict[int, str]
"""The parts of one stored version, by index."""


class DeletionHistory(NamedTuple):
    """The resources that a retained version has dropped. `is_complete` means that all versions are retained."""

    dropped: set[Resource]
    is_complete: bool


async def read_deletion_history(apply: Apply, classes: Classes) -> DeletionHistory:
    """Search the history for the resources of some classes."""
    versions: dict[int, _Parts] = defaultdict(dict)
    for key, part in (await read_stored(apply.bus, CONTENTS_PREFIX)).values.items():
        version, index = map(int, key.split("/"))
        if version <= apply.file.version:  # A later one is still being written.
            versions[version][index] = part
    dropped = await asyncio.to_thread(_find_dropped, versions, classes)
    return DeletionHistory(dropped, is_complete=len(versions) == apply.file.version)


def _find_dropped(versions: Mapping[int, _Parts], classes: Classes) -> set[Resource]:
    dropped: set[Resource] = set()
    previous: dict[bytes, Any] = {}
    for _, parts in sorted(versions.items()):
        entries = decode_content(parts[index] for index in sorted(parts)).get(SECTION) or {}
        present = {msgspec.json.encode(entry): entry for entry in entries.values() if entry["class"] in classes}
        replaced = {each for text in previous.keys() - present.keys() for each in _place(previous[text], classes)}
        added = {each for text in present.keys() - previous.keys() for each in _place(present[text], classes)}
        dropped.update(resource for resource, _ in replaced - added)
        previous = present
    return dropped


def _place(entry: Mapping[str, Any], classes: Classes) -> Iterator[tuple[Resource, bytes]]:
    """Yield the resources of an entry, each with what decides on which nodes it is."""
    declaration = Declaration(cls=entry["class"], values=entry["values"], per_node=entry.get("per_node", {}))
    resources = list_resources(declaration, classes)
    has_several_keys = len(resources) > 1
    placement = msgspec.json.encode([entry.get("nodes"), declaration.per_node if has_several_keys else None])
    return ((resource, placement) for resource in resources)
