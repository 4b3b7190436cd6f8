"""Checks that libzmq reports the user and process behind a message on a Unix socket.

libzmq appends them to `Peer-Address`, but only if the C library's `getnameinfo` accepts a Unix address. Asking the
kernel about the message's descriptor is no substitute: the sender may have gone, and another user may have that number.
"""

import logging
import os
from pathlib import Path

import zmq
from covey.errors import CoveyError

from .listener import parse_peer_address
from .sockets import ipc_endpoint

log = logging.getLogger(__name__)

TIMEOUT_MS = 10_000


def check_peer_credentials(directory: Path) -> None:
    """Send a message through a socket in `directory`, and raise CoveyError unless it names this process. Blocks."""
    try:
        address = _own_peer_address(directory / "check.sock")
    except (OSError, zmq.ZMQError) as error:
        # This says nothing about libzmq. If the cause persists, the broker reports it when it binds its own sockets.
        log.warning("cannot check that libzmq identifies local clients: %s", error)
        return
    if parse_peer_address(address)[1:] != (os.geteuid(), os.getpid()):
        raise CoveyError(
            f"this platform is not supported: libzmq {zmq.zmq_version()} does not report the user of a local client, "
            "so roles cannot be assigned; it needs the GNU C library for that, which musl systems such as Alpine lack"
        )


def _own_peer_address(path: Path) -> str:
    """Return the `Peer-Address` of a message from this process, or "" if it has none."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with zmq.Context() as context, ipc_endpoint(path) as endpoint:
        context.setsockopt(zmq.LINGER, 0)
        try:
            with context.socket(zmq.PULL) as receiver, context.socket(zmq.PUSH) as sender:
                receiver.rcvtimeo = sender.sndtimeo = TIMEOUT_MS
                receiver.bind(endpoint)
                sender.connect(endpoint)
                sender.send(b"")
                frame = receiver.recv(copy=False)
        finally:
            path.unlink(missing_ok=True)
    try:
        return str(frame.get("Peer-Address"))
    except zmq.ZMQError:
        return ""
