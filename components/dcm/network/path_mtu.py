"""Measures the path MTU with datagrams that must not be fragmented. Blocks."""

import time

from .icmp import PACKET_TOO_BIG, IcmpReply, ProbeSocket, open_probe_socket

REPLY_TIMEOUT_SECONDS = 0.2
"""Seconds to wait for each reply."""

RATE_LIMIT_SECONDS = 1.1
"""Seconds until a host's ICMP rate limit allows another reply."""

COMMON_MTUS = (576, 1280, 1400, 1420, 1450, 1480, 1492, 1500, 4000, 8900, 9000, 16000, 32000)
"""Common MTUs, searched when a path drops large packets silently."""


def measure_path_mtu(source: str, target: str, size: int, timeout: float = REPLY_TIMEOUT_SECONDS) -> int | None:
    """Return the path MTU from `source` to `target`, up to `size`, or None if nothing replies.

    Raises OSError. Takes about three seconds when large packets are dropped.
    """
    with open_probe_socket(source, target) as prober:
        if prober.send_probe(timeout) is None:
            return None
        # Silence may be a lost packet or the ICMP rate limit, so the last attempt waits that limit out.
        for pause in (0.0, 0.0, RATE_LIMIT_SECONDS):
            time.sleep(pause)
            reply = prober.send_probe(timeout, size=size)
            if reply is not None:
                return _reported_mtu(prober, reply) or size
        smaller = [mtu for mtu in COMMON_MTUS if mtu < size]
        # Sizes before `low` pass, and sizes from `high` on do not.
        low, high = 0, len(smaller)
        while low < high:
            middle = (low + high) // 2
            reply = prober.send_probe(timeout, size=smaller[middle])
            if reply is None:
                high = middle
            elif reported := _reported_mtu(prober, reply):
                return reported
            else:
                low = middle + 1
        return smaller[low - 1] if low else None


def _reported_mtu(prober: ProbeSocket, reply: IcmpReply) -> int:
    """Return the next-hop MTU of a "packet too big" reply, or 0 for any other reply."""
    return reply.mtu if reply.type_and_code == PACKET_TOO_BIG[prober.version] else 0
