"""How a lock is stored: a queue of leased keys, `/app/locks/NAME/LEASE`. Pure: no I/O.

The key with the lowest revision holds the lock, and that revision is the fencing token.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from covey.components.interfaces.registry import RegistryEntry
from covey.components.records.registry_keys import LOCKS_PREFIX
from covey.errors import BadArguments

MAX_NAME_BYTES = 256
MAX_LOCK_VALUE_BYTES = 4096
"""Maximum packed size of a contender's value. Each contender reads the whole queue."""


@dataclass(frozen=True)
class LockHolder:
    """Who holds a lock: its fencing token, the `value` it published, and its node's name, process id and lease.

    `waiting` is the number of contenders queued behind it.
    """

    name: str
    token: int
    value: Any
    node: str
    pid: int
    lease: str
    waiting: int


def lock_prefix(name: str) -> str:
    """Return the registry prefix of a lock's queue, for example to watch it. Raises BadArguments for a bad name."""
    if not isinstance(name, str) or not name or not name.isprintable():
        raise BadArguments("a lock name must be non-empty, printable text")
    segment = escape_name(name)
    if len(segment.encode()) > MAX_NAME_BYTES:
        raise BadArguments(f"a lock name is limited to {MAX_NAME_BYTES} bytes", "each / and % counts as three")
    return f"{LOCKS_PREFIX}{segment}/"


def escape_name(name: str) -> str:
    """Return a lock name, or the start of one, as one key segment."""
    return name.replace("%", "%25").replace("/", "%2F")


def contenders(items: Iterable[RegistryEntry]) -> list[RegistryEntry]:
    """Return the queue entries among listed items, oldest first. Keys not named after their lease are ignored."""
    queued = (item for item in items if item.key.removeprefix(LOCKS_PREFIX).split("/")[1:] == [item.lease])
    return sorted(queued, key=lambda item: item.mod_revision)


def holders(items: Iterable[RegistryEntry]) -> list[LockHolder]:
    """Return the holder of each lock among listed items, by name."""
    queues: dict[str, list[RegistryEntry]] = {}
    for item in contenders(items):
        queues.setdefault(unquote(item.key.removeprefix(LOCKS_PREFIX).split("/")[0]), []).append(item)
    return [_parse_holder(name, queue[0], len(queue) - 1) for name, queue in sorted(queues.items())]


def _parse_holder(name: str, item: RegistryEntry, waiting: int) -> LockHolder:
    contender = item.value if isinstance(item.value, dict) else {}
    node, pid = str(contender.get("node", "")), contender.get("pid")
    pid = pid if isinstance(pid, int) else 0
    return LockHolder(name, item.mod_revision, contender.get("value"), node, pid, item.lease or "", waiting)
