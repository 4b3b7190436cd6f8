"""Traffic counters by network and service, and the simulated partitions of `covey lab cut`.

A message counts for the service in its topic, session frames for `bus`, and large transfers for `bulk`. Retransmissions
count again.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping
from typing import Any

from ..messages import SubnetRoute
from .prefix_table import Prefixes

OWN = "bus"
BULK = "bulk"
BULK_ENDS = ("_part", ".message.part", ".tap_next")
"""Topic suffixes of large transfers: backups, registry snapshots and remote taps."""

UNKNOWN = ""
"""The network of an address outside all defined subnets."""

MOST_HOSTS = 20_000
"""Addresses whose network is remembered."""

MOST_SERVICES = 1000
"""Distinct networks and services. Further ones count as `other`."""


class Traffic:
    """The counters, and which network and own address belong to an address."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], list[int]] = {}  # messages and bytes out, then in
        self._ways: Prefixes[SubnetRoute] = Prefixes({})
        self._networks: dict[str, str] = {}
        self._cut: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())

    def set_routes(self, ways: Mapping[str, SubnetRoute]) -> None:
        """Set the networks."""
        self._ways = Prefixes(ways)
        self._networks.clear()

    def source_for(self, host: str) -> str:
        """Return this node's own address for a connection to that host; "" when the networks say nothing of it."""
        way = self._ways.find(host)
        return way.source if way else ""

    def cut(self, out: Collection[str], into: Collection[str]) -> None:
        """Drop traffic to the hosts in `out` and from those in `into`."""
        self._cut = (frozenset(out), frozenset(into))

    def allows_outbound(self, host: str) -> bool:
        """Whether traffic to a host passes."""
        return host not in self._cut[0]

    def allows_inbound(self, host: str) -> bool:
        """Whether traffic from a host passes."""
        return host not in self._cut[1]

    def sent(self, host: str, service: str, size: int) -> None:
        """Count a message to a host."""
        counts = self._of(host, service)
        counts[0] += 1
        counts[1] += size

    def received(self, host: str, service: str, size: int) -> None:
        """Count a message from a host."""
        counts = self._of(host, service)
        counts[2] += 1
        counts[3] += size

    def state(self) -> list[dict[str, Any]]:
        """Return what was counted, by network and service."""
        names = ("messages_out", "bytes_out", "messages_in", "bytes_in")
        return [
            {"network": network, "service": service, **dict(zip(names, counts, strict=True))}
            for (network, service), counts in sorted(self._counts.items())
        ]

    def _of(self, host: str, service: str) -> list[int]:
        network = self._networks.get(host)
        if network is None:
            if len(self._networks) >= MOST_HOSTS:
                self._networks.clear()
            network = self._networks[host] = self._network_of(host)
        key = (network, service or OWN)
        counts = self._counts.get(key)
        if counts is None:
            if len(self._counts) >= MOST_SERVICES:
                key = (network, "other")
            counts = self._counts.setdefault(key, [0, 0, 0, 0])
        return counts

    def _network_of(self, host: str) -> str:
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return UNKNOWN
        way = self._ways.find(host)
        return way.network if way else UNKNOWN


def service_of(topic: str) -> str:
    """Return a topic's service, such as `registry` for `registry.put`, or "" for a control message."""
    service, dot, _ = topic.partition(".")
    return BULK if topic.endswith(BULK_ENDS) else service if dot else ""


def host_of(address: str) -> str:
    """Return the host of `host:port`."""
    return address.rpartition(":")[0].strip("[]")
