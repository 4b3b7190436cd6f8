"""Outbound links: one DEALER socket per peer, opened on demand, which drives a `Dialer` state machine.

A connection starts from the local adapter on the peer's network, if there is one. Links to nodes keep their counters
when they close. Links to bare addresses, as used to define a node, are forgotten.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import random
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import Any

import msgspec

from ...errors import CoveyError, KeyMalformed, Malformed, Overloaded, Unreachable, UsageError
from ..messages import Kind, Peer
from ..transport import zap
from ..transport.keys import Keys, is_key
from ..transport.sockets import Context, new_context
from ..transport.traffic import Traffic, host_of
from .dialer import Act, Adopt, Connect, Dialer, Drop, HangUp, State, Try
from .endpoints import LinkKey, count_malformed, node_of
from .session import ACK_DELAY, CUT, LEAVING, Closed, Deliver, Down, Transmit, Up, parse
from .tcp_connection import Outgoing

BY_ADDRESS = 64
"""Concurrent links to bare addresses. Beyond this, the least recently used is closed."""


class Link:
    """One dialer and the connections it has at the moment."""

    def __init__(self, links: Links, key: LinkKey, peer: Peer) -> None:
        self.key = key
        self.peer = peer
        self.dialer = Dialer(key, peer.addresses, links.chance, links.hello)
        self._links = links
        self._loop = asyncio.get_running_loop()
        self._wire: Outgoing | None = None
        self._second: Outgoing | None = None  # to a better address, while that is tried
        self._timer: asyncio.TimerHandle | None = None
        self._armed = 0.0
        self._arming = False

    def send(self, kind: Kind, frames: list[Any], service: str = "") -> None:
        """Send header and body; raises Overloaded."""
        effects = self.dialer.send(self._loop.time(), kind, frames, service)
        if self._timer and not self.dialer.hushed and len(effects) == 1 and isinstance(effects[0], Transmit):
            self._transmit(effects[0])  # which makes nothing due any earlier
        else:
            self.do(effects)

    def do(self, effects: Sequence[Act]) -> None:
        """Perform the dialer's effects."""
        try:
            for effect in effects:
                if isinstance(effect, Transmit):
                    self._transmit(effect)
                elif isinstance(effect, Deliver):
                    self._links.on_frames(self.key, effect.frames)
                elif isinstance(effect, Connect):
                    self._connect(effect.address)
                elif isinstance(effect, HangUp):
                    self._hang_up()
                elif isinstance(effect, Try):
                    self._try(effect.address)
                elif isinstance(effect, Adopt):
                    second, self._second = self._second, None
                    self._hang_up()
                    self._wire = second
                elif isinstance(effect, Drop):
                    self._drop()
                elif isinstance(effect, Up):
                    self._links.on_up(self.key)
                elif isinstance(effect, Down):
                    self._links.counters["links_down" if effect.reached else "dials_failed"] += 1
                    self._links.counters["messages_lost"] += effect.lost
                    self._links.on_down(self.key, effect.reason, effect.reached)
                elif isinstance(effect, Closed):
                    self._links.on_closed(self.key)
        finally:
            self._arm_soon()

    def move(self, peer: Peer) -> None:
        """Change the peer's addresses."""
        self.peer = peer
        self.do(self.dialer.move(self._loop.time(), peer.addresses))

    @property
    def host(self) -> str:
        """The address at the other end of the connection, "" when there is none."""
        return self._wire.host if self._wire else ""

    def close(self) -> None:
        """End the session and close the connections, without callbacks."""
        self.do(self.dialer.stop(self._loop.time(), LEAVING))
        self._drop()
        self._hang_up()

    def _transmit(self, effect: Transmit) -> None:
        wire = self._wire
        if wire is None or not self._links.traffic.allows_outbound(wire.host):
            return
        wire.send(effect.frames)
        self._links.traffic.sent(wire.host, effect.service, sum(map(len, effect.frames)))

    def _connect(self, address: str) -> None:
        try:
            self._wire = self._dial(address)
        except CoveyError as problem:
            self._loop.call_soon(self._failed, None, str(problem), False)

    def _try(self, address: str) -> None:
        try:
            self._second = self._dial(address)
        except CoveyError:
            self._loop.call_soon(self._tried, None, False)

    def _dial(self, address: str) -> Outgoing:
        """Open a connection; raises CoveyError."""
        links = self._links
        if not links.may_dial(address):
            raise CoveyError("mode open allows only loopback addresses")
        wire = Outgoing(address, links.curve_options(self.peer), self._heard, self._told, links.on_drained)
        if links.traffic.allows_outbound(wire.host) and links.traffic.allows_inbound(wire.host):
            wire.connect(links.context, links.source_for(address))
        return wire  # where one way is cut no connection comes about, and nothing tells so

    def _heard(self, wire: Outgoing, frames: list[bytes]) -> None:
        if wire is not self._wire or not self._links.traffic.allows_inbound(wire.host):
            return
        try:
            type, number, sequence, ack, extra = parse(frames[0], len(frames))
        except Malformed:
            self.dialer.counters.malformed += 1
            count_malformed(self._links.counters, "session")
            return
        if len(frames) == 1:
            self._links.traffic.received(wire.host, "", len(frames[0]))
        self.do(self.dialer.heard(self._loop.time(), type, number, sequence, ack, extra, frames[1:]))

    def _told(self, wire: Outgoing, reason: str, refused: bool) -> None:
        if wire is self._second:
            self._tried(wire, not reason)
        elif reason:
            self._failed(wire, reason, refused)
        elif wire is self._wire:
            self.do(self.dialer.connected(self._loop.time()))

    def _failed(self, wire: Outgoing | None, reason: str, refused: bool) -> None:
        if wire is self._wire:
            self.do(self.dialer.failed(self._loop.time(), reason, refused))

    def _tried(self, wire: Outgoing | None, stands: bool) -> None:
        if wire is self._second:
            self.do(self.dialer.tried(self._loop.time(), stands))

    def _hang_up(self) -> None:
        wire, self._wire = self._wire, None
        if wire:
            wire.close()

    def _drop(self) -> None:
        wire, self._second = self._second, None
        if wire:
            wire.close()

    def _arm_soon(self) -> None:
        """Set the timer after this loop iteration, since a reply may still carry the acknowledgement."""
        if not self._arming and (self._timer is None or self._armed > self._loop.time() + ACK_DELAY):
            self._arming = True
            self._loop.call_soon(self._arm)

    def _arm(self) -> None:
        self._arming = False
        deadline = self.dialer.deadline
        if deadline is None:
            if self._timer:
                self._timer.cancel()
                self._timer = None
        elif self._timer is None or deadline < self._armed:
            if self._timer:
                self._timer.cancel()
            self._armed = deadline
            self._timer = self._loop.call_at(deadline, self._due)

    def _due(self) -> None:
        self._timer = None
        now = max(self._loop.time(), self._armed)  # a clock that counts whole milliseconds may not be there yet
        if self._wire and self._wire.transferring():
            self.dialer.moves(now)
        self.do(self.dialer.due(now))


