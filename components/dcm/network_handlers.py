"""RPC methods for networks, subnetworks and node addresses.

Changes are compare-and-set transactions in the registry, submitted once the nodes have confirmed the new routes. A
result has `warnings` if some could not. Queries use the local copy, so they work offline.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from covey.bus.counters import TrafficCounters
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.typed.results import Maybe
from covey.bus.server.interface import call_broker
from covey.components.interfaces.cluster_file import Change, Origin
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.networks import (
    AddressOrder,
    ChangedAddress,
    ChangedNetwork,
    ChangedSubnet,
    Distance,
    RemovedAddress,
    RemovedNetwork,
    RemovedSubnet,
    SubnetRow,
)
from covey.components.sections.plan import SERVICE as SECTION_SERVICE
from covey.controllers.builtin.dcm_interface import AddressRow, NetworkRow
from covey.errors import AlreadyDefined, CoveyError, NotFound, Overloaded, Timeout, UsageError
from msgspec import UNSET
from msgspec.structs import asdict, replace

from .compare_and_swap import modify_definition
from .definitions import NetworkTable, NodeDefinition, require_node
from .lifecycle.rpc_context import RpcContext
from .lifecycle.watcher import Watcher
from .network import validation as changes
from .network.as_sections import table_changes
from .network.topology import CORE_SERVICES, DEFAULT_NETWORK, Networks
from .network.traceroute import measure_hops
from .network.transactions import GUARD_KEY, update_table
from .network.trial_driver import confirm_routes, responding_targets
from .node.cluster_queries import read_global, read_value
from .node.state import new_id
from .node_transactions import Transaction, modify
from .plugins.dependencies import DependencyGraphs
from .settings import STATUS_TIMEOUT_SECONDS

Warnings = Maybe[list[str]]
"""The field `warnings` of a result, which is omitted if there are none."""


class NetworkHandlers:
    """Manages networks, subnetworks and node addresses."""

    def __init__(self, rpc: RpcContext, watcher: Watcher, graphs: Callable[[], DependencyGraphs]) -> None:
        self.commit: Callable[..., Awaitable[int | None]] | None = None
        """Submits a change together with its version in the history of the settings, if there is one."""
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._watcher = watcher
        self._graphs = graphs

    # --- networks ---------------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True)
    def network_ls(self) -> list[NetworkRow]:
        """Return the networks, each with the names of its subnetworks and the priorities that are set."""
        topology = self._local_node.networks
        subnets_by_network: dict[str, list[str]] = {}
        for subnet in topology.subnets():
            subnets_by_network.setdefault(subnet.network, []).append(subnet.name)
        return [
            NetworkRow(network.name, network.id, subnets_by_network.get(network.name, []), network.priorities)
            for network in topology.networks()
        ]

    @verb(Role.ADMIN)
    async def network_define(
        self, request: Request, *, name: str, priorities: dict[str, int | None] | None = None
    ) -> ChangedNetwork:
        """Define an empty network and return it."""
        id = new_id()
        validated = changes.validate_priorities(priorities, await self.services()) if priorities else {}
        initial = {service: priority for service, priority in validated.items() if priority is not None}
        table, warnings = await self._change_networks(
            request,
            "network_define",
            lambda topology: changes.define_network(topology, name, id, initial),
            network=name,
            priorities=priorities,
        )
        return ChangedNetwork(**asdict(table.networks[name]), warnings=warnings)

    @verb(Role.ADMIN)
    async def network_modify(self, request: Request, *, name: str, new_name: str) -> ChangedNetwork:
        """Rename a network, keeping its subnetworks, and return it."""
        table, warnings = await self._change_networks(
            request,
            "network_modify",
            lambda topology: changes.rename_network(topology, name, new_name),
            network=name,
            new_name=new_name,
        )
        return ChangedNetwork(**asdict(table.networks[new_name]), warnings=warnings)

    @verb(Role.ADMIN)
    async def network_priority(
        self, request: Request, *, name: str, priorities: dict[str, int | None]
    ) -> ChangedNetwork:
        """Set a network's priorities by service: the highest is tried first, 0 means never, and null clears one."""
        validated = changes.validate_priorities(priorities, await self.services())
        table, warnings = await self._change_networks(
            request,
            "network_priority",
            lambda topology: changes.set_priorities(topology, name, validated),
            network=name,
            priorities=priorities,
        )
        return ChangedNetwork(**asdict(table.networks[name]), warnings=warnings)

    @verb(Role.ADMIN)
    async def network_undefine(self, request: Request, *, name: str) -> RemovedNetwork:
        """Remove a network that has no subnetworks."""
        _, warnings = await self._change_networks(
            request, "network_undefine", lambda topology: changes.undefine_network(topology, name), network=name
        )
        return RemovedNetwork(name, warnings)

    @verb(Role.LOOK, read_only=True)
    async def network_explain(self, *, service: str, number: int | None = None) -> AddressOrder:
        """Return the order in which a node (default: this one) tries a service's addresses, and those it skips."""
        replica = self._local_node.require_replica()
        node = replica.node.number if number is None else number
        require_node(replica.nodes.nodes, node)
        services = await self.services()
        if service not in services:
            raise NotFound(f"there is no service {service!r}", "services: " + ", ".join(sorted(services)))
        topology = self._local_node.networks
        # Only the servers receive registry traffic; every node runs the other services.
        served = replica.servers.running if service == "registry" else replica.nodes.nodes
        chosen, rejected = topology.rank_addresses(
            service, node, [node_address for node_address in topology.all_addresses() if node_address.node in served]
        )
        named = [replace(choice, node_name=topology.nodes[choice.node].name) for choice in chosen]
        return AddressOrder(service, node, named, rejected, from_name=topology.nodes[node].name)

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def network_traffic(self, *, number: int | None = None) -> list[TrafficCounters]:
        """Return the messages and bytes a node (default: this one) exchanged since start, by network and service."""
        if self._rpc.is_remote(number):
            return await call_dcm(self._local_node.bus, node=number, timeout=STATUS_TIMEOUT_SECONDS).network_traffic()
        parts = await asyncio.gather(*(self._traffic_of(service) for service in ("bus", "registry", "liveness")))
        groups: dict[tuple[str, str], list[TrafficCounters]] = {}
        for row in (row for part in parts for row in part):
            groups.setdefault((row.network, row.service), []).append(row)
        return [
            TrafficCounters(
                network,
                service,
                messages_out=sum(row.messages_out for row in rows),
                bytes_out=sum(row.bytes_out for row in rows),
                messages_in=sum(row.messages_in for row in rows),
                bytes_in=sum(row.bytes_in for row in rows),
            )
            for (network, service), rows in sorted(groups.items())
        ]

    async def _traffic_of(self, service: str) -> list[TrafficCounters]:
        """Return the counters of a service, which has the same method `traffic` as the broker."""
        try:
            return await call_broker(self._local_node.bus, service=service, timeout=STATUS_TIMEOUT_SECONDS).traffic()
        except Timeout, Overloaded:
            # Without this service's share, the counters would seem to drop.
            raise
        except CoveyError:
            # The service is not running, because this node is offline.
            return []

    @verb(Role.OPERATOR)
    async def network_measure(self) -> list[Distance]:
        """Measure the hops from this node's subnetworks to all others, without changing the configuration.

        `hops` is null if nothing replies; `known` is the value currently in use.
        """
        topology, own_number = self._local_node.networks, self._local_node.require_replica().node.number
        targets: dict[str, str] = {}
        for node, address in topology.all_addresses():
            if node != own_number:
                # Hop counts are stored per subnetwork, so one address stands for each.
                targets.setdefault(topology.subnet_of(address).id, address)
        pairs = [
            (own_address, target)
            for own_address in topology.addresses(own_number)
            for subnet, target in targets.items()
            # A probe needs both ends in the same address family, and only IPv6 has colons.
            if subnet != topology.subnet_of(own_address).id and (":" in own_address) == (":" in target)
        ]

        async def measure_pair(own_address: str, target: str) -> Distance:
            source, host = own_address.partition("/")[0], target.partition("/")[0]
            try:
                hops = await asyncio.to_thread(measure_hops, source, host)
            except OSError:
                hops = None
            subnet = topology.subnet_of(target)
            known = topology.hops(own_number, subnet)
            return Distance(topology.subnet_of(own_address).name, subnet.name, host, hops, known)

        return await asyncio.gather(*(measure_pair(*pair) for pair in pairs))

    @verb(Role.COMPONENT)
    async def network_try(self, *, targets: list[str]) -> list[str]:
        """Return those of the link addresses that this node can reach. Its routes stay as they are."""
        return await responding_targets(self._local_node.bus, targets)

    # --- subnetworks ------------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True)
    def subnet_ls(self) -> list[SubnetRow]:
        """Return the subnetworks; `defined` is false for those implied by an address."""
        topology = self._local_node.networks
        address_counts = {subnet.id: 0 for subnet in topology.subnets()}
        for node_address in topology.all_addresses():
            address_counts[topology.subnet_of(node_address.address).id] += 1
        return [
            SubnetRow(
                **asdict(subnet), addresses=address_counts[subnet.id], defined=subnet.id in topology.table.subnets
            )
            for subnet in topology.subnets()
        ]

    @verb(Role.ADMIN)
    async def subnet_define(
        self, request: Request, *, name: str, prefix: str, network: str = DEFAULT_NETWORK
    ) -> ChangedSubnet:
        """Define a subnetwork PREFIX/BITS of a network; return it."""
        id = new_id()
        table, warnings = await self._change_networks(
            request,
            "subnet_define",
            lambda topology: changes.define_subnet(topology, name, id, prefix, network),
            subnet=name,
            prefix=prefix,
            network=network,
        )
        return ChangedSubnet(**asdict(table.subnets[id]), warnings=warnings)

    @verb(Role.ADMIN)
    async def subnet_modify(
        self,
        request: Request,
        *,
        subnet: str,
        name: str | None = None,
        prefix: str | None = None,
        network: str | None = None,
        hops: dict[str, int] | None = None,
    ) -> ChangedSubnet:
        """Change a subnetwork, given by name, id or prefix, and return it. An implicit one becomes explicit.

        `hops` sets the distance to other subnetworks (0: unknown).
        """
        arguments = {"name": name, "prefix": prefix, "network": network, "hops": hops}
        fields = {key: value for key, value in arguments.items() if value is not None}
        if not fields:
            raise UsageError("no change was specified", "name, prefix, network, hops")
        subnet_id, id = "", new_id()

        def update(topology: Networks) -> NetworkTable:
            nonlocal subnet_id
            old = changes.find_subnet(topology, subnet).id
            # An implicit subnetwork is not in the table, and gets the new id when it is stored.
            subnet_id = old if old in topology.table.subnets else id
            return changes.modify_subnet(topology, subnet, id, fields)

        table, warnings = await self._change_networks(request, "subnet_modify", update, subnet=subnet, **fields)
        return ChangedSubnet(**asdict(table.subnets[subnet_id]), warnings=warnings)

    @verb(Role.ADMIN)
    async def subnet_undefine(self, request: Request, *, subnet: str) -> RemovedSubnet:
        """Remove a subnetwork that has no addresses or is in the network `default`."""
        _, warnings = await self._change_networks(
            request, "subnet_undefine", lambda topology: changes.undefine_subnet(topology, subnet), subnet=subnet
        )
        return RemovedSubnet(subnet, warnings)

    # --- addresses --------------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True, routine="checks")
    def address_ls(self, *, number: int | None = None) -> list[AddressRow]:
        """Return the addresses of one node or all, each with its subnetwork and network."""
        topology = self._local_node.networks
        numbers = sorted(topology.nodes) if number is None else [number]
        return [_address_row(topology, node, address) for node in numbers for address in topology.addresses(node)]

    @verb(Role.ADMIN)
    async def address_define(
        self, request: Request, *, address: str, number: int, subnet: str | None = None
    ) -> ChangedAddress:
        """Add an ADDRESS/PREFIX to a node's definition. It must be in `subnet` if given.

        The node's own YAML sets where it listens.
        """
        normalized = changes.parse_node_address(address)
        after, number, warnings = await self._change_addresses(
            request,
            "address_define",
            lambda topology: (
                node := require_node(topology.nodes, number),
                changes.add_address(topology, node, normalized, subnet),
            ),
            address=normalized,
            number=number,
        )
        return ChangedAddress(**asdict(_address_row(after, number, normalized)), warnings=warnings)

    @verb(Role.ADMIN)
    async def address_modify(self, request: Request, *, address: str, to: str) -> ChangedAddress:
        """Replace an address or its prefix length in a node's definition, and return it."""
        host, replacement = address.partition("/")[0], changes.parse_node_address(to)

        def update(topology: Networks) -> tuple[NodeDefinition, tuple[str, ...]]:
            node, new_host = _require_owner(topology, host), replacement.partition("/")[0]
            if (other := changes.owner_of(topology, new_host)) and new_host != host:
                raise AlreadyDefined(
                    f"the address {new_host} belongs to {other.name} ({other.number})", "choose another"
                )
            return node, tuple(
                replacement if existing.partition("/")[0] == host else existing for existing in node.addresses
            )

        after, number, warnings = await self._change_addresses(
            request, "address_modify", update, address=host, to=replacement
        )
        return ChangedAddress(**asdict(_address_row(after, number, replacement)), warnings=warnings)

    @verb(Role.ADMIN)
    async def address_undefine(self, request: Request, *, address: str) -> RemovedAddress:
        """Remove an address, other than the last, from a node's definition."""
        host = address.partition("/")[0]
        _, _, warnings = await self._change_addresses(
            request,
            "address_undefine",
            lambda topology: (node := _require_owner(topology, host), changes.remove_address(node, host)),
            address=host,
        )
        return RemovedAddress(host, warnings)

    # --- helpers ----------------------------------------------------------------------------------------------

    async def services(self) -> frozenset[str]:
        """Return every service that can send traffic: core, component and locally registered services."""
        status = await call_broker(self._local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()
        served = {service for client in status.parties for service in client.services}
        served = {service for service in served if not service.startswith(SECTION_SERVICE)}
        return frozenset(
            {*CORE_SERVICES, *self._graphs().offered_by.values(), *served, *self._local_node.networks.services()}
        )

    async def _change_networks(
        self, request: Request, action: str, update: Callable[[Networks], NetworkTable], **details: Any
    ) -> tuple[NetworkTable, Warnings]:
        """Replace the network table by the result of `update`. Return it once this node's local copy has it."""
        async with self._rpc.audited(request, action, **details):
            self._rpc.require_online("change the networks")
            local_node, cluster_id = self._local_node, self._local_node.cluster_id

            origin, planned = Origin(action.replace("_", " "), request.uid, request.node), list[Change]()

            warnings: list[str] = []

            async def plan() -> tuple[Transaction | None, NetworkTable]:
                # Read the guard before the tables, so that comparing it covers them.
                guard_value, guard_revision = await read_value(local_node.bus, GUARD_KEY, cluster_id)
                config = await read_global(local_node.bus, cluster_id)
                before = Networks(config.networks, config.node_table().nodes)
                table = update(before)
                after = Networks(table, before.nodes)
                changes.check_topology(after)
                if table == config.networks:
                    return None, table
                # The list is changed in place, because `submit` holds it and records it in the history.
                planned[:] = table_changes(config.networks, table)
                await self._confirm_routes(before, after, warnings)
                return update_table(config.networks, table, guard_revision, guard_value), table

            submit = partial(self.commit, changes=planned, origin=origin) if self.commit else None
            table = await modify_definition(local_node, plan, "the networks", submit)
            await self._watcher.catch_up()
            return table, warnings or UNSET

    async def _confirm_routes(self, old: Networks, new: Networks, warnings: list[str]) -> None:
        """Raise Refused unless the nodes can reach each other in `new`. Put what is unknown in `warnings`."""
        servers = self._local_node.require_replica().servers
        if unknown := await confirm_routes(self._local_node.bus, old, new, servers.servers):
            warnings[:] = unknown

    async def _change_addresses(
        self,
        request: Request,
        action: str,
        update: Callable[[Networks], tuple[NodeDefinition, tuple[str, ...]]],
        **details: Any,
    ) -> tuple[Networks, int, Warnings]:
        """Replace a node's addresses by the result of `update`. Return the new topology and the node's number."""
        async with self._rpc.audited(request, action, **details):
            self._rpc.require_online("change an address")
            local_node, cluster_id = self._local_node, self._local_node.cluster_id

            warnings: list[str] = []

            async def plan() -> tuple[Transaction | None, tuple[Networks, int]]:
                config = await read_global(local_node.bus, cluster_id)
                before = Networks(config.networks, config.node_table().nodes)
                node, addresses = update(before)
                new = replace(node, addresses=addresses)
                after = Networks(config.networks, {**before.nodes, node.number: new})
                changes.check_addresses(before, after)
                changes.check_topology(after)
                if new == node:
                    return None, (after, node.number)
                await self._confirm_routes(before, after, warnings)
                entry = config.entry(node.number)
                assert entry is not None
                return modify(entry, addresses=addresses), (after, node.number)

            after, number = await modify_definition(local_node, plan, "the nodes")
            await self._watcher.catch_up()
            return after, number, warnings or UNSET


def _require_owner(topology: Networks, host: str) -> NodeDefinition:
    node = changes.owner_of(topology, host)
    if node is None:
        raise NotFound(f"no node has the address {host}", "`covey address ls` lists them")
    return node


def _address_row(topology: Networks, number: int, address: str) -> AddressRow:
    host, _, mask = address.partition("/")
    subnet = topology.subnet_of(address)
    return AddressRow(host, host, int(mask), number, topology.nodes[number].name, subnet.name, subnet.network)
