"""Simulated network partitions. Both brokers drop the traffic, because each connects to the other."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from ...errors import NotFound, UsageError
from ..core.session import connect_to_node
from .layout import Node


async def cut(first: Node, second: Node, one_way: bool, network: str | None) -> dict[str, Any]:
    """Drop traffic from `first` to `second`, and back unless `one_way`; return a description of the partition.

    `network` limits it to one network or subnet. Raises NotFound if neither node has an address there.
    """
    if first == second:
        raise UsageError(f"cannot partition {first.name} from itself", "pass two different nodes")
    async with connect_to_node(first.state) as one, connect_to_node(second.state) as two:
        rows: list[dict[str, Any]] = await one.call("dcm", "address_ls")
        mine, theirs = one.node.number, two.node.number
        rows = [each for each in rows if each["node"] in (mine, theirs)]
        if network is not None:
            prefixes = {each["name"]: each["prefix"] for each in await one.call("dcm", "subnet_ls")}
            known = {name for each in rows for name in _names(each, prefixes)}
            rows = [each for each in rows if network in _names(each, prefixes)]
            if not rows:
                raise NotFound(f"neither node has an address on {network!r}", f"they are on {', '.join(sorted(known))}")
        hosts = {number: [each["address"] for each in rows if each["node"] == number] for number in (mine, theirs)}
        back = [] if one_way else hosts[theirs]
        await one.call("bus", "cut", out=hosts[theirs], into=back)
        await two.call("bus", "cut", out=[] if one_way else hosts[mine], into=hosts[mine])
        networks = sorted({each["network"] if network is None else network for each in rows})
        return {"from": mine, "to": theirs, "one_way": one_way, "networks": networks, "addresses": hosts[theirs]}


async def heal(nodes: Iterable[Node]) -> list[int]:
    """Clear all partitions on these nodes and return their numbers."""

    async def one(node: Node) -> int:
        async with connect_to_node(node.state) as bus:
            await bus.call("bus", "heal")
        return node.number

    return list(await asyncio.gather(*map(one, nodes)))


def _names(address: dict[str, Any], prefixes: dict[str, str]) -> set[str]:
    return {address["network"], address["subnet"], prefixes[address["subnet"]]}
