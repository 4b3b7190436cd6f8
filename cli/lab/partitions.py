"""Simulated network partitions. Both brokers drop the traffic, because each connects to the other."""

import asyncio
from collections.abc import Iterable
from typing import Any

from covey.bus.server.interface import call_broker
from covey.cli.core.session import connect_to_node
from covey.components.interfaces.dcm import call_dcm
from covey.controllers.builtin.dcm_interface import AddressRow
from covey.errors import NotFound, UsageError

from .layout import Node


async def cut(first: Node, second: Node, one_way: bool, network: str | None) -> dict[str, Any]:
    """Drop traffic from `first` to `second`, and back unless `one_way`; return a description of the partition.

    `network` limits it to one network or subnet. Raises NotFound if neither node has an address there.
    """
    if first == second:
        raise UsageError(f"cannot partition {first.name} from itself", "pass two different nodes")
    async with connect_to_node(first.state) as first_bus, connect_to_node(second.state) as second_bus:
        rows = await call_dcm(first_bus).address_ls()
        first_number, second_number = first_bus.node.number, second_bus.node.number
        rows = [row for row in rows if row.node in (first_number, second_number)]
        if network is not None:
            prefixes = {subnet.name: subnet.prefix for subnet in await call_dcm(first_bus).subnet_ls()}
            known = {name for row in rows for name in _network_names(row, prefixes)}
            rows = [row for row in rows if network in _network_names(row, prefixes)]
            if not rows:
                raise NotFound(f"neither node has an address on {network!r}", f"they are on {', '.join(sorted(known))}")
        hosts = {
            number: tuple(row.address for row in rows if row.node == number) for number in (first_number, second_number)
        }
        inbound = () if one_way else hosts[second_number]
        await call_broker(first_bus).cut(out=hosts[second_number], into=inbound)
        await call_broker(second_bus).cut(out=() if one_way else hosts[first_number], into=hosts[first_number])
        networks = sorted({row.network if network is None else network for row in rows})
        return {
            "from": first_number,
            "to": second_number,
            "one_way": one_way,
            "networks": networks,
            "addresses": hosts[second_number],
            "from_name": first.name,
            "to_name": second.name,
        }


async def heal(nodes: Iterable[Node]) -> list[int]:
    """Clear all partitions on these nodes and return their numbers."""

    async def heal_node(node: Node) -> int:
        async with connect_to_node(node.state) as bus:
            await call_broker(bus).heal()
        return node.number

    return list(await asyncio.gather(*map(heal_node, nodes)))


def _network_names(address: AddressRow, prefixes: dict[str, str]) -> set[str]:
    return {address.network, address.subnet, prefixes[address.subnet]}
