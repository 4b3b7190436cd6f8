"""Which messages go first when a link or a service cannot take them all. Pure: no I/O."""

from __future__ import annotations

import enum

SMALL_BYTES = 4096
"""A message of at most this size is small: it takes a few packets, and delays no other noticeably."""

_URGENT_PREFIXES = ("registry.lease_renew", "registry.message", "liveness.")
_LOG_TOPICS = ("registry.message.append", "registry.message.part")


class Priority(enum.IntEnum):
    """The classes of traffic, most important first."""

    URGENT = 0  # Heartbeats, votes and lease renewals. If one is late, a node or a lock counts as lost.
    COMPONENT = 1  # The other calls between components.
    CALL = 2  # Users' calls.
    STREAM = 3  # Events, taps, snapshots and backups.


def is_urgent(topic: str) -> bool:
    """Whether the requests and responses on a topic keep a membership, a leadership or a lease alive."""
    return topic.startswith(_URGENT_PREFIXES) and topic not in _LOG_TOPICS
