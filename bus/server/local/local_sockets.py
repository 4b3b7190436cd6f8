"""The broker's side of all local clients: those on its Unix sockets, and those in its own process.

Each client has a number, by which the router knows it. The kernel reports its uid and pid.

Event updates go out on an XPUB socket, under one topic per client. libzmq's own fan-out limits a queue in messages and
drops without notice; a topic per client lets the router limit it in bytes and count exactly what the client missed.
"""

import os
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import zmq
from covey.bus.codec import MAX_BODY_BYTES
from covey.bus.messages import MAX_CLIENTS
from covey.bus.transport.call_socket import ATTACH_ENVELOPE, MAX_SOCKETS, REQUEST_PREFIX
from covey.bus.transport.dispatcher import BROKER_SLICE_SECONDS, Channel, Dispatcher
from covey.bus.transport.ipc import FEED_SOCKET, SYNC_ENVELOPE
from covey.bus.transport.listener import Incoming, Listener
from covey.bus.transport.sockets import new_context

from .admission import BATCH_CONNECTIONS, Admission
from .client_sockets import ClientSockets
from .json_gateway import JsonClient, is_request
from .large_messages import LargeMessages
from .open_files import LOW_LIMIT, file_limit, has_ample_descriptors
from .publisher import SUBSCRIPTION_OPTIONS, Publisher

MAX_UNREGISTERED = 256
"""Connections to the bus or feed socket that have not registered. Beyond this, the oldest is closed."""

REGISTER_GRACE_SECONDS = 1.0
"""Seconds that a connection has to register before it may be closed for lack of descriptors."""

READ_AHEAD_MESSAGES = 100_000
"""Messages that libzmq reads ahead per client. It is high because libzmq discards the unread input of a client that
disconnects while this queue is full. `input_limit` bounds the bytes."""

_MALFORMED_KINDS = {
    "huge": "huge",
    "truncated": "truncated",
    "silent": "silent",
    "handshake": "greeting",
    "null": "greeting",
}


