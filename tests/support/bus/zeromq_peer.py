"""A peer that is a plain libzmq DEALER, and shares no code with covey."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import zmq
from covey.bus.transport.keys import Keys


class RawPeer:
    """Connects to `address` (`host:port`). With `keys`, it uses CURVE with the server key `server`.

    Other options are libzmq socket options.
    """

    def __init__(self, address: str, keys: Keys | None = None, server: str = "", **options: Any) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self._received: list[list[bytes]] = []
        self.socket.setsockopt(zmq.LINGER, 0)
        if keys:
            self.socket.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(server))
            self.socket.setsockopt(zmq.CURVE_PUBLICKEY, bytes.fromhex(keys.public))
            self.socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(keys.secret))
        for name, value in options.items():
            self.socket.setsockopt(getattr(zmq, name), value)
        self.socket.connect(f"tcp://{address}")

    @property
    def received(self) -> list[list[bytes]]:
        """The frames of each message that has arrived."""
        with suppress(zmq.Again):
            while not self.socket.closed:
                self._received.append(self.socket.recv_multipart(zmq.NOBLOCK))
        return self._received

    def send(self, frames: Sequence[bytes]) -> None:
        """Send a message; raises zmq.Again if the queue is full."""
        self.socket.send_multipart(frames, zmq.NOBLOCK)

    def close(self) -> None:
        """Close the socket."""
        self.context.destroy(0)
