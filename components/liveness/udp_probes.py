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
from covey.bus.backoff import backoff
from covey.bus.codec import DECODE_ERRORS
from covey.bus.transport.traffic import Traffic

from .messages import Heartbeat, HeartbeatAck
from .topology import Networks

log = logging.getLogger(__name__)

MAX_DATAGRAM_BYTES = 1200
"""Maximum datagram size in bytes. Larger ones are dropped."""

MAX_DATAGRAMS_PER_READ = 200
"""Maximum datagrams read per loop iteration. The kernel buffers or drops the rest."""

KEY_RETRY_SECONDS = 1.0
"""Seconds before the key is sent again to a node that does not respond, or the interval if that is longer.

The delay then doubles. Each transmission may open a link, whose handshake adds to the load of a node that is only busy.
"""

KEY_REFRESH_SECONDS = 30.0
"""Seconds between key refreshes. They keep the broker link open, whose closing is the fastest sign of a crash."""

BATCH_READ_DELAY = 0.5
"""Read delay while all peers are alive, as a fraction of the interval and a cap in seconds. Batching saves CPU time."""

BIND_RETRY_SECONDS = 2.0
"""Seconds between attempts to bind an address that the host does not currently have."""

_HEADER = struct.Struct("!4sII")  # Magic number, sender and receiver.
_MAGIC = b"cvp\x01"
_MAC_BYTES = 16
_KEY_BYTES = 32
_IP_RECVERR, _IPV6_RECVERR, _SO_TIMESTAMPNS = 11, 25, 35  # Linux socket options that the socket module lacks.
_TIMESTAMP_ANCILLARY_BYTES = 64
_ERROR_ANCILLARY_BYTES = 512
_TIMESPEC = struct.Struct("@qq")  # Seconds and nanoseconds on the wall clock.

Probe = Heartbeat | HeartbeatAck
Endpoint = tuple[str, int]
_decoder = msgspec.msgpack.Decoder(Probe)


