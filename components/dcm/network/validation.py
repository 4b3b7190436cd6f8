"""Validates and applies changes to networks, subnetworks and node addresses. Pure: no I/O.

Each function returns the new value or raises; `check` then validates the result as a whole.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from pydantic_core import PydanticCustomError

from ....config.fields.field_types import adapter_address
from ....config.suggestions import closest_match
from ....errors import AlreadyDefined, Ambiguous, NotFound, Refused, UsageError
from ..definitions import NetworkDefinition, NetworkTable, NodeDefinition, SubnetDefinition, check_name_not_id
from .topology import CORE, DEFAULT, Networks

MOST = 1_000_000
"""Maximum priority and hop count."""


# --- networks -------------------------------------------------------------------------------------------------


def define_network(now: Networks, name: str, id: str, priorities: Mapping[str, int]) -> NetworkTable:
    """Add a network without subnetworks."""
    check_name_not_id(name, "network name")
    _free_network(now, name)
    return _with_network(now.table, NetworkDefinition(name, id, dict(priorities)))


def rename_network(now: Networks, name: str, new: str) -> NetworkTable:
    """Rename a network, keeping its subnetworks."""
    network = find_network(now, name)
    check_name_not_id(new, "network name")
    if name == DEFAULT:
        raise Refused("the network `default` cannot be renamed", "it holds all unassigned subnetworks")
    if new == name:
        return now.table
    _free_network(now, new)
    networks = {key: each for key, each in now.table.networks.items() if key != name}
    networks[new] = msgspec.structs.replace(network, name=new)
    subnets = {
        key: msgspec.structs.replace(each, network=new) if each.network == name else each
        for key, each in now.table.subnets.items()
    }
    return msgspec.structs.replace(now.table, networks=networks, subnets=subnets)


def set_priorities(now: Networks, name: str, wanted: Mapping[str, int | None]) -> NetworkTable:
    """Set a network's priorities; None clears one."""
    network = find_network(now, name)
    priorities = {**network.priorities, **wanted}
    kept = {service: number for service, number in sorted(priorities.items()) if number is not None}
    return _with_network(now.table, msgspec.structs.replace(network, priorities=kept))


def undefine_network(now: Networks, name: str) -> NetworkTable:
    """Remove a network that has no subnetworks."""
    find_network(now, name)
    if name == DEFAULT:
        raise Refused("the network `default` cannot be removed", "it holds all unassigned subnetworks")
    if inside := [each.name for each in now.subnets() if each.network == name]:
        which = ", ".join(inside)
        raise Refused(f"the network {name} is in use by the subnetwork {which}", f"`covey subnet modify {inside[0]} …`")
    networks = {key: each for key, each in now.table.networks.items() if key != name}
    return msgspec.structs.replace(now.table, networks=networks)


def find_network(now: Networks, name: str) -> NetworkDefinition:
    """Return a network by name or id."""
    for network in now.networks():
        if name in (network.name, network.id):
            return network
    raise NotFound(f"there is no network {name!r}", _known("networks", (each.name for each in now.networks()), name))


# --- subnetworks ----------------------------------------------------------------------------------------------


def define_subnet(now: Networks, name: str, id: str, prefix: str, network: str) -> NetworkTable:
    """Add a subnetwork to a network."""
    check_name_not_id(name, "subnetwork name")
    made = SubnetDefinition(id, name, read_prefix(prefix), find_network(now, network).name)
    return _with_subnet(now.table, made)


def modify_subnet(now: Networks, which: str, id: str, changes: Mapping[str, Any]) -> NetworkTable:
    """Change a subnetwork. An implicit one becomes explicit with `id`.

    `hops` is keyed by the other subnetwork's name, id or prefix; 0 clears an entry.
    """
    old = find_subnet(now, which)
    given = dict(changes)
    if "name" in given:
        check_name_not_id(given["name"], "subnetwork name")
    if "network" in given:
        given["network"] = find_network(now, given["network"]).name
    if "prefix" in given:
        given["prefix"] = read_prefix(given["prefix"])
        out = [each for each in now.in_subnet(old.id) if not _holds(given["prefix"], each.address)]
        if out:
            where = f"{out[0].address} of node {out[0].node}"
            raise Refused(f"the address {where} would be outside its subnetwork {old.name}", "choose a wider prefix")
    if "hops" in given:
        hops = dict(old.hops)
        for word, count in given["hops"].items():
            other = find_subnet(now, word)
            if other.id == old.id:
                raise UsageError(f"{word} is the subnetwork itself: that is one hop", "name another one")
            if not 0 <= count <= MOST:
                raise UsageError(f"invalid hop count {count}", f"use 1 to {MOST}, or 0 for unknown")
            hops[other.prefix] = count
        given["hops"] = {prefix: count for prefix, count in sorted(hops.items()) if count}
    kept_id = old.id if old.id in now.table.subnets else id
    new = msgspec.structs.replace(old, id=kept_id, **given)
    table = _with_subnet(now.table, new)
    if new.prefix == old.prefix:
        return table
    subnets = {key: _renamed_hops(each, old.prefix, new.prefix) for key, each in table.subnets.items()}
    return msgspec.structs.replace(table, subnets=subnets)


