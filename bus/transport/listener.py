"""A bound ZeroMQ socket whose connections can be told apart, limited and closed one by one.

Connections are reported by the socket's monitor and messages by the socket, in no common order. A connection is
matched with its messages by file descriptor when the first one arrives. Its end is reported after its last message.
The sender's identity always comes from the message's own metadata, never from that match.
"""

import errno
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zmq
from covey.errors import CoveyError

from .descriptor import Descriptor
from .flow_control import WINDOW_BYTES
from .inproc import connection_numbers
from .input_limit import FRAME_OVERHEAD_BYTES, InputLimit
from .sockets import (
    LINGER_MS,
    MAX_FRAMES,
    Context,
    LoopSocket,
    SendMeter,
    ipc_endpoint,
    start_monitor,
    stop_monitor,
)

BACKLOG = 1024
"""Connections that may wait to be accepted."""

MAX_QUEUED_BYTES = 3 * WINDOW_BYTES
"""Bytes that may be queued for one connection. Only a peer that ignores flow control reaches this."""

MAX_SUBSCRIPTION_BYTES = 16 * 1024 * 1024
"""Bytes that a subscriber may send to an XPUB socket during one connection."""

HANDSHAKE_BYTES = 1024
"""Upper bound of the size of a handshake."""

_MONITOR_EVENTS = (
    zmq.EVENT_ACCEPTED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)
_PROTOCOL_ERRORS: dict[int, str] = {
    zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH: "null",
    zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC: "wrong_key",
    zmq.PROTOCOL_ERROR_ZMTP_UNEXPECTED_COMMAND: "out_of_turn",
}
_BIND_HINTS: dict[int | None, str] = {
    errno.EADDRINUSE: "is another daemon using it? Choose another port with `node: port:` in the node file",
    errno.EADDRNOTAVAIL: "this host has no such address: see `node: adapters:` in the node file",
}


class Incoming:
    """One accepted connection.

    The peer is `host` and `key` (its CURVE public key in hex) over TCP, or `uid` and `pid` over a Unix socket.

    `reason` says why it ended: "" if normally, the argument of `Listener.disconnect`, or
    - before the handshake was complete: `null` (wrong mechanism), `wrong_key`, `out_of_turn`, `hung_up`, `handshake`;
    - `huge`: a frame or message was too large; `truncated`: it ended inside a message; `stuck`: it did not read.
    """

    def __init__(self) -> None:
        self.number = next(connection_numbers)
        self.name = self.number.to_bytes(8, "big")
        self.host = self.key = self.reason = ""
        self.uid = self.pid = -1
        self.endpoint = b""  # The endpoint that accepted it.
        self.descriptor: Descriptor | None = None
        self.sender: tuple[Any, str] | None = None  # The routing id or descriptor number, and the credentials.
        self.meter = SendMeter()
        self.ended = False


