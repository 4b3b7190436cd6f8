"""Looks up the host's addresses for `node.adapters`. `adapter_selection` decides which ones count."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import time
from collections.abc import Collection, Sequence

from ...errors import CoveyError
from . import interfaces
from .adapter_selection import AUTO, Host, HostAddress, Selection, is_fixed, kind_of, select

DUPLICATE_DETECTION = 5.0
"""Seconds to wait for the kernel to confirm a new IPv6 address."""

HINT = "`ip address` lists this host's addresses; see `node: adapters:` in the node file"


def scan_addresses(adapters: Sequence[str], defined: Collection[str] = ()) -> Selection:
    """Return what `auto` or a list of entries refers to now, for a node that is `defined` with these IP addresses.

    Blocks while host names are resolved.
    """
    if is_fixed(adapters):
        return select(adapters, Host((), (), {}, _can_bind))
    links = interfaces.interfaces()
    known = {os.fsdecode(each.name) for each in links}
    names = [] if adapters == AUTO else [each for each in adapters if kind_of(each) == "name" and each not in known]
    own = [each._replace(defined=str(each.value.ip) in defined) for each in _host_addresses(links)]
    return select(adapters, Host(own, known, {each: resolve_host(each) for each in names}, _can_bind))


def usable_addresses(adapters: Sequence[str], *, loopback_only: bool = False) -> Selection:
    """Like `scan_addresses`, but raise CoveyError if a node cannot start with the result. Blocks."""
    found = _settled(adapters)
    if not found.present:
        raise CoveyError("; ".join(found.missing.values()), HINT)
    if loopback_only and (beyond := non_loopback(found.present)):
        raise CoveyError(
            f"{beyond[0]} is not a loopback address, but `mode: open` and `lab: true` require loopback",
            "change `node: adapters:`, or use mode: curve with a key",
        )
    return found


def non_loopback(addresses: Sequence[str]) -> list[str]:
    """Return those of these ADDRESS/PREFIX that other hosts could reach."""
    return [each for each in addresses if not ipaddress.ip_interface(each).ip.is_loopback]


def addresses_of(adapters: Sequence[str]) -> tuple[str, ...]:
    """Return a node's addresses as ADDRESS/PREFIX, including configured ones that are absent now. Blocks."""
    return scan_addresses(adapters).declared


def own_addresses() -> tuple[str, ...]:
    """Return the addresses that `auto` selects. Blocks."""
    return _settled(AUTO).present


def resolve_host(name: str) -> list[str]:
    """Return a host name's IP addresses; none if the lookup fails. Blocks."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return list(dict.fromkeys(str(each[4][0]) for each in found))


def _settled(adapters: Sequence[str]) -> Selection:
    """Scan, and if nothing matches, wait for IPv6 addresses that have only just been added."""
    if (found := scan_addresses(adapters)).present:
        return found
    until = time.monotonic() + DUPLICATE_DETECTION
    while True:
        unconfirmed = any(each.tentative and not each.value.is_link_local for each in interfaces.addresses())
        found = scan_addresses(adapters)
        if found.present or not unconfirmed or time.monotonic() > until:
            return found
        time.sleep(0.1)


def _host_addresses(links: Sequence[interfaces.Interface]) -> list[HostAddress]:
    """Return the confirmed addresses by interface name, oldest first."""
    by_number, uplinks = {each.number: each for each in links}, interfaces.default_routes()
    listed = [each for each in interfaces.addresses() if each.interface in by_number]
    # The kernel lists the newest IPv6 address first, and marks only IPv4 addresses as secondary.
    ipv6 = sorted((each for each in reversed(listed) if each.value.version == 6), key=lambda each: each.created)
    found, subnets = [], set()
    for each in [*(each for each in listed if each.value.version == 4), *ipv6]:
        link, subnet = by_number[each.interface], (each.interface, each.value.network)
        if not each.tentative:
            uplink = (each.interface, each.value.version) in uplinks
            name = os.fsdecode(link.name)
            found.append(HostAddress(each.value, name, link.loopback, subnet in subnets, each.transient, uplink))
        if not each.transient:
            subnets.add(subnet)
    return sorted(found, key=lambda each: each.interface)


def _can_bind(host: str) -> bool:
    """Whether the host has this address. Other errors are left for the real bind to report."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(place)
    except socket.gaierror:  # the interface of ADDRESS%INTERFACE does not exist
        return False
    except OSError as why:
        return why.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
