"""Traffic counters by network and service, and the simulated partitions of `covey lab cut`.

A message counts for the service in its topic, session frames for `bus`, and large transfers for `bulk`. Retransmissions
count again.
"""

import ipaddress
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache

from covey.bus.counters import FORGOTTEN_SERVICES, TrafficCounters
from covey.bus.messages import SubnetRoute
from covey.bus.streams import PROVIDER_PREFIX

from .counted_names import CountedNames
from .prefix_table import Prefixes

BUS_SERVICE = "bus"
BULK = "bulk"
BULK_TOPIC_SUFFIXES = ("_part", ".message.part", ".tap_next")
"""Topic suffixes of large transfers: backups, registry snapshots and remote taps."""

UNKNOWN_NETWORK = ""
"""The network of an address outside all defined subnets."""

MAX_CACHED_HOSTS = 20_000
"""Pairs of an address and a service whose counters are remembered."""

CACHE_SECONDS = 60.0
"""How long they are remembered. The use of a service is noticed only when its counters are looked up again."""

MAX_COUNTERS = 1000
"""Distinct networks and services. While all are in use, further ones count as `other`."""


class Traffic:
    """The traffic counters, and the network and local source address of each remote address."""

    def __init__(self, is_provided: Callable[[str], bool] = lambda service: True) -> None:
        """`is_provided` tells whether a service is on this node."""
        self._names = CountedNames[tuple[str, str]](MAX_COUNTERS, lambda key: is_provided(key[1]), self._forget)
        self._cache_expires_at = 0.0
        self._counts: dict[tuple[str, str], list[int]] = {}  # Messages and bytes sent, then received.
        self._routes: Prefixes[SubnetRoute] = Prefixes({})
        self._counts_by_host: dict[tuple[str, str], list[int]] = {}
        self.is_cut = False
        """Whether a partition is being simulated."""
        self._blocked: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())

    def set_routes(self, routes: Mapping[str, SubnetRoute]) -> None:
        """Set the route of each subnet prefix."""
        self._routes = Prefixes(routes)
        self._counts_by_host.clear()

    def source_for(self, host: str) -> str:
        """Return the local address for a connection to a host, or "" if no subnet specifies one."""
        route = self._routes.find(host)
        return route.source if route else ""

    def cut(self, out: Collection[str], into: Collection[str]) -> None:
        """Simulate a partition for a lab: drop traffic to the hosts in `out` and from those in `into`."""
        self._blocked = (frozenset(out), frozenset(into))
        self.is_cut = any(self._blocked)

    def allows_outbound(self, host: str) -> bool:
        """Whether traffic to a host passes the simulated partition, if there is one."""
        return host not in self._blocked[0]

    def allows_inbound(self, host: str) -> bool:
        """Whether traffic from a host passes the simulated partition, if there is one."""
        return host not in self._blocked[1]

    def sent(self, host: str, service: str, size: int) -> None:
        """Count a message to a host."""
        counts = self._counts_by_host.get((host, service)) or self._ensure_counts(host, service)
        counts[0] += 1
        counts[1] += size

    def received(self, host: str, service: str, size: int) -> None:
        """Count a message from a host."""
        counts = self._counts_by_host.get((host, service)) or self._ensure_counts(host, service)
        counts[2] += 1
        counts[3] += size

    def counters(self) -> list[TrafficCounters]:
        """Return the counters by network and service."""
        return [TrafficCounters(*key, *counts) for key, counts in sorted(self._counts.items())]

    def sweep(self, now: float) -> None:
        """Forget unused services."""
        self._names.sweep(now)
        if now >= self._cache_expires_at:
            self._cache_expires_at = now + CACHE_SECONDS
            self._counts_by_host.clear()

    def _forget(self, key: tuple[str, str]) -> None:
        """Remove a service's counters on one network, and add their values to that network's `FORGOTTEN_SERVICES`."""
        network, _ = key
        counts = self._counts.pop(key)
        totals = self._counts.setdefault((network, FORGOTTEN_SERVICES), [0, 0, 0, 0])
        for index, count in enumerate(counts):
            totals[index] += count
        self._counts_by_host.clear()

    def _ensure_counts(self, host: str, service: str) -> list[int]:
        """Return and cache a service's counters on a host's network. Services beyond the limit share "other"."""
        if len(self._counts_by_host) >= MAX_CACHED_HOSTS:
            self._counts_by_host.clear()
        network = self._find_network(host)
        key = (network, service or BUS_SERVICE)
        if not self._names.admit(key):
            key = (network, "other")
        if key not in self._counts:
            self._counts[key] = [0, 0, 0, 0]
            # New services make `_names` evict the least recently used ones, but it learns of a use only on a cache
            # miss. Clear the cache, so that the busy services report a use again and are not evicted first.
            self._counts_by_host.clear()
        counts = self._counts[key]
        self._counts_by_host[host, service] = counts
        return counts

    def _find_network(self, host: str) -> str:
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return UNKNOWN_NETWORK
        route = self._routes.find(host)
        return route.network if route else UNKNOWN_NETWORK


@lru_cache(maxsize=1024)
def service_of(topic: str) -> str:
    """Return a topic's service, such as `registry` for `registry.put`, or "" for a control message."""
    service, dot, _ = topic.partition(".")
    if service.startswith(PROVIDER_PREFIX):
        service = BUS_SERVICE  # The rest of this name is different for each client.
    return BULK if topic.endswith(BULK_TOPIC_SUFFIXES) else service if dot else ""


def is_loopback(host: str) -> bool:
    """Whether a host is a loopback address."""
    return host == "::1" or host.removeprefix("::ffff:").startswith("127.")
