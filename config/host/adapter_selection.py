"""Chooses the addresses that `node.adapters` refers to from those of the host. Pure: no I/O.

An entry is an ADDRESS/PREFIX, a subnet, or the name of an interface or host. The last three match only
addresses that identify this host over time: not those that another host has too, or that move between hosts.
"""

from __future__ import annotations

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
    """What `select` needs to know. `resolved` has the IP addresses of host names; `can_bind` tests an IP address."""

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


def kind_of(entry: str) -> Literal["address", "subnet", "name"]:
    """Classify a valid entry."""
    if "/" not in entry:
        return "name"
    found = ipaddress.ip_interface(entry)
    return "subnet" if found.network.num_addresses > 2 and found.ip == found.network[0] else "address"


def is_fixed(adapters: Sequence[str]) -> bool:
    """Whether the setting spells out every address."""
    return adapters != AUTO and all(kind_of(entry) == "address" for entry in adapters)


def select(adapters: Sequence[str], host: Host) -> Selection:
    """Return the addresses for `auto` or a list of entries."""
    present: dict[str, str] = {}
    declared: dict[str, str] = {}
    missing: dict[str, str] = {}
    for entry in (AUTO,) if adapters == AUTO else adapters:
        found, problem = _matches(entry, host)
        if not found:
            missing[entry] = problem
        for address in found:
            present.setdefault(address.partition("/")[0], address)
        for address in found or ([entry] if kind_of(entry) == "address" else []):
            declared.setdefault(address.partition("/")[0], address)
    return Selection(tuple(present.values()), tuple(declared.values()), missing)


def automatic(addresses: Iterable[HostAddress]) -> list[str]:
    """Return the addresses at which other hosts can probably reach this one."""
    routable = [each for each in addresses if not each.value.is_loopback]
    return _best([each for each in routable if each.uplink or each.defined or not _HOST_ONLY.fullmatch(each.interface)])


def _matches(entry: str, host: Host) -> tuple[list[str], str]:
    """Return an entry's addresses, and the explanation to give if there are none."""
    if entry == AUTO:
        return automatic(host.addresses), "adapters: auto found no address that other hosts can reach"
    kind = kind_of(entry)
    if kind == "address":
        return [entry] if host.can_bind(entry.partition("/")[0]) else [], f"this host has no address {entry}"
    if kind == "subnet":
        subnet = ipaddress.ip_interface(entry).network
        inside = [each for each in host.addresses if each.value.ip in subnet]
        if any(each.value.ip == subnet[0] for each in inside):  # IPv6 allows a host to have this address
            return [entry], ""
        return automatic(inside) or _best(inside), f"this host has no address in the subnet {entry}"
    if entry in host.interfaces:
        own = [each for each in host.addresses if each.interface == entry]
        return _best(own), f"the interface {entry} has no usable address"
    if not (resolved := host.resolved.get(entry)):
        known = ", ".join(sorted(host.interfaces)[:12])
        return [], f"{entry} is neither an interface of this host ({known}) nor a host name that resolves"
    return _named(resolved, host), f"{entry} resolves to {', '.join(resolved)}, which this host does not have"


def _named(resolved: Sequence[str], host: Host) -> list[str]:
    """Return those of a name's addresses that the host has. Hosts files often map it to loopback too."""
    wanted = [ipaddress.ip_address(each) for each in resolved]
    if found := [str(each.value) for each in host.addresses if each.value.ip in wanted and not each.value.is_loopback]:
        return found
    loopback = sorted((each for each in wanted if each.is_loopback), key=lambda each: each.version)
    return [f"{each}/{8 if each.version == 4 else 128}" for each in loopback if host.can_bind(str(each))][:1]


def _best(addresses: Sequence[HostAddress]) -> list[str]:
    """Return the stable addresses: IPv4 if there are any, and doubtful ones only if there is nothing else.

    A defined address stays, so that a node does not leave it when a better one appears.
    """
    stable = [each for each in addresses if not (each.value.is_link_local or each.secondary or each.transient)]
    first: dict[tuple[str, int], HostAddress] = {}
    for each in sorted(stable, key=_is_single):
        first.setdefault((each.interface, each.value.version), each)
    # Failover managers add /32 addresses, but on some clouds a host has no other kind.
    stable = [each for each in stable if not _is_single(each) or first[each.interface, each.value.version] is each]
    ranks = {each: (_doubt(each), each.value.version) for each in stable}
    best = min(ranks.values(), default=None)
    chosen = sorted((each for each in stable if ranks[each] == best), key=lambda each: not each.uplink)
    defined = [each for each in addresses if each.defined and not each.transient]
    return list(dict.fromkeys(str(each.value) for each in (*chosen, *defined)))


def _is_single(address: HostAddress) -> bool:
    return address.value.network.num_addresses == 1


def _doubt(address: HostAddress) -> int:
    if address.uplink:
        return 0
    if address.loopback and not address.value.is_loopback:
        return 3
    return 2 if address.interface.startswith("br-") else 1 if _is_single(address) else 0
