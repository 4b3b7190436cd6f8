"""Validates and applies changes to networks, subnetworks and node addresses. Pure: no I/O.

Each function returns the new value or raises; `check_topology` then validates the result as a whole.
"""

import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from covey.components.dcm.definitions import (
    NetworkDefinition,
    NetworkTable,
    NodeDefinition,
    SubnetDefinition,
    check_name_not_id,
)
from covey.config.fields.field_types import adapter_address
from covey.config.hints.suggestions import closest_match
from covey.errors import AlreadyDefined, Ambiguous, NotFound, Refused, UsageError
from pydantic_core import PydanticCustomError

from .topology import CORE_SERVICES, DEFAULT_NETWORK, Networks

MAX_PRIORITY_OR_HOPS = 1_000_000
"""Maximum priority and hop count."""


# --- networks -------------------------------------------------------------------------------------------------


def define_network(topology: Networks, name: str, id: str, priorities: Mapping[str, int]) -> NetworkTable:
    """Add a network without subnetworks."""
    check_name_not_id(name, "network name")
    _require_unused_name(topology, name)
    return _with_network(topology.table, NetworkDefinition(name, id, dict(priorities)))


def rename_network(topology: Networks, name: str, new: str) -> NetworkTable:
    """Rename a network, keeping its subnetworks."""
    network = find_network(topology, name)
    check_name_not_id(new, "network name")
    if name == DEFAULT_NETWORK:
        raise Refused("the network `default` cannot be renamed", "it holds all unassigned subnetworks")
    if new == name:
        return topology.table
    _require_unused_name(topology, new)
    networks = {key: other for key, other in topology.table.networks.items() if key != name}
    networks[new] = msgspec.structs.replace(network, name=new)
    subnets = {
        key: msgspec.structs.replace(subnet, network=new) if subnet.network == name else subnet
        for key, subnet in topology.table.subnets.items()
    }
    return msgspec.structs.replace(topology.table, networks=networks, subnets=subnets)


def set_priorities(topology: Networks, name: str, changes: Mapping[str, int | None]) -> NetworkTable:
    """Set a network's priorities; None clears one."""
    network = find_network(topology, name)
    priorities = {**network.priorities, **changes}
    remaining = {service: priority for service, priority in sorted(priorities.items()) if priority is not None}
    return _with_network(topology.table, msgspec.structs.replace(network, priorities=remaining))


def undefine_network(topology: Networks, name: str) -> NetworkTable:
    """Remove a network that has no subnetworks."""
    find_network(topology, name)
    if name == DEFAULT_NETWORK:
        raise Refused("the network `default` cannot be removed", "it holds all unassigned subnetworks")
    if subnets := [subnet.name for subnet in topology.subnets() if subnet.network == name]:
        names = ", ".join(subnets)
        raise Refused(
            f"the network {name} is in use by the subnetwork {names}", f"`covey subnet modify {subnets[0]} …`"
        )
    networks = {key: other for key, other in topology.table.networks.items() if key != name}
    return msgspec.structs.replace(topology.table, networks=networks)


def find_network(topology: Networks, name: str) -> NetworkDefinition:
    """Return a network by name or id."""
    for network in topology.networks():
        if name in (network.name, network.id):
            return network
    raise NotFound(
        f"there is no network {name!r}",
        _not_found_hint("networks", (network.name for network in topology.networks()), name),
    )


# --- subnetworks ----------------------------------------------------------------------------------------------


def define_subnet(topology: Networks, name: str, id: str, prefix: str, network: str) -> NetworkTable:
    """Add a subnetwork to a network."""
    check_name_not_id(name, "subnetwork name")
    subnet = SubnetDefinition(id, name, parse_prefix(prefix), find_network(topology, network).name)
    return _with_subnet(topology.table, subnet)


def modify_subnet(topology: Networks, reference: str, id: str, changes: Mapping[str, Any]) -> NetworkTable:
    """Change a subnetwork. An implicit one becomes explicit with `id`.

    `hops` is keyed by the other subnetwork's name, id or prefix; 0 clears an entry.
    """
    old = find_subnet(topology, reference)
    fields = dict(changes)
    if "name" in fields:
        check_name_not_id(fields["name"], "subnetwork name")
    if "network" in fields:
        fields["network"] = find_network(topology, fields["network"]).name
    if "prefix" in fields:
        fields["prefix"] = parse_prefix(fields["prefix"])
        outside = [
            member for member in topology.addresses_in_subnet(old.id) if not _contains(fields["prefix"], member.address)
        ]
        if outside:
            where = f"{outside[0].address} of node {topology.nodes[outside[0].node].name}"
            raise Refused(f"the address {where} would be outside its subnetwork {old.name}", "choose a wider prefix")
    if "hops" in fields:
        hops = dict(old.hops)
        for other_name, count in fields["hops"].items():
            other = find_subnet(topology, other_name)
            if other.id == old.id:
                raise UsageError(f"{other_name} is the subnetwork itself: that is one hop", "name another one")
            if not 0 <= count <= MAX_PRIORITY_OR_HOPS:
                raise UsageError(f"invalid hop count {count}", f"use 1 to {MAX_PRIORITY_OR_HOPS}, or 0 for unknown")
            hops[other.prefix] = count
        fields["hops"] = {prefix: count for prefix, count in sorted(hops.items()) if count}
    subnet_id = old.id if old.id in topology.table.subnets else id
    new = msgspec.structs.replace(old, id=subnet_id, **fields)
    table = _with_subnet(topology.table, new)
    if new.prefix == old.prefix:
        return table
    # Other subnetworks store their distance to this one under its prefix.
    subnets = {key: _rekey_hops(subnet, old.prefix, new.prefix) for key, subnet in table.subnets.items()}
    return msgspec.structs.replace(table, subnets=subnets)