def undefine_subnet(now: Networks, which: str) -> NetworkTable:
    """Remove a subnetwork. One that has addresses must already be in the network `default`."""
    old = find_subnet(now, which)
    if old.id not in now.table.subnets:
        raise Refused(f"the subnetwork {old.name} is implicit", "it disappears with its last address")
    used = now.in_subnet(old.id)
    if used and old.network != DEFAULT:
        where = f"{used[0].address} of node {used[0].node}"
        raise Refused(
            f"the subnetwork {old.name} is in use: {len(used)} addresses are in it, {where} among them",
            f"run `covey subnet modify {old.name} --network default` first, so that removing it reroutes no traffic",
        )
    subnets = {key: each for key, each in now.table.subnets.items() if key != old.id}
    return msgspec.structs.replace(now.table, subnets=subnets)


def find_subnet(now: Networks, word: str) -> SubnetDefinition:
    """Return a subnetwork by its name, id or prefix."""
    every = now.subnets()
    found = [each for each in every if word in (each.name, each.id, each.prefix)]
    if not found:
        known = _known("subnetworks", (each.name for each in every), word)
        raise NotFound(f"there is no subnetwork {word!r}", known)
    if len(found) > 1:
        raise Ambiguous(f"{word!r} names several subnetworks: {', '.join(each.id for each in found)}", "use the id")
    return found[0]


def read_prefix(text: str) -> str:
    """Validate and normalize a prefix such as 10.1.0.0/16 or fd00::/64. Raises UsageError."""
    try:
        found = ipaddress.ip_network(text)
    except ValueError as why:
        hint = "write PREFIX/BITS, for example 10.1.0.0/16"
        if "has host bits set" in str(why):
            hint = f"did you mean {ipaddress.ip_interface(text).network}?"
        raise UsageError(f"invalid subnetwork prefix {text!r}", hint) from None
    if "/" not in text or not found.prefixlen:
        raise UsageError(f"{text!r} has no prefix length", "use a length of 1 or more, as in 10.1.0.0/16")
    if found.is_multicast:
        raise UsageError(f"{found} is a multicast range and cannot hold interface addresses")
    return str(found)


# --- addresses ------------------------------------------------------------------------------------------------


def add_address(now: Networks, node: NodeDefinition, address: str, subnet: str | None = None) -> tuple[str, ...]:
    """Return a node's addresses plus `address`, which must be in `subnet` if given."""
    host = address.partition("/")[0]
    if owner := owner_of(now, host):
        raise AlreadyDefined(f"the address {host} belongs to {owner.name} ({owner.number})", "addresses must be unique")
    if subnet is not None:
        wanted = find_subnet(now, subnet)
        if not _holds(wanted.prefix, address):
            raise Refused(f"{host} is outside the subnetwork {_named(wanted)}", "nothing was changed")
    return (*node.addresses, address)


def take_address(node: NodeDefinition, host: str) -> tuple[str, ...]:
    """Return a node's addresses without `host`. The last address cannot be removed."""
    left = tuple(each for each in node.addresses if each.partition("/")[0] != host)
    if not left:
        raise Refused(
            f"{host} is the last address of {node.name} ({node.number})",
            "define another one first, or undefine the node",
        )
    return left


def check_addresses(old: Networks, new: Networks) -> None:
    """Raise if an address change creates an implicit subnetwork that overlaps another. Old overlaps may stay."""
    there = {each.id for each in old.subnets()} | new.table.subnets.keys()
    for outer, inner in nested(new.subnets()):
        if outer.id not in there or inner.id not in there:
            made, other = (outer, inner) if outer.id not in there else (inner, outer)
            raise Refused(
                f"the subnetwork of the address, {made.prefix}, would overlap {_named(other)}",
                f"correct the prefix length, or first `covey subnet define NAME {made.prefix}`",
            )


