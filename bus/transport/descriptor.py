"""The kernel's view of one libzmq connection.

libzmq cannot close a single connection of a socket, and does not report a message until it is complete. Its monitor
does report each connection's file descriptor. A duplicate of that descriptor provides what is missing: the peer's
identity, byte counters and `shutdown`. covey never reads from it or writes to it.
"""

import fcntl
import math
import os
import select
import socket
import struct
import termios
import weakref
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic

from .sockets import ZERO_COPY_BYTES

BASELINE_SECONDS = 3.0
"""Seconds for which a reading of the TCP counters is a valid baseline for `transferring`."""

_CREDENTIALS = struct.Struct("3i")
_TCP_INFO = struct.Struct("120x2Q")  # tcpi_bytes_acked, tcpi_bytes_received
_TCP_WINDOW = struct.Struct("16xI60xI64xI")  # tcpi_snd_mss, tcpi_snd_cwnd, tcpi_min_rtt
# tcpi_rtt, tcpi_total_retrans, tcpi_bytes_acked, tcpi_bytes_received, tcpi_data_segs_out, tcpi_dsack_dups
_TCP_STATISTICS = struct.Struct("68xI28xI16x2Q20xI56xI")

# Unix sockets have no byte counters, but every read lowers the peek offset by its size: see socket(7).
_SO_PEEK_OFF = 42
_PEEK_START = 2**31 - 1

_attached: weakref.WeakSet[Descriptor] = weakref.WeakSet()


@dataclass(slots=True)
class TcpStatistics:
    """A connection's smoothed round trip and its counters. Bytes count as sent once they are acknowledged."""

    rtt_seconds: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    packets_sent: int = 0
    packets_lost: int = 0


class Descriptor:
    """A duplicate of libzmq's descriptor `fd`; raises OSError.

    libzmq may have closed `fd` already, and the number may be in use for something else. It reports the disconnect
    first, so the duplicate is the right one if the monitor has no such event afterwards. Only then call `attach`.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.host = ""
        # These stay -1 for a TCP connection, because only a Unix socket reports its peer's credentials.
        self.uid = self.pid = -1
        self.delivered = 0
        """Upper bound of the wire size of all messages that the owner has received."""
        self._duplicate = os.dup(fd)
        self._socket: socket.socket | None = None
        self._read_before = self._transferred = 0
        self._measured_at = float("-inf")

    def attach(self) -> socket.socket:
        """Identify the peer, start counting, and return the duplicate as a socket."""
        self._socket = connected = socket.socket(fileno=self._duplicate)
        _attached.add(self)
        with suppress(OSError):  # The peer may have reset the connection.
            if connected.family == socket.AF_UNIX:
                credentials = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                self.pid, self.uid, _ = _CREDENTIALS.unpack(credentials)
                self.uid %= 2**32  # A uid is unsigned, but was unpacked as signed.
                connected.setsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF, _PEEK_START)
            else:
                self.host = connected.getpeername()[0]
        return connected

    def fileno(self) -> int:
        """Return the number of the duplicate."""
        return self._duplicate

    def backlog(self) -> int:
        """Return the bytes that have arrived but were not yet received as messages."""
        if self._socket is None:
            return 0
        try:
            # Only a Unix socket has a peer uid, so the uid tells which kind of counter this connection has.
            arrived = self._unix_bytes_read(self._socket) if self.uid >= 0 else self._tcp_counters()[1]
        except OSError:
            return 0
        # `delivered` overestimates the framing. Without this cap, the surplus would grow and hide a later backlog.
        self.delivered = min(self.delivered, arrived)
        return arrived - self.delivered

    def transferring(self) -> bool:
        """Whether a large message has made progress over TCP, in either direction, since a recent call."""
        now, previous = monotonic(), self._transferred
        is_recent, self._measured_at = now - self._measured_at < BASELINE_SECONDS, now
        self._transferred = sum(self._tcp_counters())
        return is_recent and self._transferred - previous >= ZERO_COPY_BYTES

    def window_and_min_rtt(self) -> tuple[float, float]:
        """Return TCP's congestion window in bytes, which is infinite if unknown, and its shortest round trip."""
        if self._socket:
            with suppress(OSError, struct.error):
                info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_WINDOW.size)
                segment_bytes, segments, microseconds = _TCP_WINDOW.unpack(info)
                return segment_bytes * segments, microseconds / 1e6
        return math.inf, 0.0

    def statistics(self) -> TcpStatistics:
        """Return what the kernel has measured on a TCP connection. What it does not report is 0."""
        info = b""
        if self._socket:
            with suppress(OSError):
                info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_STATISTICS.size)
        fields = _TCP_STATISTICS.unpack(info.ljust(_TCP_STATISTICS.size, b"\0"))
        microseconds, repeated, bytes_sent, bytes_received, packets_sent, duplicates = fields
        # TCP also repeats a packet whose acknowledgement is only late. The peer then reports a duplicate.
        return TcpStatistics(microseconds / 1e6, bytes_sent, bytes_received, packets_sent, repeated - duplicates)

    def is_delivered(self) -> bool:
        """Whether the peer's process has ever sent on this TCP connection, and its host has acknowledged every byte."""
        _, received = self._tcp_counters()
        return received > 0 and not any(fcntl.ioctl(self._duplicate, termios.TIOCOUTQ, bytes(4)))

    def writable(self) -> bool:
        """Whether the kernel's send buffer has room."""
        return self._poll(select.POLLOUT)

    def hung_up(self) -> bool:
        """Whether the peer has closed the connection."""
        return self._poll(select.POLLRDHUP)

    def shutdown(self) -> None:
        """End the connection. libzmq then frees its queues and reports a disconnect."""
        if self._socket:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the duplicate."""
        _attached.discard(self)
        if self._socket:
            self._socket.close()
        elif self._duplicate >= 0:
            os.close(self._duplicate)
        self._socket, self._duplicate = None, -1

    def _poll(self, event: int) -> bool:
        poller = select.poll()
        poller.register(self._duplicate, event)
        return bool(poller.poll(0))

    def _unix_bytes_read(self, connected: socket.socket) -> int:
        offset = connected.getsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF)
        total = self._read_before + _PEEK_START - offset
        # A negative offset would switch the counting off, so it is reset long before it reaches zero.
        if offset < _PEEK_START // 2:
            connected.setsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF, _PEEK_START)
            self._read_before = total
        return total

    def _tcp_counters(self) -> tuple[int, ...]:
        if self._socket:
            with suppress(OSError, struct.error):
                return _TCP_INFO.unpack(self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        return 0, 0


def _close_inherited() -> None:
    """Keep a forked child from holding its parent's connections open after the parent has died."""
    for descriptor in list(_attached):
        with suppress(OSError):
            # libzmq may have closed its descriptor, and the number may now belong to another file.
            if os.path.sameopenfile(descriptor.fd, descriptor.fileno()):
                os.close(descriptor.fd)
        descriptor.close()


os.register_at_fork(after_in_child=_close_inherited)
