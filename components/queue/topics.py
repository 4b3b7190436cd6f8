"""Which topics a durable event or a subscription may have. The rules are those of the bus for plain events."""

import asyncio
import math
from collections.abc import Collection

import covey
from covey.bus.server.interface import call_broker

RESERVED_CACHE_SECONDS = 5.0
"""Names are reserved only when a node loads a plugin, so asking for each event would be a waste."""


class ReservedNames:
    """The names of this node's components. A topic that begins with one belongs to that component."""

    def __init__(self, bus: covey.Connection) -> None:
        self._bus = bus
        self._names: frozenset[str] = frozenset()
        self._expiry = -math.inf

    async def fetch(self) -> frozenset[str]:
        """Return the names, from the broker unless they are recent."""
        now = asyncio.get_running_loop().time()
        if now >= self._expiry:
            with covey.polling(self._bus):  # It is no part of the trace that happens to find the names expired.
                self._names = frozenset(await call_broker(self._bus).reserved())
            self._expiry = now + RESERVED_CACHE_SECONDS
        return self._names


def is_reserved(topic: str, reserved_names: Collection[str]) -> bool:
    """Return whether a topic, or all that a pattern matches, belongs to a component."""
    return topic.partition(".")[0] in reserved_names


def check_topic(topic: str, reserved_names: Collection[str]) -> None:
    """Raise UsageError or Denied unless a durable event may have this topic."""
    if "*" in topic:
        raise covey.UsageError(f"cannot publish to the pattern {topic!r}", "name one topic, such as order.placed")
    _refuse_reserved(topic, reserved_names)


def check_pattern(pattern: str, reserved_names: Collection[str]) -> None:
    """Raise UsageError or Denied unless a queue may subscribe to this topic or pattern."""
    if pattern != "*" and "*" in pattern.removesuffix(".*"):
        raise covey.UsageError(f"cannot subscribe to {pattern!r}", "a topic is a name, or `name.*` for all below it")
    _refuse_reserved(pattern, reserved_names)


def _refuse_reserved(topic: str, reserved_names: Collection[str]) -> None:
    if is_reserved(topic, reserved_names):
        message = f"the topic {topic!r} is reserved for covey's components, whose events are never durable"
        raise covey.Denied(message, "begin the topic with a name of your own")
