"""The broker's limit on open files. Near it, new clients are refused with an error that names it."""

import logging
import os
import resource
import time

from covey.errors import Overloaded

log = logging.getLogger(__name__)

LOW_LIMIT = 4096
"""A limit below this is reported. Each connection takes two descriptors, and a subscriber has two connections."""

RESERVED_DESCRIPTORS = 64
"""Descriptors kept for components, peers and files, and for accepting the clients that are then refused."""

WARN_INTERVAL_SECONDS = 60.0
HINT = "raise the hard limit (`ulimit -n`, or `LimitNOFILE=` in a systemd unit) and restart the node"


class OpenFiles:
    """Raises the soft limit of this process to the hard limit, and watches how much of it is used."""

    def __init__(self) -> None:
        self._warned_at = float("-inf")

    def raise_limit(self) -> None:
        """Raise the soft limit, and log the result."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < hard:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            log.info("raised the limit on open files from %d to %d", soft, hard)
        if hard < LOW_LIMIT:
            log.warning("the limit on open files is %d, which allows only few clients; %s", hard, HINT)

    def shortage(self, clients: int, reclaimable: int = 0) -> Overloaded | None:
        """Return the error for a new client if only the reserve is left, and log it once a minute.

        `reclaimable` descriptors are open but count as free.
        """
        if has_ample_descriptors(clients):  # Counting is slow with thousands of clients.
            return None
        limit = file_limit()
        used = limit - free_descriptors()
        if used - reclaimable < limit - RESERVED_DESCRIPTORS:
            return None
        message = f"the broker has {used} open files and its limit is {limit}, so it refuses new clients"
        if time.monotonic() - self._warned_at > WARN_INTERVAL_SECONDS:
            self._warned_at = time.monotonic()
            log.warning("%s; %s", message, HINT)
        return Overloaded(message, f"disconnect some clients, or {HINT}", open_files=limit)


def has_ample_descriptors(clients: int) -> bool:
    """Return whether the limit is far away with this many clients, among which call sockets are counted."""
    return file_limit() >= LOW_LIMIT + 4 * clients


def file_limit() -> int:
    """Return this process's limit on open files."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def free_descriptors() -> int:
    """Return how many more files this process can open."""
    try:
        return file_limit() - len(os.listdir("/proc/self/fd"))  # noqa: PTH208 (only counted)
    except FileNotFoundError:
        return file_limit()
    except OSError:  # Listing needs a descriptor too.
        return 0
