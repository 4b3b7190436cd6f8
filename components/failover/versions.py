"""Finds out which nodes understand the settings of version 2. An older node would drop or ignore them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import covey
import msgspec

from .messages import VERSION, VERSIONS, Definition, Digests, Hazard
from .mirror import Mirror

INSPECT_TIMEOUT_SECONDS = 10.0
"""How long a node may take to start its component, and again to respond."""


class Inspection(msgspec.Struct, frozen=True):
    """A node's version, and its hazards and digests by service. With version 0 it does not take part in failover."""

    version: int
    hazards: dict[str, tuple[Hazard, ...]] = {}
    digests: dict[str, dict[str, Digests]] = {}


async def advertise_version(bus: covey.Connection, node: str) -> None:
    """Record this node's version, for the times when it cannot be reached."""
    if (await _advertised_versions(bus)).get(node) != VERSION:
        await bus.registry.put(VERSIONS + node, VERSION)


async def inspect_nodes(
    bus: covey.Connection, mirror: Mirror, definitions: Mapping[str, Definition]
) -> dict[str, Inspection | None]:
    """Ask all nodes about services that may not be defined yet. The result is None for a node that does not respond."""

    async def inspect(node: dict[str, Any]) -> Inspection | None:
        if node["state"] == "offline":
            return None
        with suppress(covey.CoveyError):
            return await _inspect_node(bus, node["number"], msgspec.to_builtins(definitions))
        return None

    return dict(zip(mirror.nodes, await asyncio.gather(*map(inspect, mirror.nodes.values())), strict=True))


async def require_current_version(
    bus: covey.Connection, mirror: Mirror, inspections: Mapping[str, Inspection | None], feature: str
) -> None:
    """Raise Refused unless every node that may take part in failover supports a feature."""
    advertised = await _advertised_versions(bus) if None in inspections.values() else {}
    versions = {node: each.version if each else advertised.get(node) for node, each in inspections.items()}
    for node, version in (versions | {node: member.version for node, member in mirror.members.items()}).items():
        if version is None:
            message = f"{feature} needs all nodes upgraded, and the release of {node} is unknown"
            raise covey.Refused(message, "bring that node online, or undefine it")
        if 0 < version < VERSION:
            raise covey.Refused(f"{feature} needs all nodes upgraded, and {node} runs an older release", "upgrade it")


async def _inspect_node(bus: covey.Connection, number: int, services: Any) -> Inspection:
    timeout = INSPECT_TIMEOUT_SECONDS
    try:
        await bus.call("dcm", "component_wake", name="failover", wait=timeout, node=number, timeout=timeout + 1)
    except (covey.NoVerb, covey.NotFound):
        return Inspection(0)  # Its release has no failover.
    try:
        response = await bus.call("failover", "inspect", services=services, node=number, timeout=timeout)
    except covey.NoVerb:
        return Inspection(1)
    except covey.NoService:
        plugins = await bus.call("dcm", "plugins", node=number)
        if any(plugin["name"] == "failover" and plugin["state"] != "blocked" for plugin in plugins):
            raise
        return Inspection(0)
    return msgspec.convert(response, Inspection)


async def _advertised_versions(bus: covey.Connection) -> dict[str, int]:
    return {entry.key.removeprefix(VERSIONS): entry.value for entry in await bus.registry.ls(VERSIONS)}
