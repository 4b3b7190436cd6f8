"""The host's network interfaces and their addresses, from rtnetlink(7).

psutil is not used: it fails if any interface name is not UTF-8, and it files an address under its label, which need not
resemble the name of its interface.
"""

import array
import errno
import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

_MESSAGE = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number, port
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
_LINK = struct.Struct("=BxHiII")  # ifinfomsg: family, device type, index, flags, change mask
_ADDRESS = struct.Struct("=BBBBI")  # ifaddrmsg: family, prefix length, flags, scope, index
_ROUTE = struct.Struct("=BB10x")  # rtmsg: family, prefix length of the destination

_NLMSG_ERROR, _NLMSG_DONE, _RTM_GETLINK, _RTM_GETADDR, _RTM_GETROUTE = 2, 3, 18, 22, 26
_NLM_F_REQUEST, _NLM_F_DUMP_INTR, _NLM_F_DUMP = 0x1, 0x10, 0x300
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_STATS64 = 1, 3, 4, 23
_IFA_ADDRESS, _IFA_LOCAL, _IFA_LABEL, _IFA_CACHEINFO = 1, 2, 3, 6
_IFA_F_TEMPORARY, _IFA_F_DEPRECATED, _IFA_F_TENTATIVE = 0x1, 0x20, 0x40
_RTA_DST, _RTA_OIF = 1, 4
_IFF_LOOPBACK, _IFF_RUNNING = 0x8, 0x40
_IFNAMSIZ = 16
_SIOCETHTOOL, _ETHTOOL_GSET = 0x8946, 1

_DOCUMENTATION_ADDRESSES = {
    socket.AF_INET: ipaddress.ip_address("203.0.113.254"),
    socket.AF_INET6: ipaddress.ip_address("2001:db8:ffff::1"),
}

_MAX_DUMP_ATTEMPTS = 10
"""How often a listing is requested while changes keep interrupting it."""


class Counters(NamedTuple):
    """Traffic since the interface was created, as in /proc/net/dev."""

    packets_in: int
    packets_out: int
    bytes_in: int
    bytes_out: int
    errors_in: int
    errors_out: int
    drops_in: int
    drops_out: int


class Interface(NamedTuple):
    """A network interface. `running` means that it is up and has a carrier."""

    number: int
    name: bytes
    hardware_address: bytes
    mtu: int
    loopback: bool
    running: bool
    counters: Counters | None


class Address(NamedTuple):
    """An IP address of the interface with the number `interface`. Only IPv4 addresses have a label.

    A `transient` address is temporary or deprecated; a `tentative` one has not passed duplicate address detection.
    `created` is in hundredths of a second since the host started.
    """

    interface: int
    label: bytes
    value: ipaddress.IPv4Interface | ipaddress.IPv6Interface
    transient: bool
    tentative: bool
    created: int


def interfaces() -> list[Interface]:
    """Return all interfaces, up or down. Raises OSError."""
    return [_parse_interface(body) for body in _request(_RTM_GETLINK, bytes(_LINK.size), _NLM_F_DUMP)]


def interface(name: bytes) -> Interface | None:
    """Return the interface with this name, or None. Raises OSError."""
    if not 0 < len(name) < _IFNAMSIZ:
        return None
    attribute = _ATTRIBUTE.pack(_ATTRIBUTE.size + _IFNAMSIZ, _IFLA_IFNAME) + name.ljust(_IFNAMSIZ, b"\0")
    try:
        result = _parse_interface(_request(_RTM_GETLINK, bytes(_LINK.size) + attribute)[0])
    except OSError as error:
        if error.errno == errno.ENODEV:
            return None
        raise
    return result if result.name == name else None  # the kernel also matches alternative names


def addresses() -> list[Address]:
    """Return all IP addresses in the kernel's order. Raises OSError."""
    result = []
    for body in _request(_RTM_GETADDR, bytes(_ADDRESS.size), _NLM_F_DUMP):
        family, prefix, flags, _, number = _ADDRESS.unpack_from(body)
        attributes = _parse_attributes(body[_ADDRESS.size :])
        packed = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)  # with both, the second is the peer's
        if packed and family in (socket.AF_INET, socket.AF_INET6):
            label = attributes.get(_IFA_LABEL, b"").rstrip(b"\0")
            transient = flags & (_IFA_F_DEPRECATED | (_IFA_F_TEMPORARY if family == socket.AF_INET6 else 0))
            (created,) = struct.unpack_from("=8xI", attributes.get(_IFA_CACHEINFO, bytes(16)))
            value = ipaddress.ip_interface((packed, prefix))
            result.append(Address(number, label, value, bool(transient), bool(flags & _IFA_F_TENTATIVE), created))
    return result


