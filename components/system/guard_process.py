"""Identifies the process of failover's guard, for those who must signal it."""

import os
import socket
import struct


def read_guard_pid(connection: socket.socket) -> int:
    """Return the process id of the guard at the other end of a Unix socket.

    The kernel supplies the id, so this works even if the guard hangs. Return 0 if the guard cannot be killed, because
    it runs in another PID namespace or within this process.
    """
    # The 12 bytes are a `struct ucred`: pid, uid and gid. The pid is 0 if it is not visible in this namespace.
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    pid = int(struct.unpack("iII", credentials)[0])
    return 0 if pid == os.getpid() else pid
