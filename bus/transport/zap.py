"""CURVE socket options, and the ZAP handler (ZeroMQ RFC 27) that decides which keys may connect.

libzmq performs the handshake and the encryption. The client's verified public key becomes the `User-Id` of each of its
messages. pyzmq's authenticator is not used because its callback does not receive the peer's address.
"""

from collections.abc import Callable
from typing import Any

import zmq

from .keys import Keys
from .sockets import Context, LoopSocket

TEMPORARY_REFUSALS = ("join_rate", "not_ready")
"""Refusals that the client should retry. They use status 500, because libzmq sends the client nothing for 300."""


def server_options(keys: Keys) -> dict[str, Any]:
    """Return the options of a CURVE server. Create the context's `ZapHandler` before binding it."""
    return {"curve_server": 1, "curve_secretkey": bytes.fromhex(keys.secret)}


def client_options(keys: Keys, server_key: str) -> dict[str, Any]:
    """Return the options of a CURVE client that talks only to the holder of `server_key`."""
    return {
        "curve_serverkey": bytes.fromhex(server_key),
        "curve_publickey": bytes.fromhex(keys.public),
        "curve_secretkey": bytes.fromhex(keys.secret),
    }


class ZapHandler:
    """Authorizes the handshakes of one context. `authorize(key, address)` returns the reason for a refusal, or ""."""

    def __init__(self, context: Context, authorize: Callable[[str, str], str]) -> None:
        self._authorize = authorize
        self._socket = LoopSocket(context, zmq.ROUTER, self._handle_request)
        self._socket.raw.bind("inproc://zeromq.zap.01")

    def close(self) -> None:
        """Stop answering. Close the server socket first."""
        self._socket.close()

    def _handle_request(self, frames: list[Any], _last_frame: zmq.Frame) -> None:
        route, _, version, request, _, address, _, _, key = map(bytes, frames)
        status = b"500"
        try:
            reason = self._authorize(key.hex(), address.decode())
            status = b"500" if reason in TEMPORARY_REFUSALS else b"400" if reason else b"200"
        finally:
            self._socket.send([route, b"", version, request, status, b"", key.hex().encode(), b""])
