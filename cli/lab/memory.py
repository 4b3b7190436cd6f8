"""Checks that the host has enough memory for a lab."""

from __future__ import annotations

from pathlib import Path

from ...errors import Refused

NODE_MEGABYTES = {"process": 171, "inline": 64}
"""Approximate memory per node with all built-in controllers, by isolation mode, from `bench/targets.py`."""


def check_memory(nodes: int, isolation: str) -> None:
    """Raise Refused if this many additional nodes would exceed the available memory."""
    available = _available_megabytes()
    needed = nodes * NODE_MEGABYTES[isolation]
    if needed > available:
        max_nodes = {kind: available // megabytes for kind, megabytes in NODE_MEGABYTES.items()}
        raise Refused(
            f"{nodes} nodes with isolation {isolation} need about {needed} MB of memory; {available} MB are available",
            f"start at most {max_nodes['process']} nodes, or {max_nodes['inline']} with --isolation inline",
        )


def _available_megabytes() -> int:
    for line in Path("/proc/meminfo").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == "MemAvailable":
            return int(value.split()[0]) // 1024
    return 1 << 30  # This kernel does not report it.
