"""Computes the broker's routes: each peer's address order and the source addresses. Pure: no I/O."""

from collections.abc import Iterable, Mapping

import msgspec
from covey.bus.messages import Peer, SubnetRoute
from covey.components.dcm.definitions import SubnetDefinition
from covey.config.host_port import endpoint

from .address_order import Candidate, order_candidates
from .topology import DEFAULT_NETWORK, Networks


class Routes(msgspec.Struct, frozen=True):
    """The peers by number, and the network and source address of each subnetwork."""

    peers: dict[int, Peer]
    paths: dict[str, SubnetRoute]


def compute_routes(networks: Networks, own_number: int, unchanged: Mapping[int, Peer] | None = None) -> Routes:
    """Return the routes of node `own_number`. A service gets its own address list only if priorities affect it.

    `unchanged` holds peers that need not be computed again.
    """
    services = sorted(networks.services())
    peers = {}
    for number, node in networks.nodes.items():
        if number == own_number:
            continue
        if unchanged and number in unchanged:
            peers[number] = unchanged[number]
            continue
        subnets = [networks.subnet_of(address) for address in node.addresses]
        candidates = tuple(
            Candidate(address.partition("/")[0], hops=networks.hops(own_number, subnet))
            for address, subnet in zip(node.addresses, subnets, strict=True)
        )
        lists = {}
        for service in services:
            priorities = [networks.priority(service, subnet.network) for subnet in subnets]
            # Equal priorities do not change the order.
            if len(set(priorities)) > 1 or 0 in priorities:
                lists[service] = _ordered_endpoints(
                    (
                        Candidate(candidate.address, priority, candidate.hops)
                        for candidate, priority in zip(candidates, priorities, strict=True)
                    ),
                    own_number,
                    node.port,
                )
        peers[number] = Peer(node.name, _ordered_endpoints(candidates, own_number, node.port), node.key, lists)
    return Routes(peers, compute_paths(networks, own_number))


def unaffected_peers(routes: Routes, old: Networks, new: Networks, own_number: int) -> dict[int, Peer]:
    """Return the peers of `routes`, which were computed from `old`, that are the same in `new`."""
    # Hop counts depend on this node's own subnetworks, so a change of its addresses affects every peer.
    if not old.table.same_networks(new.table) or old.addresses(own_number) != new.addresses(own_number):
        return {}
    return {number: peer for number, peer in routes.peers.items() if old.nodes[number] == new.nodes.get(number)}


def _ordered_endpoints(candidates: Iterable[Candidate], own_number: int, port: int) -> tuple[str, ...]:
    return tuple(endpoint(candidate.address, port) for candidate in order_candidates(candidates, own_number))


def source_address(networks: Networks, own_number: int, subnet: SubnetDefinition) -> str:
    """Return a node's address in a subnetwork, or else in its network. Across `default`, the kernel chooses: ""."""
    own = networks.addresses(own_number)
    candidates = [address for address in own if networks.subnet_of(address).id == subnet.id]
    if subnet.network != DEFAULT_NETWORK:
        candidates += [address for address in own if networks.network_of(address) == subnet.network]
    return candidates[0].partition("/")[0] if candidates else ""


def compute_paths(networks: Networks, own_number: int) -> dict[str, SubnetRoute]:
    """Return the network and source address for each subnetwork prefix."""
    disabled_services = {
        network.name: tuple(sorted(service for service, priority in network.priorities.items() if priority == 0))
        for network in networks.networks()
    }
    return {
        subnet.prefix: SubnetRoute(
            subnet.network,
            source_address(networks, own_number, subnet),
            disabled_services.get(subnet.network, ()),
        )
        for subnet in networks.subnets()
    }
