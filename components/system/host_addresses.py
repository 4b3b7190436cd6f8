"""Looks up the host's addresses for `node.adapters`. `adapter_selection` decides which ones count."""

import errno
import ipaddress
import os
import socket
from collections.abc import Collection, Sequence

from covey.bus.polling import Poll
from covey.config.adapter_selection import AUTO, Host, HostAddress, Selection, entry_kind, is_fixed, select_addresses
from covey.controllers.host import interfaces
from covey.errors import CoveyError

DUPLICATE_DETECTION_SECONDS = 5.0
"""Seconds to wait for the kernel to confirm a new IPv6 address."""

HINT = "`ip address` lists this host's addresses; see `node: adapters:` in the node file"


def scan_addresses(adapters: Sequence[str], defined: Collection[str] = ()) -> Selection:
    """Return what `auto` or a list of entries refers to now, for a node that is `defined` with these IP addresses.

    Blocks while host names are resolved.
    """
    if is_fixed(adapters):
        return select_addresses(adapters, Host((), (), {}, _can_bind))
    links = interfaces.interfaces()
    known = {os.fsdecode(link.name) for link in links}
    names = (
        [] if adapters == AUTO else [entry for entry in adapters if entry_kind(entry) == "name" and entry not in known]
    )
    addresses = [address._replace(defined=str(address.value.ip) in defined) for address in _host_addresses(links)]
    return select_addresses(adapters, Host(addresses, known, {name: resolve_host(name) for name in names}, _can_bind))


def usable_addresses(adapters: Sequence[str], *, loopback_only: bool = False) -> Selection:
    """Like `scan_addresses`, but raise CoveyError if a node cannot start with the result. Blocks."""
    selection = _scan_until_settled(adapters)
    if not selection.present:
        raise CoveyError("; ".join(selection.missing.values()), HINT)
    if loopback_only and (reachable := non_loopback(selection.present)):
        raise CoveyError(
            f"{reachable[0]} is not a loopback address, but `mode: open` and `lab: true` require loopback",
            "change `node: adapters:`, or use mode: curve with a key",
        )
    return selection


def non_loopback(addresses: Sequence[str]) -> list[str]:
    """Return those of these ADDRESS/PREFIX that other hosts could reach."""
    return [address for address in addresses if not ipaddress.ip_interface(address).ip.is_loopback]


def addresses_of(adapters: Sequence[str]) -> tuple[str, ...]:
    """Return a node's addresses as ADDRESS/PREFIX, including configured ones that are absent now. Blocks."""
    return scan_addresses(adapters).declared


def own_addresses() -> tuple[str, ...]:
    """Return the addresses that `auto` selects. Blocks."""
    return _scan_until_settled(AUTO).present


def interface_ips() -> list[str]:
    """Return the IP addresses of all interfaces, selected or not; none if the kernel does not list them. Blocks."""
    try:
        return [str(address.value.ip) for address in interfaces.addresses()]
    except OSError:
        return []


def resolve_host(name: str) -> list[str]:
    """Return a host name's IP addresses; none if the lookup fails. Blocks."""
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return list(dict.fromkeys(str(result[4][0]) for result in results))


def _scan_until_settled(adapters: Sequence[str]) -> Selection:
    """Scan, and if nothing matches, wait for IPv6 addresses that have only just been added."""
    if (selection := scan_addresses(adapters)).present:
        return selection
    for _ in Poll(0.1, timeout=DUPLICATE_DETECTION_SECONDS):
        unconfirmed = any(address.tentative and not address.value.is_link_local for address in interfaces.addresses())
        selection = scan_addresses(adapters)
        if selection.present or not unconfirmed:
            break
    return selection


def _host_addresses(links: Sequence[interfaces.Interface]) -> list[HostAddress]:
    """Return the confirmed addresses by interface name, oldest first."""
    by_number, uplinks = {link.number: link for link in links}, interfaces.default_routes()
    listed = [address for address in interfaces.addresses() if address.interface in by_number]
    # The kernel lists the newest IPv6 address first, and marks only IPv4 addresses as secondary.
    ipv6 = sorted(
        (address for address in reversed(listed) if address.value.version == 6), key=lambda address: address.created
    )
    addresses, subnets = [], set()
    for address in [*(address for address in listed if address.value.version == 4), *ipv6]:
        link, subnet = by_number[address.interface], (address.interface, address.value.network)
        if not address.tentative:
            uplink = (address.interface, address.value.version) in uplinks
            name = os.fsdecode(link.name)
            addresses.append(
                HostAddress(address.value, name, link.loopback, subnet in subnets, address.transient, uplink)
            )
        if not address.transient:
            subnets.add(subnet)
    return sorted(addresses, key=lambda address: address.interface)


def _can_bind(host: str) -> bool:
    """Whether the host has this address. Other errors are left for the real bind to report."""
    try:
        family, kind, _, _, socket_address = socket.getaddrinfo(
            host, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )[0]
        with socket.socket(family, kind) as probe:
            probe.bind(socket_address)
    except socket.gaierror:  # The interface of ADDRESS%INTERFACE does not exist.
        return False
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
