"""A TCP proxy between two brokers that can be cut, stalled in either direction, or made to refuse connections."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Any

from support.nodes.with_fake_dcm import free_port


class Proxy:
    """Forwards bytes from `port` to `target`.

    The directions are "up" (from the connecting side) and "down". Like TCP, a stalled direction loses nothing, and
    delivers the waiting bytes when it is healed.
    """

    def __init__(self, host: str, target: tuple[str, int]) -> None:
        self.host = host
        self.port = free_port()  # An ephemeral port could be taken while connections are refused.
        self.connections = 0
        self.rate = float("inf")  # Bytes per second in each direction.
        self._target = target
        self._server: asyncio.Server | None = None
        self._flowing = {"up": asyncio.Event(), "down": asyncio.Event()}
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self.heal()

    async def __aenter__(self) -> Proxy:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.refuse()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def listen(self) -> None:
        listening = socket.create_server((self.host, self.port))
        _limit_receive_buffer(listening)  # Accepted sockets inherit the limit.
        self._server = await asyncio.start_server(self._accept, sock=listening)
        self.port = self._server.sockets[0].getsockname()[1]

    def refuse(self) -> None:
        """Cut all connections and refuse new ones until `listen` is called."""
        if self._server:
            self._server.close()
            self._server = None
        self.cut()

    def cut(self) -> None:
        """Reset all connections on both sides. Data in flight is lost."""
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    def stall(self, *directions: str) -> None:
        for direction in directions:
            self._flowing[direction].clear()

    def heal(self) -> None:
        for event in self._flowing.values():
            event.set()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            target_reader, target_writer = await asyncio.open_connection(*self._target)
        except OSError:
            writer.transport.abort()
            return
        _limit_receive_buffer(target_writer.get_extra_info("socket"))
        self._writers |= {writer, target_writer}
        for direction, source, sink in (("up", reader, target_writer), ("down", target_reader, writer)):
            task = asyncio.create_task(self._forward(direction, source, sink))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _forward(self, direction: str, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(16_384):
                await self._flowing[direction].wait()
                sink.write(data)
                await sink.drain()
                await asyncio.sleep(len(data) / self.rate)
        await self._flowing[direction].wait()  # A stalled direction also delays the end of the stream.
        sink.close()


def _limit_receive_buffer(sock: Any) -> None:
    """Keep the kernel from buffering a whole large message, so that a stall is visible to both ends."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
