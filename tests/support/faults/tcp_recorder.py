"""A TCP proxy that records the bytes that its clients send, and can replay them."""

import contextlib
import selectors
import socket
import threading
from types import TracebackType


class Recorder:
    """Proxies `port` to `target` (host, port) while the context is open."""

    def __init__(self, target: tuple[str, int]) -> None:
        self._target = target
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listening.getsockname()[1]
        self.sent: list[list[bytes]] = []
        """The chunks that each client sent."""
        self._stop, self._stopped = socket.socketpair()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Recorder:
        self._thread.start()
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        self._stop.close()
        self._thread.join()
        self._stopped.close()
        self._listening.close()

    def _run(self) -> None:
        peers: dict[socket.socket, tuple[socket.socket, list[bytes]]] = {}
        with selectors.DefaultSelector() as selector:
            for sock in (self._listening, self._stopped):
                selector.register(sock, selectors.EVENT_READ)
            while True:
                for key, _ in selector.select():
                    ready = key.fileobj
                    assert isinstance(ready, socket.socket)
                    if ready is self._stopped:
                        for sock in peers:
                            sock.close()
                        return
                    if ready is self._listening:
                        client = ready.accept()[0]
                        server = socket.create_connection(self._target)
                        self.sent.append([])
                        peers[client], peers[server] = (server, self.sent[-1]), (client, [])
                        for sock in (client, server):
                            selector.register(sock, selectors.EVENT_READ)
                        continue
                    if ready not in peers:
                        continue  # Its other end was closed earlier in this batch of events.
                    other, recording = peers[ready]
                    data = _receive(ready)
                    recording.append(data)
                    if data:
                        with contextlib.suppress(OSError):
                            other.sendall(data)
                        continue
                    for sock in (ready, other):
                        selector.unregister(sock)
                        del peers[sock]
                        sock.close()

    def play(self, number: int = 0, *, pieces: bool = True) -> bytes:
        """Replay a client's bytes on a new connection, and return the whole response.

        With `pieces`, each chunk is sent only after a response to the previous one, or a short timeout.
        """
        sent = [piece for piece in self.sent[number] if piece]
        response = b""
        with socket.create_connection(self._target) as connection:
            connection.settimeout(0.2)
            for piece in sent if pieces else [b"".join(sent)]:
                with contextlib.suppress(OSError):
                    connection.sendall(piece)
                with contextlib.suppress(OSError):
                    response += connection.recv(65536)
            connection.settimeout(5)
            while data := _receive(connection):
                response += data
        return response


def _receive(ready: socket.socket) -> bytes:
    try:
        return ready.recv(65536)
    except OSError:
        return b""
