"""Matches entries of `cluster.servers` with a node's own addresses. Pure: no I/O."""

import ipaddress
import re
from collections.abc import Sequence

import msgspec
from covey.config.cluster import Server

_LOCALHOST = re.compile(r"(^|\.)(ip6-loopback|(ip6-)?localhost[46]?)(\.|$)")


class LocalHost(msgspec.Struct, frozen=True):
    """This node's host name, its addresses as ADDRESS/PREFIX, and its peer port."""

    name: str
    addresses: tuple[str, ...]
    port: int

    @property
    def is_on_loopback(self) -> bool:
        """Whether this node has only loopback addresses, so that its whole cluster is on this host."""
        return all(ipaddress.ip_interface(address).is_loopback for address in self.addresses)

    def is_ambiguous(self, server: Server) -> bool:
        """Return whether an entry is a name such as `localhost`, which each host of a network would take for itself."""
        return bool(_LOCALHOST.search(server.host)) and not self.is_on_loopback

    def is_server(self, server: Server, resolved: Sequence[str]) -> bool:
        """Return whether an entry, which resolved to these addresses, means this node.

        Debian maps the host's own name to 127.0.1.1, and a container may not resolve it at all. Neither counts for a
        node on loopback addresses, which shares the host with other nodes.
        """
        if server.port != self.port or self.is_ambiguous(server):
            return False
        own_ips = {ipaddress.ip_interface(address).ip for address in self.addresses}
        resolved_ips = {ipaddress.ip_interface(address).ip for address in resolved}
        if own_ips & resolved_ips:
            return True
        # An entry that is a literal address means exactly that address, so the rules for names do not apply.
        if server.host in resolved or self.is_on_loopback:
            return False
        if any(address.is_loopback for address in resolved_ips):
            return True
        return not resolved_ips and server.host.partition(".")[0] == self.name.lower().partition(".")[0]

    def foreign_addresses(self, resolved: Sequence[str], interface_ips: Sequence[str]) -> list[str]:
        """Return those addresses of this node's own entry at which another node could be listening."""
        own_ips = [ipaddress.ip_interface(address).ip for address in self.addresses]
        local = {*map(str, own_ips), *interface_ips}
        shares_host = self.is_on_loopback
        return [
            address
            for address in resolved
            # A link-local IPv6 address may end in "%" and an interface name, which `local` lacks.
            if address.partition("%")[0] not in local and (shares_host or not ipaddress.ip_address(address).is_loopback)
        ]

    def source_for(self, host: str) -> str:
        """Return this node's address in the subnet of `host`, or "" if it has none there."""
        target = ipaddress.ip_address(host)
        interfaces = map(ipaddress.ip_interface, self.addresses)
        return next((str(interface.ip) for interface in interfaces if target in interface.network), "")

    def ranked_addresses(self, source: str) -> list[str]:
        """Return this node's addresses, best first for a server that it has contacted from `source`."""
        hosts = [address.partition("/")[0] for address in self.addresses]
        return sorted(hosts, key=lambda address: (address != source, (":" in address) != (":" in source))) or [source]
