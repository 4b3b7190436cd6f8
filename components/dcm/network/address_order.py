"""Orders a service's addresses by priority, hop count and node number. Pure: no I/O.

For example, node 5 tries the servers 1 (local), 3, 7, 9 (one hop), 12 and 2 (two hops) as 1, 9, 3, 7, 2, 12.
"""

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import msgspec


class Candidate(msgspec.Struct, frozen=True):
    """A service address with its network's `priority` (None: unset, 0: never) and its distance from the caller."""

    address: str
    priority: int | None = None
    hops: int = 1
    local: bool = False


def order_candidates(candidates: Iterable[Candidate], node: int) -> list[Candidate]:
    """Sort by priority (unset last, 0 omitted), then local addresses first, then by hops.

    Each group of n ties is sorted by address and rotated by `node mod n` to spread the load.
    """
    by_rank: dict[tuple[int, int], list[Candidate]] = {}
    for candidate in candidates:
        if candidate.priority != 0:
            # A priority that is set is at least 1, so an unset one ranks last.
            rank = (-(candidate.priority or 0), -1 if candidate.local else candidate.hops)
            by_rank.setdefault(rank, []).append(candidate)
    ordered: list[Candidate] = []
    for rank in sorted(by_rank):
        ties = by_rank[rank]
        if len(ties) > 1:
            ties = sort_by_address(ties)
            offset = node % len(ties)
            ties = ties[offset:] + ties[:offset]
        ordered += ties
    return ordered


def sort_by_address(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Sort numerically, IPv4 first, if all are IP addresses; otherwise sort as strings."""
    unsorted = list(candidates)
    keys = [_numeric_key(candidate.address) for candidate in unsorted]
    if all(key is not None for key in keys):
        return sorted(unsorted, key=lambda candidate: _numeric_key(candidate.address) or (0, 0))
    return sorted(unsorted, key=lambda candidate: candidate.address)


@lru_cache(maxsize=65536)
def _numeric_key(address: str) -> tuple[int, int] | None:
    try:
        ip: Any = ipaddress.ip_address(address)
    except ValueError:
        return None
    return ip.version, int(ip)
