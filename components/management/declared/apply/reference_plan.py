"""Finds the values that references will have after an apply, as far as they are known before it."""

import asyncio
import json
import textwrap
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from covey.components.client.registry.listing import read_prefix
from covey.components.management.declared.model.declaration import Declaration, has_secret_file
from covey.components.management.declared.model.linked_secrets import with_shared_rollouts
from covey.components.management.declared.model.order import list_successors
from covey.components.management.declared.model.references import Collected, Reading, Reference
from covey.components.management.declared.rollouts.readings import collect, list_unfinished
from covey.components.management.declared.rollouts.state import Node, Rollout
from covey.components.management.declared.rollouts.stored import CLUSTER_PREFIXES, read_nodes
from covey.components.management.declared.store.actors import with_actors
from covey.config.secrets.known_secrets import scrub
from covey.config.secrets.secret_text import hide_private_keys
from covey.errors import CoveyError

from .context import Apply

KNOWN_AFTER_APPLY = "known after apply"

MAX_SHOWN_CHARACTERS = 400

Values = dict[Reference, Any]

Read = Callable[[str, list[Reference]], Awaitable[dict[str, Reading]]]
"""Asks the node or actor with some name for its readings."""


async def predict_values(apply: Apply, read: Read) -> dict[str, Values]:
    """Return the known values for each node and actor.

    The value of a source that is about to change is known only if the source declares it, and has it already. A
    controller may normalise any other declared value.
    """
    sources = {name: each.sources for name, each in apply.after.items()}
    reconfigured = {name for name, each in apply.after.items() if each.cls in apply.file.classes}
    readable = {name for name, each in apply.before.items() if name in sources and each.cls == apply.after[name].cls}
    readable -= reconfigured
    references = {ref for each in apply.after.values() for ref in each.references if ref.resource in readable}
    if not references:
        return {}
    changing = list_successors(sources, apply.changed | apply.unfinished | reconfigured)
    rollout = Rollout(with_shared_rollouts(apply.enforced), apply.open_changes, apply.progress)
    # These may change even on a node that has finished the present rollout.
    everywhere = apply.changed | reconfigured | {name for name in changing if _has_remote_source(apply, name)}

    async def with_lasting_readings(node: Node) -> Node:
        own = [each for each in references if apply.after[each.resource].concerns(node.name)]
        readings = node.readings
        if own and node.is_online:
            with suppress(CoveyError):
                readings = await read(node.name, own)
        finished = rollout.changes.keys() - list_unfinished(rollout, [node._replace(is_online=True)])
        changing_here = list_successors(sources, everywhere | (apply.unfinished - finished))
        lasting = {}
        for each in own:
            reading = readings.get(each.text, Reading())
            declared = apply.after[each.resource].for_node(node.name).values.get(each.attribute)
            if each.resource not in changing_here or reading.value == declared:
                lasting[each.text] = reading
        return node._replace(readings=lasting)

    entries = with_actors(await read_prefix(apply.bus, CLUSTER_PREFIXES), apply.actors)
    members = read_nodes(entries, apply.online, apply.wanted)
    nodes = await asyncio.gather(*(with_lasting_readings(node) for node in members))
    collected = collect(references, apply.wanted, nodes)
    collected |= {ref: Collected() for ref, each in collected.items() if each.left_out and ref.resource in changing}
    predicted = {}
    for node in nodes:
        values = {each: node.readings.get(each.text, Reading()).value for each in references}
        values |= {reference: each.value for reference, each in collected.items()}
        predicted[node.name] = {each: value for each, value in values.items() if _is_usable(value)}
    return predicted


def _has_remote_source(apply: Apply, name: str) -> bool:
    references = apply.after[name].references if name in apply.after else ()
    return any(each.nodes or apply.after[each.resource].has_actor for each in references)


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
