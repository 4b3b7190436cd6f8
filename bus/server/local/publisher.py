"""The XPUB socket on which operators' ZeroMQ SUB sockets receive this node's events. See docs/reference/wire.md."""

import socket
from collections.abc import Callable
from typing import Any

import zmq
from covey.bus import codec
from covey.bus.messages import MAX_NAME_LENGTH, Envelope
from covey.bus.transport.listener import Incoming, Listener
from covey.bus.transport.sockets import ZERO_COPY_BYTES, Context, make_tracked_frame
from covey.errors import Malformed

MAX_SUBSCRIBERS = 1000
"""Connections at a time. Further ones are closed."""

MAX_QUEUED_MESSAGES = 1000
"""Messages queued per subscriber. libzmq drops further ones, which shows as a gap in the sequence numbers."""

MAX_LARGE_BYTES = 64 * 1024 * 1024
"""Bytes of large messages queued for all subscribers together. Beyond this, the slowest is disconnected."""

SUBSCRIPTION_OPTIONS: dict[str, Any] = {"max_frame": 4 * MAX_NAME_LENGTH + 16, "rcvhwm": 16, "xpub_verbose": 1}
"""libzmq processes all queued subscriptions in one call, so the queue is short."""

_SUBSCRIPTION_CHANGES = {b"\x00": zmq.UNSUBSCRIBE, b"\x01": zmq.SUBSCRIBE}
"""The meaning of the first byte of a subscriber's message."""


class Publisher:
    """Publishes events to plain SUB sockets. libzmq filters by topic prefix and shares one copy among them.

    `admit(uid)` decides who may connect. libzmq accepts a connection before it reports it, so subscriptions are applied
    manually. Otherwise a forbidden subscriber could get events until it is disconnected.
    """

    def __init__(self, context: Context, on_malformed: Callable[[str], None], admit: Callable[[int], bool]) -> None:
        self.blocked: dict[Incoming, int] = {}
        """Every connected subscriber, blocked or not, so this also tells how many there are.

        The value is the bytes of large messages published since its socket was last found writable. libzmq does not
        report a subscriber's queue, so this serves as an estimate of it.
        """
        self._on_malformed = on_malformed
        self._admit = admit
        self._large_messages: list[tuple[zmq.MessageTracker, int]] = []
        self.listener = Listener(
            context,
            zmq.XPUB,
            on_open=self._on_open,
            on_message=self._on_message,
            on_close=self._on_close,
            sndhwm=MAX_QUEUED_MESSAGES,
            xpub_manual=1,
            **SUBSCRIPTION_OPTIONS,
        )

    def publish(self, envelope: Envelope, body: Any) -> None:
        """Publish one message of events."""
        if not self.blocked:
            return
        try:
            body = codec.unpack_body(body, envelope.compressed)
        except Malformed:
            self._on_malformed("body")
            return
        if envelope.count == 1:
            # Subscribers always get an array, and this byte is MessagePack's header for an array of one item.
            body = b"\x91" + body
        if len(body) >= ZERO_COPY_BYTES:
            body = self._track_large_message(body)
        metadata = {
            "source": envelope.source,
            "run": envelope.run,
            "sequence": envelope.sequence,
            "count": envelope.count,
            "retained": envelope.welcome,
        }
        if envelope.headers:
            metadata["headers"] = envelope.headers
        self.listener.socket.send([envelope.topic.encode(), codec.encode(metadata), body])

    def disconnect_forbidden(self) -> None:
        """Disconnect the subscribers whose users are not admitted."""
        for connection in list(self.blocked):
            self._disconnect_if_forbidden(connection)

    def _disconnect_if_forbidden(self, connection: Incoming) -> None:
        if connection.descriptor and not self._admit(connection.descriptor.uid):
            self.listener.disconnect(connection)

    def _track_large_message(self, body: Any) -> zmq.Frame:
        """Return `body` as a tracked frame, and disconnect stuck subscribers if libzmq holds too many large messages.

        libzmq limits its queues by count, not by size. Trackers tell how many bytes it still holds but not for whom, so
        `blocked` decides whom to disconnect.
        """
        for subscriber, size in self.blocked.items():
            self.blocked[subscriber] = (
                size + len(body) if subscriber.descriptor and not subscriber.descriptor.writable() else 0
            )
        self._large_messages = [entry for entry in self._large_messages if not entry[0].done]
        if sum(size for _, size in self._large_messages) > MAX_LARGE_BYTES:
            # The estimate restarts whenever a socket is writable, so it can be too low, and half the limit suffices.
            for subscriber in [subscriber for subscriber, size in self.blocked.items() if size > MAX_LARGE_BYTES // 2]:
                self.listener.disconnect(subscriber, "stuck")
        frame, tracker = make_tracked_frame(body)
        self._large_messages.append((tracker, len(body)))
        return frame

    def _on_open(self, connection: Incoming, _: socket.socket) -> None:
        self.blocked[connection] = 0
        if len(self.blocked) > MAX_SUBSCRIBERS:
            self.listener.disconnect(connection)
        self._disconnect_if_forbidden(connection)

    def _on_message(self, connection: Incoming, frames: list[Any]) -> None:
        """Apply a subscription or its end. libzmq applies it to the connection of the message that was read last."""
        change = _SUBSCRIPTION_CHANGES.get(bytes(frames[0][:1]))
        if change is not None and connection in self.blocked:
            self.listener.socket.raw.set(change, bytes(frames[0][1:]))

    def _on_close(self, connection: Incoming) -> None:
        self.blocked.pop(connection, None)
        if connection.reason == "huge":
            self._on_malformed("huge")
