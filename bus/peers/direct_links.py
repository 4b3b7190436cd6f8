"""Direct links between the instances of one component on different nodes, bypassing the brokers.

They use the brokers' sessions, keys and authorization. Each instance listens on a port of its own and announces it
(`reach`). The node with the lower number connects, and one session carries both directions. Ports are reused, so both
sides verify the other's node number, cluster and key.

A link is `ready` only while it has recent traffic. Otherwise the component sends what is urgent through the brokers.
"""

import asyncio
import ipaddress
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.counters import LinkLoad
from covey.bus.messages import HELLO, Envelope, Hello, Kind, NodeInfo, Peer, SubnetRoute
from covey.bus.timers import call_aligned
from covey.bus.transport.keys import Keys
from covey.bus.transport.listener import Incoming
from covey.bus.transport.traffic import Traffic
from covey.bus.transport.trust import Refusal
from covey.config.host_port import endpoint, host_of
from covey.errors import CoveyError, Malformed, UsageError

from .authorization import Authorizer
from .endpoints import LinkKey, count_malformed
from .inbound import InboundLinks
from .link_meter import Connected, LinkMeter
from .outbound import Links, parse_endpoint

READY_SECONDS = 0.5
"""Seconds after the last received message for which a link is ready."""

MAX_ENDPOINTS = 32
"""Endpoints that a node may announce. Further ones are ignored."""

SWEEP_SECONDS = 1.0
"""Seconds between reports of refusals."""

REFUSAL_COUNTER_PREFIXES = ("refused_", "malformed", "messages_repeated")
"""Prefixes of the counters for errors of peers."""

REQUEST, *_, CONTROL = Kind  # Looking up an enum member costs as much as a function call.
_hello_decoder = msgspec.msgpack.Decoder(Hello)