def default_routes() -> set[tuple[int, int]]:
    """Return the interface number and IP version of the routes to the outside.

    This asks the kernel for the route to a documentation address, because a router's whole table is too large to list.
    """
    routes: set[tuple[int, int]] = set()
    for family, destination in _DOCUMENTATION_ADDRESSES.items():
        attribute = _ATTRIBUTE.pack(_ATTRIBUTE.size + len(destination.packed), _RTA_DST) + destination.packed
        with suppress(OSError):  # no route, or no IPv6
            body = _request(_RTM_GETROUTE, _ROUTE.pack(family, destination.max_prefixlen) + attribute)[0]
            if number := _parse_attributes(body[_ROUTE.size :]).get(_RTA_OIF):
                routes.add((struct.unpack("=I", number)[0], destination.version))
    return routes


def link_speed(name: bytes) -> int | None:
    """Return the speed in Mbit/s, or None if the driver does not report one."""
    settings = array.array("H", struct.pack("=I40x", _ETHTOOL_GSET))  # ethtool_cmd
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as handle:
            fcntl.ioctl(handle, _SIOCETHTOOL, struct.pack("16sP16x", name, settings.buffer_info()[0]))
    except OSError:
        return None
    speed = settings[14] << 16 | settings[6]  # speed_hi, speed
    return None if speed in (0, 0xFFFF, 0xFFFFFFFF) else speed


def _parse_interface(body: bytes) -> Interface:
    _, _, number, flags, _ = _LINK.unpack_from(body)
    attributes = _parse_attributes(body[_LINK.size :])
    counters = None
    if _IFLA_STATS64 in attributes:
        *common, missed = struct.unpack_from("=8Q56xQ", attributes[_IFLA_STATS64])
        counters = Counters(*common)
        counters = counters._replace(drops_in=counters.drops_in + missed)
    return Interface(
        number=number,
        name=attributes[_IFLA_IFNAME].rstrip(b"\0"),
        hardware_address=attributes.get(_IFLA_ADDRESS, b""),
        mtu=struct.unpack("=I", attributes[_IFLA_MTU])[0],
        loopback=bool(flags & _IFF_LOOPBACK),
        running=bool(flags & _IFF_RUNNING),
        counters=counters,
    )


def _request(kind: int, body: bytes, dump: int = 0) -> list[bytes]:
    """Return the bodies of the kernel's response. An interrupted listing may lack entries, so it is repeated."""
    for _ in range(_MAX_DUMP_ATTEMPTS):
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
            kernel.send(_MESSAGE.pack(_MESSAGE.size + len(body), kind, _NLM_F_REQUEST | dump, 1, 0) + body)
            bodies, interrupted = [], False
            for received, flags, content in _receive_messages(kernel):
                interrupted |= bool(flags & _NLM_F_DUMP_INTR)
                if received in (_NLMSG_ERROR, _NLMSG_DONE):
                    if code := -struct.unpack_from("=i", content)[0]:
                        raise OSError(code, os.strerror(code))
                    break
                bodies.append(content)
                if not dump:
                    break
        if not interrupted:
            return bodies
    raise OSError(errno.EAGAIN, "the network interfaces keep changing")


def _receive_messages(kernel: socket.socket) -> Iterator[tuple[int, int, bytes]]:
    while True:
        data, offset = kernel.recv(1 << 16), 0
        while offset < len(data):
            length, kind, flags, _, _ = _MESSAGE.unpack_from(data, offset)
            yield kind, flags, data[offset + _MESSAGE.size : offset + length]
            offset += _aligned(length)


def _parse_attributes(data: bytes) -> dict[int, bytes]:
    attributes, offset = {}, 0
    while offset < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        attributes[kind] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(length)
    return attributes


def _aligned(length: int) -> int:
    return (length + 3) & ~3