def undefine_subnet(topology: Networks, reference: str) -> NetworkTable:
    """Remove a subnetwork. One that has addresses must already be in the network `default`."""
    old = find_subnet(topology, reference)
    if old.id not in topology.table.subnets:
        raise Refused(f"the subnetwork {old.name} is implicit", "it disappears with its last address")
    used = topology.addresses_in_subnet(old.id)
    if used and old.network != DEFAULT_NETWORK:
        where = f"{used[0].address} of node {topology.nodes[used[0].node].name}"
        raise Refused(
            f"the subnetwork {old.name} is in use: {len(used)} addresses are in it, {where} among them",
            f"run `covey subnet modify {old.name} --network default` first, so that removing it reroutes no traffic",
        )
    subnets = {key: subnet for key, subnet in topology.table.subnets.items() if key != old.id}
    return msgspec.structs.replace(topology.table, subnets=subnets)


def find_subnet(topology: Networks, reference: str) -> SubnetDefinition:
    """Return a subnetwork by its name, id or prefix."""
    subnets = topology.subnets()
    matches = [subnet for subnet in subnets if reference in (subnet.name, subnet.id, subnet.prefix)]
    if not matches:
        hint = _not_found_hint("subnetworks", (subnet.name for subnet in subnets), reference)
        raise NotFound(f"there is no subnetwork {reference!r}", hint)
    if len(matches) > 1:
        raise Ambiguous(
            f"{reference!r} names several subnetworks: {', '.join(subnet.id for subnet in matches)}", "use the id"
        )
    return matches[0]


def parse_prefix(text: str) -> str:
    """Validate and normalize a prefix such as 10.1.0.0/16 or fd00::/64. Raises UsageError."""
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise UsageError(f"invalid subnetwork prefix {text!r}", "write PREFIX/BITS, for example 10.1.0.0/16") from None
    # Host bits are set. The lenient parse above allows the hint to name the intended prefix.
    if int(ipaddress.ip_interface(text).ip) != int(network.network_address):
        raise UsageError(f"invalid subnetwork prefix {text!r}", f"did you mean {network}?")
    if "/" not in text or not network.prefixlen:
        raise UsageError(f"{text!r} has no prefix length", "use a length of 1 or more, as in 10.1.0.0/16")
    if network.is_multicast:
        raise UsageError(f"{network} is a multicast range and cannot hold interface addresses")
    return str(network)


# --- addresses ------------------------------------------------------------------------------------------------


def add_address(topology: Networks, node: NodeDefinition, address: str, subnet: str | None = None) -> tuple[str, ...]:
    """Return a node's addresses plus `address`, which must be in `subnet` if given."""
    host = address.partition("/")[0]
    if owner := owner_of(topology, host):
        raise AlreadyDefined(f"the address {host} belongs to {owner.name} ({owner.number})", "addresses must be unique")
    if subnet is not None:
        definition = find_subnet(topology, subnet)
        if not _contains(definition.prefix, address):
            raise Refused(f"{host} is outside the subnetwork {_describe_subnet(definition)}", "nothing was changed")
    return (*node.addresses, address)


def remove_address(node: NodeDefinition, host: str) -> tuple[str, ...]:
    """Return a node's addresses without `host`. The last address cannot be removed."""
    remaining = tuple(address for address in node.addresses if address.partition("/")[0] != host)
    if not remaining:
        raise Refused(
            f"{host} is the last address of {node.name} ({node.number})",
            "define another one first, or undefine the node",
        )
    return remaining


def check_addresses(old: Networks, new: Networks) -> None:
    """Raise if an address change creates an implicit subnetwork that overlaps another. Old overlaps may stay."""
    existing = {subnet.id for subnet in old.subnets()} | new.table.subnets.keys()
    for outer, inner in nested_subnets(new.subnets()):
        if outer.id not in existing or inner.id not in existing:
            implicit, other = (outer, inner) if outer.id not in existing else (inner, outer)
            raise Refused(
                f"the subnetwork of the address, {implicit.prefix}, would overlap {_describe_subnet(other)}",
                f"correct the prefix length, or first `covey subnet define NAME {implicit.prefix}`",
            )


