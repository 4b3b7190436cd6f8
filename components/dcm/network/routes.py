"""Computes the broker's routes: each peer's address order and the source addresses. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from ....bus.messages import Peer, SubnetRoute
from ..definitions import endpoint
from .address_order import Candidate, ordered
from .topology import DEFAULT, Networks


class Routes(msgspec.Struct, frozen=True):
    """The peers by number, and the network and source address of each subnetwork."""

    peers: dict[int, Peer]
    ways: dict[str, SubnetRoute]


def routes_of(networks: Networks, own: int, known: Mapping[int, Peer] | None = None) -> Routes:
    """Return the routes of node `own`. A service gets its own address list only if priorities affect it.

    `known` holds peers that need not be computed again.
    """
    services = sorted(networks.services())
    peers = {}
    for number, node in networks.nodes.items():
        if number == own:
            continue
        if known and number in known:
            peers[number] = known[number]
            continue
        subnets = [networks.subnet_of(address) for address in node.addresses]
        usual = tuple(
            Candidate(address.partition("/")[0], hops=networks.hops(own, subnet))
            for address, subnet in zip(node.addresses, subnets, strict=True)
        )
        lists = {}
        for service in services:
            said = [networks.priority(service, subnet.network) for subnet in subnets]
            if len(set(said)) > 1 or 0 in said:  # equal ones change no order
                lists[service] = _endpoints(
                    (Candidate(each.address, priority, each.hops) for each, priority in zip(usual, said, strict=True)),
                    own,
                    node.port,
                )
        peers[number] = Peer(node.name, _endpoints(usual, own, node.port), node.key, lists)
    return Routes(peers, ways_of(networks, own))


def unaffected(routes: Routes, old: Networks, new: Networks, own: int) -> dict[int, Peer]:
    """Return the peers of `routes`, which were computed from `old`, that are the same in `new`."""
    if not old.table.same_networks(new.table) or old.addresses(own) != new.addresses(own):
        return {}
    return {number: peer for number, peer in routes.peers.items() if old.nodes[number] == new.nodes.get(number)}


def _endpoints(candidates: Iterable[Candidate], own: int, port: int) -> tuple[str, ...]:
    return tuple(endpoint(each.address, port) for each in ordered(candidates, own))


def ways_of(networks: Networks, own: int) -> dict[str, SubnetRoute]:
    """Return the network and source address for each subnetwork prefix.

    The source is in the same subnetwork or else the same network. Across `default`, the kernel chooses it.
    """
    node = networks.nodes.get(own)
    near: dict[str, str] = {}
    inside: dict[str, str] = {DEFAULT: ""}
    for address in node.addresses if node else ():
        subnet, host = networks.subnet_of(address), address.partition("/")[0]
        near.setdefault(subnet.id, host)
        inside.setdefault(subnet.network, host)
    never = {
        network.name: tuple(sorted(service for service, priority in network.priorities.items() if priority == 0))
        for network in networks.networks()
    }
    return {
        subnet.prefix: SubnetRoute(
            subnet.network, near.get(subnet.id) or inside.get(subnet.network, ""), never.get(subnet.network, ())
        )
        for subnet in networks.subnets()
    }
