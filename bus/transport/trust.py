"""Trusted keys, rate limits and refusal reports. Pure: no I/O.

The tables are bounded: many addresses or keys make them less precise, not larger.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

MAX_REVOKED_KEYS = 1000
"""Revoked keys that are remembered. Older ones are reported as unknown."""

JOIN_RATE, JOIN_BURST = 5.0, 20.0
"""Rate per second and burst for one address on the join port. Defining a node takes about ten requests."""

SOURCES = 4096
"""Addresses that a rate limit tracks. The least recently seen is evicted first."""

TOLD_EVERY = 10.0
"""Seconds between two reports of the same refusal. Those in between are counted in the next."""

TOLD_RATE, TOLD_BURST = 0.2, 20.0
"""Rate per second and burst of reports for one reason, so that the audit log covers days."""

KINDS = 256
"""Distinct (reason, address, key) combinations. Further ones are reported by reason only."""


class Trust:
    """The keys of the nodes of this node's cluster, its own among them; renewed whenever a definition changes."""

    def __init__(self) -> None:
        self._nodes: dict[str, frozenset[int]] = {}
        self._revoked: dict[str, None] = {}

    def renew(self, keys: Mapping[int, str]) -> frozenset[tuple[str, int]]:
        """Set each node's key, and return the (key, node) pairs that are no longer trusted."""
        nodes: dict[str, set[int]] = {}
        for number, key in keys.items():
            if key:
                nodes.setdefault(key, set()).add(number)
        before = self._pairs()
        for key in self._nodes.keys() - nodes.keys():
            self._revoked[key] = None
        for key in nodes:
            self._revoked.pop(key, None)
        self._trim()
        self._nodes = {key: frozenset(numbers) for key, numbers in nodes.items()}
        return frozenset(before - self._pairs())

    def remember(self, keys: Iterable[str]) -> None:
        """Record keys that were revoked before this broker started."""
        self._revoked |= dict.fromkeys(key for key in keys if key not in self._nodes)
        self._trim()

    def may(self, key: str) -> bool:
        """Say whether a key belongs to a node of the cluster."""
        return key in self._nodes

    @property
    def keys(self) -> int:
        """How many keys are trusted."""
        return len(self._nodes)

    def speaks_for(self, key: str, number: int | None) -> bool:
        """Whether a key is trusted, for node `number` if given."""
        numbers = self._nodes.get(key)
        return numbers is not None and (number is None or number in numbers)

    def node_of(self, key: str) -> int:
        """Return the node that a key belongs to, 0 for none; the lowest when two share one, as a copied disk does."""
        return min(self._nodes.get(key, (0,)))

    def why_not(self, key: str, number: int | None = None) -> str:
        """Return why a key is not trusted: `revoked`, `unknown_key` or `wrong_node`. Return "" if it is."""
        if self.speaks_for(key, number):
            return ""
        if key in self._nodes:
            return "wrong_node"
        return "revoked" if key in self._revoked else "unknown_key"

    def _trim(self) -> None:
        while len(self._revoked) > MAX_REVOKED_KEYS:
            del self._revoked[next(iter(self._revoked))]

    def _pairs(self) -> set[tuple[str, int]]:
        return {(key, number) for key, numbers in self._nodes.items() for number in numbers}


class RateLimit:
    """A token bucket for each source."""

    def __init__(self, rate: float = JOIN_RATE, burst: float = JOIN_BURST, most: int = SOURCES) -> None:
        self.rate = rate
        self._burst = burst
        self._most = most
        self._left: dict[str, tuple[float, float]] = {}  # by source, longest unseen first: what is left, and since when

    @property
    def sources(self) -> int:
        """The number of tracked sources."""
        return len(self._left)

    def allow(self, now: float, source: str, cost: int = 1) -> bool:
        """Take `cost` tokens if the source has them."""
        left, since = self._left.pop(source, (self._burst, now))
        left = min(self._burst, left + max(0.0, now - since) * self.rate)
        allowed = left >= cost
        self._left[source] = (left - cost if allowed else left, now)
        if len(self._left) > self._most:
            del self._left[next(iter(self._left))]
        return allowed


def rate_limit_key(address: str) -> str:
    """Return what a rate limit counts an address as: itself, or its /64, which one IPv6 machine has for itself."""
    try:
        found = ipaddress.ip_address(address.strip("[]").partition("%")[0])
    except ValueError:
        return address[:64]
    if found.version == 4:
        return str(found)
    if isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped:
        return str(found.ipv4_mapped)
    return str(ipaddress.ip_network((int(found), 64), strict=False))


class Refusal(msgspec.Struct, frozen=True):
    """The body of `bus.refused`: `count` refusals since the last report. `address` and `key` are empty if unknown."""

    reason: str
    address: str = ""
    key: str = ""
    count: int = 1


class Refusals:
    """Counts refusals as `refused_REASON`, and reports each kind at once and then periodically."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._kinds: dict[tuple[str, str, str], tuple[float, int]] = {}  # when last told, how many since
        self._limit = RateLimit(TOLD_RATE, TOLD_BURST)  # by reason: a flood of one kind must not hide another

    @property
    def has_pending(self) -> bool:
        """Whether a report is pending."""
        return any(held for _, held in self._kinds.values())

    def record(self, now: float, reason: str, address: str = "", key: str = "") -> list[Refusal]:
        """Count a refusal and return the report that is due, if any."""
        self._counters[f"refused_{reason}"] += 1
        kind = (reason, rate_limit_key(address) if address else "", key)
        if kind not in self._kinds and len(self._kinds) >= KINDS:
            kind = (reason, "", "")
        told, held = self._kinds.get(kind, (now - TOLD_EVERY, 0))
        self._kinds[kind] = (told, held + 1)
        return self._told(now, kind)

    def due(self, now: float) -> list[Refusal]:
        """Return the pending reports that are due, and forget inactive kinds."""
        for kind, (told, held) in list(self._kinds.items()):
            if not held and now - told >= TOLD_EVERY:
                del self._kinds[kind]
        return [refusal for kind in list(self._kinds) for refusal in self._told(now, kind)]

    def _told(self, now: float, kind: tuple[str, str, str]) -> list[Refusal]:
        told, held = self._kinds[kind]
        if not held or now - told < TOLD_EVERY or not self._limit.allow(now, kind[0]):
            return []
        self._kinds[kind] = (now, 0)
        return [Refusal(*kind, count=held)]
