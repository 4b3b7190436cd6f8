"""Holds the control messages that name a node until a starting broker knows the nodes. Pure: no I/O.

Clients reconnect and subscribe as soon as the broker listens, which is before the DCM has configured it.
"""

from typing import Any, NamedTuple

from covey.bus import codec
from covey.bus.messages import ALL_NODES, RESOLVE, ROLE_SHARES, SUBSCRIBE, UNSUBSCRIBE, Envelope, Kind
from covey.bus.peers.endpoints import LocalClient
from covey.errors import Malformed

MAX_HELD_LOOKUPS = 10_000
MAX_LOOKUP_BYTES = 2048

_NODE_KEYS = {SUBSCRIBE: "node", UNSUBSCRIBE: "node", RESOLVE: "name"}
"""The key of each message's body that may be the name of a node."""


class Lookup(NamedTuple):
    """A control message that needs the number of a named node."""

    client: LocalClient
    envelope: Envelope
    body: bytes


class EarlyLookups:
    """The lookups that arrive before the broker's first configuration, in order."""

    def __init__(self) -> None:
        self._is_holding = True
        self._held: list[Lookup] = []

    def hold(self, client: LocalClient, envelope: Envelope, body: Any) -> bool:
        """Keep a control message if it has to wait and there is capacity. Return whether it was kept."""
        if not self._is_holding or not _names_a_node(envelope, body):
            return False
        if len(self._held) >= MAX_HELD_LOOKUPS * ROLE_SHARES[client.role]:
            return False
        # The envelope's other fields are unused, and can be large.
        self._held.append(Lookup(client, Envelope(Kind.CONTROL, envelope.ids[:1], topic=envelope.topic), bytes(body)))
        return True

    def release(self) -> list[Lookup]:
        """Stop holding, and return the lookups of the clients that are still connected."""
        self._is_holding = False
        lookups = [lookup for lookup in self._held if not lookup.client.is_closed]
        self._held.clear()
        return lookups


def _names_a_node(envelope: Envelope, body: Any) -> bool:
    """Whether a control message refers to one node by name, so that handling it needs the list of nodes."""
    if envelope.topic not in _NODE_KEYS or len(body) > MAX_LOOKUP_BYTES:
        return False
    try:
        fields = codec.decode_body(body)
    except Malformed:
        return False
    node = fields.get(_NODE_KEYS[envelope.topic]) if isinstance(fields, dict) else None
    return isinstance(node, str) and node != ALL_NODES