def owner_of(now: Networks, host: str) -> NodeDefinition | None:
    """Return the node that has an address."""
    return next((node for node in now.nodes.values() if host in node.hosts()), None)


# --- the whole ------------------------------------------------------------------------------------------------


def read_priorities(given: Mapping[str, int | None], known: Collection[str]) -> dict[str, int | None]:
    """Validate priorities by service. Raises UsageError for an unknown service or invalid number."""
    if not given:
        raise UsageError("no service was specified", "for example registry=3; 0 means never")
    for service, priority in given.items():
        if service not in known:
            raise UsageError(f"there is no service {service!r}", _known("services", known, service))
        if priority is not None and not 0 <= priority <= MOST:
            raise UsageError(f"invalid priority {priority}", f"0 (never) to {MOST}; the highest is tried first")
    return dict(given)


def check(new: Networks) -> None:
    """Raise if names or prefixes conflict, or if a core service could not reach some node."""
    names: dict[str, SubnetDefinition] = {}
    for subnet in sorted(new.table.subnets.values(), key=lambda each: each.prefix):
        if other := names.get(subnet.name):
            raise AlreadyDefined(f"the subnetwork {subnet.name} already exists: {other.prefix}", "choose another name")
        names[subnet.name] = subnet
    for outer, inner in nested(names.values()):
        raise AlreadyDefined(
            f"the subnetworks {_named(outer)} and {_named(inner)} would overlap",
            "an address must be in one subnetwork",
        )
    for service, node, networks in unreachable(new):
        where = f"{node.name} ({node.number})"
        raise Refused(
            f"{service} could not reach {where}: every network that it is on would have priority 0 for it",
            "keep one of them enabled: " + ", ".join(networks),
        )


def unreachable(new: Networks) -> Iterator[tuple[str, NodeDefinition, list[str]]]:
    """Yield each core service and node such that all the node's networks, also yielded, have priority 0."""
    for service in CORE:
        for _, node in sorted(new.nodes.items()):
            networks = {new.network_of(address) for address in node.addresses}
            if networks and all(new.priority(service, network) == 0 for network in networks):
                yield service, node, sorted(networks)


def nested(subnets: Iterable[SubnetDefinition]) -> Iterator[tuple[SubnetDefinition, SubnetDefinition]]:
    """Yield every subnetwork that lies in another one, behind the narrowest such: prefixes overlap in no other way."""
    around: list[tuple[Any, SubnetDefinition]] = []
    prefixes: list[tuple[Any, SubnetDefinition]] = [(ipaddress.ip_network(each.prefix), each) for each in subnets]
    for prefix, subnet in sorted(prefixes, key=lambda each: (each[0].version, each[0])):
        while around and (around[-1][0].version != prefix.version or not prefix.subnet_of(around[-1][0])):
            around.pop()
        if around:
            yield around[-1][1], subnet
        around.append((prefix, subnet))


def _named(subnet: SubnetDefinition) -> str:
    return subnet.prefix if subnet.name == subnet.prefix else f"{subnet.name} ({subnet.prefix})"


def _holds(prefix: str, address: str) -> bool:
    return ipaddress.ip_interface(address).ip in ipaddress.ip_network(prefix)


def _free_network(now: Networks, name: str) -> None:
    if any(name in (each.name, each.id) for each in now.networks()):
        raise AlreadyDefined(f"the network {name} already exists", "use `covey network priority` or `modify`")


def _with_network(table: NetworkTable, network: NetworkDefinition) -> NetworkTable:
    return msgspec.structs.replace(table, networks={**table.networks, network.name: network})


def _with_subnet(table: NetworkTable, subnet: SubnetDefinition) -> NetworkTable:
    return msgspec.structs.replace(table, subnets={**table.subnets, subnet.id: subnet})


def _renamed_hops(subnet: SubnetDefinition, old: str, new: str) -> SubnetDefinition:
    return msgspec.structs.replace(subnet, hops={new if key == old else key: far for key, far in subnet.hops.items()})


def _known(what: str, names: Any, word: str) -> str:
    there = sorted(set(names))
    near = closest_match(word, there)
    return f"did you mean {near}?" if near else f"{what}: {', '.join(there) or 'none'}"


def adapter(text: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX. Raises UsageError."""
    try:
        return adapter_address(text)
    except PydanticCustomError as why:
        raise UsageError(f"invalid node address: {why.message()}", (why.context or {})["hint"]) from None
