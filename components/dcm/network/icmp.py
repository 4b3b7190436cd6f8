"""Sends UDP probes and reads the ICMP errors they cause, without privileges (IP_RECVERR, ip(7)). Blocks.

Replies may be filtered, and hosts limit them to about one per second after a burst of six.
"""

import errno
import ipaddress
import select
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import NamedTuple

FIRST_PORT = 33434
"""First traceroute port. Each probe uses the next port, which identifies its reply."""

_EXTENDED_ERROR = struct.Struct("@IBBBBII")
"""Linux's `struct sock_extended_err`: errno, origin, type, code, padding, info and data."""
_RECVERR = {4: (socket.IPPROTO_IP, socket.IP_RECVERR), 6: (socket.IPPROTO_IPV6, socket.IPV6_RECVERR)}
_HOP_LIMIT = {4: (socket.IPPROTO_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
_DONT_FRAGMENT = {4: (socket.IPPROTO_IP, 10, 3), 6: (socket.IPPROTO_IPV6, 23, 3)}
"""IP(V6)_MTU_DISCOVER set to IP_PMTUDISC_PROBE: never fragment, and ignore the cached path MTU."""

_HEADER_BYTES = {4: 28, 6: 48}
"""Bytes of the headers of IP and UDP."""

PORT_UNREACHABLE = {4: (3, 3), 6: (1, 4)}
TIME_EXCEEDED = {4: (11, 0), 6: (3, 0)}
PACKET_TOO_BIG = {4: (3, 4), 6: (2, 0)}
"""ICMP type and code (RFC 792, RFC 4443) for port unreachable, time exceeded and packet too big."""


class IcmpReply(NamedTuple):
    """ICMP type and code, with the next-hop MTU for `PACKET_TOO_BIG` (0: not reported)."""

    type_and_code: tuple[int, int]
    mtu: int


class ProbeSocket:
    """A socket for probing one target."""

    def __init__(self, sock: socket.socket, target: str, version: int) -> None:
        self.version = version
        self._socket = sock
        self._target = target
        self._port = FIRST_PORT

    def send_probe(self, timeout: float, *, hops: int = 64, size: int = 0) -> IcmpReply | None:
        """Send a packet padded to `size` bytes; return the reply, or None after `timeout` seconds. Raises OSError."""
        self._port += 1
        self._socket.setsockopt(*_HOP_LIMIT[self.version], hops)
        packet = b"covey".ljust(size - _HEADER_BYTES[self.version], b"\0")
        try:
            self._socket.sendto(packet, (self._target, self._port))
        except OSError as error:
            # The interface dropped the packet. Treat that like a silent drop by a switch.
            if error.errno != errno.ENOBUFS:
                raise
            return None
        poll = select.poll()
        poll.register(self._socket, select.POLLERR)
        deadline = monotonic() + timeout
        while (remaining := deadline - monotonic()) > 0 and poll.poll(remaining * 1000):
            _, ancillary, _, destination = self._socket.recvmsg(512, 512, socket.MSG_ERRQUEUE)
            for _, _, data in ancillary:
                # Another port means a late reply to an earlier probe.
                if len(data) >= _EXTENDED_ERROR.size and destination[1] == self._port:
                    _, origin, type, code, _, info, _ = _EXTENDED_ERROR.unpack_from(data)
                    if origin in (2, 3):  # ICMP, ICMPv6; a local error has 1
                        return IcmpReply((type, code), info)
        return None


@contextmanager
def open_probe_socket(source: str, target: str) -> Iterator[ProbeSocket]:
    """Open a probe socket bound to `source`. Raises OSError."""
    version = ipaddress.ip_address(target).version
    with socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(*_RECVERR[version], 1)
        sock.setsockopt(*_DONT_FRAGMENT[version])
        sock.setblocking(False)
        sock.bind((source, 0))
        yield ProbeSocket(sock, target, version)
