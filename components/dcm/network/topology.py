"""Maps addresses to subnetworks, networks, priorities and hop counts. Pure: no I/O.

The longest matching prefix wins. An address with no match implies a subnetwork of its own prefix in `default`.
"""

import ipaddress
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from covey.bus.transport.prefix_table import Prefixes
from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, NodeDefinition, SubnetDefinition
from covey.components.interfaces.networks import Choice, Rejection

from .address_order import Candidate, order_candidates

DEFAULT_NETWORK = "default"
CORE_SERVICES = ("dcm", "registry", "liveness", "groups", "resources", "bulk")
"""The services that send covey's own traffic; plugins add theirs."""

DEFAULT_HOPS = 2
"""Default hop count between subnetworks."""


class NodeAddress(NamedTuple):
    """One address of a node, as ADDRESS/PREFIX."""

    node: int
    address: str


class Networks:
    """A cluster's network topology. `nodes` is keyed by node number."""

    def __init__(self, table: NetworkTable, nodes: Mapping[int, NodeDefinition]) -> None:
        self.table = table
        self.nodes = nodes
        self._subnets = Prefixes({subnet.prefix: subnet for subnet in table.subnets.values()})
        self._subnet_cache: dict[str, SubnetDefinition] = {}
        self._attached_cache: dict[int, tuple[SubnetDefinition, ...]] = {}

    def subnet_of(self, address: str) -> SubnetDefinition:
        """Return the subnetwork of an address, as ADDRESS/PREFIX."""
        subnet = self._subnet_cache.get(address)
        if subnet is None:
            subnet = self._subnet_cache[address] = self._subnets.find(address) or _implicit_subnet(address)
        return subnet

    def network_of(self, address: str) -> str:
        """Return the name of the network of an address, as ADDRESS/PREFIX."""
        return self.subnet_of(address).network

    def subnets(self) -> list[SubnetDefinition]:
        """Return all subnetworks, including implicit ones, sorted by name."""
        by_id = {subnet.id: subnet for subnet in self.table.subnets.values()}
        for node in self.nodes.values():
            for address in node.addresses:
                subnet = self.subnet_of(address)
                by_id.setdefault(subnet.id, subnet)
        return sorted(by_id.values(), key=lambda subnet: subnet.name)

    def networks(self) -> list[NetworkDefinition]:
        """Return all networks by name; `default` is always there."""
        by_name = {DEFAULT_NETWORK: NetworkDefinition(DEFAULT_NETWORK, DEFAULT_NETWORK), **self.table.networks}
        return [by_name[name] for name in sorted(by_name)]

    def addresses_in_subnet(self, subnet_id: str) -> list[NodeAddress]:
        """Return the addresses in a subnetwork."""
        return [
            node_address
            for node_address in self.all_addresses()
            if self.subnet_of(node_address.address).id == subnet_id
        ]

    def all_addresses(self) -> list[NodeAddress]:
        """Return every address of every node, in order."""
        return [
            NodeAddress(number, address) for number, node in sorted(self.nodes.items()) for address in node.addresses
        ]

    def services(self) -> set[str]:
        """Return the services that have a priority on any network."""
        return {service for network in self.table.networks.values() for service in network.priorities}

    def priority(self, service: str, network: str) -> int | None:
        """Return the priority of a network for a service: None when it is not set, 0: never."""
        definition = self.table.networks.get(network)
        return definition.priorities.get(service) if definition else None

    def hops(self, node: int, subnet: SubnetDefinition) -> int:
        """Return the hops from a node to a subnetwork: 1 if attached, otherwise as configured or `DEFAULT_HOPS`."""
        attached = self._attached_subnets(node)
        if any(own.id == subnet.id for own in attached):
            return 1
        if not subnet.hops and not any(own.hops for own in attached):
            return DEFAULT_HOPS
        # A distance may be stored on either of the two subnetworks.
        configured = [
            hops for own in attached for hops in (own.hops.get(subnet.prefix), subnet.hops.get(own.prefix)) if hops
        ]
        return min(configured, default=DEFAULT_HOPS)

    def rank_addresses(
        self, service: str, node: int, node_addresses: Iterable[NodeAddress]
    ) -> tuple[list[Choice], list[Rejection]]:
        """Return the addresses a node tries for a service, in order, and those it skips."""
        choices: dict[str, Choice] = {}
        rejected = []
        for node_address in node_addresses:
            subnet = self.subnet_of(node_address.address)
            host = node_address.address.partition("/")[0]
            priority = self.priority(service, subnet.network)
            if priority == 0:
                rejected.append(Rejection(host, f"the network {subnet.network} has priority 0 for {service}: never"))
                continue
            local = node_address.node == node
            hops = 0 if local else self.hops(node, subnet)
            choices[host] = Choice(host, node_address.node, subnet.name, subnet.network, priority, hops, local)
        if len(choices) < 2:
            return list(choices.values()), rejected
        candidates = [
            Candidate(choice.address, choice.priority, choice.hops, choice.local) for choice in choices.values()
        ]
        return [choices[choice.address] for choice in order_candidates(candidates, node)], rejected

    def _attached_subnets(self, node: int) -> tuple[SubnetDefinition, ...]:
        subnets = self._attached_cache.get(node)
        if subnets is None:
            subnets = self._attached_cache[node] = tuple(self.subnet_of(address) for address in self.addresses(node))
        return subnets

    def addresses(self, node: int) -> tuple[str, ...]:
        """Return a node's addresses as ADDRESS/PREFIX; empty for an unknown node."""
        return self.nodes[node].addresses if node in self.nodes else ()


@lru_cache(maxsize=65536)
def _implicit_subnet(address: str) -> SubnetDefinition:
    """Return the subnetwork that an address implies. Its prefix also serves as its id and its name."""
    prefix = str(ipaddress.ip_interface(address).network)
    return SubnetDefinition(prefix, prefix, prefix, DEFAULT_NETWORK)
