"""The broker's side of the sockets of one client that uses the full protocol.

Every such client has a DEALER. It adds a SUB when it subscribes, and *call sockets* for its threads, which
`transport/call_socket.py` explains.
"""

import secrets
from collections.abc import Callable
from typing import Any

from covey.bus import codec
from covey.bus.messages import RESPONSE_KINDS
from covey.bus.transport.call_socket import DETACH_ENVELOPE, POSITION_BYTES, REQUEST_PREFIX
from covey.bus.transport.listener import Incoming, Listener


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
            due = [socket for socket, (sent_bytes, *_) in self._early.items() if sent_bytes <= self._received_bytes]
            for _, early_envelope, early_body in [self._early.pop(socket) for socket in due]:
                self._route(early_envelope, early_body)

    def receive_call(self, socket: Incoming, head: bytes, body: Any) -> None:
        """Route the request of a call socket, now or after the client's earlier messages."""
        sent_bytes, self.awaited[socket] = REQUEST_PREFIX.unpack_from(head)
        envelope = head[REQUEST_PREFIX.size :]
        if sent_bytes <= self._received_bytes:
            self._route(envelope, body)
        else:
            self._early[socket] = sent_bytes, envelope, body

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
            self._bus.send(socket, [self.position.to_bytes(POSITION_BYTES, "big") + envelope_frame, body])
        return len(sockets) == envelope.count
