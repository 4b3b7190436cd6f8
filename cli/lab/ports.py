"""Chooses a port below the ephemeral range that is free on all of a lab's addresses.

An abstract Unix socket reserves it against concurrent `lab up` commands until the nodes have bound it.
"""

import errno
import random
import socket
from collections.abc import Iterable

from covey.errors import LabFailed

from .layout import ETCD_NETWORK, addresses

_MIN_PORT, _MAX_PORT, _MAX_ATTEMPTS = 20000, 32000, 200


class PortReservation:
    """A port that is reserved until `release` or process exit."""

    def __init__(self, port: int, reservation: socket.socket) -> None:
        self.port = port
        self._socket = reservation

    def release(self) -> None:
        self._socket.close()


def choose(nodes: Iterable[int], etcd: int = 0) -> PortReservation:
    """Choose a port for these nodes: it and the next two are free on all their addresses.

    The second is the join port, and the third is for links between registry servers.
    """
    hosts = [address for number in nodes for address in addresses(number)]
    hosts += [f"{ETCD_NETWORK}.{number}" for number in range(1, etcd + 1)]
    last_conflict = ""
    for _ in range(_MAX_ATTEMPTS):
        port = random.randrange(_MIN_PORT, _MAX_PORT, 4)
        reservation = _reserve(port)
        if reservation is None:
            continue
        problems = (_bind_problem(host, candidate) for host in hosts for candidate in range(port, port + 3))
        conflict = next(filter(None, problems), "")
        if not conflict:
            return PortReservation(port, reservation)
        reservation.close()
        last_conflict = conflict
    raise LabFailed(f"no port is free on all lab addresses; last attempt: {last_conflict or 'reserved by another lab'}")


def _reserve(port: int) -> socket.socket | None:
    reservation = socket.socket(socket.AF_UNIX)
    try:
        reservation.bind(f"\0covey-lab-port-{port}")
    except OSError:
        reservation.close()
        return None
    return reservation


def _bind_problem(host: str, port: int) -> str:
    with socket.socket() as probe:
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                raise LabFailed(
                    f"this host has no address {host}", "a lab needs all of 127.0.0.0/8 on the loopback interface"
                ) from None
            return f"{host}:{port}: {error.strerror}"
    return ""
