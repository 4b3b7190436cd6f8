"""Decides what happens when a node's addresses differ from its definition. Pure: no I/O.

A node that has moved announces its `Location` to other nodes, which reach it there until the registry has the change.
The registry servers can thus regain quorum before anything is written. Locations are kept in memory and expire.

Invariants: 1. A location comes only from the node itself. 2. It never replaces the address at which another run of
that node responds. 3. An address is never taken from an online node that still uses it.
"""

import ipaddress
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.node_transactions import NodeEntry, Transaction, modify
from covey.config.adapter_selection import Selection

LOCATION_TTL_SECONDS = 60.0
"""Seconds for which an announced location is used."""


class Location(msgspec.Struct, frozen=True):
    """Where a node listens. `boot_id` is empty while it is offline."""

    number: int
    definition_id: str
    boot_id: str
    addresses: tuple[str, ...]
    port: int

    def apply_to(self, node: NodeDefinition) -> NodeDefinition:
        """Return the definition with this location."""
        return msgspec.structs.replace(node, addresses=self.addresses, port=self.port)


class LocationResponse(msgspec.Struct, frozen=True):
    """The response to an announcement.

    It has the responder's location, and the endpoints that it uses for moved nodes and registry servers. These `hints`
    are only candidates to try.
    """

    location: Location
    hints: dict[int, tuple[str, ...]] = {}


class Locations:
    """The latest location that each node announced."""

    def __init__(self) -> None:
        self._by_number: dict[int, tuple[Location, float]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_number)

    def get(self, node: NodeDefinition) -> Location | None:
        """Return the location that this definition of a node announced."""
        location, _ = self._by_number.get(node.number, (None, 0.0))
        return location if location and location.definition_id == node.definition_id else None

    def record(self, now: float, location: Location) -> None:
        self._by_number[location.number] = (location, now + LOCATION_TTL_SECONDS)

    def prune(self, now: float, nodes: Mapping[int, NodeDefinition]) -> None:
        """Forget locations that have expired or that the definitions now contain."""
        self._by_number = {
            number: (location, expires)
            for number, (location, expires) in self._by_number.items()
            if now < expires and (node := nodes.get(number)) and self.get(node) and location.apply_to(node) != node
        }

    def moved(self, nodes: Mapping[int, NodeDefinition]) -> dict[int, NodeDefinition]:
        """Return the definitions that an announced location changes, with that location."""
        announced = (nodes[number] for number in self._by_number if number in nodes)
        pairs = ((node, location.apply_to(node)) for node in announced if (location := self.get(node)))
        return {new.number: new for old, new in pairs if new != old}


def wanted_addresses(defined: Sequence[str], selection: Selection, appeared: Collection[str] = ()) -> tuple[str, ...]:
    """Return the addresses that a node's definition should have.

    They are replaced if the node has both lost a defined address and got another. A loss alone may be temporary, and an
    extra address may have been undefined on purpose, so it is added only if it `appeared` while the daemon ran.
    """
    defined_by_host = {_host(item): item for item in defined}
    declared = {_host(item): item for item in selection.declared}
    new = [item for item in selection.present if _host(item) not in defined_by_host]
    # A host that has lost its network may be left with only loopback, where no other node can reach it.
    if not new or (_all_loopback(new) and defined and not _all_loopback(defined)):
        return tuple(defined)
    if not defined_by_host or defined_by_host.keys() - declared.keys():
        return tuple(defined_by_host.get(host, address) for host, address in declared.items())
    return (*defined, *(item for item in new if item in appeared))


def addresses_to_add(old: Selection, new: Selection, nodes: Iterable[NodeDefinition]) -> set[str]:
    """Return the addresses that have appeared and belong in the definition.

    These are the ones that the node was waiting for, and those in a subnet of the cluster. Any other may be a tunnel or
    a service address.
    """
    appeared = set(new.present) - set(old.present)
    if not appeared or old.missing.keys() - new.missing.keys():
        return appeared
    subnets = {ipaddress.ip_interface(address).network for node in nodes for address in node.addresses}
    return {address for address in appeared if ipaddress.ip_interface(address).network in subnets}


def address_holders(number: int, addresses: Iterable[str], nodes: Iterable[NodeDefinition]) -> list[NodeDefinition]:
    """Return the other nodes that are defined with one of these addresses."""
    hosts = set(map(_host, addresses))
    return [node for node in nodes if node.number != number and hosts.intersection(node.hosts())]


def plan_relocation(
    entries: Sequence[NodeEntry], own_location: Location, online: Collection[int] | None, locations: Locations
) -> tuple[Transaction | None, tuple[str, ...]]:
    """Return the transaction that records a node's location (None: nothing to write) and the addresses left out.

    An address that another definition has is taken from it if that node is offline or has announced that it is
    elsewhere. This may leave it without an address until it records its own. `online` is None if the view is unknown.
    """
    by_number = {entry.definition.number: entry for entry in entries}
    entry = by_number.get(own_location.number)
    # The node was undefined, and its number may belong to another node by now.
    if entry is None or entry.definition.definition_id != own_location.definition_id:
        return None, own_location.addresses
    others = address_holders(
        own_location.number, own_location.addresses, (candidate.definition for candidate in entries)
    )
    in_use: set[str] = set()
    for other in others:
        if location := locations.get(other):
            in_use |= set(map(_host, location.addresses)).intersection(other.hosts())
        elif online is None or other.number in online:
            in_use.update(other.hosts())
    free = tuple(address for address in own_location.addresses if _host(address) not in in_use)
    left_out = tuple(address for address in own_location.addresses if address not in free)
    if not free or (free, own_location.port) == (entry.definition.addresses, entry.definition.port):
        return None, left_out
    if left_out and set(free) < set(entry.definition.addresses) and own_location.port == entry.definition.port:
        # Wait for the new address, instead of only dropping the old one.
        return None, left_out
    taken = set(map(_host, free))
    parts = [
        modify(
            by_number[other.number],
            addresses=tuple(address for address in other.addresses if _host(address) not in taken),
        )
        for other in others
        if taken.intersection(other.hosts())
    ]
    return _merge_transactions([*parts, modify(entry, addresses=free, port=own_location.port)]), left_out


def _merge_transactions(parts: Sequence[Transaction]) -> Transaction:
    """Merge transactions. A key that one of them deletes need not be absent for a later one."""
    deleted = {item["key"] for part in parts for item in part["then"] if item["op"] == "delete"}
    return {
        "compare": [item for part in parts for item in part["compare"] if item["key"] not in deleted],
        # The last operation on a key wins, so an address that changes owner is put and not deleted.
        "then": list({item["key"]: item for part in parts for item in part["then"]}.values()),
    }


def likely_nodes(name: str, endpoint: str, nodes: Iterable[NodeDefinition], servers: Collection[int]) -> list[int]:
    """Return the nodes that may be at an entry of `cluster.servers`, most likely first.

    A connection needs the other side's key, so each wrong guess costs a failed handshake.
    """
    names = (name.lower(), name.lower().partition(".")[0])
    ranked = sorted(
        (node.name.lower() not in names, endpoint not in node.endpoints(), node.number)
        for node in nodes
        if node.number in servers or node.name.lower() in names
    )
    return [number for _, _, number in ranked]


def _host(address: str) -> str:
    return address.partition("/")[0]


def _all_loopback(addresses: Iterable[str]) -> bool:
    return all(ipaddress.ip_interface(address).ip.is_loopback for address in addresses)
