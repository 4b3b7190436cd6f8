"""Find a resource by key without reading its whole class.

An id is the node's number and a hash of the key, so a key typed by a user and the node's class description give the few
registry keys under which the resource can be stored.
"""

import asyncio
import json
from itertools import product
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import PAGE_SIZE, READ_TIMEOUT_SECONDS, read_prefix
from covey.components.interfaces.registry import Consistency, RegistryEntry, call_registry
from covey.components.resources.messages import PREFIX
from covey.controllers.schema.classes import CLUSTER_SCOPE, NUMERIC, ClassDescription, resource_id, resource_path
from covey.controllers.schema.key_notation import ID_PATTERN, names_resource

from .class_variants import ClassVariants
from .orphans import node_prefix

ROWS_PER_READ = 20
"""About this many rows of a listing cost as much as one more read. A class with fewer per node is read whole."""


async def read_candidates(
    bus: Client, variants: ClassVariants, cls: str, text: str, nodes: list[int], consistency: Consistency
) -> list[RegistryEntry]:
    """Return stored resources of a class, among them all those on `nodes` that `text` names.

    Unless one of these exists now, the whole class is returned: a gone resource may have the key of an older class
    version, and the error for an unknown key lists the others.
    """
    prefix, limit = f"{PREFIX}{cls}/", min(ROWS_PER_READ * max(len(nodes), 1), PAGE_SIZE)
    registry = call_registry(bus, timeout=READ_TIMEOUT_SECONDS)
    first_page = await registry.ls(prefix=prefix, consistency=consistency, limit=limit)
    if not first_page.more:
        return first_page.items
    described = {node: variant.description for variant in await variants.fetch_variants(cls) for node in variant.nodes}
    if nodes == [CLUSTER_SCOPE] and described:
        described[CLUSTER_SCOPE] = next(iter(described.values()))
    prefixes = [candidate for node in nodes for candidate in _prefixes_to_read(cls, text, node, described.get(node))]
    listings = await asyncio.gather(*(read_prefix(bus, candidate, consistency) for candidate in prefixes))
    items = [item for listing in listings for item in listing]
    if any(_is_existing_match(item.value, text) for item in items):
        return items
    return await read_prefix(bus, prefix, consistency)


def possible_keys(description: ClassDescription, text: str) -> list[dict[str, Any]] | None:
    """Return the keys that `VALUE,…` or `NAME=VALUE,…` can stand for, or None if commas make that uncertain."""
    names = description.key
    parts = text.split(",") if len(names) > 1 else [text]
    if len(parts) != len(names):
        return None if len(parts) > len(names) else []
    forms = [parts]
    if all(part.startswith(f"{name}=") for name, part in zip(names, parts, strict=True)):
        forms.append([part.partition("=")[2] for part in parts])
    return [
        dict(zip(names, values, strict=True))
        for form in forms
        for values in product(
            *(_parse_key_value(description, name, part) for name, part in zip(names, form, strict=True))
        )
    ]


def _parse_key_value(description: ClassDescription, name: str, text: str) -> list[Any]:
    """Invert `value_text` for a key attribute. The list is empty if no value of its type is written like that."""
    attribute = description.attribute(name)
    if attribute is None or attribute.type not in (*NUMERIC, "duration", "bool"):
        return [text]
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        return []
    return [value] if isinstance(value, int | float) else []


def _prefixes_to_read(cls: str, text: str, node: int, description: ClassDescription | None) -> set[str]:
    """Return the registry prefixes to read for one node: all its resources, if their ids cannot be computed."""
    keys = None if description is None else possible_keys(description, text)
    if keys is None:
        return {node_prefix(cls, node)}
    ids = {resource_id(node, key) for key in keys}
    if ID_PATTERN.fullmatch(text) and text.startswith(f"{node}-"):
        ids.add(text)
    return {resource_path(cls, identity) for identity in ids}


def _is_existing_match(value: Any, text: str) -> bool:
    return isinstance(value, dict) and not value.get("gone") and names_resource(text, value["id"], value["key"])
