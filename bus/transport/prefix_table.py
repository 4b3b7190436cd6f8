"""Longest-prefix matching of IP addresses, in one step per distinct prefix length. Pure: no I/O."""

import ipaddress
from collections.abc import Mapping
from functools import lru_cache


class Prefixes[T]:
    """A table from prefixes, such as 10.1.0.0/16 or fd00::/64, to values."""

    def __init__(self, table: Mapping[str, T]) -> None:
        self._tables: dict[tuple[int, int], dict[int, T]] = {}
        for prefix, value in table.items():
            version, length, number = _parse_prefix(prefix)
            self._tables.setdefault((version, length), {})[number] = value
        self._lengths = {
            version: sorted(
                (length for table_version, length in self._tables if table_version == version), reverse=True
            )
            for version in (4, 6)
        }

    def find(self, address: str) -> T | None:
        """Return the value of the longest prefix that contains an address. A `/length` suffix is ignored."""
        version, number, bits = _parse_address(address)
        for length in self._lengths[version]:
            value = self._tables[version, length].get(number >> (bits - length))
            if value is not None:
                return value
        return None


@lru_cache(maxsize=65536)
def _parse_address(address: str) -> tuple[int, int, int]:
    """Return an address's IP version, integer value and width in bits."""
    parsed = ipaddress.ip_address(address.partition("/")[0])
    return parsed.version, int(parsed), parsed.max_prefixlen


@lru_cache(maxsize=4096)
def _parse_prefix(prefix: str) -> tuple[int, int, int]:
    """Return a prefix's IP version, length and significant bits."""
    network = ipaddress.ip_network(prefix)
    return (
        network.version,
        network.prefixlen,
        int(network.network_address) >> (network.max_prefixlen - network.prefixlen),
    )
