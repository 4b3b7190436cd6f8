"""Measures the hop count to an address with TTL-limited datagrams, like traceroute. Blocks."""

from .icmp import PORT_UNREACHABLE, TIME_EXCEEDED, open_probe_socket

MAX_HOPS = 16
"""Maximum hops to probe."""

REPLY_TIMEOUT_SECONDS = 0.3
"""Seconds to wait for each reply."""

MAX_UNANSWERED_PROBES = 3
"""Consecutive unanswered probes before giving up."""


def measure_hops(source: str, target: str, timeout: float = REPLY_TIMEOUT_SECONDS) -> int | None:
    """Return the hops from `source` to `target` (1: same subnetwork), or None if unknown. Raises OSError."""
    with open_probe_socket(source, target) as prober:
        unanswered = 0
        for hops in range(1, MAX_HOPS + 1):
            reply = prober.send_probe(timeout, hops=hops)
            if reply is None:
                unanswered += 1
                if unanswered == MAX_UNANSWERED_PROBES:
                    return None
                continue
            unanswered = 0
            if reply.type_and_code == PORT_UNREACHABLE[prober.version]:
                return hops
            if reply.type_and_code != TIME_EXCEEDED[prober.version]:
                return None
    return None