def owner_of(topology: Networks, host: str) -> NodeDefinition | None:
    """Return the node that has an address."""
    return next((node for node in topology.nodes.values() if host in node.hosts()), None)


# --- the whole topology ---------------------------------------------------------------------------------------


def validate_priorities(priorities: Mapping[str, int | None], services: Collection[str]) -> dict[str, int | None]:
    """Validate priorities by service. Raises UsageError for an unknown service or invalid number."""
    if not priorities:
        raise UsageError("no service was specified", "for example registry=3; 0 means never")
    for service, priority in priorities.items():
        if service not in services:
            raise UsageError(f"there is no service {service!r}", _not_found_hint("services", services, service))
        if priority is not None and not 0 <= priority <= MAX_PRIORITY_OR_HOPS:
            raise UsageError(
                f"invalid priority {priority}", f"0 (never) to {MAX_PRIORITY_OR_HOPS}; the highest is tried first"
            )
    return dict(priorities)


def check_topology(new: Networks) -> None:
    """Raise if names or prefixes conflict, or if a core service could not reach some node."""
    names: dict[str, SubnetDefinition] = {}
    for subnet in sorted(new.table.subnets.values(), key=lambda subnet: subnet.prefix):
        if other := names.get(subnet.name):
            raise AlreadyDefined(f"the subnetwork {subnet.name} already exists: {other.prefix}", "choose another name")
        names[subnet.name] = subnet
    for outer, inner in nested_subnets(names.values()):
        raise AlreadyDefined(
            f"the subnetworks {_describe_subnet(outer)} and {_describe_subnet(inner)} would overlap",
            "an address must be in one subnetwork",
        )
    for service, node, networks in unreachable_nodes(new):
        where = f"{node.name} ({node.number})"
        raise Refused(
            f"{service} could not reach {where}: every network that it is on would have priority 0 for it",
            "keep one of them enabled: " + ", ".join(networks),
        )


def unreachable_nodes(new: Networks) -> Iterator[tuple[str, NodeDefinition, list[str]]]:
    """Yield each core service and node such that all the node's networks, also yielded, have priority 0."""
    for service in CORE_SERVICES:
        for _, node in sorted(new.nodes.items()):
            networks = {new.network_of(address) for address in node.addresses}
            if networks and all(new.priority(service, network) == 0 for network in networks):
                yield service, node, sorted(networks)


def nested_subnets(subnets: Iterable[SubnetDefinition]) -> Iterator[tuple[SubnetDefinition, SubnetDefinition]]:
    """Yield (outer, inner) for each subnetwork that lies in another, with the narrowest outer one.

    Two prefixes overlap only if one contains the other.
    """
    enclosing: list[tuple[Any, SubnetDefinition]] = []
    prefixes: list[tuple[Any, SubnetDefinition]] = [(ipaddress.ip_network(subnet.prefix), subnet) for subnet in subnets]
    # In this order a prefix follows all that contain it, so a stack of those is enough.
    for prefix, subnet in sorted(prefixes, key=lambda pair: (pair[0].version, pair[0])):
        while enclosing and (enclosing[-1][0].version != prefix.version or not prefix.subnet_of(enclosing[-1][0])):
            enclosing.pop()
        if enclosing:
            yield enclosing[-1][1], subnet
        enclosing.append((prefix, subnet))


def _describe_subnet(subnet: SubnetDefinition) -> str:
    return subnet.prefix if subnet.name == subnet.prefix else f"{subnet.name} ({subnet.prefix})"


def _contains(prefix: str, address: str) -> bool:
    return ipaddress.ip_interface(address).ip in ipaddress.ip_network(prefix)


def _require_unused_name(topology: Networks, name: str) -> None:
    if any(name in (network.name, network.id) for network in topology.networks()):
        raise AlreadyDefined(f"the network {name} already exists", "use `covey network priority` or `modify`")


def _with_network(table: NetworkTable, network: NetworkDefinition) -> NetworkTable:
    return msgspec.structs.replace(table, networks={**table.networks, network.name: network})


def _with_subnet(table: NetworkTable, subnet: SubnetDefinition) -> NetworkTable:
    return msgspec.structs.replace(table, subnets={**table.subnets, subnet.id: subnet})


def _rekey_hops(subnet: SubnetDefinition, old: str, new: str) -> SubnetDefinition:
    return msgspec.structs.replace(
        subnet, hops={new if key == old else key: count for key, count in subnet.hops.items()}
    )


def _not_found_hint(kind: str, names: Any, reference: str) -> str:
    candidates = sorted(set(names))
    similar = closest_match(reference, candidates)
    return f"did you mean {similar}?" if similar else f"{kind}: {', '.join(candidates) or 'none'}"


def parse_node_address(text: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX. Raises UsageError."""
    try:
        return adapter_address(text)
    except PydanticCustomError as error:
        raise UsageError(f"invalid node address: {error.message()}", (error.context or {})["hint"]) from None
