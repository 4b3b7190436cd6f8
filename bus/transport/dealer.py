"""One outgoing connection: a DEALER socket that connects once.

libzmq's own reconnection would silently drop some queued messages and deliver others to a restarted peer. The owner
reconnects with a new `Dealer` instead, and decides what to resend.
"""

import asyncio
import enum
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import zmq

from .descriptor import Descriptor
from .input_limit import FRAME_OVERHEAD_BYTES, InputLimit
from .listener import MAX_QUEUED_BYTES
from .sockets import LINGER_MS, MAX_FRAMES, Context, LoopSocket, SendMeter, start_monitor, stop_monitor

NEVER_RECONNECT_MS = 10**9
"""Reconnect interval in milliseconds. With -1, libzmq would discard unread messages when the peer disconnects."""

_MONITOR_EVENTS = (
    zmq.EVENT_CONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)


class Failure(enum.Enum):
    """Why a connection ended."""

    CONNECT = "cannot connect"
    HANDSHAKE = "handshake failed: the peer has another key or security mode, or is another program"
    UNTRUSTED = "handshake failed: the peer does not trust this node's key"
    NOT_READY = "handshake failed: the peer is not ready, or is limiting connection attempts"
    CLOSED = "connection closed"
    OVERSIZED = "connection closed: the peer sent an oversized message"
    STUCK = "connection closed: the peer is not reading"


class Dealer:
    """Connects to `endpoint`; raises zmq.ZMQError.

    `on_ready` is called after the handshake. `on_failure` is called once, after the last message, when the socket is
    already closed. With `max_frame`, the memory that the peer can tie up is limited in both directions.
    """

    def __init__(
        self,
        context: Context,
        endpoint: str,
        *,
        on_ready: Callable[[], None],
        on_message: Callable[[list[Any]], None],
        on_drained: Callable[[], object],
        on_failure: Callable[[Failure], None],
        max_frame: int = -1,
        **options: Any,
    ) -> None:
        self.ready = False
        self.descriptor: Descriptor | None = None
        self._on_ready = on_ready
        self._on_message = on_message
        self._on_failure = on_failure
        # The duplicate waits here until the monitor has no more events, because it may be stale: see `Descriptor`.
        self._unconfirmed: Descriptor | None = None
        self._meter = SendMeter()
        self.socket = LoopSocket(
            context,
            zmq.DEALER,
            self._receive,
            on_drained,
            sndhwm=0,
            maxmsgsize=max_frame,
            reconnect_ivl=NEVER_RECONNECT_MS,
            **options,
        )
        self._input_limit = None
        if max_frame > 0:
            self._input_limit = InputLimit(self.socket, max_frame, lambda _: self._fail(Failure.OVERSIZED))
        try:
            self._monitor = start_monitor(
                self.socket, _MONITOR_EVENTS, self._on_monitor_event, self._on_monitor_drained
            )
        except zmq.ZMQError:
            self.socket.close()
            raise
        try:
            self.socket.raw.connect(endpoint)
        except zmq.ZMQError:
            self.close()
            raise

    def send(self, frames: list[Any]) -> None:
        """Queue a message. It is dropped if the connection has ended."""
        meter = self._meter
        if meter.is_mark_due:
            frames = meter.mark(frames)
        if meter.queued > MAX_QUEUED_BYTES:
            # The failure is deferred, so that `on_failure` does not run inside the owner's own call of `send`.
            asyncio.get_running_loop().call_soon(self._fail, Failure.STUCK)
            return
        try:
            self.socket.send(frames)
        except zmq.Again:
            pass  # libzmq has dropped the connection, which the monitor reports.
        if self._input_limit:
            meter.count(frames)

    def close(self, linger: int = LINGER_MS) -> None:
        """Close without calling `on_failure`. Queued messages have `linger` milliseconds to leave."""
        if self.descriptor and self._input_limit:
            self._input_limit.remove(self.descriptor)
        for descriptor in (self.descriptor, self._unconfirmed):
            if descriptor:
                descriptor.close()
        self.descriptor = self._unconfirmed = None
        stop_monitor(self.socket, self._monitor)
        self.socket.close(linger if self.ready else 0)

    def _receive(self, frames: list[Any], _: zmq.Frame) -> None:
        if len(frames) > MAX_FRAMES:
            self._fail(Failure.OVERSIZED)
            return
        try:
            self._on_message(frames)
        finally:
            if self._input_limit and self.descriptor:
                self.descriptor.delivered += sum(map(len, frames)) + FRAME_OVERHEAD_BYTES * len(frames)

    def _on_monitor_event(self, event: int, value: int, _endpoint: bytes) -> None:
        if event == zmq.EVENT_CONNECTED:
            with suppress(OSError):
                self._unconfirmed = Descriptor(value)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.ready = True
            self._on_ready()
        elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            # The value is the peer's ZAP status: 400 for a refused key, and 500 for a temporary refusal.
            self._fail(Failure.UNTRUSTED if value == 400 else Failure.NOT_READY)
        elif event == zmq.EVENT_CONNECT_RETRIED:
            self._fail(Failure.CONNECT)
        else:
            # The connection has ended. Its last messages are delivered first, because failing closes the socket.
            self.socket.drain(at_least=sys.maxsize)
            self._fail(Failure.CLOSED if self.ready else Failure.HANDSHAKE)

    def _on_monitor_drained(self) -> None:
        if self._unconfirmed and not self._monitor.readable:
            self.descriptor, self._unconfirmed = self._unconfirmed, None
            self.descriptor.attach()
            if self._input_limit:
                self._input_limit.add(self.descriptor)
                self._input_limit.trusted.add(self.descriptor)

    def _fail(self, failure: Failure) -> None:
        if not self.socket.closed:
            self.close(0)
            self._on_failure(failure)
