"""Which messages go first when a link or a service cannot take them all. Pure: no I/O."""

import enum

from covey.bus.messages import Envelope, Role

SMALL_BYTES = 4096
"""A message of at most this size is small: it takes a few packets, and delays no other noticeably."""

USER_LABEL = ".user"
"""Ends the topic of a request that a registry forwards for a user. A service ignores what follows a method's name."""

LEASE_RENEWAL_TOPIC = "registry.lease_renew"

_URGENT_PREFIXES = (LEASE_RENEWAL_TOPIC, "registry.message", "liveness.", "groups.message.beat")
_LOG_TOPICS = ("registry.message.append", "registry.message.part")


class Priority(enum.IntEnum):
    """The classes of traffic, most important first."""

    URGENT = 0  # Heartbeats, votes and lease renewals. If one is late, a node or a lock counts as lost.
    COMPONENT = 1  # The other calls between components.
    CALL = 2  # Users' calls.
    SMALL_EVENT = 3  # Among the streams, only one of these would leave for each piece of a large message.
    STREAM = 4  # Larger events, taps, snapshots and backups.


def is_for_user(topic: str) -> bool:
    """Whether a topic has a user's priority, although a component sends its requests."""
    return topic.endswith(USER_LABEL) and topic.startswith("registry.")


def without_user_label(topic: str) -> str:
    """Return a topic as the tools show it: a method has one name, whoever it was forwarded for."""
    return topic.removesuffix(USER_LABEL) if is_for_user(topic) else topic


def mixed_topic(topic: str) -> str:
    """Return the topic of a mixed batch that has an item on `topic`. It has the same priority."""
    label = USER_LABEL if is_for_user(topic) else ""
    return f"{topic.partition('.')[0]}.*{label}"


def is_urgent(topic: str) -> bool:
    """Whether the requests and responses on a topic keep a membership, a leadership or a lease alive."""
    return topic.startswith(_URGENT_PREFIXES) and topic not in _LOG_TOPICS


def serves_cluster(role: int, request: Envelope) -> bool:
    """Whether a request from a sender with this role must get through to a service that users have flooded."""
    if role == Role.COMPONENT:
        return not is_for_user(request.topic)
    # Only calls qualify, because nothing limits how many one-way requests a client has in flight.
    return request.topic == LEASE_RENEWAL_TOPIC and bool(request.ids)