class Links:
    """All outbound links, by node number or `host:port`.

    `find(key)` returns the peer, and `hello()` each session's first message. `on_frames(key, [header, body])` receives
    each message once and in order. `on_up(key)` reports a new session. `on_down(key, reason, reached)` reports a failed
    one, whose requests may have taken effect if `reached` is true. `keys` is None in open mode.
    """

    def __init__(
        self,
        adapters: Sequence[str],
        find: Callable[[LinkKey], Peer],
        hello: Callable[[], list[Any]],
        on_frames: Callable[[LinkKey, list[bytes]], None],
        on_up: Callable[[LinkKey], None],
        on_down: Callable[[LinkKey, str, bool], None],
        on_closed: Callable[[LinkKey], None] = lambda key: None,
        counters: Counter[str] | None = None,
        on_drained: Callable[[], None] = lambda: None,
        keys: Keys | None = None,
        traffic: Traffic | None = None,
    ) -> None:
        self.traffic = traffic or Traffic()
        self.use_adapters(adapters)
        self._find = find
        self.hello = hello
        self.on_frames = on_frames
        self.on_up = on_up
        self.on_down = on_down
        self.on_closed = on_closed
        self.counters: Counter[str] = Counter() if counters is None else counters
        self.on_drained = on_drained
        self._keys = keys
        self._context: Context | None = None
        self.chance = random.Random(os.urandom(16))
        self.links: dict[LinkKey, Link] = {}

    def use_adapters(self, adapters: Sequence[str]) -> None:
        """Set the local addresses, as `address/prefix`, from which new connections may start."""
        self._adapters = [ipaddress.ip_interface(adapter) for adapter in adapters]

    def send(self, key: LinkKey, kind: Kind, frames: list[Any], service: str = "") -> None:
        """Send header and body to that peer, dialling when needed. Raises Overloaded, Unreachable when no network may
        carry it, and what `find` raises."""
        link = self.links.get(key) or self._add(key)
        if not link.peer.addresses:
            raise Unreachable(
                f"no network may carry {service or 'this'} to {link.peer.name or key}: they all have priority 0 for "
                "it, or the node has no address",
                "`covey network explain` shows them",
            )
        link.send(kind, frames, service)

    def keep(self, wanted: Collection[LinkKey]) -> None:
        """Keep these links open and reconnect them. Others stay open only while in use."""
        now = asyncio.get_running_loop().time()
        for key in wanted:
            link = self.links.get(key) or self._add(key)
            if not link.dialer.kept and link.peer.addresses:
                link.do(link.dialer.keep(now, True))
        for key, link in list(self.links.items()):
            if link.dialer.kept and key not in wanted:
                link.do(link.dialer.keep(now, False))

    def there(self, number: int) -> None:
        """Skip the backoff for a node that has connected to this one."""
        now = asyncio.get_running_loop().time()
        for key, link in list(self.links.items()):
            if node_of(key) == number:
                link.do(link.dialer.there(now))

    def hush(self, vouched: Collection[int]) -> None:
        """Use slow heartbeats for the nodes that liveness vouches for."""
        now = asyncio.get_running_loop().time()
        for key, link in self.links.items():
            effects = link.dialer.hush(now, node_of(key) in vouched)
            if effects:
                link.do(effects)

    def up(self, key: LinkKey) -> bool:
        """Whether the peer answers now."""
        link = self.links.get(key)
        return link is not None and link.dialer.up

    def heard_at(self, key: LinkKey) -> float | None:
        """Return the loop time of the peer's last response, or None if the link is down."""
        link = self.links.get(key)
        session = link.dialer.session if link and link.dialer.up else None
        return session.heard_at if session else None

    def sweep(self, busy: Collection[Hashable]) -> None:
        """Close idle links, except those in `busy`, which have replies outstanding."""
        now = asyncio.get_running_loop().time()
        for key, link in list(self.links.items()):
            link.do(link.dialer.rest_if_idle(now, key in busy))
            resting = link.dialer.state is State.AT_REST
            if isinstance(key, str) and resting and now - link.dialer.used >= link.dialer.idle_limit:
                del self.links[key]

    def greet(self) -> None:
        """Repeat the hello on all sessions, after this node's identity has changed."""
        for link in list(self.links.values()):
            if link.dialer.session:
                try:
                    link.send(Kind.CONTROL, self.hello())
                except Overloaded:  # then it must hear it in a new session
                    link.do(link.dialer.stop(link._loop.time(), CUT, "the peer is not reading"))

    def retain(self, peers: Mapping[int, Peer]) -> None:
        """Close the links to nodes that were removed or have a new key, and apply address changes."""
        for key, link in list(self.links.items()):
            number = node_of(key)
            if number is None:
                continue
            if number not in peers:
                self.cut(key, "it is no longer a peer of this node")
            elif peers[number].key != link.peer.key:
                self.cut(key, "its key changed")
            elif (peer := self._find(key)) != link.peer:
                link.move(peer)

    def host(self, key: LinkKey) -> str:
        """Return the address at the other end of a link's connection, "" when there is none."""
        link = self.links.get(key)
        return link.host if link else ""

    def cut(self, key: LinkKey, reason: str) -> None:
        """End a link at once and forget it; `on_down` is called when it was in use."""
        link = self.links.pop(key, None)
        if link:
            link.do(link.dialer.stop(link._loop.time(), reason=reason))

    def state(self) -> list[dict[str, Any]]:
        """Return each link's peer, state and counters."""
        return [
            {
                "peer": str(key),
                "addresses": list(link.peer.addresses),
                "address": link.dialer.address,
                "up": link.dialer.up,
                "state": link.dialer.state.value,
                "calm": link.dialer.hushed,
                "waiting": link.dialer.session.waiting if link.dialer.session else 0,
                **msgspec.structs.asdict(link.dialer.counters),
            }
            for key, link in self.links.items()
        ]

    def close(self) -> None:
        """End all sessions and close the sockets, without callbacks."""
        for link in self.links.values():
            link.close()
        self.links.clear()
        if self._context:
            self._context.term()  # waits for the goodbyes, for `sockets.LINGER` at most
            self._context = None

    # --- for the links --------------------------------------------------------------------------------------

    @property
    def context(self) -> Context:
        """The ZeroMQ context of all links."""
        self._context = self._context or new_context()
        return self._context

    def curve_options(self, peer: Peer) -> dict[str, Any]:
        """Return the CURVE options for a connection to a peer, none in open mode; raises KeyMalformed."""
        if self._keys is None:
            return {}
        if not peer.key:
            name = peer.name or " or ".join(peer.addresses)
            raise KeyMalformed(f"no key of {name} is known, and mode curve requires one")
        if not is_key(peer.key):
            raise KeyMalformed(f"'{peer.key[:80]}' is not a public key", "a key has 64 characters of hex")
        return zap.client_options(self._keys, peer.key)

    def may_dial(self, address: str) -> bool:
        """Whether this node may connect to an address. Open mode allows only loopback."""
        return self._keys is not None or ipaddress.ip_address(host_of(address)).is_loopback

    def source_for(self, address: str) -> str:
        """Return this node's own address on the network of that one, "" when there is none."""
        host = ipaddress.ip_address(host_of(address))
        source = self.traffic.source_for(str(host))
        for adapter in self._adapters:
            if str(adapter.ip) == source or (not source and host in adapter.network):
                return str(adapter.ip)
        return ""

    def _add(self, key: LinkKey) -> Link:
        link = Link(self, key, self._find(key))
        by_address = [(each.dialer.used, other) for other, each in self.links.items() if isinstance(other, str)]
        if isinstance(key, str) and len(by_address) >= BY_ADDRESS:
            self.cut(min(by_address)[1], f"more than {BY_ADDRESS} addresses are in use at once")
        self.links[key] = link
        return link


def endpoint(address: str, port: int) -> str:
    """Return `host:port` for an adapter written as `address/prefix`; IPv6 hosts get brackets."""
    host = ipaddress.ip_interface(address).ip
    return f"[{host}]:{port}" if host.version == 6 else f"{host}:{port}"


def parse_endpoint(text: str) -> str:
    """Check that `text` is `IP:PORT` and return it; raises UsageError. Names are not looked up: it would block."""
    host, _, port = text.rpartition(":")
    try:
        ipaddress.ip_address(host.strip("[]"))
        number = int(port)
    except ValueError:
        raise UsageError(f"'{text}' is not IP:PORT") from None
    if not 0 < number < 65536:
        raise UsageError(f"'{text}': a port is 1 to 65535")
    return text
