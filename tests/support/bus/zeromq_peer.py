"""A peer that is a plain libzmq DEALER, and shares no code with covey."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import zmq
from covey.bus.transport.keys import Keys


class RawPeer:
    """Connects to `address` (`host:port`) on the running loop. With `keys`, it uses CURVE with the server key `server`.

    `received` collects the frames of each message. Other options are libzmq socket options.
    """

    def __init__(self, address: str, keys: Keys | None = None, server: str = "", **options: Any) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.received: list[list[bytes]] = []
        self.socket.setsockopt(zmq.LINGER, 0)
        if keys:
            self.socket.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(server))
            self.socket.setsockopt(zmq.CURVE_PUBLICKEY, bytes.fromhex(keys.public))
            self.socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(keys.secret))
        for name, value in options.items():
            self.socket.setsockopt(getattr(zmq, name), value)
        self.socket.connect(f"tcp://{address}")
        self._reading = asyncio.ensure_future(self._read())

    def send(self, frames: Sequence[bytes]) -> None:
        """Send a message; raises zmq.Again if the queue is full."""
        self.socket.send_multipart(frames, zmq.NOBLOCK)

    def close(self) -> None:
        """Close the socket."""
        self._reading.cancel()
        self.context.destroy(0)

    async def _read(self) -> None:
        while True:
            try:
                self.received.append(self.socket.recv_multipart(zmq.NOBLOCK))
            except zmq.Again:
                await asyncio.sleep(0.002)
