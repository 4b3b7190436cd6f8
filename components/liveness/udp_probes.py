"""Authenticated UDP probes between network interfaces.

Unlike the bus, UDP does not hide loss by retransmitting, leaves through the interface under test, and needs no
connections. The process's event loop answers probes, so a hung process stays silent, and ICMP reports a closed port
immediately. The port number is the node's peer port.

Each datagram carries the sender's node number and a 128-bit keyed BLAKE2b MAC; it is not encrypted. A prober creates
one key per peer and process run and sends it over the CURVE-authenticated bus (`ProbeKey`). The key covers both probes
and acknowledgements, and is dropped when the peer is undefined. Sequence numbers must increase per node and network, so
replays cannot keep a dead node alive. In security mode `open` (loopback only), neither the bus nor the keys
authenticate anything.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import ipaddress
import logging
import secrets
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from ...bus.transport.traffic import Traffic
from .messages import Heartbeat, HeartbeatAck
from .topology import Networks

log = logging.getLogger(__name__)

LARGEST = 1200
"""Maximum datagram size in bytes. Larger ones are dropped."""

DRAINED = 200
"""Maximum datagrams read per loop iteration. The kernel buffers or drops the rest."""

TELL_EVERY = 1.0
"""Seconds between key transmissions to a node that does not respond, or the interval if that is longer."""

TELL_ANYHOW = 30.0
"""Seconds between key refreshes. They keep the broker link open, whose closing is the fastest sign of a crash."""

LIE = 0.5
"""Read delay while all peers are alive, as a fraction of the interval and a cap in seconds. Batching saves CPU time."""

BIND_EVERY = 2.0
"""Seconds between attempts to bind an address that the host does not currently have."""

_HEAD = struct.Struct("!4sII")  # what it is, sender, receiver
_MAGIC = b"cvp\x01"
_MAC = 16
_IP_RECVERR, _IPV6_RECVERR, _SO_TIMESTAMPNS = 11, 25, 35
_TIME = struct.Struct("@qq")  # seconds and nanoseconds, wall clock

Probe = Heartbeat | HeartbeatAck
Place = tuple[str, int]
_decoder = msgspec.msgpack.Decoder(Probe)


class Probes:
    """The probe sockets and keys of one node.

    Calls `hear(node, message, seconds_queued)` for each valid datagram, `tell(node, key)` to send a key over the bus,
    and `refused(node)` when a node's port is closed.
    """

    def __init__(
        self,
        number: int,
        hear: Callable[[int, Probe, float], None],
        tell: Callable[[int, bytes], None],
        refused: Callable[[int], None],
        interval: float = 1.0,
    ) -> None:
        self._number = number
        self._hear = hear
        self._tell = tell
        self._refused = refused
        self._loop = asyncio.get_running_loop()
        self._secret = secrets.token_bytes(32)
        self._mine: dict[int, bytes] = {}
        self._theirs: dict[int, bytes] = {}
        self._told: dict[int, float] = {}
        self._answered: dict[int, float] = {}
        self._highest: dict[int, dict[tuple[type[Probe], str], int]] = {}  # the last beat that was taken
        self._sockets: dict[Place, socket.socket | None] = {}
        self._tried: dict[Place, float] = {}
        self._tell_every = TELL_EVERY * max(interval, 1.0)
        self._lie = LIE * min(interval, 1.0)
        self._looks: asyncio.TimerHandle | None = None  # the next look at what lies; None: datagrams are taken at once
        self._places: dict[str, dict[int, Place]] = {}
        self._numbers: dict[Place, int] = {}
        self.counters: Counter[str] = Counter()
        self.traffic = Traffic()

    def configure(self, networks: Networks, ports: Mapping[int, int], known: Mapping[int, object]) -> None:
        """Set the networks and ports, and drop the keys of nodes that are no longer `known`."""
        self._places = {
            name: {n: (address, ports[n]) for n, address in nodes.items() if ports.get(n)}
            for name, nodes in networks.items()
            if name
        }
        self._numbers = {place: n for places in self._places.values() for n, place in places.items()}
        for keys in (self._mine, self._theirs, self._told, self._answered, self._highest):
            for number in [n for n in keys if n not in known]:
                del keys[number]
        own = {places[self._number] for places in self._places.values() if self._number in places}
        for place in self._sockets.keys() - own:
            self._close(place)
        for place in own - self._sockets.keys():
            self._sockets[place] = None
            self._open(place)

    def learn(self, number: int, key: bytes) -> None:
        """Store the probe key of a node that the bus has authenticated."""
        if len(key) == 32 and key != self._theirs.get(number):
            self._theirs[number] = key
            highest = self._highest.get(number, {})  # its count begins anew with its process, ours goes on
            self._highest[number] = {place: beat for place, beat in highest.items() if place[0] is HeartbeatAck}

    def introduce(self, number: int) -> None:
        """Send a node its key, unless it was sent recently."""
        now = self._loop.time()
        told = self._told.get(number, float("-inf"))
        wait = (
            TELL_ANYHOW if self._answered.get(number, float("-inf")) > now - 2 * self._tell_every else self._tell_every
        )
        if now >= told + wait:
            self._told[number] = now
            self._tell(number, self._key_for(number))

    def send(self, number: int, message: Probe) -> None:
        """Send a probe or an acknowledgement. A send error counts as packet loss."""
        place = self._places.get(message.network, {}).get(number)
        own = self._places.get(message.network, {}).get(self._number)
        asks = isinstance(message, Heartbeat)
        if asks:
            self.introduce(number)
        key = self._key_for(number) if asks else self._theirs.get(number)
        if place is None or own is None or key is None:
            self.counters["unsent"] += 1
            return
        if self._sockets.get(own) is None and self._loop.time() >= self._tried.get(own, 0.0) + BIND_EVERY:
            self._open(own)
        found = self._sockets.get(own)
        if found is None:
            self.counters["unsent"] += 1
            return
        if not self.traffic.allows_outbound(place[0]):
            return
        head, body = _HEAD.pack(_MAGIC, self._number, number), msgspec.msgpack.encode(message)
        try:
            found.sendto(head + _mac(key, head, body) + body, place)
            self.counters["sent"] += 1
            self.traffic.sent(own[0], "liveness", _HEAD.size + _MAC + len(body))
        except OSError as problem:  # also what an earlier one met
            self.counters["unsent"] += 1
            log.debug("cannot send a probe on %s to node %d: %s", message.network, number, problem)
            self._drain_errors(found)

    def attend(self, *, closely: bool) -> None:
        """Read datagrams immediately (`closely`) or in batches. Call this with each round of probes."""
        if closely and self._looks is not None:
            self._looks.cancel()
            self._looks = None
            for found in self._open_sockets():
                self._watch(found)
        elif not closely:
            if self._looks is not None:
                self._looks.cancel()
            else:
                for found in self._open_sockets():
                    self._loop.remove_reader(found)
            self._looks = self._loop.call_later(0, self._look)

    def _look(self) -> None:
        self._looks = self._loop.call_later(self._lie, self._look)
        empty = [self._read(found) for found in self._open_sockets()]
        if not all(empty):
            self.attend(closely=True)  # a flood: what it brings in a moment is more than the kernel keeps

    def _watch(self, found: socket.socket) -> None:
        if self._looks is None:
            self._loop.add_reader(found, self._drain, found)

    def _open_sockets(self) -> list[socket.socket]:
        return [found for found in self._sockets.values() if found is not None]

    def close(self) -> None:
        """Close the sockets."""
        if self._looks is not None:
            self._looks.cancel()
        for place in list(self._sockets):
            self._close(place)

    # --- keys -----------------------------------------------------------------------------------------------------

    def _key_for(self, number: int) -> bytes:
        key = self._mine.get(number)
        if key is None:
            told = number.to_bytes(8, "big")
            key = self._mine[number] = hashlib.blake2b(told, key=self._secret, digest_size=32).digest()
        return key

    # --- sockets --------------------------------------------------------------------------------------------------

    def _open(self, place: Place) -> None:
        severity = logging.DEBUG if place in self._tried else logging.WARNING
        self._tried[place] = self._loop.time()
        version = ipaddress.ip_address(place[0]).version
        found = socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
        try:
            found.setblocking(False)
            level, option = (socket.IPPROTO_IP, _IP_RECVERR) if version == 4 else (socket.IPPROTO_IPV6, _IPV6_RECVERR)
            with suppress(OSError):  # else a node that listens no more shows by its silence
                found.setsockopt(level, option, 1)
            with suppress(OSError):  # else the times of ways are too long by what answers lay
                found.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
            found.bind(place)
        except OSError as problem:
            found.close()
            self.counters["unbound"] += 1
            log.log(severity, "cannot bind probe socket %s:%d, will retry: %s", *place, problem)
            return
        self._sockets[place] = found
        self._watch(found)

    def _close(self, place: Place) -> None:
        self._tried.pop(place, None)
        found = self._sockets.pop(place, None)
        if found is not None:
            self._loop.remove_reader(found)
            found.close()

    def _drain(self, found: socket.socket) -> None:
        """Take what came; by the other networks, too, since who probes by one does so by all."""
        self._read(found)
        for other in self._open_sockets():
            if other is not found and other.fileno() >= 0:
                self._read(other)

    def _read(self, found: socket.socket) -> bool:
        """Take what lies at a socket; False: there may be more."""
        for _ in range(DRAINED):
            try:
                data, told, _, _ = found.recvmsg(LARGEST + 1, 64)
            except BlockingIOError:
                return True
            except OSError:
                self._drain_errors(found)
                return True
            self._came(data, told)
            if found.fileno() < 0:  # what came has ended this process's part
                return True
        return False

    def _drain_errors(self, found: socket.socket) -> None:
        """The kernel's error queue says which places refused."""
        self._loop.remove_reader(found)  # uvloop polls a socket no more that once had an error, unless told anew
        self._watch(found)
        for _ in range(DRAINED):
            try:
                _, _, _, place = found.recvmsg(LARGEST, 512, socket.MSG_ERRQUEUE)
            except OSError:
                return
            number = self._numbers.get((str(place[0]), int(place[1]))) if place else None
            if number is not None:
                self.counters["refused"] += 1
                self._loop.call_soon(self._refused, number)

    def _came(self, data: bytes, told: Sequence[tuple[int, int, bytes]] = ()) -> None:
        start = _HEAD.size + _MAC
        if not start < len(data) <= LARGEST:
            self.counters["malformed"] += 1
            return
        magic, sender, receiver = _HEAD.unpack_from(data)
        if magic != _MAGIC or receiver != self._number or sender == self._number:
            self.counters["malformed"] += 1
            return
        head, mac, body = data[: _HEAD.size], data[_HEAD.size : start], data[start:]
        kind = self._proved(sender, head, mac, body)
        if kind is None:
            self.counters["unproved"] += 1
            return
        try:
            message = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            self.counters["malformed"] += 1
            return
        if type(message) is not kind or message.network not in self._places:
            self.counters["malformed"] += 1
            return
        highest = self._highest.setdefault(sender, {})
        if message.beat <= highest.get((kind, message.network), -1):
            self.counters["repeated"] += 1
            return
        highest[kind, message.network] = message.beat
        if kind is HeartbeatAck:
            self._answered[sender] = self._loop.time()
        theirs = self._places[message.network].get(sender)
        if theirs is not None and not self.traffic.allows_inbound(theirs[0]):
            return
        self.counters["received"] += 1
        own = self._places[message.network].get(self._number)
        self.traffic.received(own[0] if own else "", "liveness", len(data))
        self._hear(sender, message, _waited(told))

    def _proved(self, sender: int, head: bytes, mac: bytes, body: bytes) -> type[Probe] | None:
        """Return what a datagram may be by the key it is signed with: theirs for what they ask, ours for answers."""
        theirs, mine = self._theirs.get(sender), self._mine.get(sender)
        if theirs is not None and hmac.compare_digest(mac, _mac(theirs, head, body)):
            return Heartbeat
        if mine is not None and hmac.compare_digest(mac, _mac(mine, head, body)):
            return HeartbeatAck
        return None


def _waited(told: Sequence[tuple[int, int, bytes]]) -> float:
    """Return the seconds since the kernel got a datagram, 0 when it does not say."""
    for level, kind, data in told:
        if (level, kind) == (socket.SOL_SOCKET, _SO_TIMESTAMPNS) and len(data) == _TIME.size:
            seconds, more = _TIME.unpack(data)
            return max(time.time() - seconds - more / 1e9, 0.0)
    return 0.0


def _mac(key: bytes, head: bytes, body: bytes) -> bytes:
    return hashlib.blake2b(head + body, key=key, digest_size=_MAC).digest()
