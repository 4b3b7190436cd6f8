"""Judges the registry's servers from its status."""

from covey.components.interfaces.registry import RegistrySummary, ServerStatus
from msgspec import UNSET


def last_recovery_time(status: RegistrySummary) -> int | None:
    """Return the Unix time of the last restore or forced recovery, 0 if there was none, or None if unknown."""
    positions = [status.incarnation, *(server.incarnation for server in status.servers)]
    generations = [position[0] for position in positions if position]
    return max(generations) // 1000 if generations else None  # A generation is a time in milliseconds.


def count_failed_voters(status: RegistrySummary) -> dict[str, int]:
    """Return the number of voters that cannot store a write now, by a description of their failure."""
    voters = [server for server in status.servers if server.voter]
    return {
        "offline": sum(server.state == "offline" for server in voters),
        "damaged": sum(server.state == "damaged" for server in voters),
        "with a full disk": sum(
            server.state in ("primary", "follower") and bool(server.disk_full) for server in voters
        ),
        "far behind": sum(bool(server.far_behind) and not server.disk_full for server in voters),
    }


SLOW_WRITE_SECONDS = 0.1
"""The write latency from which a server's disk is reported as slow."""


def find_slow_disks(servers: list[ServerStatus]) -> dict[int, float]:
    """Return the write latency in seconds of each server whose disk is slow, by its number."""
    latencies = {server.number: server.write_seconds or 0.0 for server in servers}
    return {number: seconds for number, seconds in latencies.items() if seconds >= SLOW_WRITE_SECONDS}


def failures_tolerated_now(status: RegistrySummary) -> int | None:
    """Return how many more voters may fail, or None if that is unknown."""
    if status.tolerates is UNSET or any(server.voter and server.timed_out for server in status.servers):
        return None
    return max(status.tolerates - sum(count_failed_voters(status).values()), 0)
