"""Direct links between the instances of one component on different nodes, bypassing the brokers.

They use the brokers' sessions, keys and authorization. Each instance listens on an ephemeral port and announces it
(`reach`). The node with the lower number connects, and one session carries both directions. Ports are reused, so both
sides verify the other's node number, cluster and key.

A link is `ready` only while it has recent traffic. Otherwise the component falls back to the brokers.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ...errors import CoveyError, Malformed, UsageError
from .. import codec
from ..messages import HELLO, Header, Hello, Kind, NodeInfo, Peer, SubnetRoute
from ..transport.keys import Keys
from ..transport.traffic import Traffic
from ..transport.trust import Refusal
from .authorization import Authorizer
from .endpoints import LinkKey, count_malformed
from .inbound import InboundLinks
from .outbound import Links, endpoint, parse_endpoint

READY_SECONDS = 0.5
"""Seconds after the last received message for which a link is ready."""

MOST_PLACES = 32
"""Endpoints that a node may announce. Further ones are ignored."""

SWEEP = 1.0
"""Seconds between reports of refusals."""

REFUSED = ("refused_", "malformed", "messages_repeated")
"""Prefixes of the counters for errors of peers."""

_hello_decoder = msgspec.msgpack.Decoder(Hello)


class DirectLinks:
    """The direct links of `service` on node `place`; raises CoveyError if none of its `addresses` can be bound.

    `on_message(node, header, body)` receives each message once and in order, and `on_change(node, up, reason)` each
    change of a link. `tell` receives refusals, and `count` the increments of `refused`. `keys` is None in open mode.
    """

    def __init__(
        self,
        service: str,
        place: NodeInfo,
        addresses: Sequence[str],
        keys: Keys | None,
        on_message: Callable[[int, Header, bytes | memoryview], None],
        on_change: Callable[[int, bool, str], None],
        tell: Callable[[Refusal], None],
        count: Callable[[dict[str, int]], None],
        on_drained: Callable[[], None] = lambda: None,
    ) -> None:
        self.place = place
        self._service = service
        self.counters: Counter[str] = Counter()
        """As in `bus.status`, plus `refused_stranger` for a missing or wrong node number or cluster."""
        self._on_message = on_message
        self._on_change = on_change
        self._count_elsewhere = count
        self._counted: Counter[str] = Counter()
        self._loop = asyncio.get_running_loop()
        self._peers: dict[int, Peer] = {}
        self._wanted: frozenset[int] = frozenset()
        self._places: dict[int, tuple[str, ...]] = {}  # where the nodes we dial said that they listen
        self._answered: set[int] = set()  # nodes dialled that said the right hello
        self._nodes: dict[bytes, int] = {}  # sessions of those who dialled us and said the right hello
        self._callers: dict[int, bytes] = {}  # the newest of these of each node
        self._guard = Authorizer(keys, (), self.counters, tell) if keys else None
        self._addresses = addresses
        self._problem: CoveyError | None = None
        self.traffic = Traffic()
        self._links = Links(
            addresses,
            self._peer,
            self._hello,
            self._from_link,
            lambda key: None,
            lambda key, reason, reached: self._link_down(key, reason),
            lambda key: self._link_down(key, "the link was idle"),
            self.counters,
            on_drained,
            keys=keys,
            traffic=self.traffic,
        )
        self._server = InboundLinks(
            self._from_caller,
            self._caller_down,
            lambda key: self._caller_down(key, "the link was idle"),
            self.counters,
            on_drained,
            door=self._guard.peers if self._guard else None,
            traffic=self.traffic,
        )
        self._sweeper = self._loop.call_later(SWEEP, self._sweep)
        self.endpoints: tuple[str, ...] = ()
        try:
            if (problem := self.listen(addresses)) and not self.endpoints:
                raise problem
        except BaseException:
            self.close()
            raise

    def listen(self, addresses: Sequence[str]) -> CoveyError | None:
        """Set this node's addresses, and return the error if one cannot be bound. That is retried every second."""
        bound, self._problem = {}, None
        for address in addresses:
            try:
                bound[address] = self._server.listen([endpoint(address, 0)])[0]
            except CoveyError as problem:
                self._problem = problem
        self._addresses, self.endpoints = addresses, tuple(bound.values())
        self._links.use_adapters(list(bound))
        return self._problem

    def configure(
        self, peers: Mapping[int, Peer], wanted: Collection[int], ways: Mapping[str, SubnetRoute] | None = None
    ) -> None:
        """Set the cluster's nodes, those to link to, and the networks. Links that no longer qualify are closed."""
        self.traffic.set_routes(ways or {})
        self._peers, self._wanted = dict(peers), frozenset(wanted) & peers.keys()
        if self._guard:
            self._guard.configure(self.place, peers)
        users = self._server.users()
        for key, number in list(self._nodes.items()):
            trusted = not self._guard or self._guard.trust.speaks_for(users.get(key, ""), number)
            if number not in self._wanted or not trusted:
                self._server.end(key, "the link is no longer needed" if trusted else "its key is no longer trusted")
        self._dial()

    def reach(self, number: int, endpoints: Sequence[str]) -> None:
        """Record the endpoints that a node itself has announced. Only ports on its own addresses are used."""
        peer = self._peers.get(number)
        if peer is None or number <= self.place.number:
            return
        found = []
        for each in endpoints[:MOST_PLACES]:
            with suppress(UsageError):
                found.append(parse_endpoint(each))
        if _in_order(peer, found):
            self._places[number] = tuple(found)
            self._dial()

    def silence(self, number: int) -> float | None:
        """Return the seconds since a node's last message, or None if there is no link."""
        if number in self._answered:
            heard = self._links.heard_at(number)
        else:
            key = self._callers.get(number)
            heard = None if key is None else self._server.heard_at(key)
        return None if heard is None else self._loop.time() - heard

    def ready(self, number: int) -> bool:
        """Whether a message can go to that node now, and will most likely arrive at once."""
        silence = self.silence(number)
        return silence is not None and silence < READY_SECONDS

    def send(self, number: int, frames: list[Any]) -> None:
        """Send header and body to a node; raises Overloaded, and Unreachable when there is no link."""
        if number in self._answered:
            self._links.send(number, Kind.REQUEST, frames, self._service)
        else:
            self._server.send(self._callers.get(number, b""), Kind.REQUEST, frames, self._service)

    def state(self, number: int) -> dict[str, Any]:
        """Return what the session with a node counted, if there is one (`session.Counters`)."""
        if number in self._callers:
            return self._server.state()[self._callers[number]]
        return next((each for each in self._links.state() if each["peer"] == str(number)), {})

    @property
    def refused(self) -> Counter[str]:
        """Counts of refused connections and malformed messages, by reason."""
        return Counter({name: count for name, count in self.counters.items() if name.startswith(REFUSED)})

    def close(self) -> None:
        """End all sessions and close the sockets."""
        self._sweeper.cancel()
        self._links.close()
        self._server.close()

    # --- who is dialled -----------------------------------------------------------------------------------------

    def _dial(self) -> None:
        known = {number: self._peer(number) for number in self._places.keys() & self._wanted}
        dialled = {number: peer for number, peer in known.items() if peer.addresses}
        self._links.retain(dialled)
        self._links.keep(dialled)

    def _peer(self, key: LinkKey) -> Peer:
        assert isinstance(key, int)
        peer, said = self._peers[key], self._places[key]
        return msgspec.structs.replace(peer, addresses=_in_order(peer, said))

    def _hello(self) -> list[Any]:
        body = msgspec.msgpack.encode(Hello(node=self.place))
        return [codec.encode_header(Header(Kind.CONTROL, topic=HELLO)), body]

    def _from_link(self, key: LinkKey, frames: list[bytes]) -> None:
        assert isinstance(key, int)
        header = self._header(frames)
        if header is None:
            return
        if header.kind is not Kind.CONTROL:
            if key in self._answered:
                self._count(self._links.host(key), frames)
                self._on_message(key, header, frames[1])
            return
        node = self._greeting(header, frames[1])
        if node and node.number == key and node.cluster_id == self.place.cluster_id:
            self._answered.add(key)
            self._on_change(key, True, "")
        else:  # another listens where that node did; it will say where it listens now
            self.counters["refused_stranger"] += 1
            self._places.pop(key, None)
            self._loop.call_soon(self._links.cut, key, "another node has that address")

    def _link_down(self, key: LinkKey, reason: str) -> None:
        assert isinstance(key, int)
        if key in self._answered:
            self._answered.discard(key)
            self._on_change(key, False, reason)

    # --- who dials us -------------------------------------------------------------------------------------------

    def _from_caller(self, key: bytes, frames: list[bytes], user: str | None) -> None:
        header = self._header(frames)
        if header is None:
            return
        number = self._nodes.get(key)
        if header.kind is Kind.CONTROL:
            node = self._greeting(header, frames[1])
            if node and number is None:
                self._greeted(key, node, user)
        elif number is None:
            self.counters["refused_stranger"] += 1
        elif not self._wrong(key, number, user):
            self._count(self._server.host(key), frames)
            self._on_message(number, header, frames[1])

    def _greeted(self, key: bytes, node: NodeInfo, user: str | None) -> None:
        """Verify and answer an inbound hello."""
        number = node.number
        if node.cluster_id != self.place.cluster_id or number not in self._wanted:
            self.counters["refused_stranger"] += 1
            self._server.end(key, "it is not an expected peer")
            return
        if self._wrong(key, number, user):
            return
        self._nodes[key], self._callers[number] = number, key
        with suppress(CoveyError):
            self._server.send(key, Kind.CONTROL, self._hello())
        self._on_change(number, True, "")

    def _wrong(self, key: bytes, number: int, user: str | None) -> bool:
        """Disconnect a peer whose key is not that of the node it claims to be."""
        if self._guard is None or not self._guard.refuses(user or "", number, self._server.host(key)):
            return False
        self._server.end(key, f"its key is not that of node {number}")
        return True

    def _caller_down(self, key: bytes, reason: str) -> None:
        number = self._nodes.pop(key, 0)
        if number and self._callers.get(number) == key:
            del self._callers[number]
            self._on_change(number, False, reason)

    def _count(self, host: str, frames: list[bytes]) -> None:
        self.traffic.received(host, self._service, len(frames[0]) + len(frames[1]))

    # --- both ---------------------------------------------------------------------------------------------------

    def _header(self, frames: list[bytes]) -> Header | None:
        try:
            return codec.decode_header(frames[0])
        except Malformed as problem:
            count_malformed(self.counters, problem)
            return None

    def _greeting(self, header: Header, frame: bytes) -> NodeInfo | None:
        try:
            if header.topic != HELLO or len(frame) > codec.MAX_HEADER:
                raise msgspec.DecodeError("no hello")
            return _hello_decoder.decode(frame).node
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            count_malformed(self.counters, "hello")
            return None

    def _sweep(self) -> None:
        self._sweeper = self._loop.call_later(SWEEP, self._sweep)
        if self._guard:
            self._guard.sweep()
        if self._problem:
            self.listen(self._addresses)
        if grown := self.refused - self._counted:
            self._counted = self.refused
            self._count_elsewhere(dict(grown))


def _in_order(peer: Peer, places: Sequence[str]) -> tuple[str, ...]:
    """Return the endpoints that are on a peer's addresses, in the order of those addresses."""
    return tuple(each for host in map(_host, peer.addresses) for each in places if _host(each) == host)


def _host(place: str) -> Any:
    """Return the address in `host:port`."""
    return ipaddress.ip_address(place.rpartition(":")[0].strip("[]"))