class DirectLinks:
    """The direct links of `service` on `local_node`; raises CoveyError if none of its `addresses` can be bound.

    `on_message(node, envelope, body)` receives each message once and in order, and `on_change(node, up, reason)` each
    change of a link. `report_counts` receives the increments of `refused`. `keys` is None in open mode. Where
    `port` is 0 or taken, the system chooses one.
    """

    def __init__(
        self,
        service: str,
        local_node: NodeInfo,
        addresses: Sequence[str],
        keys: Keys | None,
        on_message: Callable[[int, Envelope, bytes | memoryview], None],
        on_change: Callable[[int, bool, str], None],
        on_refusal: Callable[[Refusal], None],
        report_counts: Callable[[dict[str, int]], None],
        on_drained: Callable[[], object] = lambda: None,
        port: int = 0,
    ) -> None:
        self.local_node = local_node
        self._service = service
        self.counters: Counter[str] = Counter()
        """As in `bus.status`, plus `refused_stranger` for a missing or wrong node number or cluster."""
        self._on_message = on_message
        self._on_change = on_change
        self._report_counts = report_counts
        self._reported: Counter[str] = Counter()
        self._loop = asyncio.get_running_loop()
        self._peers: dict[int, Peer] = {}
        self._wanted: frozenset[int] = frozenset()
        self._announced: dict[int, tuple[str, ...]] = {}  # The endpoints of the nodes that this one connects to.
        self._verified: set[int] = set()  # Nodes whose outbound link has sent a valid hello.
        self._inbound_nodes: dict[bytes, int] = {}  # The node of each inbound session with a valid hello.
        self._inbound_sessions: dict[int, bytes] = {}  # The newest such session of each node.
        self._authorizer = Authorizer(keys, (), self.counters, on_refusal) if keys else None
        self._addresses = addresses
        self.port = port
        self._listen_error: CoveyError | None = None
        self.traffic = Traffic()
        self._meter = LinkMeter(service, self._loop.time(), self._list_connected)
        self._topic = f"{service}.message"
        self._outbound_links = Links(
            addresses,
            self._find_peer,
            self._make_hello,
            self._on_outbound_message,
            lambda key: None,
            lambda down: self._on_outbound_down(down.key, down.reason),
            lambda key: self._on_outbound_down(key, "the link was idle"),
            self.counters,
            on_drained,
            keys=keys,
            traffic=self.traffic,
        )
        self._inbound = InboundLinks(
            self._on_inbound_message,
            self._on_inbound_down,
            lambda key: self._on_inbound_down(key, "the link was idle"),
            self.counters,
            on_drained,
            policy=self._authorizer.peer_policy if self._authorizer else None,
            traffic=self.traffic,
        )
        self._sweeper = call_aligned(SWEEP_SECONDS, self._sweep)
        self.endpoints: tuple[str, ...] = ()
        try:
            if (error := self.listen(addresses)) and not self.endpoints:
                raise error
        except BaseException:
            self.close()
            raise

    def listen(self, addresses: Sequence[str]) -> CoveyError | None:
        """Set this node's addresses, and return the error if one cannot be bound. That is retried every second."""
        bound, self._listen_error = {}, None
        for address in addresses:
            try:
                bound[address] = self._bind(address)
            except CoveyError as error:
                self._listen_error = error
        self._addresses, self.endpoints = addresses, tuple(bound.values())
        self._outbound_links.use_adapters(list(bound))
        return self._listen_error

    def _bind(self, address: str) -> str:
        with suppress(CoveyError):
            return self._inbound.listen([endpoint(address, self.port)])[0]
        return self._inbound.listen([endpoint(address, 0)])[0]

    def configure(
        self, peers: Mapping[int, Peer], wanted: Collection[int], routes: Mapping[str, SubnetRoute] | None = None
    ) -> None:
        """Set the cluster's nodes, those to link to, and the networks. Links that no longer qualify are closed."""
        self.traffic.set_routes(routes or {})
        self._peers, self._wanted = dict(peers), frozenset(wanted) & peers.keys()
        if self._authorizer:
            self._authorizer.configure(self.local_node, peers)
        public_keys = self._inbound.public_keys()
        for key, number in list(self._inbound_nodes.items()):
            trusted = not self._authorizer or self._authorizer.trust.is_trusted_for(public_keys.get(key, ""), number)
            if number not in self._wanted or not trusted:
                self._inbound.end(key, "the link is no longer needed" if trusted else "its key is no longer trusted")
        self._update_outbound()

    def reach(self, number: int, endpoints: Sequence[str]) -> None:
        """Record the endpoints that a node itself has announced. Only ports on its own addresses are used."""
        peer = self._peers.get(number)
        # The node with the lower number connects, so only the endpoints of higher ones are needed.
        if peer is None or number <= self.local_node.number:
            return
        valid = []
        for text in endpoints[:MAX_ENDPOINTS]:
            with suppress(UsageError):
                valid.append(parse_endpoint(text))
        if _order_endpoints(peer, valid):
            self._announced[number] = tuple(valid)
            self._update_outbound()

    def silence(self, number: int) -> float | None:
        """Return the seconds since a node's last message, or None if there is no link."""
        if number in self._verified:
            last_heard_at = self._outbound_links.last_heard_at(number)
        else:
            key = self._inbound_sessions.get(number)
            last_heard_at = None if key is None else self._inbound.last_heard_at(key)
        return None if last_heard_at is None else self._loop.time() - last_heard_at

    def is_up(self, number: int) -> bool:
        """Whether there is a link to a node, however slow."""
        return self.silence(number) is not None

    def ready(self, number: int) -> bool:
        """Whether the link has had recent traffic, so that a message will probably arrive promptly."""
        silence = self.silence(number)
        return silence is not None and silence < READY_SECONDS

    def send(self, number: int, frames: list[Any]) -> None:
        """Send envelope and body to a node; raises Overloaded, and Unreachable when there is no link."""
        if number in self._verified:
            if not self._outbound_links.try_send(number, frames, self._service):
                self._outbound_links.send(number, REQUEST, frames, self._service)
        else:
            key = self._inbound_sessions.get(number, b"")
            if not self._inbound.try_send(key, frames, self._service):
                self._inbound.send(key, REQUEST, frames, self._service)
        self._meter.count(number, "out", self._topic, REQUEST, len(frames[0]) + len(frames[1]))

    def loads(self, peer: int) -> list[LinkLoad]:
        """Return the load of the link with a node, or of all links if `peer` is 0."""
        return self._meter.loads(self._loop.time(), self.local_node.number, peer)

    def state(self, number: int) -> dict[str, Any]:
        """Return the `session.Counters` of the session with a node, if there is one."""
        if number in self._inbound_sessions:
            return msgspec.structs.asdict(self._inbound.state()[self._inbound_sessions[number]])
        links = (link for link in self._outbound_links.state() if link.peer == str(number))
        return next(map(msgspec.structs.asdict, links), {})

    @property
    def refused(self) -> Counter[str]:
        """Counts of refused connections and malformed messages, by reason."""
        return Counter(
            {name: count for name, count in self.counters.items() if name.startswith(REFUSAL_COUNTER_PREFIXES)}
        )

    def close(self) -> None:
        """End all sessions and close the sockets."""
        self._sweeper.cancel()
        self._outbound_links.close()
        self._inbound.close()

    # --- outbound links -----------------------------------------------------------------------------------------

    def _update_outbound(self) -> None:
        known = {number: self._find_peer(number) for number in self._announced.keys() & self._wanted}
        reachable = {number: peer for number, peer in known.items() if peer.addresses}
        self._outbound_links.retain(reachable)
        self._outbound_links.keep_open(reachable)

    def _find_peer(self, key: LinkKey) -> Peer:
        assert isinstance(key, int)
        peer, announced = self._peers[key], self._announced[key]
        return msgspec.structs.replace(peer, addresses=_order_endpoints(peer, announced))

    def _make_hello(self) -> list[Any]:
        body = msgspec.msgpack.encode(Hello(node=self.local_node))
        return [codec.encode_envelope(Envelope(CONTROL, topic=HELLO)), body]

    def _on_outbound_message(self, key: LinkKey, frames: list[bytes], host: str) -> None:
        assert isinstance(key, int)
        envelope = self._decode_envelope(frames)
        if envelope is None:
            return
        if envelope.kind is not CONTROL:
            if key in self._verified:
                self._count_received(key, host, frames)
                self._on_message(key, envelope, frames[1])
            return
        node = self._decode_hello(envelope, frames[1])
        if node and node.number == key and node.cluster_id == self.local_node.cluster_id:
            self._verified.add(key)
            self._on_change(key, True, "")
        else:  # Another process has that port now. The node will announce its new one.
            self.counters["refused_stranger"] += 1
            self._announced.pop(key, None)
            self._loop.call_soon(self._outbound_links.remove, key, "another node has that address")

    def _on_outbound_down(self, key: LinkKey | bytes, reason: str) -> None:
        assert isinstance(key, int)
        if key in self._verified:
            self._verified.discard(key)
            self._on_change(key, False, reason)

    # --- inbound links------------------------------------------------------------------------------------------

    def _on_inbound_message(self, key: bytes, frames: list[bytes], sender: Incoming) -> None:
        envelope = self._decode_envelope(frames)
        if envelope is None:
            return
        number = self._inbound_nodes.get(key)
        if envelope.kind is CONTROL:
            node = self._decode_hello(envelope, frames[1])
            if node and number is None:
                self._handle_inbound_hello(key, node, sender)
        elif number is None:
            self.counters["refused_stranger"] += 1
        elif not self._end_if_impostor(key, number, sender):
            self._count_received(number, sender.host, frames)
            self._on_message(number, envelope, frames[1])

    def _handle_inbound_hello(self, key: bytes, node: NodeInfo, sender: Incoming) -> None:
        """Verify and answer an inbound hello."""
        number = node.number
        if node.cluster_id != self.local_node.cluster_id or number not in self._wanted:
            self.counters["refused_stranger"] += 1
            self._inbound.end(key, "it is not an expected peer")
            return
        if self._end_if_impostor(key, number, sender):
            return
        self._inbound_nodes[key], self._inbound_sessions[number] = number, key
        with suppress(CoveyError):
            self._inbound.send(key, CONTROL, self._make_hello())
        self._on_change(number, True, "")

    def _end_if_impostor(self, key: bytes, number: int, sender: Incoming) -> bool:
        """Disconnect a peer whose key is not that of the node it claims to be."""
        if self._authorizer is None or not self._authorizer.check_refused(sender.key, number, sender.host):
            return False
        self._inbound.end(key, f"its key is not that of node #{number}")
        return True

    def _on_inbound_down(self, key: bytes, reason: str) -> None:
        number = self._inbound_nodes.pop(key, 0)
        # The end of a session that a newer one has replaced does not take the link down.
        if number and self._inbound_sessions.get(number) == key:
            del self._inbound_sessions[number]
            self._on_change(number, False, reason)

    def _count_received(self, number: int, host: str, frames: list[bytes]) -> None:
        size = len(frames[0]) + len(frames[1])
        self.traffic.received(host, self._service, size)
        self._meter.count(number, "in", self._topic, REQUEST, size)

    # --- both directions ----------------------------------------------------------------------------------------

    def _list_connected(self) -> Iterator[tuple[int, Connected]]:
        """Yield the sessions for the meter, which counts each under its node's number."""
        yield from self._outbound_links.connected()
        for key, connected in self._inbound.connected():
            if number := self._inbound_nodes.get(key):
                yield number, connected._replace(key=number)

    def _decode_envelope(self, frames: list[bytes]) -> Envelope | None:
        try:
            return codec.decode_envelope(frames[0])
        except Malformed as error:
            count_malformed(self.counters, error)
            return None

    def _decode_hello(self, envelope: Envelope, frame: bytes) -> NodeInfo | None:
        try:
            if envelope.topic != HELLO or len(frame) > codec.MAX_ENVELOPE_BYTES:
                raise msgspec.DecodeError("no hello")
            return _hello_decoder.decode(frame).node
        except codec.DECODE_ERRORS:
            count_malformed(self.counters, "hello")
            return None

    def _sweep(self) -> None:
        self._sweeper = call_aligned(SWEEP_SECONDS, self._sweep)
        self._meter.sweep(self._loop.time())
        if self._authorizer:
            self._authorizer.sweep()
        if self._listen_error:
            self.listen(self._addresses)
        if increments := self.refused - self._reported:
            self._reported = self.refused
            self._report_counts(dict(increments))


def _order_endpoints(peer: Peer, endpoints: Sequence[str]) -> tuple[str, ...]:
    """Return the endpoints that are on a peer's addresses, in the order of those addresses."""
    return tuple(
        address for host in map(_parse_host, peer.addresses) for address in endpoints if _parse_host(address) == host
    )


def _parse_host(address: str) -> Any:
    return ipaddress.ip_address(host_of(address))
