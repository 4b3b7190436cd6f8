"""Trusted keys, rate limits and refusal reports. Pure: no I/O.

The tables are bounded: many addresses or keys make them less precise, not larger.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

MAX_REVOKED_KEYS = 1000
"""Revoked keys that are remembered. Older ones are reported as unknown."""

JOIN_RATE, JOIN_BURST = 5.0, 20.0
"""Rate per second and burst for one address on the join port. Defining a node takes about ten requests."""

MAX_SOURCES = 4096
"""Addresses that a rate limit tracks. The least recently seen is evicted first."""

REPORT_INTERVAL_SECONDS = 10.0
"""Seconds between two reports of the same refusal. Those in between are counted in the next."""

REPORT_RATE, REPORT_BURST = 0.2, 20.0
"""Rate per second and burst of reports for one reason, so that the audit log covers days."""

MAX_REFUSAL_KINDS = 256
"""Distinct (reason, address, key) combinations. Further ones are reported by reason only."""


class Trust:
    """The keys of the cluster's nodes, including this one. They are replaced whenever a definition changes."""

    def __init__(self) -> None:
        self._nodes: dict[str, frozenset[int]] = {}
        self._revoked: dict[str, None] = {}

    def set_keys(self, keys: Mapping[int, str]) -> frozenset[tuple[str, int]]:
        """Set each node's key, and return the (key, node) pairs that are no longer trusted."""
        nodes: dict[str, set[int]] = {}
        for number, key in keys.items():
            if key:
                nodes.setdefault(key, set()).add(number)
        previous = self._pairs()
        for key in self._nodes.keys() - nodes.keys():
            self._revoked[key] = None
        for key in nodes:
            self._revoked.pop(key, None)
        self._trim_revoked()
        self._nodes = {key: frozenset(numbers) for key, numbers in nodes.items()}
        return frozenset(previous - self._pairs())

    def add_revoked(self, keys: Iterable[str]) -> None:
        """Record keys that were revoked before this broker started."""
        self._revoked |= dict.fromkeys(key for key in keys if key not in self._nodes)
        self._trim_revoked()

    def is_trusted(self, key: str) -> bool:
        """Whether a key belongs to a node of the cluster."""
        return key in self._nodes

    @property
    def key_count(self) -> int:
        """How many keys are trusted."""
        return len(self._nodes)

    def is_trusted_for(self, key: str, number: int | None) -> bool:
        """Whether a key is trusted, for node `number` if given."""
        numbers = self._nodes.get(key)
        return numbers is not None and (number is None or number in numbers)

    def node_of(self, key: str) -> int:
        """Return the number of a key's node, or 0. If nodes share a key, as after copying a disk, return the lowest."""
        return min(self._nodes.get(key, (0,)))

    def refusal_reason(self, key: str, number: int | None = None) -> str:
        """Return why a key is not trusted: `revoked`, `unknown_key` or `wrong_node`. Return "" if it is."""
        if self.is_trusted_for(key, number):
            return ""
        if key in self._nodes:
            return "wrong_node"
        return "revoked" if key in self._revoked else "unknown_key"

    def _trim_revoked(self) -> None:
        while len(self._revoked) > MAX_REVOKED_KEYS:
            del self._revoked[next(iter(self._revoked))]

    def _pairs(self) -> set[tuple[str, int]]:
        return {(key, number) for key, numbers in self._nodes.items() for number in numbers}


class RateLimit:
    """A token bucket for each source."""

    def __init__(self, rate: float = JOIN_RATE, burst: float = JOIN_BURST, max_sources: int = MAX_SOURCES) -> None:
        self.rate = rate
        self._burst = burst
        self._max_sources = max_sources
        # The tokens left and the time of that count, by source, least recently seen first.
        self._buckets: dict[str, tuple[float, float]] = {}

    @property
    def sources(self) -> int:
        """The number of tracked sources."""
        return len(self._buckets)

    def allow(self, now: float, source: str, cost: int = 1) -> bool:
        """Take `cost` tokens if the source has them."""
        tokens, updated_at = self._buckets.pop(source, (self._burst, now))
        tokens = min(self._burst, tokens + max(0.0, now - updated_at) * self.rate)
        allowed = tokens >= cost
        self._buckets[source] = (tokens - cost if allowed else tokens, now)
        if len(self._buckets) > self._max_sources:
            del self._buckets[next(iter(self._buckets))]
        return allowed


def rate_limit_key(address: str) -> str:
    """Return the source that an address counts as: itself, or for IPv6 its /64, which one host may own entirely."""
    try:
        parsed = ipaddress.ip_address(address.strip("[]").partition("%")[0])
    except ValueError:
        return address[:64]
    if parsed.version == 4:
        return str(parsed)
    if isinstance(parsed, ipaddress.IPv6Address) and parsed.ipv4_mapped:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((int(parsed), 64), strict=False))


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
        # The time of the last report, and the refusals since.
        self._kinds: dict[tuple[str, str, str], tuple[float, int]] = {}
        # It is per reason, so that a flood of one cannot hide another.
        self._limit = RateLimit(REPORT_RATE, REPORT_BURST)

    @property
    def has_pending(self) -> bool:
        """Whether a report is pending."""
        return any(unreported for _, unreported in self._kinds.values())

    def record(self, now: float, reason: str, address: str = "", key: str = "") -> list[Refusal]:
        """Count a refusal and return the report that is due, if any."""
        self._counters[f"refused_{reason}"] += 1
        kind = (reason, rate_limit_key(address) if address else "", key)
        if kind not in self._kinds and len(self._kinds) >= MAX_REFUSAL_KINDS:
            kind = (reason, "", "")
        reported_at, unreported = self._kinds.get(kind, (now - REPORT_INTERVAL_SECONDS, 0))
        self._kinds[kind] = (reported_at, unreported + 1)
        return self._report_if_due(now, kind)

    def due(self, now: float) -> list[Refusal]:
        """Return the pending reports that are due, and forget inactive kinds."""
        for kind, (reported_at, unreported) in list(self._kinds.items()):
            if not unreported and now - reported_at >= REPORT_INTERVAL_SECONDS:
                del self._kinds[kind]
        return [refusal for kind in list(self._kinds) for refusal in self._report_if_due(now, kind)]

    def _report_if_due(self, now: float, kind: tuple[str, str, str]) -> list[Refusal]:
        reported_at, unreported = self._kinds[kind]
        if not unreported or now - reported_at < REPORT_INTERVAL_SECONDS or not self._limit.allow(now, kind[0]):
            return []
        self._kinds[kind] = (now, 0)
        return [Refusal(*kind, count=unreported)]
