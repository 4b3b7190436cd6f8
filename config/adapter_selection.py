"""Chooses the addresses that `node.adapters` refers to from those of the host. Pure: no I/O.

An entry is an ADDRESS/PREFIX, a subnet, or the name of an interface or host. The last three match only
addresses that identify this host over time: not those that another host has too, or that move between hosts.
"""

import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

AUTO = "auto"

IpInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface

_HOST_ONLY = re.compile(
    r"(docker|cni|virbr|lxcbr|lxdbr|incusbr|podman|flannel|cali|cilium|kube-|weave|antrea-|ovn-k8s|vboxnet|vmnet|mpqemubr)"
    r".*|br-[0-9a-f]{12}|cbr\d+|nerdctl\d+|tunl0|vxlan(-v6)?\.calico|nodelocaldns"
)
"""Interfaces that container and VM managers create. Their addresses are not reachable from other hosts."""


class HostAddress(NamedTuple):
    """An address of the host.

    `secondary`: an older address of the interface is in the same subnet. `transient`: temporary or deprecated.
    `uplink`: the interface has a default route for this IP version. `defined`: the cluster knows the node by it.
    """

    value: IpInterface
    interface: str
    loopback: bool = False
    secondary: bool = False
    transient: bool = False
    uplink: bool = False
    defined: bool = False


class Host(NamedTuple):
    """The facts that a selection depends on. `resolved` maps host names to IP addresses; `can_bind` tests one."""

    addresses: Sequence[HostAddress]
    interfaces: Collection[str]
    resolved: Mapping[str, Sequence[str]]
    can_bind: Callable[[str], bool]


class Selection(NamedTuple):
    """Addresses as ADDRESS/PREFIX: those that are `present`, and those that are `declared`, which adds the ones that
    the file spells out but the host lacks. `missing` explains each entry that matches nothing."""

    present: tuple[str, ...]
    declared: tuple[str, ...]
    missing: Mapping[str, str]


STANDALONE_SELECTION = Selection(present=(), declared=("127.0.0.1/8",), missing={})
"""A standalone node listens on no address. Its definition has this one, for the services that run on the node."""


def entry_kind(entry: str) -> Literal["address", "subnet", "name"]:
    """Classify a valid entry."""
    if "/" not in entry:
        return "name"
    interface = ipaddress.ip_interface(entry)
    return "subnet" if interface.network.num_addresses > 2 and interface.ip == interface.network[0] else "address"


def is_fixed(adapters: Sequence[str]) -> bool:
    """Whether the setting spells out every address."""
    return adapters != AUTO and all(entry_kind(entry) == "address" for entry in adapters)


def select_addresses(adapters: Sequence[str], host: Host) -> Selection:
    """Return the addresses for `auto` or a list of entries."""
    present: dict[str, str] = {}
    declared: dict[str, str] = {}
    missing: dict[str, str] = {}
    for entry in (AUTO,) if adapters == AUTO else adapters:
        matches, problem = _match_entry(entry, host)
        if not matches:
            missing[entry] = problem
        for address in matches:
            present.setdefault(address.partition("/")[0], address)
        for address in matches or ([entry] if entry_kind(entry) == "address" else []):
            declared.setdefault(address.partition("/")[0], address)
    return Selection(tuple(present.values()), tuple(declared.values()), missing)


def automatic_addresses(addresses: Iterable[HostAddress]) -> list[str]:
    """Return the addresses at which other hosts can probably reach this one."""
    routable = [address for address in addresses if not address.value.is_loopback]
    return _best_addresses(
        [
            address
            for address in routable
            if address.uplink or address.defined or not _HOST_ONLY.fullmatch(address.interface)
        ]
    )


def _match_entry(entry: str, host: Host) -> tuple[list[str], str]:
    """Return an entry's addresses, and the explanation to give if there are none."""
    if entry == AUTO:
        return automatic_addresses(host.addresses), "adapters: auto found no address that other hosts can reach"
    kind = entry_kind(entry)
    if kind == "address":
        return [entry] if host.can_bind(entry.partition("/")[0]) else [], f"this host has no address {entry}"
    if kind == "subnet":
        subnet = ipaddress.ip_interface(entry).network
        inside = [address for address in host.addresses if address.value.ip in subnet]
        if any(address.value.ip == subnet[0] for address in inside):  # IPv6 allows a host to have this address
            return [entry], ""
        return automatic_addresses(inside) or _best_addresses(inside), f"this host has no address in the subnet {entry}"
    if entry in host.interfaces:
        on_interface = [address for address in host.addresses if address.interface == entry]
        return _best_addresses(on_interface), f"the interface {entry} has no usable address"
    if not (resolved := host.resolved.get(entry)):
        known = ", ".join(sorted(host.interfaces)[:12])
        return [], f"{entry} is neither an interface of this host ({known}) nor a host name that resolves"
    return _match_host_name(resolved, host), f"{entry} resolves to {', '.join(resolved)}, which this host does not have"


def _match_host_name(resolved: Sequence[str], host: Host) -> list[str]:
    """Return those of a name's addresses that the host has. Hosts files often map it to loopback too."""
    ips = [ipaddress.ip_address(address) for address in resolved]
    if matches := [
        str(address.value) for address in host.addresses if address.value.ip in ips and not address.value.is_loopback
    ]:
        return matches
    loopback = sorted((address for address in ips if address.is_loopback), key=lambda address: address.version)
    return [f"{address}/{8 if address.version == 4 else 128}" for address in loopback if host.can_bind(str(address))][
        :1
    ]


def _best_addresses(addresses: Sequence[HostAddress]) -> list[str]:
    """Return the stable addresses with the lowest penalty, preferring IPv4.

    A defined address stays, so that a node does not leave it when a better one appears.
    """
    stable = [
        address for address in addresses if not (address.value.is_link_local or address.secondary or address.transient)
    ]
    first_of_interface: dict[tuple[str, int], HostAddress] = {}
    for address in sorted(stable, key=_is_host_prefix):
        first_of_interface.setdefault((address.interface, address.value.version), address)
    # Failover managers add /32 addresses, but on some clouds a host has no other kind.
    stable = [
        address
        for address in stable
        if not _is_host_prefix(address) or first_of_interface[address.interface, address.value.version] is address
    ]
    ranks = {address: (_penalty(address), address.value.version) for address in stable}
    best = min(ranks.values(), default=None)
    chosen = sorted((address for address in stable if ranks[address] == best), key=lambda address: not address.uplink)
    defined = [address for address in addresses if address.defined and not address.transient]
    return list(dict.fromkeys(str(address.value) for address in (*chosen, *defined)))


def _is_host_prefix(address: HostAddress) -> bool:
    return address.value.network.num_addresses == 1


def _penalty(address: HostAddress) -> int:
    """Rank an address by how unlikely it is that other hosts can reach it. 0 is best."""
    if address.uplink:
        return 0
    if address.loopback and not address.value.is_loopback:
        return 3
    return 2 if address.interface.startswith("br-") else 1 if _is_host_prefix(address) else 0
