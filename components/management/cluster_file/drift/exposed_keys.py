"""Finds the declared files of this node that have a private key, no `Mode`, and access for all users.

The controller makes a file private when it writes a key. It leaves the mode of a file that has its key already, because
the service that reads it may depend on that.
"""

import asyncio
import os
import stat
from contextlib import suppress

from covey.bus.rpc.typed.interface import Caller
from covey.components.interfaces.health import Finding
from covey.components.records.declarations import PRIVATE_KEY_PATTERN
from covey.controllers.schema.queries import AssignedResource, query_resources
from covey.errors import CoveyError

MAX_READ_BYTES = 1024 * 1024
"""The size of the largest file that the controller writes."""

TIMEOUT_SECONDS = 5.0

HINT = "give its declaration `Mode: '0600'`, and an `Owner` if a service's own user reads it; consider a new key"


async def find_exposed_keys(caller: Caller) -> tuple[str, ...]:
    """Return the paths of these files."""
    try:
        declared = await query_resources(caller, timeout=TIMEOUT_SECONDS).declared_local(cls="File")
    except CoveyError:  # The check of the declared resources reports a class that is declared and unavailable.
        return ()
    paths = [each.key["Path"] for each in declared.items or () if _has_content_without_mode(each)]
    return await asyncio.to_thread(lambda: tuple(filter(_is_exposed_key, paths)))


def describe_exposed_key(node: int, node_name: str, path: str) -> Finding:
    """Return the finding for one of these files."""
    message = f"{path} on {node_name} has a private key that all users can read"
    return Finding("doctor.exposed_key", "error", node, message, HINT)


def _has_content_without_mode(file: AssignedResource) -> bool:
    has_content = any(file.values.get(name) for name in ("Content", "Template"))
    return "Path" in file.key and has_content and file.values.get("Mode") is None  # A plugin may own the name `File`.


def _is_exposed_key(path: str) -> bool:
    """Return whether a regular file has a private key that all users may read. Blocks."""
    with suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISREG(mode) and mode & stat.S_IROTH:
            # Somebody may just have put a link or a FIFO at the path.
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                return PRIVATE_KEY_PATTERN.search(file.read(MAX_READ_BYTES) or b"") is not None
    return False
