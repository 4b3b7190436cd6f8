"""One TCP connection to another node, with a readable reason when it fails."""

import asyncio
import errno
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import zmq
from covey.bus.codec import MAX_BODY_BYTES
from covey.bus.transport.dealer import Dealer, Failure
from covey.bus.transport.descriptor import Descriptor
from covey.bus.transport.sockets import TCP_OPTIONS, Context
from covey.config.host_port import host_of, split_host_port
from covey.errors import CoveyError

from . import framing
from .pacing import TcpPath


class TcpConnection:
    """A connection to `address`. `curve` has the CURVE socket options, and is empty in open mode.

    `on_message(connection, frames)` receives each message as `framing.pack` has laid it out.
    `on_state(connection, reason, refused)` is called with an empty reason after the handshake, and with a reason when
    the connection fails. `refused` means that the host is up but nothing listens on the port.
    """

    def __init__(
        self,
        address: str,
        curve: dict[str, Any],
        on_message: Callable[[TcpConnection, list[Any]], None],
        on_state: Callable[[TcpConnection, str, bool], None],
        on_drained: Callable[[], object],
    ) -> None:
        self.address = address
        self.host = host_of(address)
        self._curve = curve
        self._on_message = on_message
        self._on_state = on_state
        self._on_drained = on_drained
        self._source = ""
        self.dealer: Dealer | None = None
        self._diagnosis: asyncio.Task[None] | None = None

    def connect(self, context: Context, source: str) -> None:
        """Connect, from the local address `source` unless that is empty; raises CoveyError."""
        self._source = source
        ipv6 = ":" in self.host
        prefix = "" if not source else f"[{source}]:0;" if ipv6 else f"{source}:0;"
        try:
            self.dealer = Dealer(
                context,
                f"tcp://{prefix}{self.address}",
                on_ready=lambda: self._on_state(self, "", False),
                on_message=partial(self._on_message, self),
                on_drained=self._on_drained,
                on_failure=self._on_failure,
                max_frame=MAX_BODY_BYTES + framing.CURVE_OVERHEAD_BYTES,
                ipv6=ipv6,
                **TCP_OPTIONS,
                **self._curve,
            )
        except zmq.ZMQError as error:
            raise CoveyError(str(error).lower()) from None

    def send(self, message: list[Any]) -> None:
        """Send a session message. It is dropped if the connection has failed."""
        if self.dealer:
            self.dealer.send(framing.pack(message, bool(self._curve)))

    @property
    def descriptor(self) -> Descriptor | None:
        """The kernel's view of the connection, while it is established."""
        return self.dealer.descriptor if self.dealer else None

    def transferring(self) -> bool:
        """Whether a large message is making progress."""
        return bool(self.descriptor and self.descriptor.transferring())

    def path(self) -> TcpPath:
        """Return what the kernel knows of the path to the peer."""
        if self.descriptor:
            return TcpPath(*self.descriptor.window_and_min_rtt())
        return TcpPath()

    def is_delivered(self) -> bool:
        """See `Descriptor.is_delivered`."""
        return bool(self.descriptor and self.descriptor.is_delivered())

    def close(self) -> None:
        """Close without calling `on_state`. Queued messages may still leave for a moment."""
        if self._diagnosis:
            self._diagnosis.cancel()
        if self.dealer:
            self.dealer.close()

    def _on_failure(self, failure: Failure) -> None:
        if failure is Failure.CONNECT:
            self._diagnosis = asyncio.create_task(self._diagnose())
        else:
            self._on_state(self, failure.value, False)

    async def _diagnose(self) -> None:
        """libzmq does not report why a connect failed, so repeat it with a plain socket to get the error number."""
        code = errno.ECONNREFUSED  # If it succeeds now, the peer has only just started.
        try:
            with socket.socket(socket.AF_INET6 if ":" in self.host else socket.AF_INET) as probe:
                probe.setblocking(False)
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if self._source:
                    probe.bind((self._source, 0))
                await asyncio.get_running_loop().sock_connect(probe, split_host_port(self.address))
        except OSError as error:
            code = error.errno or code
        reason = os.strerror(code).lower()
        if code == errno.EADDRNOTAVAIL and self._source:
            reason = f"cannot send from {self._source}: {reason}"
        self._on_state(self, reason, code == errno.ECONNREFUSED)
