"""Checks that the host has enough memory for a lab."""

import psutil
from covey.errors import Refused

NODE_MEGABYTES = {"process": 171, "inline": 64}
"""Approximate memory per node with all built-in controllers, by isolation mode, from `bench/targets.py`."""


def check_memory(nodes: int, isolation: str) -> None:
    """Raise Refused if this many additional nodes would exceed the available memory."""
    available = psutil.virtual_memory().available // 2**20
    needed = nodes * NODE_MEGABYTES[isolation]
    if needed > available:
        max_nodes = {kind: available // megabytes for kind, megabytes in NODE_MEGABYTES.items()}
        raise Refused(
            f"{nodes} nodes with isolation {isolation} need about {needed} MB of memory; {available} MB are available",
            f"start at most {max_nodes['process']} nodes, or {max_nodes['inline']} with --isolation inline",
        )
