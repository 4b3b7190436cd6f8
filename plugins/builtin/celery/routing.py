"""Keeps the bindings of queues in the registry, where every producer sees them."""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import covey
from kombu.transport.virtual.exchange import TopicExchange

from .connection import call_when_online
from .namespace import Namespace, to_covey_name


class Binding(NamedTuple):
    """Says that a queue gets an exchange's messages. `type` is the exchange's, which a producer may not know."""

    exchange: str
    type: str
    routing_key: str
    queue: str

    @property
    def is_broadcast(self) -> bool:
        """Whether the exchange's messages also travel as events. Those of remote control end with `.pidbox`."""
        return self.type == "fanout" or self.exchange.endswith(".pidbox")

    def matches(self, routing_key: str) -> bool:
        """Return whether the queue gets a message with this key."""
        if self.type == "topic":
            return bool(re.match(TopicExchange(None).key_to_pattern(self.routing_key), routing_key))
        return self.type == "fanout" or routing_key == self.routing_key


class Bindings:
    """The stored bindings. Each operation may take `timeout` seconds."""

    def __init__(self, bus: covey.SyncConnection, namespace: Namespace, timeout: float) -> None:
        self._bus = bus
        self._prefix = f"{namespace.key_prefix}bindings/"
        self._registry = bus.registry
        self._timeout = timeout

    def add(self, binding: Binding) -> None:
        """Store a binding. Every producer declares it again, which then costs no write."""
        key = self._to_key(binding)
        with suppress(covey.KeyNotFound):
            if self._call(self._registry.get, key).value == list(binding):
                return
        self._call(self._registry.put, key, list(binding))

    def remove(self, binding: Binding) -> None:
        """Delete a binding, if it is stored."""
        self._call(self._registry.delete, self._to_key(binding))

    def find_queues(self, exchange: str, routing_key: str) -> set[str]:
        """Return the queues that get a message."""
        entries = self._call(self._registry.ls, f"{self._prefix}{to_covey_name(exchange)}/")
        bindings = (Binding(*entry.value) for entry in entries)
        return {binding.queue for binding in bindings if binding.matches(routing_key)}

    def _call[T](self, method: Callable[..., T], *arguments: Any) -> T:
        return call_when_online(self._bus, self._timeout, partial(method, *arguments, timeout=self._timeout))

    def _to_key(self, binding: Binding) -> str:
        return self._prefix + "/".join(map(to_covey_name, (binding.exchange, binding.queue, binding.routing_key)))
