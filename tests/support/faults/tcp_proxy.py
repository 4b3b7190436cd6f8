"""A TCP proxy between two brokers that can be cut, stalled in either direction, or made to refuse connections."""

import asyncio
import socket
from contextlib import suppress

from support.nodes.with_fake_dcm import free_port


class Proxy:
    """Forwards bytes from `port` to `target`.

    The directions are "up" (from the connecting side) and "down". Like TCP, a stalled direction loses nothing, and
    delivers the waiting bytes when it is healed.

    It uses plain sockets, because an asyncio server leaks a connection that it accepts just before it is closed.
    """

    def __init__(self, host: str, target: tuple[str, int]) -> None:
        self.host = host
        self.port = free_port()  # An ephemeral port could be taken while connections are refused.
        self.connections = 0
        self.rate = float("inf")  # Bytes per second in each direction.
        self.recording: bytearray | None = None  # If set, it collects the bytes that go up.
        self._target = target
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._flowing = {"up": asyncio.Event(), "down": asyncio.Event()}
        self._relays: set[asyncio.Task[None]] = set()
        self.heal()

    async def __aenter__(self) -> Proxy:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.refuse()
        if self._relays:
            await asyncio.wait(self._relays)

    async def listen(self) -> None:
        self._listener = _configure(socket.create_server((self.host, self.port)))
        self._loop.add_reader(self._listener, self._accept, self._listener)

    def refuse(self) -> None:
        """Cut all connections and refuse new ones until `listen` is called."""
        if self._listener:
            self._loop.remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        self.cut()

    def cut(self) -> None:
        """Close all connections on both sides. Data in flight is lost."""
        for relay in self._relays:
            relay.cancel()

    def stall(self, *directions: str) -> None:
        for direction in directions:
            self._flowing[direction].clear()

    def heal(self) -> None:
        for event in self._flowing.values():
            event.set()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(BlockingIOError, ConnectionAbortedError):
            client = _configure(listener.accept()[0])
            self.connections += 1
            relay = asyncio.create_task(self._relay(client))
            self._relays.add(relay)
            relay.add_done_callback(self._relays.discard)
            relay.add_done_callback(lambda _: client.close())  # A task that is cancelled early never runs.

    async def _relay(self, client: socket.socket) -> None:
        with _configure(socket.socket()) as target, suppress(OSError):
            await self._loop.sock_connect(target, self._target)
            async with asyncio.TaskGroup() as directions:
                directions.create_task(self._forward("up", client, target))
                directions.create_task(self._forward("down", target, client))

    async def _forward(self, direction: str, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := await self._loop.sock_recv(source, 16_384):
                if direction == "up" and self.recording is not None:
                    self.recording += data
                await self._flowing[direction].wait()
                await self._loop.sock_sendall(sink, data)
                await asyncio.sleep(len(data) / self.rate)
        await self._flowing[direction].wait()  # A stalled direction also delays the end of the stream.
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def _configure(sock: socket.socket) -> socket.socket:
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # Keep the kernel from buffering a whole large message, so that a stall is visible to both ends.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
    return sock
