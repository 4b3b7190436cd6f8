"""The broker's side towards other nodes: it authenticates them, and connects their sessions with the router."""

import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    HELLO,
    HELLO_WANTED,
    INVITE,
    REFUSED_TOPIC,
    RESPONSE_KINDS,
    SUBSCRIBING,
    TALLY,
    Envelope,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    Role,
    count_one_way,
)
from covey.bus.peers.authorization import Authorizer
from covey.bus.peers.endpoints import (
    Lane,
    LinkKey,
    Output,
    count_malformed,
    split_link_address,
)
from covey.bus.peers.inbound import InboundLinks
from covey.bus.peers.join_port import JoinPort
from covey.bus.peers.link_meter import Connected, LinkMeter
from covey.bus.peers.outbound import Links, parse_endpoint
from covey.bus.peers.session import Down
from covey.bus.rpc.calls.lost_sends import LostSends
from covey.bus.transport.keys import Keys, is_key
from covey.bus.transport.listener import Incoming
from covey.bus.transport.traffic import BULK, Traffic, service_of
from covey.bus.transport.trust import Refusal
from covey.config.host_port import endpoint
from covey.errors import Malformed, UsageError

from .capture import Capture
from .interface import Security
from .outlet import Outlet
from .reachability import Reachability
from .routing.connections import decode_hello
from .routing.router import Router

CONTROL, ERROR, REQUEST = Kind.CONTROL, Kind.ERROR, Kind.REQUEST


