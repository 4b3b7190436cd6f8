"""How the core marks what it starts for a failover service, and how the guard finds it."""

import hashlib
import os
from pathlib import Path
from urllib.parse import quote


def service_tag(guard_directory: Path, service: str) -> str:
    """Return the tag of a service's processes on one node, which is also the name of the service's cgroup."""
    # Each node on a host has its own guard directory, so the hash keeps their tags apart.
    node_hash = hashlib.sha256(os.fsencode(guard_directory)).hexdigest()[:8]
    return f"covey-{node_hash}-{quote(service, safe='')}"
