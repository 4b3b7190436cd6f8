"""Finds the nodes that are not ready for a failover service."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.records.failover import (
    MEMBERS,
    SERVICES,
    STATES,
    Definition,
    MemberSummary,
    ServiceRecords,
    State,
)
from covey.components.records.label_states import LABEL_PREFIXES, read_label_states

from .registry.listing import read_prefix


async def read_failover_obstacles(bus: Client, nodes: Iterable[str]) -> dict[str, str]:
    """Return the first reason of each of these nodes that is not ready. Only an operator's connection sees them all."""
    services = await _read_services(bus)
    return {node: reason for node in nodes if (reason := next(_failover_problems(services, node), None))}


def _failover_problems(services: Sequence[ServiceRecords], node: str) -> Iterator[str]:
    for service in services:
        if not service.has_probed(node):
            yield f"it has not probed the failover service {service.name}"
        elif service.is_catching_up(node):
            yield f"it has not caught up with the labels that the failover service {service.name} selects"


async def _read_services(bus: Client) -> list[ServiceRecords]:
    """Read the failover services from the registry, which works whether or not their component runs."""

    async def read(prefix: str) -> dict[str, Any]:
        return {entry.key.removeprefix(prefix): entry.value for entry in await read_prefix(bus, prefix)}

    definitions = msgspec.convert(await read(SERVICES), dict[str, Definition])
    if not definitions:
        return []
    states = msgspec.convert(await read(STATES), dict[str, State])
    members = msgspec.convert(await read(MEMBERS), dict[str, MemberSummary])
    labels = {}
    if any(each.selector for each in definitions.values()):
        labels = read_label_states({entry.key: entry.value for entry in await read_prefix(bus, LABEL_PREFIXES)})
    return [
        ServiceRecords(name, each, states.get(name, State()), members, labels=labels)
        for name, each in definitions.items()
    ]
