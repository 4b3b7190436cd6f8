"""Finds the values that references will have after an apply, as far as they are known before it."""

from __future__ import annotations

import asyncio
import json
import textwrap
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from .....config.utilities.known_secrets import scrub
from .....config.utilities.secret_text import hide_private_keys
from .....errors import CoveyError
from ....client.registry.listing import read_prefix
from ..model.declaration import Declaration, has_secret_file
from ..model.order import list_successors
from ..model.references import Reading, Reference
from ..rollouts.readings import collect
from ..rollouts.state import Node
from ..rollouts.stored import CLUSTER_PREFIXES, read_members
from ..store.actors import with_actors
from .context import Apply

KNOWN_AFTER_APPLY = "known after apply"

MAX_SHOWN_CHARACTERS = 400

Values = dict[Reference, Any]

Read = Callable[[str, list[Reference]], Awaitable[dict[str, Reading]]]
"""Asks the node or actor with some name for its readings."""


async def predict_values(apply: Apply, read: Read) -> dict[str, Values]:
    """Return the known values for each node and actor. That of a source which is about to change is not known."""
    sources = {name: each.sources for name, each in apply.after.items()}
    reconfigured = {name for name, each in apply.after.items() if each.cls in apply.file.classes}
    changing = list_successors(sources, apply.changed | apply.unfinished | reconfigured)
    references = {reference for each in apply.after.values() for reference in each.references}
    references = {each for each in references if each.resource not in changing}
    if not references:
        return {}

    async def with_present_readings(node: Node) -> Node:
        own = [each for each in references if apply.after[each.resource].concerns(node.name)]
        if own and node.is_online:
            with suppress(CoveyError):
                return node._replace(readings=await read(node.name, own))
        return node

    entries = with_actors(await read_prefix(apply.bus, CLUSTER_PREFIXES), apply.actors)
    members = read_members(entries, apply.online, apply.wanted)
    nodes = await asyncio.gather(*(with_present_readings(member.node) for member in members))
    collected = collect(references, apply.wanted, nodes)
    predicted = {}
    for node in nodes:
        values = {each: node.readings.get(each.text, Reading()).value for each in references}
        values |= {reference: each.value for reference, each in collected.items()}
        predicted[node.name] = {each: value for each, value in values.items() if _is_usable(value)}
    return predicted


def _is_usable(value: Any) -> bool:
    return value is not None and not has_secret_file(value)


def describe_values(declaration: Declaration, values: Values) -> dict[str, str]:
    """Return what a plan shows for each reference of a declaration that has one node's own values."""
    shown = {}
    for reference in declaration.references:
        label = f"{reference.text} on all nodes" if reference.nodes else reference.text
        shown[label] = _format(values[reference]) if reference in values else KNOWN_AFTER_APPLY
    return shown


def _format(value: Any) -> str:
    return textwrap.shorten(scrub(json.dumps(hide_private_keys(value))), MAX_SHOWN_CHARACTERS, placeholder=" …")
