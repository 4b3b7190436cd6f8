"""Find the user behind a loopback TCP connection with sock_diag(7). Open mode has no other authentication."""

import os
import socket
import struct

NETLINK_SOCK_DIAG = 4
"""The netlink protocol."""

SOCK_DIAG_BY_FAMILY = 20
"""The request type."""

_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_REQUEST = struct.Struct("=BBBxI")  # family, protocol, extensions, states
_PORTS = struct.Struct("!HH")
_RESPONSE = struct.Struct("=4x48x5I")  # socket id, timers and queues, then uid and inode


def peer_uid(connected: socket.socket) -> int | None:
    """Return the peer's uid, or None if it has disconnected; raises OSError."""
    remote, local = connected.getpeername(), connected.getsockname()
    addresses = [socket.inet_pton(connected.family, address[0].partition("%")[0]) for address in (remote, local)]
    # The query is for the peer's socket, so the remote end is the source.
    socket_id = _PORTS.pack(remote[1], local[1]) + b"".join(address.ljust(16, b"\0") for address in addresses)
    # It matches any TCP state and any interface. The last eight bytes mean that no socket cookie is given.
    request = _REQUEST.pack(connected.family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF) + socket_id + bytes(4) + b"\xff" * 8
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, 1, 1, 0) + request)
        response = kernel.recv(4096)
    if _HEADER.unpack_from(response)[1] != SOCK_DIAG_BY_FAMILY:  # An error response means that the socket is gone.
        return None
    *_, uid, inode = _RESPONSE.unpack_from(response, _HEADER.size)
    return int(uid) if inode else None  # A closed socket has no inode, and would appear to be root's.


def refusal_reason(connected: socket.socket) -> str:
    """Return `user` unless the peer is this user or root, `hung_up`, or "". A kernel without sock_diag admits all."""
    try:
        uid = peer_uid(connected)
    except OSError:
        return ""
    return "" if uid in (0, os.getuid()) else "hung_up" if uid is None else "user"
