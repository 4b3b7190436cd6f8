"""A further DEALER of a client, on which a thread makes one call at a time without the client's event loop.

The socket *attaches* to its client with that client's channel. The broker treats its requests as the client's, and
sends their responses back on it. Each message says how far the client's own connection had got, which keeps the order:

- A request has the bytes that the client has sent. The broker routes it only after those.
- A response has the position of the last message for the client. The thread returns only once that is handled.
- A thread that stops waiting closes the socket, and the client *detaches* it. A request that has not been routed by
  then never is, so it cannot follow the thread's later messages.
"""

import select
import struct
from collections.abc import Callable
from typing import Any

import zmq
from covey.bus import codec
from covey.bus.messages import Envelope, Kind

from .sockets import ZERO_COPY_BYTES, ZERO_COPY_SEND_BYTES, can_share_frames

MAX_SOCKETS = 4
"""Sockets for one client. Further threads call through the event loop, which combines their requests."""

ATTACH_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic="attach"))
DETACH_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic="detach"))

REQUEST_PREFIX = struct.Struct(">QQ")
"""Precedes a request's envelope: the bytes that the client has sent on its own connection, and the request's id."""

POSITION_BYTES = 8
"""The size of the position that precedes a response's envelope."""

# Plain integers: operations on pyzmq's flag enums cost more than the calls that take them.
_MORE, _NOBLOCK, _POLLIN = int(zmq.SNDMORE), int(zmq.NOBLOCK), int(zmq.POLLIN)
_EVENTS = zmq.EVENTS


class CallSocket:
    """Takes over a DEALER that is connecting to the broker. Only one thread at a time may use it."""

    def __init__(self, dealer: zmq.Socket[bytes], channel: bytes) -> None:
        self.name = b""
        """What the broker calls this socket, once it has confirmed that it is attached."""
        self._dealer = dealer
        self._get: Callable[[int], Any] = dealer.get
        self._poller = select.poll()
        self._poller.register(dealer.fileno(), select.POLLIN)
        dealer.send_multipart([ATTACH_ENVELOPE, channel])

    def is_attached(self) -> bool:
        """Return whether the socket can be used. That never happens if the broker is short of descriptors."""
        if not self.name and self._dealer.poll(0):
            _, self.name = self._dealer.recv_multipart()
        return bool(self.name)

    def send(self, envelope: bytes, body: bytes, sent_bytes: int, call_id: int) -> None:
        """Send a request, which follows the first `sent_bytes` of the client's own connection."""
        send = self._dealer.send
        send(REQUEST_PREFIX.pack(sent_bytes, call_id) + envelope, _MORE)
        send(body, 0, len(body) < ZERO_COPY_SEND_BYTES or not can_share_frames())

    def receive(self, seconds: float) -> tuple[bytes, Any, int] | None:
        """Return the envelope, body and position of the response, or None if it has not come. Wait at most `seconds`.

        pyzmq's own timeouts start again after each signal, so frequent signals would keep them from ending.
        """
        # The descriptor is edge-triggered: it reports a message only after a check has found none.
        if not self._get(_EVENTS) & _POLLIN:
            self._poller.poll(seconds * 1000)
        receive = self._dealer.recv
        try:
            head = receive(_NOBLOCK)
        except zmq.Again:
            return None
        frame = receive(0, False)
        body = frame.bytes if len(frame) < ZERO_COPY_BYTES else frame.buffer
        return head[POSITION_BYTES:], body, int.from_bytes(head[:POSITION_BYTES], "big")

    def close(self) -> None:
        """Close the socket. May be called again."""
        self._dealer.close()