class LocalSockets:
    """The local sockets in `folder`. `on_message(number, envelope, body)` receives each message, `on_end(number)` each
    disconnect, and `on_malformed(kind)` each protocol error. `admit_plain(uid)` guards `events.sock`.

    `on_diverted(number, size)` reports a response that has gone to a call socket, and will not be acknowledged.
    """

    def __init__(
        self,
        directory: Path,
        on_message: Callable[[int, bytes, Any], None],
        on_malformed: Callable[[str], None],
        on_drained: Callable[[], None],
        on_end: Callable[[int], None],
        admit_plain: Callable[[int], bool],
        on_diverted: Callable[[int, int], None],
    ) -> None:
        self.path = str(directory / "bus.sock")
        self.dispatcher = Dispatcher(BROKER_SLICE_SECONDS)
        self.inbox = Channel(self.dispatcher, on_message, on_drained)
        self._on_message = on_message
        self._on_malformed = on_malformed
        self._on_end = on_end
        self._on_diverted = on_diverted
        self._clients: dict[int, ClientSockets | JsonClient | Channel] = {}
        self._connections: dict[int, tuple[Listener, Incoming]] = {}
        self._channels: dict[bytes, ClientSockets] = {}
        self._feeds: dict[Incoming, ClientSockets] = {}
        self.call_sockets: dict[Incoming, ClientSockets] = {}
        self._large_messages = LargeMessages(self._on_bus_message, on_drained)
        self._context = new_context()
        # No ZAP handler: a client that does not wait for the handshake would never get past its delay.
        listener = partial(Listener, self._context, on_close=self._on_close, on_drained=on_drained)
        self._bus: Listener = listener(
            zmq.ROUTER,
            on_open=lambda *arguments: self._on_open(self._bus, MAX_UNREGISTERED, *arguments),
            on_message=self._large_messages.put,
            max_frame=MAX_BODY_BYTES,
            rcvhwm=READ_AHEAD_MESSAGES,
        )
        self._feed: Listener = listener(
            zmq.XPUB,
            on_open=lambda *arguments: self._on_open(self._feed, MAX_UNREGISTERED, *arguments),
            on_message=self._on_feed_message,
            **SUBSCRIPTION_OPTIONS,
        )
        self._publish: Listener = listener(
            zmq.SUB,
            on_open=lambda *arguments: self._on_open(self._publish, MAX_CLIENTS, *arguments),
            on_message=self._on_publish_message,
            max_frame=MAX_BODY_BYTES,
            rcvhwm=READ_AHEAD_MESSAGES,
            subscribe=b"",
        )
        self.publisher = Publisher(self._context, on_malformed, admit_plain)
        self._unregistered: dict[Listener, dict[Incoming, float]] = {self._bus: {}, self._feed: {}, self._publish: {}}
        self._admission = Admission() if file_limit() <= LOW_LIMIT else None

    def bind(self) -> None:
        """Create the socket files; raises CoveyError."""
        path = Path(self.path)
        names = {self._feed: FEED_SOCKET, self._publish: "publish.sock", self.publisher.listener: "events.sock"}
        for listener, name in {**names, self._bus: path.name}.items():
            if self._admission:
                free_some_descriptors = self._close_oldest_unregistered if listener is self._bus else None
                self._admission.listen(listener, path.with_name(name), free_some_descriptors)
            else:
                listener.bind_ipc(path.with_name(name))

    @property
    def reclaimable(self) -> int:
        """The descriptors of connections that have not registered, if these can be closed in a shortage."""
        return 2 * len(self._unregistered[self._bus]) if self._admission else 0

    def put(self, number: int, envelope: bytes, body: Any, update: bool = False) -> None:
        """Send a message to a client, unless it has gone. An `update` is a live event, as opposed to a retained one."""
        client = self._clients.get(number)
        if not isinstance(client, ClientSockets):
            if client is not None:
                client.put(envelope, body)
            return
        if client.awaited and not update and client.divert(envelope, body):
            self._on_diverted(number, len(envelope) + len(body))
            return
        client.position += 1
        if client.feed is None:
            self._bus.send(client.connection, [envelope, body])
        elif update:
            self._feed.send(client.feed, [client.channel + client.position.to_bytes(8, "big"), envelope, body])
        else:
            self._bus.send(client.connection, [envelope, body, client.position.to_bytes(8, "big")])

    def credentials(self, number: int) -> tuple[int, int] | None:
        """Return a client's uid and pid, or None if it has gone. The pid 0 means this process."""
        if number in self._connections:
            connection = self._connections[number][1]
            return connection.uid, connection.pid
        return (os.getuid(), 0) if number in self._clients else None

    def channel(self, number: int) -> bytes:
        """Return a client's topic on the feed socket; empty if it cannot use one."""
        client = self._clients.get(number)
        return client.channel if isinstance(client, ClientSockets) else b""

    def admit(self, number: int, component: bool) -> None:
        """Record that a client has registered with the router."""
        if number in self._connections:
            listener, connection = self._connections[number]
            self._unregistered[listener].pop(connection, None)
            if component:
                listener.trust(connection)
                self._large_messages.components.add(connection)

    def end(self, number: int) -> None:
        """Disconnect a client."""
        if number in self._connections:
            listener, connection = self._connections[number]
            listener.disconnect(connection)

    def join(self, number: int, channel: Channel) -> None:
        """Add a client in this process."""
        self._clients[number] = channel

    def leave(self, number: int) -> None:
        """Remove a client in this process."""
        self._clients.pop(number, None)

    def close(self) -> None:
        """Close all sockets. May be called again."""
        self.inbox.close()
        self._large_messages.discard()
        if self._admission:
            self._admission.close()
        for client in self._clients.values():
            if isinstance(client, JsonClient):
                client.close()
        self._clients.clear()
        for listener in (*self._unregistered, self.publisher.listener):
            listener.close()
        self._context.term()

    def _on_open(self, listener: Listener, limit: int, connection: Incoming, _: socket.socket) -> None:
        unregistered = self._unregistered[listener]
        unregistered[connection] = time.monotonic()
        if len(unregistered) > limit:
            listener.disconnect(next(iter(unregistered)), "silent")

    def _close_oldest_unregistered(self) -> None:
        """Free descriptors, so that components can connect and other clients can be told why they are refused."""
        for connection, opened_at in list(self._unregistered[self._bus].items())[:BATCH_CONNECTIONS]:
            if time.monotonic() - opened_at > REGISTER_GRACE_SECONDS:
                self._bus.disconnect(connection)

    def _on_close(self, connection: Incoming) -> None:
        """Remove a closed connection. A client's request and feed connections end together."""
        self._large_messages.finish(connection)
        for unregistered in self._unregistered.values():
            unregistered.pop(connection, None)
        if owner := self.call_sockets.pop(connection, None):
            owner.remove_call_socket(connection)
            if connection.reason in ("", "truncated"):  # A thread has stopped waiting, perhaps for a large request.
                return
            self._bus.hang_up(owner.connection)  # Only this tells the waiting thread.
        if connection.reason in _MALFORMED_KINDS:
            self._on_malformed(_MALFORMED_KINDS[connection.reason])
        if subscriber := self._feeds.pop(connection, None):
            # Updates may have been lost. The client reconnects and catches up.
            self._bus.hang_up(subscriber.connection)
        self._connections.pop(connection.number, None)
        client = self._clients.pop(connection.number, None)
        if isinstance(client, ClientSockets):
            del self._channels[client.channel]
            if client.feed:
                self._feed.disconnect(client.feed)
            for call_socket in list(client.call_sockets.values()):
                self._bus.disconnect(call_socket)
        elif isinstance(client, JsonClient):
            client.close()
        if client is not None:
            self._on_end(connection.number)

    def _on_bus_message(self, connection: Incoming, frames: list[Any]) -> None:
        client = self._clients.get(connection.number)
        if client is None:
            if connection in self.call_sockets or frames[0] == ATTACH_ENVELOPE:
                self._on_call_socket_message(connection, frames)
                return
            client = self._add_client(self._bus, connection, json=is_request(frames))
        if not isinstance(client, ClientSockets):
            assert isinstance(client, JsonClient)
            client.request(frames)
        elif len(frames) != 2:
            self._on_malformed("frames")
        elif frames[0] == SYNC_ENVELOPE:
            self._bus.send(connection, [SYNC_ENVELOPE, bytes(frames[1][:8])])
        else:
            client.receive(frames[0], frames[1])

    def _on_call_socket_message(self, connection: Incoming, frames: list[Any]) -> None:
        """Attach a call socket, or pass on its request."""
        if client := self.call_sockets.get(connection):
            if len(frames) == 2 and len(frames[0]) > REQUEST_PREFIX.size:
                client.receive_call(connection, *frames)
            else:
                self._on_malformed("frames")
            return
        client = self._channels.get(bytes(frames[-1][:32]))
        # The channel proves whose socket this is. A forked child knows it too, but may have become another user.
        if (
            client is None
            or (client.connection.uid, client.connection.pid) != (connection.uid, connection.pid)
            or len(client.call_sockets) >= 2 * MAX_SOCKETS  # A socket can overtake the end of its predecessor.
            or not has_ample_descriptors(len(self._clients) + len(self.call_sockets))
        ):
            self._bus.disconnect(connection)
            return
        self.call_sockets[connection] = client
        client.call_sockets[connection.name] = connection
        self._unregistered[self._bus].pop(connection, None)
        self._bus.send(connection, [ATTACH_ENVELOPE, connection.name])

    def _on_publish_message(self, connection: Incoming, frames: list[Any]) -> None:
        client = self._clients.get(connection.number) or self._add_client(self._publish, connection, json=True)
        assert isinstance(client, JsonClient)
        client.publish(frames)

    def _on_feed_message(self, connection: Incoming, frames: list[Any]) -> None:
        """Attach a feed connection to the client whose channel it subscribes to, and close it on any other message.

        An XPUB reports a subscription as the byte 1 followed by the topic. The channel is random and sent only to its
        client, so knowing it proves whose feed this is.
        """
        client = self._channels.get(frames[0][1:]) if frames[0][:1] == b"\x01" else None
        if client is None or client.feed or connection in self._feeds:
            self._feed.disconnect(connection)
            return
        client.feed, self._feeds[connection] = connection, client
        self._unregistered[self._feed].pop(connection, None)

    def _add_client(self, listener: Listener, connection: Incoming, json: bool) -> ClientSockets | JsonClient:
        number = connection.number
        client: ClientSockets | JsonClient
        if json:
            client = JsonClient(
                partial(self._on_message, number),
                partial(self.inbox.put, number),
                partial(listener.send, connection),
                self._on_malformed,
            )
        else:
            client = ClientSockets(self._bus, connection, partial(self._on_message, number))
            self._channels[client.channel] = client
        self._clients[number], self._connections[number] = client, (listener, connection)
        return client
