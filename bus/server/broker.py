"""A node's broker: it connects the sockets to the router.

Each wake-up routes the received messages and then sends the results. Nothing else on its event loop may block.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ...config.atomic_files import write_atomic
from ...errors import CoveyError, Malformed, UsageError
from .. import codec
from ..capture.flight_recorder import OWN, Recorder
from ..capture.record import CapturedMessage, Record
from ..capture.redaction import Redaction
from ..capture.tap import Taps
from ..messages import (
    HELLO,
    HELLO_WANTED,
    PEER_TOPIC,
    REFUSED_TOPIC,
    SUBSCRIBE,
    TAP_TOPIC,
    Header,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    Role,
    SubnetRoute,
)
from ..peers.authorization import Authorizer
from ..peers.endpoints import Lane, LinkKey, Out, count_malformed, node_of
from ..peers.inbound import InboundLinks
from ..peers.join_port import JoinPort
from ..peers.outbound import Links, endpoint, parse_endpoint
from ..transport.inproc import listeners
from ..transport.keys import Keys, is_key
from ..transport.traffic import Traffic, service_of
from ..transport.trust import Refusal
from .local_sockets import LocalSockets
from .names import read_names
from .open_files import OpenFiles
from .router import Router

SWEEP = 1.0
"""Seconds between checks for expired requests and taps."""

SAVED_EVERY = 0.1
"""Minimum seconds between two writes of the retained events."""


log = logging.getLogger(__name__)

CONTROL = Kind.CONTROL
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_inproc_names = itertools.count(1)


class BrokerSettings(msgspec.Struct, frozen=True):
    """A broker's run directory, adapters (`address/prefix`), peer port and permissions.

    `roles` maps uids to roles; root and the daemon's user are always admins. `reserved` names belong to components.
    `keys` selects curve mode, with a join port for `join_topics`. `lab` allows simulated partitions. Taps redact
    matches of the pattern `secret`, and the bodies of `hidden` topics.
    """

    folder: str
    adapters: tuple[str, ...] = ()
    port: int = 0
    roles: dict[int, Role] = {}
    reserved: tuple[str, ...] = ()
    keys: Keys | None = None
    join_topics: tuple[str, ...] = ()
    lab: bool = False
    secret: str = ""
    hidden: tuple[str, ...] = ()


class Broker:
    """Run a node's broker on the running loop: `await start()`, then `close()`."""

    def __init__(self, settings: BrokerSettings) -> None:
        self.settings = settings
        self._roles: Mapping[int, Role] = settings.roles
        self.router = Router(settings.reserved)
        self.router.exchange.heard = self._answered
        self.router.says = partial(self.show, "out")
        self.taps = Taps(Redaction(settings.secret, settings.hidden))
        self.recorder = Recorder()
        self.endpoint = f"inproc://covey-broker-{os.getpid()}-{next(_inproc_names)}"
        self.guard: Authorizer | None = None
        if settings.keys:
            self.guard = Authorizer(settings.keys, settings.join_topics, self.router.counters, self._tell_refusal)
        self.traffic = Traffic()
        self.links = Links(
            settings.adapters,
            self._peer_at,
            self._own_hello,
            self._from_link,
            self._link_up,
            self._link_down,
            self.router.link_closed,
            self.router.counters,
            self._flush,
            settings.keys,
            self.traffic,
        )
        self.callers = InboundLinks(
            self._from_peer,
            self._caller_down,
            self._caller_closed,
            self.router.counters,
            self._flush,
            self.guard.peers if self.guard else None,
            traffic=self.traffic,
        )
        self.join_port: JoinPort | None = None
        self._vouched: tuple[frozenset[int], float] = (frozenset(), 0.0)  # until when
        self._outs: list[Out] = []
        self._sweeper: asyncio.TimerHandle | None = None
        self._started = False
        self._tapped = False
        self._saved_at = 0.0
        self._open_files = OpenFiles()
        self._stands: dict[int, str] = {}  # what was told last of each peer

    async def start(self) -> None:
        """Bind all sockets; raises CoveyError when an address is not of this machine, or is taken."""
        run = Path(self.settings.folder)
        run.mkdir(parents=True, exist_ok=True)
        self._open_files.raise_limit()
        self._local = LocalSockets(run, self._from_local, self._malformed, self._flush, self._gone)
        self._started = True
        self._local.bind()
        self.router.fanout.on_local = self._local.publisher.publish
        listeners[self.endpoint] = self._local
        self.router.names = read_names(run)
        self._last_words = run / "last"
        with suppress(OSError):
            self.router.fanout.retained.load(self._last_words.read_bytes())
            self.router.fanout.retained.rename(self.router.node.number)
        self.listen(self.settings.adapters)
        self._sweep()

    def listen(self, adapters: Sequence[str]) -> None:
        """Bind the peer and join ports on those adapters that lack them, and connect only from these adapters."""
        self.callers.listen([endpoint(adapter, self.settings.port) for adapter in adapters])
        if self.guard and adapters:
            self.join_port = self.join_port or JoinPort(
                self.guard, self._from_stranger, self._stranger_gone, self._flush, self.router.counters
            )
            self.join_port.listen([endpoint(adapter, self.settings.port + 1) for adapter in adapters])
        self.links.use_adapters(adapters)

    def close(self) -> None:
        """Close all sockets."""
        if self._sweeper:
            self._sweeper.cancel()
            self._saved_at = 0.0
            self._save()
        self.links.close()
        if self.join_port:
            self.join_port.close()
        self.callers.close()
        if self._started:
            listeners.pop(self.endpoint, None)
            self._local.close()

    def configure(
        self,
        node: NodeInfo,
        peers: dict[int, Peer],
        ways: Mapping[str, SubnetRoute] | None = None,
        revoked: Iterable[str] = (),
    ) -> None:
        """Set this node's identity, its peers and the networks. Peers with revoked keys are disconnected at once."""
        changed = node != self.router.node
        if self.guard:
            self.guard.trust.remember(revoked)
        self.traffic.set_routes(ways or {})
        if self.guard and self.guard.configure(node, peers):
            for key, user in self.callers.users().items():
                caller = self.router.callers.get(key)
                if self.guard.trust.why_not(user, caller.node.number if caller else None):
                    self.callers.end(key, "its key is no longer trusted")
        self._send(self.router.configure(node, peers))
        self.links.retain(peers)
        if changed:
            self.links.greet()

    @property
    def plain_subscribers(self) -> int:
        """The number of SUB sockets connected to `events.sock`."""
        return len(self._local.publisher.blocked)

    def security(self) -> dict[str, Any]:
        """Return the security mode, and in curve mode the public key and port counters."""
        if self.guard is None:
            return {"mode": "open"}
        join = self.join_port.state() if self.join_port else {}
        return {"mode": "curve", **self.guard.state(), **{f"join_{name}": value for name, value in join.items()}}

    def publish(self, topic: str, body: dict[str, Any]) -> None:
        """Publish an event of the broker's own."""
        self._send(self.router.event(topic, body))

    def replay(self, name: str, topic: str, body: bytes, cause: str = "") -> None:
        """Publish an event on behalf of a source that is not connected."""
        header = self.router.numbered(name, topic, cause)
        self.show("out", header, body)
        self._send(self.router.fanout.publish(0, header, body))

    def tell_taps(self, asked: bool = False) -> None:
        """Notify components with direct links whether any tap is attached."""
        tapped = bool(self.taps)
        if tapped != self._tapped or (asked and not tapped):
            self._tapped = tapped
            self.publish(TAP_TOPIC, {"on": tapped})

    def show(self, direction: str, header: Header, body: bytes) -> None:
        """Show the taps a message that did not pass this broker."""
        self._saw(direction, header, codec.encode_header(header), header.source, body, time.monotonic())

    def last_events(self, most: int) -> list[Record]:
        """Return the redacted retained events, newest first, up to `most` bytes."""
        found: list[Record] = []
        now, number = time.time(), self.router.node.number
        for last in reversed(self.router.fanout.retained.events.values()):
            header = last.header
            for record in self.taps.shown(CapturedMessage(now, number, "out", header, header.source, last.body)):
                most -= len(record.body)
                if most < 0:
                    return found
                found.append(record)
        return found

    # --- what comes in --------------------------------------------------------------------------------------

    def _from_local(self, key: int, head: bytes, body: bytes | memoryview) -> None:
        try:
            header = codec.decode_header(head)
        except Malformed as problem:
            self._malformed(problem)
            return
        if header.kind is CONTROL:
            self._control(key, header, body)
            return
        router, now = self.router, time.monotonic()
        party = router.clients.get(key)
        if party is not None:
            self._saw("out", header, head, party.source, body, now)
        self._outs += router.from_party(key, header, body, now)

    def _control(self, key: int, header: Header, body: bytes | memoryview) -> None:
        if header.topic == HELLO:
            self._hello(key, body)
            return
        self._outs += self.router.from_party(key, header, body, time.monotonic())
        if header.topic == SUBSCRIBE:
            self.links.keep(self.router.links_wanted())

    def _from_peer(self, key: bytes, frames: list[bytes], user: str | None) -> None:
        header = self._header(frames)
        if header is None:
            return
        self.traffic.received(self.callers.host(key), service_of(header.topic), len(frames[0]) + len(frames[1]))
        if header.kind is CONTROL and header.topic == HELLO:
            hello = self._decode_hello(frames[1])
            if hello and hello.node and not self._wrong_node(key, user, hello.node.number):
                self.router.caller_came(key, hello.node)
                self._back(hello.node.number)
                self.links.there(hello.node.number)
            return
        caller = self.router.callers.get(key)
        if caller and self._wrong_node(key, user, caller.node.number):
            return
        body, now = frames[1], time.monotonic()
        self._saw("in", header, frames[0], header.source, body, now)
        self._outs += self.router.from_caller(key, header, body, now, user or "")

    def _wrong_node(self, key: bytes, user: str | None, number: int) -> bool:
        """Disconnect a peer whose key is not that of the node it claims to be."""
        if self.guard is None or not self.guard.refuses(user or "", number, self.callers.host(key)):
            return False
        self.callers.end(key, f"its key is not that of node {number}")
        return True

    def _from_stranger(self, key: bytes, header: Header, body: bytes) -> None:
        now = time.monotonic()
        self._saw("in", header, codec.encode_header(header), header.source, body, now)
        self._outs += self.router.from_stranger(key, header, body, now)

    def _stranger_gone(self, key: bytes) -> None:
        self._outs += self.router.stranger_gone(key)
        self._flush()

    def _from_link(self, key: LinkKey, frames: list[bytes]) -> None:
        header = self._header(frames)
        if header is None:
            return
        self.traffic.received(self.links.host(key), service_of(header.topic), len(frames[0]) + len(frames[1]))
        if header.kind is CONTROL and header.topic == HELLO_WANTED:
            self.links.greet()
            return
        body, now = frames[1], time.monotonic()
        self._saw("in", header, frames[0], header.source, body, now)
        self._outs += self.router.from_link(key, header, body, now)

    def _header(self, frames: list[bytes]) -> Header | None:
        try:
            if len(frames) != 2:
                raise Malformed(f"{len(frames)} frames, expected 2", kind="frames")
            return codec.decode_header(frames[0])
        except Malformed as problem:
            self._malformed(problem)
            return None

    def _malformed(self, what: str | Malformed) -> None:
        count_malformed(self.router.counters, what)

    def _decode_hello(self, body: bytes | memoryview) -> Hello | None:
        try:
            if len(body) > codec.MAX_HEADER:
                raise msgspec.DecodeError("too long")
            return _hello_decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            self._malformed("body")
            return None

    def _hello(self, key: int, body: bytes | memoryview) -> None:
        hello = self._decode_hello(body)
        if hello is None:
            return
        credentials = self._local.credentials(key)
        if credentials is None:
            return
        uid, pid = credentials
        role = Role.COMPONENT if hello.component and uid == os.getuid() else self._role_of(uid)
        if hello.read_only:
            role = Role.LOOK
        is_new = role is not Role.COMPONENT and pid != 0 and key not in self.router.clients
        if is_new and (shortage := self._open_files.shortage(len(self.router.clients), self._local.reclaimable)):
            self._outs += self.router.refuse(key, shortage)
            return
        self._outs += self.router.hello(key, hello, role, uid, pid, self._local.channel(key))
        if key in self.router.clients:
            self._local.admit(key, role is Role.COMPONENT)

    def know_roles(self, roles: Mapping[int, Role]) -> None:
        """Apply new roles to all clients, and disconnect those that may no longer serve."""
        self._roles = roles
        for key, party in list(self.router.clients.items()):
            if party.role != Role.COMPONENT and not party.read_only:
                party.role = self._role_of(party.uid)
                if party.services and party.role < Role.OPERATOR and isinstance(key, int):
                    self._local.end(key)

    def _role_of(self, uid: int) -> Role:
        return Role.ADMIN if uid in (0, os.getuid()) else self._roles.get(uid, Role.LOOK)

    def _gone(self, key: int) -> None:
        self._outs += self.router.party_gone(key, "its connection ended")
        self._flush()
        self._save()

    def _saw(self, direction: str, header: Header, head: bytes, source: str, body: Any, now: float) -> None:
        """Pass a message to the flight recorder and the taps, unless it is a tap's own."""
        if header.kind is CONTROL or (header.topic.startswith(OWN) and not header.abouts):
            return
        self.recorder.keep(now, direction, head, source, body)
        if self.taps:
            self.taps.offer(CapturedMessage(time.time(), self.router.node.number, direction, header, source, body))

    def _answered(self, header: Header, body: bytes) -> None:
        self._saw("in", header, codec.encode_header(header), header.source, body, time.monotonic())

    # --- what goes out --------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the results of one wake-up."""
        if self._outs:
            outs, self._outs = self._outs, []
            self._send(outs)

    def _send(self, outs: Iterable[Out]) -> None:
        send_local = self._local.put
        again: list[Out] = []
        for out in outs:
            port, key = out.connection
            try:
                if port == "local":
                    send_local(key, out.frame, out.body, out.update)
                elif port == "peer":
                    self.callers.send(key, out.kind, [out.frame, out.body], service_of(out.topic))
                elif port == "join":
                    if self.join_port:
                        self.join_port.send(key, out.kind, out.frame, out.body)
                else:
                    self.links.send(key, out.kind, [out.frame, out.body], service_of(out.topic))
            except CoveyError as problem:
                again += self.router.undeliverable(out, problem)
        if again:
            self._send(again)

    def _peer_at(self, key: LinkKey) -> Peer:
        if isinstance(key, int):
            return self.router.peers[key]
        if isinstance(key, Lane):
            peer = self.router.peers[key.node]
            return msgspec.structs.replace(peer, addresses=peer.lists.get(key.service, peer.addresses), lists={})
        address, _, its_key = key.partition("#")
        address = parse_endpoint(address)
        if self.guard and not is_key(its_key):
            hint = "write HOST:PORT#KEY, with the 64 characters of its public key"
            raise UsageError(f"connecting to {address} requires its public key: this node is in mode curve", hint)
        if its_key and not self.guard:
            raise UsageError(f"a key was given for {address}, but this node is in mode open", "omit the #KEY")
        return Peer("", (address,), its_key)

    def _tell_refusal(self, refusal: Refusal) -> None:
        self.publish(REFUSED_TOPIC, msgspec.to_builtins(refusal))

    def _own_hello(self) -> list[bytes]:
        body = msgspec.msgpack.encode(Hello(node=self.router.node))
        return [codec.encode_header(Header(Kind.CONTROL, topic=HELLO)), body]

    def _link_up(self, key: LinkKey) -> None:
        self._outs += self.router.link_up(key)
        self._peer(key, "up", "")
        self._flush()

    def _link_down(self, key: LinkKey, reason: str, reached: bool) -> None:
        self._outs += self.router.link_down(key, reason, reached)
        number = node_of(key)
        if isinstance(key, Lane):
            another = self._linked(key.node)
        else:  # a dial that came to nothing says little of a node that dialled us
            another = number is not None and not reached and self._calls(number)
        if not another:
            self._peer(key, "down", reason)
        self._flush()

    def _caller_down(self, key: bytes, reason: str) -> None:
        caller = self.router.callers.get(key)
        self._caller_closed(key)
        if caller and caller.node.number:
            number = caller.node.number
            # it may have been started anew, and have dialled again
            if not (self._calls(number) or self._linked(number)):
                self._peer(number, "down", reason)

    def _caller_closed(self, key: bytes) -> None:
        self._outs += self.router.caller_gone(key)
        self._flush()

    def _calls(self, number: int) -> bool:
        """Whether a node has a session that it opened."""
        return any(caller.node.number == number for caller in self.router.callers.values())

    def _linked(self, number: int) -> bool:
        """Whether any outbound link to a node is up."""
        peer = self.router.peers.get(number)
        return self.links.up(number) or any(self.links.up(Lane(number, each)) for each in (peer.lists if peer else ()))

    def _peer(self, key: LinkKey, state: str, reason: str) -> None:
        number = node_of(key)
        before = self._stands.get(number) if number is not None else None
        if number is not None and (state, before) != ("down", "down"):  # a failed dial is no news
            self._stands[number] = state
            if "down" in (state, before):
                log.info("node %d %s", number, f"is unreachable: {reason}" if state == "down" else "is reachable again")
            self.publish(PEER_TOPIC, {"node": number, "state": state, "reason": reason})

    def _back(self, number: int) -> None:
        """Report a node as up if it was last reported as down."""
        if self._stands.get(number) == "down":
            self._peer(number, "up", "")

    def vouch(self, nodes: Collection[int], seconds: float) -> None:
        """Use slow heartbeats for these nodes for `seconds`, during which liveness monitors them."""
        self._vouched = frozenset(nodes), time.monotonic() + seconds
        self.links.hush(self._vouched[0])

    def _save(self) -> None:
        """Save the retained events for the next broker."""
        retained, now = self.router.fanout.retained, time.monotonic()
        if retained.changed and now - self._saved_at > SAVED_EVERY:
            self._saved_at = now
            with suppress(OSError, CoveyError):  # a full disk: it is tried again
                write_atomic(self._last_words, retained.save(), mode=0o600, sync=False, sole_writer=True)
                retained.changed = False

    def _sweep(self) -> None:
        self._sweeper = asyncio.get_running_loop().call_later(SWEEP, self._sweep)
        now = time.monotonic()
        if self.guard:
            self.guard.sweep()
        self._send(self.router.sweep(now))
        self._open_files.shortage(len(self.router.clients))  # logs it, also if plain sockets used them up
        self.taps.sweep(now)
        self.recorder.pack()
        self.tell_taps()
        self.links.keep(self.router.links_wanted())
        self.links.hush(self._vouched[0] if now < self._vouched[1] else ())
        self.links.sweep(self.router.exchange.busy_links())
        for number in [number for number in self._stands if self._linked(number)]:
            self._back(number)  # a link that broke, and went on
        self._save()
