"""The broker's side of the sockets of one client that uses the full protocol.

Every such client has a DEALER. It adds a SUB when it subscribes, and *call sockets* for its threads, which
`transport/call_socket.py` explains.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any

from ... import codec
from ...messages import RESPONSE_KINDS
from ...transport.call_socket import DETACH_ENVELOPE, REQUEST_TRAILER
from ...transport.listener import Incoming, Listener


class ClientSockets:
    """`route(envelope, body)` gets the client's messages, in the order in which it has sent them."""

    def __init__(self, bus: Listener, connection: Incoming, route: Callable[[bytes, Any], None]) -> None:
        self.connection = connection
        self.channel = secrets.token_bytes(16)
        self.feed: Incoming | None = None
        self.call_sockets: dict[bytes, Incoming] = {}
        """By their names."""
        self.awaited: dict[Incoming, int] = {}
        """The id of the request whose response each call socket waits for."""
        self.position = 0
        """The number of messages sent on the DEALER and the SUB, by which the client restores their order."""
        self._bus = bus
        self._route = route
        self._received_bytes = 0
        # The requests of call sockets that have overtaken the DEALER, each with the bytes that it must wait for.
        self._early: dict[Incoming, tuple[int, bytes, Any]] = {}

    def receive(self, envelope: bytes, body: Any) -> None:
        """Route a message of the DEALER, and then the requests that have waited for it."""
        self._received_bytes += len(envelope) + len(body)
        if envelope != DETACH_ENVELOPE:
            self._route(envelope, body)
        elif socket := self.call_sockets.get(bytes(body[:32])):
            self._bus.disconnect(socket)
        if self._early:
            for socket in list(self._early):
                self._route_if_due(socket)

    def receive_call(self, socket: Incoming, envelope: bytes, body: Any, trailer: bytes) -> None:
        """Route the request of a call socket, now or after the client's earlier messages."""
        sent_bytes, self.awaited[socket] = REQUEST_TRAILER.unpack(trailer)
        self._early[socket] = sent_bytes, envelope, body
        self._route_if_due(socket)

    def _route_if_due(self, socket: Incoming) -> None:
        if socket in self._early and self._early[socket][0] <= self._received_bytes:
            _, envelope, body = self._early.pop(socket)
            self._route(envelope, body)

    def remove_call_socket(self, socket: Incoming) -> None:
        """Forget a closed socket. A response for it then goes to the DEALER, where nobody expects it."""
        del self.call_sockets[socket.name]
        self.awaited.pop(socket, None)
        self._early.pop(socket, None)

    def divert(self, envelope_frame: bytes, body: Any) -> bool:
        """Send a message to each call socket that waits for one of its responses. Return whether that was all of it."""
        envelope = codec.decode_envelope(envelope_frame)
        if envelope.kind not in RESPONSE_KINDS:
            return False
        sockets = [socket for socket, call_id in self.awaited.items() if call_id in envelope.ids]
        for socket in sockets:
            del self.awaited[socket]
            self._bus.send(socket, [envelope_frame, body, self.position.to_bytes(8, "big")])
        return len(sockets) == envelope.count