class Listener:
    """Accepts connections on a ROUTER, XPUB or SUB socket.

    `on_open(connection, socket)` announces a connection, unless it has already closed again. `on_message(connection,
    frames)` receives each message without its routing id. `on_close(connection)` is called once, last.
    """

    def __init__(
        self,
        context: Context,
        kind: int,
        *,
        max_frame: int,
        on_open: Callable[[Incoming, socket.socket], None],
        on_message: Callable[[Incoming, list[Any]], None],
        on_close: Callable[[Incoming], None],
        on_drained: Callable[[], object] = lambda: None,
        max_queued: int = MAX_QUEUED_BYTES,
        **options: Any,
    ) -> None:
        self._on_open = on_open
        self._on_message = on_message
        self._on_close = on_close
        self._on_drained = on_drained
        self._max_queued = max_queued
        self._is_router, self._is_publisher = kind == zmq.ROUTER, kind == zmq.XPUB
        self._credentials_property = "User-Id" if options.get("curve_server") else "Peer-Address"
        # A ZAP domain makes libzmq reject ZMTP 1 and 2, whose messages have no metadata.
        options = {"zap_domain": b"covey", "backlog": BACKLOG, "maxmsgsize": max_frame, "sndhwm": 0, **options}
        if self._is_router:
            options["router_mandatory"] = 1
        self.socket = LoopSocket(context, kind, self._receive, self._on_socket_drained, **options)
        self._monitor = start_monitor(self.socket, _MONITOR_EVENTS, self._on_monitor_event, self._on_monitor_drained)
        max_input = MAX_SUBSCRIPTION_BYTES if self._is_publisher else max_frame
        self._input_limit = InputLimit(
            self.socket, max_input, lambda descriptor: self.disconnect(self._by_fd[descriptor.fd], "huge")
        )
        self._by_fd: dict[int, Incoming] = {}
        self._by_sender: dict[tuple[Any, str], Incoming] = {}
        self._accepted: dict[int, Incoming] = {}  # Connections not yet passed to `on_open`.
        # Disconnected ones, each with the value of `_received_count` at its last message.
        self._closing: dict[Incoming, int] = {}
        self._adopted: set[bytes] | None = None  # The endpoints, if `adopt` is used instead of binding.
        self._received_count = self._open_handshakes = 0
        self._handshake_failure = ""  # The reason for the disconnect that the monitor reports next.

    def bind_tcp(self, address: str) -> str:
        """Listen on `host:port` and return it, with the chosen port in place of 0; raises CoveyError."""
        raw = self.socket.raw
        try:
            raw.ipv6 = address.startswith("[")
            raw.bind(f"tcp://{address}")
        except zmq.ZMQError as error:
            message = f"cannot listen on {address}: {zmq.strerror(error.errno or 0)}"
            raise CoveyError(message, _BIND_HINTS.get(error.errno, "")) from None
        finally:
            self.socket.recheck()
        return f"{address.rpartition(':')[0]}:{raw.get_string(zmq.LAST_ENDPOINT).rpartition(':')[2]}"

    def bind_ipc(self, path: Path) -> None:
        """Listen on a Unix socket, replacing a stale one; raises CoveyError."""
        try:
            with ipc_endpoint(path) as endpoint:
                self.socket.raw.bind(endpoint)
            path.chmod(0o666)  # Permissions come from each connection's uid.
        except (OSError, zmq.ZMQError) as error:
            raise CoveyError(f"cannot listen on {path}: {error.strerror}") from None
        finally:
            self.socket.recheck()

    def adopt(self, listening: socket.socket) -> bytes:
        """Pass a listening Unix socket with a unique address to libzmq, and return its endpoint."""
        endpoint = b"ipc://" + os.fsencode(listening.getsockname())
        raw = self.socket.raw
        self._adopted = {endpoint, *(self._adopted or ())}
        raw.set(zmq.USE_FD, listening.detach())
        try:
            raw.bind("ipc://adopted")  # libzmq takes the address from the socket.
        finally:
            raw.set(zmq.USE_FD, -1)
            self.socket.recheck()
        return endpoint

    def unbind_unused(self, endpoint: bytes) -> bool:
        """Close an adopted socket if all of its connections have ended, and return whether they have."""
        self._monitor.drain(at_least=sys.maxsize)
        if any(connection.endpoint == endpoint for connection in (*self._by_fd.values(), *self._closing)):
            return False
        assert self._adopted is not None
        self._adopted.remove(endpoint)
        self.socket.raw.unbind(endpoint.decode())
        self.socket.recheck()
        return True

    def send(self, connection: Incoming, frames: list[Any]) -> None:
        """Send a message to a connection, or drop it if that has ended. On an XPUB, the topic selects the receiver."""
        if connection.ended or connection.sender is None or connection in self._closing:
            return
        meter = connection.meter
        if meter.is_mark_due:
            frames = meter.mark(frames)
        if meter.queued > self._max_queued:
            self._abort(connection, "stuck")
            return
        try:
            self.socket.send([connection.sender[0], *frames] if self._is_router else frames)
        except zmq.ZMQError:  # libzmq has dropped the connection.
            self._abort(connection, "")
        meter.count(frames)

    def trust(self, connection: Incoming) -> None:
        """Never close this connection because others use too much memory."""
        if connection.descriptor and not connection.ended:
            self._input_limit.trusted.add(connection.descriptor)

    def hang_up(self, connection: Incoming) -> None:
        """Close a connection, but still deliver the messages that it has sent."""
        self._abort(connection, "")

    def disconnect(self, connection: Incoming, reason: str = "") -> None:
        """Close a connection, discard its remaining messages, and call `on_close` now."""
        if not connection.ended:
            self._abort(connection, reason)
            connection.ended = True
            self._on_close(connection)

    def close(self) -> None:
        """Close the socket and all connections without calling `on_close`. Terminate the context to wait for it."""
        for connection in (*self._by_fd.values(), *self._closing):
            connection.ended = True
            self._release(connection)
        for table in (self._by_fd, self._by_sender, self._accepted, self._closing):
            table.clear()
        stop_monitor(self.socket, self._monitor)
        self.socket.close(LINGER_MS)

    def _abort(self, connection: Incoming, reason: str) -> None:
        connection.reason = connection.reason or reason
        if connection.descriptor:
            connection.descriptor.shutdown()
            self._release(connection)

    def _release(self, connection: Incoming) -> None:
        descriptor, connection.descriptor = connection.descriptor, None
        if descriptor:
            self._input_limit.remove(descriptor)
            descriptor.close()

    # --- connections ------------------------------------------------------------------------------------------

    def _on_monitor_event(self, event: int, value: int, endpoint: bytes) -> None:
        """Track accepts, handshakes and disconnects. `value` is a file descriptor, or a failed handshake's error."""
        if self._adopted is not None and endpoint not in self._adopted:
            return  # It was accepted just before the unbind. libzmq closes it without reporting a disconnect.
        if event == zmq.EVENT_ACCEPTED:
            self._open_handshakes += 1
            self._by_fd[value] = self._accepted[value] = connection = Incoming()
            connection.endpoint = endpoint
            try:
                connection.descriptor = Descriptor(value)
            except OSError:
                pass  # It is closed already, or this process is out of descriptors.
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._handshake_failure = _PROTOCOL_ERRORS.get(value, "handshake")
        elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._handshake_failure = self._handshake_failure or (
                "hung_up" if value in (errno.EPIPE, errno.ECONNRESET) else "handshake"
            )
        elif event == zmq.EVENT_DISCONNECTED:
            self._on_disconnected(value)
        else:
            self._open_handshakes -= 1

    def _on_disconnected(self, fd: int) -> None:
        """Release a closed connection, infer why libzmq closed it, and add it to the connections that are closing."""
        failure, self._handshake_failure = self._handshake_failure, ""
        connection = self._by_fd.pop(fd, None)
        if connection is None:
            return
        # libzmq reports no event for a rejected greeting, so it shows as a handshake that never ended.
        if not failure and self._open_handshakes > 0:
            failure = (
                "handshake" if self._open_handshakes > sum(not other.sender for other in self._by_fd.values()) else ""
            )
        if failure:
            self._open_handshakes = max(self._open_handshakes - 1, 0)
        if self._accepted.pop(fd, None):
            self._release(connection)
        if connection.descriptor:
            self._input_limit.remove(connection.descriptor)
            # libzmq closed it without giving a cause, as it does for an oversized frame.
            if not (failure or connection.descriptor.hung_up()):
                failure = "huge"
        connection.reason = connection.reason or failure
        self._closing[connection] = self._received_count

    def _on_monitor_drained(self) -> None:
        if self._monitor.readable:
            return  # A new descriptor may still turn out to be stale.
        accepted, self._accepted = self._accepted, {}
        for connection in accepted.values():
            if descriptor := connection.descriptor:
                duplicate = descriptor.attach()
                connection.host = descriptor.host
                self._input_limit.add(descriptor)
                self._on_open(connection, duplicate)
        if not self.socket.draining:
            self._finish_closing()
            self.socket.recheck()

    def _finish_closing(self) -> None:
        """Report the end of each disconnected connection that has no message left."""
        empty = not self.socket.readable
        # A busy socket may never be empty. libzmq reads its connections in turn, so one that has delivered nothing for
        # well over a round has no message left.
        full_round = 2 * len(self._by_sender) + 100
        for connection, last_active in list(self._closing.items()):
            if empty or self._received_count - last_active > full_round:
                self._closing.pop(connection, None)
                if connection.sender:
                    self._by_sender.pop(connection.sender, None)
                # A backlog beyond the handshake is part of a message, except on an XPUB, where subscriptions count as
                # backlog too.
                descriptor = None if self._is_publisher else connection.descriptor
                self.disconnect(
                    connection, "truncated" if descriptor and descriptor.backlog() > HANDSHAKE_BYTES else ""
                )

    # --- messages ---------------------------------------------------------------------------------------------

    def _receive(self, frames: list[Any], last_frame: Any) -> None:
        """Find the connection that a message came from, pass the message to `on_message`, and account for its bytes."""
        too_long = len(frames) > MAX_FRAMES
        try:
            sender = (
                frames.pop(0) if self._is_router else last_frame.get(zmq.SRCFD),
                last_frame.get(self._credentials_property),
            )
        except zmq.ZMQError:
            return  # Only an XPUB's own notice that a subscriber has left has no metadata.
        if not self._is_router:
            self._monitor.drain(at_least=sys.maxsize)  # The descriptor number may have been reused.
        connection = self._by_sender.get(sender)
        if connection is None or (not self._is_router and self._is_superseded(connection, sender)):
            connection = self._identify(sender, last_frame)
        self._received_count += 1
        if connection in self._closing:
            self._closing[connection] = self._received_count
        if too_long:
            self.disconnect(connection, "huge")
        if connection.ended:
            return
        try:
            self._on_message(connection, frames)
        finally:
            # Subscriptions stay in memory, so they keep counting as backlog.
            if connection.descriptor and not self._is_publisher:
                connection.descriptor.delivered += sum(map(len, frames)) + FRAME_OVERHEAD_BYTES * len(frames)

    def _is_superseded(self, connection: Incoming, sender: tuple[Any, str]) -> bool:
        """Without routing ids, a process's new connection looks like its old one if it gets the same descriptor."""
        successor = self._by_fd.get(sender[0], connection)
        if successor is connection or not successor.descriptor or successor.descriptor.pid != connection.pid:
            return False
        connection.sender = None
        return True

    def _identify(self, sender: tuple[Any, str], frame: Any) -> Incoming:
        """Find the connection of a sender's first message."""
        # An accepted connection has no peer until the monitor was found empty, and others may connect at any time.
        while self._monitor.readable and not self._monitor.draining:
            self._monitor.drain(at_least=sys.maxsize)
        self._monitor.recheck()
        host, uid, pid = parse_peer_address(frame.get("Peer-Address"))
        connection = self._by_fd.get(frame.get(zmq.SRCFD))
        descriptor = connection.descriptor if connection else None
        # If the peers differ, the sender has disconnected and another connection has its descriptor number.
        if descriptor and (descriptor.host, descriptor.uid, descriptor.pid) != (host, uid, pid):
            connection = None
        elif connection and connection.sender:  # One of the two senders is stale. Closing makes the live one reconnect.
            self._abort(connection, "")
            connection = None
        if connection is None:  # The connection has closed already.
            connection = Incoming()
            self._closing[connection] = self._received_count
        connection.sender, connection.host, connection.uid, connection.pid = sender, host, uid, pid
        connection.key = sender[1] if self._credentials_property == "User-Id" else ""
        self._by_sender[sender] = connection
        return connection

    def _on_socket_drained(self) -> None:
        self._on_drained()
        if self._closing:
            self._finish_closing()


def parse_peer_address(address: str) -> tuple[str, int, int]:
    """Return host, uid and pid from `Peer-Address`: an IP address, or `[localhost]:uid:gid:pid` on a Unix socket."""
    credentials = address.split(":")[1:]
    if len(credentials) == 3 and all(field.isdecimal() for field in credentials):
        return "", int(credentials[0]), int(credentials[2])
    return address.partition("%")[0], -1, -1
