"""Finds what refers to a node by its name, and would therefore lose the node in a rename."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ...failover.model.messages import STANDBY, STATES, State
from ...interfaces.dcm import call_dcm
from ...registry.client import read_prefix


async def find_name_uses(bus: Client, name: str) -> list[str]:
    """Return a phrase for each use of a node's name. Raises CoveyError if the settings cannot be read."""
    uses = list(_uses_in_settings(await call_dcm(bus).cluster_dump(), name))
    for entry in await read_prefix(bus, STATES):
        state, service = msgspec.convert(entry.value, State), entry.key.removeprefix(STATES)
        if name in state.blocked:
            uses.append(f"the service {service} is blocked on it")
        elif state.active and state.owner == name:
            uses.append(f"it runs the service {service}")
    if any(entry.key == STANDBY + name for entry in await read_prefix(bus, STANDBY)):
        uses.append("it is in standby")
    return uses


def _uses_in_settings(settings: Mapping[str, Any], name: str) -> Iterator[str]:
    for section, entries in settings.items():
        for key, entry in entries.items() if isinstance(entries, dict) else ():
            for field in ("nodes", "per_node"):
                nodes = entry.get(field) if isinstance(entry, dict) else None
                if isinstance(nodes, (list, dict)) and name in nodes:
                    yield f"{section}.{key}.{field} lists it"