class PeerSide:
    """Owns the outbound links, the peer port and the join port. `keys` is None in open mode, which has no join port."""

    def __init__(
        self,
        adapters: Sequence[str],
        port: int,
        keys: Keys | None,
        join_topics: tuple[str, ...],
        router: Router,
        outlet: Outlet,
        capture: Capture,
        lost_sends: LostSends,
    ) -> None:
        self._port = port
        self._router = router
        self._outlet = outlet
        self._capture = capture
        self._lost_sends = lost_sends
        self.authorizer: Authorizer | None = None
        if keys:
            self.authorizer = Authorizer(keys, join_topics, self._router.counters, self._publish_refusal)
        self.traffic = Traffic(self._is_provided)
        self.meter = LinkMeter("bus", time.monotonic(), self._list_connected)
        self.links = Links(
            adapters,
            self._find_peer,
            self._make_hello,
            self._on_link_message,
            self._on_link_up,
            self._on_link_down,
            self._router.subscriptions.link_closed,
            self._router.counters,
            self._outlet.flush,
            keys,
            self.traffic,
        )
        self.links.on_unacknowledged = self._log_unacknowledged_sends
        self.inbound = InboundLinks(
            self._on_inbound_message,
            self._on_inbound_down,
            self._on_inbound_closed,
            self._router.counters,
            self._outlet.flush,
            self.authorizer.peer_policy if self.authorizer else None,
            traffic=self.traffic,
        )
        self.join_port: JoinPort | None = None
        self._vouched: tuple[frozenset[int], float] = (frozenset(), 0.0)  # The nodes, and when the vouching expires.
        self._reachability = Reachability(router, self.links, outlet)
        # The session, host, envelope and frames of each message from another node, until it has been forwarded.
        self._uncounted: list[tuple[LinkKey | bytes, str, Envelope, list[bytes]]] = []

    def listen(self, adapters: Sequence[str]) -> None:
        """Bind the peer and join ports on those adapters that lack them, and connect only from these adapters."""
        self.inbound.listen([endpoint(adapter, self._port) for adapter in adapters])
        if self.authorizer and adapters:
            self.join_port = self.join_port or JoinPort(
                self.authorizer, self._on_join_request, self._on_join_closed, self._outlet.flush, self._router.counters
            )
            self.join_port.listen([endpoint(adapter, self._port + 1) for adapter in adapters])
        self.links.use_adapters(adapters)

    def update_trust(self, node: NodeInfo, peers: dict[int, Peer], revoked: Iterable[str]) -> None:
        """Set the trusted keys, and disconnect the peers whose keys no longer are."""
        if self.authorizer is None:
            return
        self.authorizer.trust.add_revoked(revoked)
        if self.authorizer.configure(node, peers):
            for key, public_key in self.inbound.public_keys().items():
                peer = self._router.inbound_peers.get(key)
                if self.authorizer.trust.refusal_reason(public_key, peer.node.number if peer else None):
                    self.inbound.end(key, "its key is no longer trusted")

    def security(self) -> Security:
        """Return the security mode, and in curve mode the public key and port counters."""
        authorizer, join_port = self.authorizer, self.join_port
        if authorizer is None:
            return Security(mode="open")
        return Security(
            mode="curve",
            key=authorizer.keys.public,
            trusted=authorizer.trust.key_count,
            handshakes=authorizer.handshakes,
            join_open=join_port.connection_count if join_port else msgspec.UNSET,
            join_sessions=join_port.session_count if join_port else msgspec.UNSET,
        )

    def vouch(self, nodes: Collection[int], seconds: float) -> None:
        """Use slow heartbeats for these nodes for `seconds`, during which liveness monitors them."""
        self._vouched = frozenset(nodes), time.monotonic() + seconds
        self.links.set_slow_nodes(self._vouched[0])

    def sweep(self, now: float) -> None:
        """Run once a second: age the counters, and open or close links as they are needed."""
        if self.authorizer:
            self.authorizer.sweep()
        self.meter.sweep(now)
        self.traffic.sweep(now)
        self.links.keep_open(self._router.subscriptions.required_links())
        self.links.set_slow_nodes(self._vouched[0] if now < self._vouched[1] else ())
        self.links.sweep(self._router.exchange.busy_links())
        self._reachability.sweep()

    def close(self) -> None:
        """End all sessions and close the sockets."""
        self.links.close()
        if self.join_port:
            self.join_port.close()
        self.inbound.close()

    # --- sending --------------------------------------------------------------------------------------------

    def try_send(self, output: Output) -> bool:
        """Write an output if its session can take it at once, and return whether it could."""
        port, key = output.connection
        frames = [output.frame, output.body]
        if port == "link":
            is_sent = self.links.try_send(key, frames, service_of(output.topic))
        else:
            is_sent = port == "peer" and self.inbound.try_send(key, frames, service_of(output.topic))
        if is_sent:
            self.meter.count(key, "out", output.topic, output.kind, len(output.frame) + len(output.body))
        return is_sent

    def send(self, output: Output) -> None:
        """Write an output, or leave it to its session; raises CoveyError."""
        port, key = output.connection
        if port == "join":
            if self.join_port:
                self.join_port.send(key, output.kind, output.frame, output.body)
            return
        sessions = self.inbound if port == "peer" else self.links
        sessions.send(key, output.kind, [output.frame, output.body], service_of(output.topic))
        self.meter.count(key, "out", output.topic, output.kind, len(output.frame) + len(output.body))

    def has_capacity(self, key: bytes, kind: Kind, size: int) -> bool:
        """Whether an inbound session has room for a message."""
        return self.inbound.has_capacity(key, kind, size)

    # --- receiving ------------------------------------------------------------------------------------------

    def count_received(self) -> None:
        """Count the traffic that has arrived since the last call."""
        while self._uncounted:
            key, host, envelope, frames = self._uncounted.pop()
            size = len(frames[0]) + len(frames[1])
            self.traffic.received(host, service_of(envelope.topic), size)
            self.meter.count(key, "in", envelope.topic, envelope.kind, size)

    def _on_inbound_message(self, key: bytes, frames: list[bytes], sender: Incoming) -> None:
        """Register a peer on its hello, or route its message."""
        envelope = self._decode(key, sender.host, frames)
        if envelope is None:
            return
        if envelope.kind is CONTROL and envelope.topic == HELLO:
            self._handle_hello(key, frames[1], sender)
            return
        # The hello has matched the key with the node, and `update_trust` ends the session if that stops being true.
        body, now, outlet = frames[1], time.monotonic(), self._outlet
        self._capture.noted.append(("in", envelope, frames[0], envelope.source, body, now, ""))
        if envelope.compressed:
            envelope, body = self._unpack_if_declined(envelope, body)
        outlet.queued += self._router.from_inbound_peer(key, envelope, body, now, sender.key, outlet.try_send)

    def _handle_hello(self, key: bytes, body: bytes, sender: Incoming) -> None:
        hello = decode_hello(self._router.counters, body)
        if hello and hello.node and not self._end_if_impostor(key, sender, hello.node.number):
            self._router.connections.add_inbound_peer(key, hello.node, hello.accepts or ())
            self.inbound.follow_subscriptions(key, self._router.inbound_peers[key].subscriptions)
            self._reachability.note_recovery(hello.node.number)
            self.links.skip_backoff(hello.node.number)

    def _end_if_impostor(self, key: bytes, sender: Incoming, number: int) -> bool:
        """Disconnect a peer whose key is not that of the node it claims to be."""
        if self.authorizer is None or not self.authorizer.check_refused(sender.key, number, sender.host):
            return False
        self.inbound.end(key, f"its key is not that of node {self._router.directory.node_names.node(number)}")
        return True

    def _on_join_request(self, key: bytes, envelope: Envelope, body: bytes) -> None:
        self._capture.store("in", envelope, body)
        self._outlet.queued += self._router.from_join_peer(key, envelope, body, time.monotonic())

    def _on_link_message(self, key: LinkKey, frames: list[bytes], host: str) -> None:
        envelope = self._decode(key, host, frames)
        if envelope is None:
            return
        if envelope.kind is CONTROL and envelope.topic == HELLO_WANTED:
            self.links.repeat_hello()
            return
        body, now, outlet = frames[1], time.monotonic(), self._outlet
        noted = ("in", envelope, frames[0], envelope.source, body, now, "")
        caller = self._router.exchange.pending.waiting_client(envelope) if envelope.kind is ERROR else None
        if envelope.compressed:
            envelope, body = self._unpack_if_declined(envelope, body)
        if caller is None:
            self._capture.noted.append(noted)
            outlet.queued += self._router.from_link(key, envelope, body, now, outlet.try_send)
            return
        # If a request goes elsewhere after a node has declined it, a tap must not pair it with that error.
        outputs = self._router.from_link(key, envelope, body, now)
        if any(output.connection == caller.connection and output.kind in RESPONSE_KINDS for output in outputs):
            self._capture.noted.append(noted)
        outlet.queued += outputs

    def _unpack_if_declined(self, envelope: Envelope, body: Any) -> tuple[Envelope, Any]:
        """Decompress another node's message if any client here needs that. Its recipients reject a malformed one."""
        if self._router.connections.uncompressed_clients:
            with suppress(Malformed):
                return msgspec.structs.replace(envelope, compressed=False), codec.unpack_body(body, compressed=True)
        return envelope, body

    def _decode(self, key: LinkKey | bytes, host: str, frames: list[bytes]) -> Envelope | None:
        """Return the envelope of another node's message, and note it for the traffic counters. None means malformed."""
        try:
            envelope = codec.decode_envelope(frames[0])
        except Malformed as error:
            count_malformed(self._router.counters, error)
            return None
        self._uncounted.append((key, host, envelope, frames))
        return envelope

    # --- sessions -------------------------------------------------------------------------------------------

    def _find_peer(self, key: LinkKey) -> Peer:
        if isinstance(key, int):
            return self._router.directory.peers[key]
        if isinstance(key, Lane):
            peer = self._router.directory.peers[key.node]
            return msgspec.structs.replace(peer, addresses=peer.lists.get(key.service, peer.addresses), lists={})
        address, public_key, _ = split_link_address(key)
        address = parse_endpoint(address)
        if self.authorizer and not is_key(public_key):
            hint = "write HOST:PORT#KEY, with the 64 characters of its public key"
            raise UsageError(f"connecting to {address} requires its public key: this node is in mode curve", hint)
        if public_key and not self.authorizer:
            raise UsageError(f"a key was given for {address}, but this node is in mode open", "omit the #KEY")
        return Peer("", (address,), public_key)

    def _make_hello(self) -> list[bytes]:
        body = msgspec.msgpack.encode(Hello(node=self._router.directory.node, accepts=(INVITE, SUBSCRIBING, TALLY)))
        return [codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO)), body]

    def _on_link_up(self, key: LinkKey) -> None:
        self._outlet.queued += self._router.subscriptions.link_up(key)
        self._reachability.note_link_up(key)
        self._outlet.flush()

    def _on_link_down(self, down: Down) -> None:
        assert not isinstance(down.key, bytes), "only inbound sessions have such keys"
        unsent = [(each.source, number) for each in _requests_in(down.unsent) for number in each.ids if number]
        self._outlet.queued += self._router.link_down(down.key, down.reason, down.reached, unsent)
        self._reachability.note_link_down(down.key, down.reason, down.reached)
        self._outlet.flush()

    def _on_inbound_down(self, key: bytes, reason: str) -> None:
        peer = self._router.inbound_peers.get(key)
        self._on_inbound_closed(key)
        if peer and peer.node.number:
            self._reachability.note_inbound_down(peer.node.number, reason)

    def _on_inbound_closed(self, key: bytes) -> None:
        self._outlet.queued += self._router.connections.remove_inbound_peer(key)
        self._outlet.flush()

    def _on_join_closed(self, key: bytes) -> None:
        self._outlet.queued += self._router.connections.remove_join_peer(key)
        self._outlet.flush()

    def _log_unacknowledged_sends(self, frames: Sequence[bytes], reason: str, reached: bool) -> None:
        """Log the one-way requests of users that were unacknowledged when a link went down.

        `frames` are encoded envelopes. The link has already counted these messages as `messages_lost`.
        """
        outcome = "the link ended before confirming their arrival" if reached else "the node cannot be reached"
        for envelope in _requests_in(frames):
            count = count_one_way(envelope)
            if count and envelope.role != Role.COMPONENT:
                self._lost_sends.add(count, envelope.topic, f"{outcome}: {reason}")

    def _publish_refusal(self, refusal: Refusal) -> None:
        self._outlet.send(self._router.publishing.publish_own(REFUSED_TOPIC, msgspec.to_builtins(refusal)))

    def _list_connected(self) -> Iterator[tuple[int, Connected]]:
        yield from self.links.connected()
        for key, connected in self.inbound.connected():
            peer = self._router.inbound_peers.get(key)
            if peer and peer.node.number in self._router.directory.peers:
                yield peer.node.number, connected

    def _is_provided(self, service: str) -> bool:
        """Whether a service is provided on this node, and so keeps its traffic counters even while it is idle.

        covey's own services always count as provided, because the resource class `Network` reports their counters.
        So does `BULK`, the name under which large transfers such as backups are counted.
        """
        return (
            service == BULK
            or self._router.directory.is_reserved_topic(service)
            or self._router.directory.is_provided(service)
        )


def _requests_in(frames: Iterable[bytes]) -> Iterator[Envelope]:
    """Decode envelopes, and yield those of requests."""
    for frame in frames:
        with suppress(Malformed):
            envelope = codec.decode_envelope(frame)
            if envelope.kind is REQUEST:
                yield envelope
