"""The monitoring topology: the networks of a view and the observer rings on each. Pure: no I/O.

A prefix on which every member has an interface is a *network*. The remaining interfaces, such as per-rack subnets, form
the routed network `default`, where each member uses its first one. Every member therefore has observers, and the loss
of a rack is detected from outside it.

On each network, a node's *observers* are its predecessors on ten deterministic pseudo-random rings (Suresh et al.,
Rapid, USENIX ATC 2018, section 4.1). Up to eleven nodes form a full mesh.
"""

import hashlib
import ipaddress
import math
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache, partial

RINGS = 10
"""Observers per node and network: 20 messages per interval in each direction at any cluster size."""

FULL_MESH = RINGS + 1
"""Up to this size, every node observes every other."""

DEFAULT_NETWORK = "default"
"""The network of the interfaces whose prefix is not shared by all members."""

Networks = dict[str, dict[int, str]]
"""Each network's nodes, each with its address there."""


def networks_of(members: Iterable[int], adapters: Mapping[int, Sequence[str]]) -> Networks:
    """Return the networks of these members. `adapters` holds addresses as ADDRESS/PREFIX.

    If `adapters` is empty, there is one unnamed network. Otherwise a member without addresses is on no network.
    """
    numbers = sorted(members)
    if not adapters:
        return {"": dict.fromkeys(numbers, "")}
    interfaces = {
        number: [_split_address_and_prefix(adapter) for adapter in adapters[number]]
        for number in numbers
        if adapters.get(number)
    }
    if not interfaces:
        return {}
    shared_prefixes = set.intersection(
        *({prefix for _, prefix in node_interfaces} for node_interfaces in interfaces.values())
    )
    networks: Networks = {}
    for number, node_interfaces in interfaces.items():
        for address, prefix in node_interfaces:
            # If a node has several interfaces on one network, the inner `setdefault` keeps the first.
            networks.setdefault(prefix if prefix in shared_prefixes else DEFAULT_NETWORK, {}).setdefault(
                number, address
            )
    return dict(sorted(networks.items()))


@lru_cache(maxsize=65536)
def _split_address_and_prefix(adapter: str) -> tuple[str, str]:
    interface = ipaddress.ip_interface(adapter)
    return str(interface.ip), str(interface.network)


@lru_cache(maxsize=16)
def observers(nodes: tuple[int, ...]) -> dict[int, tuple[int, ...]]:
    """Return each node's observers on one network, sorted. The result is cached: do not modify it."""
    if len(nodes) <= FULL_MESH:
        return {node: tuple(other for other in nodes if other != node) for node in nodes}
    predecessors: dict[int, set[int]] = {node: set() for node in nodes}
    for ring in range(RINGS):
        order = sorted(nodes, key=partial(_ring_position, ring))
        for predecessor, node in zip([order[-1], *order], order, strict=False):
            predecessors[node].add(predecessor)
    return {node: tuple(sorted(node_observers)) for node, node_observers in predecessors.items()}


@lru_cache(maxsize=131072)
def _ring_position(ring: int, node: int) -> bytes:
    """Return a node's sort key on one ring. It is a hash, so all nodes compute the same order without messages."""
    return hashlib.blake2b(b"%d/%d" % (ring, node), digest_size=8).digest()


@lru_cache(maxsize=16)
def subjects(nodes: tuple[int, ...]) -> dict[int, tuple[int, ...]]:
    """Return the nodes that each node observes, sorted. The result is cached: do not modify it."""
    observed: dict[int, list[int]] = {node: [] for node in nodes}
    for node, node_observers in observers(nodes).items():
        for observer in node_observers:
            observed[observer].append(node)
    return {node: tuple(sorted(node_subjects)) for node, node_subjects in observed.items()}


def removal_threshold(observer_count: int) -> int:
    """Return how many observers must suspect a node for it to be down: 90%."""
    return math.ceil(9 * observer_count / 10)


def dispute_threshold(observer_count: int) -> int:
    """Return how many observers must suspect a node for it to be disputed: 40%."""
    return max(1, 4 * observer_count // 10)