class ProbeTransport:
    """The probe sockets and keys of one node.

    Calls `on_message(node, message, seconds_queued)` for each valid datagram, `on_key(node, key)` to send a key over
    the bus, and `on_undeliverable(node)` when the kernel reports that its port is closed or its host unreachable.
    """

    def __init__(
        self,
        number: int,
        on_message: Callable[[int, Probe, float], None],
        on_key: Callable[[int, bytes], None],
        on_undeliverable: Callable[[int], None],
        interval: float = 1.0,
    ) -> None:
        self._number = number
        self._on_message = on_message
        self._on_key = on_key
        self._on_undeliverable = on_undeliverable
        self._loop = asyncio.get_running_loop()
        self._secret = secrets.token_bytes(_KEY_BYTES)
        self._own_keys: dict[int, bytes] = {}  # These cover this node's probes and their acknowledgements.
        self._peer_keys: dict[int, bytes] = {}  # These cover the peers' probes and this node's acknowledgements.
        self._key_sent_at: dict[int, float] = {}
        self._acked_at: dict[int, float] = {}
        self._key_retries: Counter[int] = Counter()  # since the node last responded, or may have restarted
        # The highest accepted sequence number per node, message type and network.
        self._last_sequences: dict[int, dict[tuple[type[Probe], str], int]] = {}
        self._sockets: dict[Endpoint, socket.socket | None] = {}  # None marks an address that is not bound yet.
        self._bind_attempted_at: dict[Endpoint, float] = {}
        self._key_retry_interval = KEY_RETRY_SECONDS * max(interval, 1.0)
        self._batch_delay = BATCH_READ_DELAY * min(interval, 1.0)
        # The timer of the next batch read. None means that datagrams are read as they arrive.
        self._batch_timer: asyncio.TimerHandle | None = None
        self._endpoints: dict[str, dict[int, Endpoint]] = {}
        self._nodes_by_endpoint: dict[Endpoint, int] = {}
        self.counters: Counter[str] = Counter()
        self.traffic = Traffic()

    def configure(self, networks: Networks, ports: Mapping[int, int], known: Mapping[int, object]) -> None:
        """Set the networks and ports, and drop the keys of nodes that are no longer `known`."""
        self._endpoints = {
            name: {n: (address, ports[n]) for n, address in nodes.items() if ports.get(n)}
            for name, nodes in networks.items()
            if name  # The unnamed network has no addresses.
        }
        self._nodes_by_endpoint = {
            endpoint: n for endpoints in self._endpoints.values() for n, endpoint in endpoints.items()
        }
        for table in (self._own_keys, self._peer_keys, self._key_sent_at, self._acked_at, self._last_sequences):
            for number in [n for n in table if n not in known]:
                del table[number]
        self._key_retries.clear()
        local_endpoints = {
            endpoints[self._number] for endpoints in self._endpoints.values() if self._number in endpoints
        }
        if set(known) <= {self._number}:
            # A lone node has nobody to probe. Standalone nodes on one host would all compete for the same endpoint.
            local_endpoints.clear()
        for endpoint in self._sockets.keys() - local_endpoints:
            self._close_socket(endpoint)
        for endpoint in local_endpoints - self._sockets.keys():
            self._sockets[endpoint] = None
            self._open_socket(endpoint)

    def store_peer_key(self, number: int, key: bytes) -> None:
        """Store the probe key of a node that the bus has authenticated."""
        if len(key) == _KEY_BYTES and key != self._peer_keys.get(number):
            self._peer_keys[number] = key
            self._key_retries[number] = 0
            # A new key means a new process, whose probes count from 1 again. Its acknowledgements echo this node's
            # sequence numbers, which continue.
            last_sequences = self._last_sequences.get(number, {})
            self._last_sequences[number] = {
                stream: sequence for stream, sequence in last_sequences.items() if stream[0] is HeartbeatAck
            }

    def send_key(self, number: int) -> None:
        """Send a node its key, unless it was sent recently."""
        now = self._loop.time()
        sent_at = self._key_sent_at.get(number, float("-inf"))
        # An acknowledgement proves that the node has the key. A silent one may have restarted and lost it.
        responding = self._acked_at.get(number, float("-inf")) > now - 2 * self._key_retry_interval
        retry_delay = backoff(self._key_retry_interval, KEY_REFRESH_SECONDS, max(self._key_retries[number] - 1, 0))
        if now >= sent_at + (KEY_REFRESH_SECONDS if responding else retry_delay):
            self._key_retries[number] += 1
            self._key_sent_at[number] = now
            self._on_key(number, self._key_for(number))

    def send(self, number: int, message: Probe) -> None:
        """Send a probe or an acknowledgement. A send error counts as packet loss."""
        endpoint = self._endpoints.get(message.network, {}).get(number)
        local_endpoint = self._endpoints.get(message.network, {}).get(self._number)
        is_probe = isinstance(message, Heartbeat)
        if is_probe:
            self.send_key(number)
        key = self._key_for(number) if is_probe else self._peer_keys.get(number)
        if endpoint is None or local_endpoint is None or key is None:
            self.counters["unsent"] += 1
            return
        if (
            self._sockets.get(local_endpoint) is None
            and self._loop.time() >= self._bind_attempted_at.get(local_endpoint, 0.0) + BIND_RETRY_SECONDS
        ):
            self._open_socket(local_endpoint)
        sock = self._sockets.get(local_endpoint)
        if sock is None:
            self.counters["unsent"] += 1
            return
        if not self.traffic.allows_outbound(endpoint[0]):  # `covey lab cut` simulates a partition.
            return
        header, body = _HEADER.pack(_MAGIC, self._number, number), msgspec.msgpack.encode(message)
        try:
            sock.sendto(header + _compute_mac(key, header, body) + body, endpoint)
            self.counters["sent"] += 1
            self.traffic.sent(local_endpoint[0], "liveness", _HEADER.size + _MAC_BYTES + len(body))
        except OSError as error:  # This may also report the ICMP error of an earlier datagram.
            self.counters["unsent"] += 1
            log.debug("cannot send a probe on %s to node %d: %s", message.network, number, error)
            self._drain_errors(sock)

    def set_read_mode(self, *, immediate: bool) -> None:
        """Read datagrams as they arrive, or in timed batches to save CPU time. Call this whenever probes are sent."""
        if immediate:
            self._stop_batch_reads()
        else:
            self._restart_batch_reads()

    def _stop_batch_reads(self) -> None:
        """Let the event loop watch the sockets again, unless it does already."""
        if self._batch_timer is None:
            return
        self._batch_timer.cancel()
        self._batch_timer = None
        for sock in self._open_sockets():
            self._add_reader(sock)

    def _restart_batch_reads(self) -> None:
        """Read the sockets on a timer that starts now, which aligns the reads with the rounds of probes."""
        if self._batch_timer is None:
            for sock in self._open_sockets():
                self._loop.remove_reader(sock)
        else:
            self._batch_timer.cancel()
        self._batch_timer = self._loop.call_later(0, self._read_batch)

    def _read_batch(self) -> None:
        self._batch_timer = self._loop.call_later(self._batch_delay, self._read_batch)
        drained = [self._read_socket(sock) for sock in self._open_sockets()]
        if not all(drained):
            # Under a flood, the kernel's buffer would overflow between two batch reads.
            self.set_read_mode(immediate=True)

    def _add_reader(self, sock: socket.socket) -> None:
        """Let the event loop watch a socket, unless datagrams are being read in batches."""
        if self._batch_timer is None:
            self._loop.add_reader(sock, self._on_readable, sock)

    def _open_sockets(self) -> list[socket.socket]:
        return [sock for sock in self._sockets.values() if sock is not None]

    def close(self) -> None:
        """Close the sockets."""
        if self._batch_timer is not None:
            self._batch_timer.cancel()
        for endpoint in list(self._sockets):
            self._close_socket(endpoint)

    # --- keys -----------------------------------------------------------------------------------------------------

    def _key_for(self, number: int) -> bytes:
        """Return the key for this node's probes to a peer, derived from this process's secret."""
        key = self._own_keys.get(number)
        if key is None:
            node_id = number.to_bytes(8, "big")
            key = self._own_keys[number] = hashlib.blake2b(node_id, key=self._secret, digest_size=_KEY_BYTES).digest()
        return key

    # --- sockets --------------------------------------------------------------------------------------------------

    def _open_socket(self, endpoint: Endpoint) -> None:
        """Bind a local endpoint. If that fails, `send` tries again later, and only the first failure is a warning."""
        severity = logging.DEBUG if endpoint in self._bind_attempted_at else logging.WARNING
        self._bind_attempted_at[endpoint] = self._loop.time()
        version = ipaddress.ip_address(endpoint[0]).version
        sock = socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
        try:
            sock.setblocking(False)
            level, option = (socket.IPPROTO_IP, _IP_RECVERR) if version == 4 else (socket.IPPROTO_IPV6, _IPV6_RECVERR)
            with suppress(OSError):  # Without this option, a closed port is detected only by its silence.
                sock.setsockopt(level, option, 1)
            with suppress(OSError):  # Without this option, round-trip times include the time that replies were queued.
                sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
            sock.bind(endpoint)
        except OSError as error:
            sock.close()
            self.counters["unbound"] += 1
            log.log(severity, "cannot bind probe socket %s:%d, will retry: %s", *endpoint, error)
            return
        self._sockets[endpoint] = sock
        self._add_reader(sock)

    def _close_socket(self, endpoint: Endpoint) -> None:
        self._bind_attempted_at.pop(endpoint, None)
        sock = self._sockets.pop(endpoint, None)
        if sock is not None:
            self._loop.remove_reader(sock)
            sock.close()

    def _on_readable(self, sock: socket.socket) -> None:
        """Read this socket and then the others, because a peer probes on all networks at the same time."""
        self._read_socket(sock)
        for other in self._open_sockets():
            if other is not sock and other.fileno() >= 0:
                self._read_socket(other)

    def _read_socket(self, sock: socket.socket) -> bool:
        """Handle the datagrams queued on a socket. Return False if there may be more."""
        for _ in range(MAX_DATAGRAMS_PER_READ):
            try:
                # The kernel truncates a datagram to the buffer, so the extra byte reveals one that is too large.
                data, ancillary, _, _ = sock.recvmsg(MAX_DATAGRAM_BYTES + 1, _TIMESTAMP_ANCILLARY_BYTES)
            except BlockingIOError:
                return True
            except OSError:  # This reports the ICMP error of a datagram that was sent earlier.
                self._drain_errors(sock)
                return True
            self._handle_datagram(data, ancillary)
            if sock.fileno() < 0:  # Handling the datagram closed the socket.
                return True
        return False

    def _drain_errors(self, sock: socket.socket) -> None:
        """Read the kernel's error queue, and call `on_undeliverable` for the node of each failed datagram.

        Each entry has the destination of the failed datagram. The kind of error is not examined, so an unreachable host
        is reported like a closed port.
        """
        self._loop.remove_reader(sock)  # uvloop stops polling a socket after an error until it is registered again.
        self._add_reader(sock)
        for _ in range(MAX_DATAGRAMS_PER_READ):
            try:
                _, _, _, endpoint = sock.recvmsg(MAX_DATAGRAM_BYTES, _ERROR_ANCILLARY_BYTES, socket.MSG_ERRQUEUE)
            except OSError:
                return
            number = self._nodes_by_endpoint.get((str(endpoint[0]), int(endpoint[1]))) if endpoint else None
            if number is not None:
                self.counters["refused"] += 1
                self._loop.call_soon(self._on_undeliverable, number)

    def _handle_datagram(self, data: bytes, ancillary: Sequence[tuple[int, int, bytes]] = ()) -> None:
        """Deliver a datagram if it is well-formed, authentic and not a replay. Otherwise count why it was dropped."""
        body_offset = _HEADER.size + _MAC_BYTES
        if not body_offset < len(data) <= MAX_DATAGRAM_BYTES:
            self.counters["malformed"] += 1
            return
        magic, sender, receiver = _HEADER.unpack_from(data)
        if magic != _MAGIC or receiver != self._number or sender == self._number:
            self.counters["malformed"] += 1
            return
        header, mac, body = data[: _HEADER.size], data[_HEADER.size : body_offset], data[body_offset:]
        kind = self._authenticate(sender, header, mac, body)
        if kind is None:
            self.counters["unproved"] += 1
            return
        try:
            message = _decoder.decode(body)
        except DECODE_ERRORS:
            self.counters["malformed"] += 1
            return
        # The key decides the type, so that a datagram with a probe's MAC cannot count as an acknowledgement.
        if type(message) is not kind or message.network not in self._endpoints:
            self.counters["malformed"] += 1
            return
        last_sequences = self._last_sequences.setdefault(sender, {})
        if message.sequence <= last_sequences.get((kind, message.network), -1):
            self.counters["repeated"] += 1
            return
        last_sequences[kind, message.network] = message.sequence
        if kind is HeartbeatAck:
            self._acked_at[sender] = self._loop.time()
            self._key_retries[sender] = 0
        remote_endpoint = self._endpoints[message.network].get(sender)
        # `covey lab cut` simulates a partition.
        if remote_endpoint is not None and not self.traffic.allows_inbound(remote_endpoint[0]):
            return
        self.counters["received"] += 1
        local_endpoint = self._endpoints[message.network].get(self._number)
        self.traffic.received(local_endpoint[0] if local_endpoint else "", "liveness", len(data))
        self._on_message(sender, message, _queue_delay(ancillary))

    def _authenticate(self, sender: int, header: bytes, mac: bytes, body: bytes) -> type[Probe] | None:
        """Return the message type that the MAC permits: probes use the peer's key, acknowledgements ours."""
        peer_key, own_key = self._peer_keys.get(sender), self._own_keys.get(sender)
        if peer_key is not None and hmac.compare_digest(mac, _compute_mac(peer_key, header, body)):
            return Heartbeat
        if own_key is not None and hmac.compare_digest(mac, _compute_mac(own_key, header, body)):
            return HeartbeatAck
        return None


def _queue_delay(ancillary: Sequence[tuple[int, int, bytes]]) -> float:
    """Return the seconds since the kernel received a datagram, or 0 if it has no timestamp."""
    for level, kind, data in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, _SO_TIMESTAMPNS) and len(data) == _TIMESPEC.size:
            seconds, nanoseconds = _TIMESPEC.unpack(data)
            return max(time.time() - seconds - nanoseconds / 1e9, 0.0)
    return 0.0


def _compute_mac(key: bytes, header: bytes, body: bytes) -> bytes:
    return hashlib.blake2b(header + body, key=key, digest_size=_MAC_BYTES).digest()
