"""A node's broker: it connects the sockets to the router.

Each wake-up routes the received messages and then sends the results. Nothing else on its event loop may block.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ...errors import CoveyError, Malformed, UsageError
from .. import codec
from ..capture.flight_recorder import TAP_TOPIC_PREFIX, Recorder
from ..capture.record import CapturedMessage, Record
from ..capture.redaction import Redaction
from ..capture.tap import Taps
from ..messages import (
    BACKLOG,
    CANCEL,
    GOODBYE,
    HELLO,
    HELLO_WANTED,
    INVITE,
    PEER_TOPIC,
    REFUSED_TOPIC,
    SUBSCRIBE,
    SUBSCRIBING,
    TALLY,
    TAP_TOPIC,
    Envelope,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    Role,
    SubnetRoute,
)
from ..peers.authorization import Authorizer
from ..peers.endpoints import (
    Lane,
    LinkKey,
    LocalClient,
    Output,
    broker_message,
    count_malformed,
    node_of,
    split_link_address,
)
from ..peers.inbound import InboundLinks
from ..peers.join_port import JoinPort
from ..peers.link_meter import Connected, LinkMeter
from ..peers.outbound import Links, endpoint, parse_endpoint
from ..rpc.calls.lost_sends import LostSends, log_crashed_provider
from ..timers import call_aligned
from ..transport.inproc import listeners
from ..transport.keys import Keys, is_key
from ..transport.listener import Incoming
from ..transport.traffic import BULK, Traffic, service_of
from ..transport.trust import Refusal
from .events.retained_files import RetainedFiles
from .grants import Grant
from .interface import Security
from .local.local_sockets import LocalSockets
from .local.open_files import OpenFiles
from .routing.names import read_names
from .routing.router import NO_SUBSCRIBER, Router
from .routing.withdrawals import withdraw_requests, withdraw_response

SWEEP_SECONDS = 1.0
"""Seconds between checks for expired requests and taps."""

MIN_SAVE_INTERVAL_SECONDS = 0.1
"""Minimum seconds between two writes of the retained events."""


log = logging.getLogger(__name__)

CONTROL, ERROR, EVENT, REQUEST = Kind.CONTROL, Kind.ERROR, Kind.EVENT, Kind.REQUEST

NOTE_DROPPED = "dropped: its service or node is missing, unreachable or overloaded, or the sender may not call it"
RESPONSES = (Kind.REPLY, Kind.ERROR)
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_inproc_names = itertools.count(1)


class BrokerSettings(msgspec.Struct, frozen=True):
    """A broker's run directory, adapters (`address/prefix`), peer port and permissions.

    `roles` maps uids to roles; root and the daemon's user are always admins. `grants` has the permissions of
    applications, or is None until the DCM sends them. `reserved` names belong to components.
    `keys` selects curve mode, with a join port for `join_topics`. `lab` allows simulated partitions. Taps redact
    matches of the pattern `secret`, and the bodies of `hidden` topics.
    """

    folder: str
    adapters: tuple[str, ...] = ()
    port: int = 0
    roles: dict[int, Role] = {}
    grants: dict[int, Grant] | None = {}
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
        self.router.grants.by_uid = settings.grants
        self.router.exchange.clock = time.monotonic
        self.router.exchange.on_error = self._capture_error
        self._lost_sends = LostSends()
        self.router.exchange.on_lost_sends = self._lost_sends.add
        self.router.on_own_event = partial(self.show_to_taps, "out")
        self.taps = Taps(Redaction(settings.secret, settings.hidden))
        self.recorder = Recorder()
        self.endpoint = f"inproc://covey-broker-{os.getpid()}-{next(_inproc_names)}"
        self.authorizer: Authorizer | None = None
        if settings.keys:
            self.authorizer = Authorizer(
                settings.keys, settings.join_topics, self.router.counters, self._publish_refusal
            )
        self.traffic = Traffic(self._is_provided)
        self.meter = LinkMeter("bus", time.monotonic(), self._list_connected)
        self.links = Links(
            settings.adapters,
            self._find_peer,
            self._make_hello,
            self._on_link_message,
            self._on_link_up,
            self._on_link_down,
            self.router.link_closed,
            self.router.counters,
            self._flush,
            settings.keys,
            self.traffic,
        )
        self.links.on_unacknowledged = self._log_unacknowledged_sends
        self.inbound = InboundLinks(
            self._on_inbound_message,
            self._on_inbound_down,
            self._on_inbound_closed,
            self.router.counters,
            self._flush,
            self.authorizer.peer_policy if self.authorizer else None,
            traffic=self.traffic,
        )
        self.join_port: JoinPort | None = None
        self._vouched: tuple[frozenset[int], float] = (frozenset(), 0.0)  # The nodes, and when the vouching expires.
        self._outputs: list[Output] = []
        # The session, host, envelope and size of each message from another node, until it has been forwarded.
        self._uncounted: list[tuple[LinkKey | bytes, str, Envelope, int]] = []
        self._sweeper: asyncio.TimerHandle | None = None
        self._started = False
        self._tapped = False
        self._saved_at = 0.0
        self._open_files = OpenFiles()
        self._peer_states: dict[int, str] = {}  # The state last published for each peer.

    async def start(self) -> None:
        """Bind all sockets; raises CoveyError if an address is in use or does not belong to this host."""
        run_directory = Path(self.settings.folder)
        run_directory.mkdir(parents=True, exist_ok=True)
        self._open_files.raise_limit()
        self._local = LocalSockets(
            run_directory, self._on_local_message, self._count_malformed, self._flush, self._on_client_gone
        )
        self._started = True
        self._local.bind()
        self.router.fanout.on_local = self._local.publisher.publish
        listeners[self.endpoint] = self._local
        self.router.names = read_names(run_directory)
        self._retained_files = RetainedFiles(run_directory, self.router.fanout.retained)
        self._retained_files.load()
        self.router.fanout.retained.rename(self.router.node.number)
        self.listen(self.settings.adapters)
        self._sweep()

    def listen(self, adapters: Sequence[str]) -> None:
        """Bind the peer and join ports on those adapters that lack them, and connect only from these adapters."""
        self.inbound.listen([endpoint(adapter, self.settings.port) for adapter in adapters])
        if self.authorizer and adapters:
            self.join_port = self.join_port or JoinPort(
                self.authorizer, self._on_join_request, self._on_join_closed, self._flush, self.router.counters
            )
            self.join_port.listen([endpoint(adapter, self.settings.port + 1) for adapter in adapters])
        self.links.use_adapters(adapters)

    def close(self) -> None:
        """Close all sockets."""
        if self._sweeper:
            self._sweeper.cancel()
            self._retained_files.close()
        self.links.close()
        for job in self.router.exchange.pools.waiting_jobs():
            if not job.envelope.ids:
                self.router.exchange.record_lost_sends(1, job.role, job.envelope.topic, "the broker has stopped")
        self._lost_sends.close()
        if self.join_port:
            self.join_port.close()
        self.inbound.close()
        if self._started:
            listeners.pop(self.endpoint, None)
            self._local.close()

    def configure(
        self,
        node: NodeInfo,
        peers: dict[int, Peer],
        routes: Mapping[str, SubnetRoute] | None = None,
        revoked: Iterable[str] = (),
    ) -> None:
        """Set this node's identity, its peers and the networks. Peers with revoked keys are disconnected at once."""
        changed = node != self.router.node
        if self.authorizer:
            self.authorizer.trust.add_revoked(revoked)
        self.traffic.set_routes(routes or {})
        if self.authorizer and self.authorizer.configure(node, peers):
            for key, public_key in self.inbound.public_keys().items():
                peer = self.router.inbound_peers.get(key)
                if self.authorizer.trust.refusal_reason(public_key, peer.node.number if peer else None):
                    self.inbound.end(key, "its key is no longer trusted")
        self._send(self.router.configure(node, peers))
        self.links.retain(peers)
        if changed:
            self.links.repeat_hello()

    @property
    def plain_subscribers(self) -> int:
        """The number of SUB sockets connected to `events.sock`."""
        return len(self._local.publisher.blocked)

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

    def publish(self, topic: str, body: dict[str, Any]) -> None:
        """Publish an event from the broker itself."""
        self._send(self.router.publish_own(topic, body))

    def cancel(self, source: str, number: int) -> None:
        """Pass on another node's cancellation of a call."""
        exchange = self.router.exchange
        self._send(withdraw_response(exchange, self.inbound, self.router.inbound_peers.values(), source, number))
        self._send(exchange.cancel(source, number))

    def set_capacities(self, node: int, capacities: Mapping[str, int]) -> None:
        """Record the capacity of each balanced service on another node."""
        self._send(self.router.exchange.set_capacities(node, capacities, time.monotonic()))

    def ask_for_backlogs(self, clients: Iterable[LocalClient]) -> None:
        """Ask clients to set their `backlogs`."""
        for client in clients:
            self._send(broker_message(client, Envelope(CONTROL, topic=BACKLOG)))

    def replay(
        self, name: str, topic: str, body: bytes, cause: str = "", headers: dict[str, str] | None = None
    ) -> None:
        """Publish an event on behalf of a source that is not connected."""
        envelope = self.router.next_event_envelope(name, topic, cause)
        if headers:
            envelope = msgspec.structs.replace(envelope, headers=(headers,))
        self.show_to_taps("out", envelope, body)
        self._send(self.router.fanout.publish(0, envelope, body))

    def announce_taps(self, repeat_if_off: bool = False) -> None:
        """Notify components with direct links whether any tap is attached.

        `repeat_if_off` corrects a component that still sends copies although there is no tap.
        """
        tapped = bool(self.taps)
        if tapped != self._tapped or (repeat_if_off and not tapped):
            self._tapped = tapped
            self.publish(TAP_TOPIC, {"on": tapped})

    def show_to_taps(self, direction: str, envelope: Envelope, body: bytes) -> None:
        """Show the taps a message that did not pass this broker."""
        self._capture(direction, envelope, codec.encode_envelope(envelope), envelope.source, body, time.monotonic())

    def retained_records(self, max_bytes: int) -> list[Record]:
        """Return the redacted retained events, newest first, up to `max_bytes` bytes."""
        records: list[Record] = []
        now, number = time.time(), self.router.node.number
        for event in reversed(self.router.fanout.retained.events.values()):
            envelope = event.envelope
            for record in self.taps.redacted_records(
                CapturedMessage(now, number, "out", envelope, envelope.source, event.body)
            ):
                max_bytes -= record.payload_bytes
                if max_bytes < 0:
                    return records
                records.append(record)
        return records

    # --- receiving ------------------------------------------------------------------------------------------

    def _on_local_message(self, key: int, envelope_frame: bytes, body: bytes | memoryview) -> None:
        try:
            envelope = codec.decode_envelope(envelope_frame)
        except Malformed as error:
            self._count_malformed(error)
            return
        if envelope.kind is CONTROL:
            self._handle_local_control(key, envelope, body)
            return
        router, now = self.router, time.monotonic()
        client = router.clients.get(key)
        if client is not None and envelope.kind is REQUEST and not envelope.ids:
            dropped = router.counters["notes_dropped"]
            self._outputs += router.from_client(key, envelope, body, now)
            undelivered = NOTE_DROPPED if router.counters["notes_dropped"] - dropped >= envelope.count else ""
            self._capture("out", envelope, envelope_frame, client.source, body, now, undelivered)
            return
        if client is not None:
            undelivered = router.explain_undelivered(client, envelope.topic) if envelope.kind is EVENT else ""
            if undelivered == NO_SUBSCRIBER and self.plain_subscribers:  # Only libzmq knows their topics.
                undelivered += ", unless it is a plain SUB socket"
            self._capture("out", envelope, envelope_frame, client.source, body, now, undelivered)
        self._outputs += router.from_client(key, envelope, body, now)

    def _handle_local_control(self, key: int, envelope: Envelope, body: bytes | memoryview) -> None:
        if envelope.topic == HELLO:
            self._handle_hello(key, body)
            return
        client = self.router.clients.get(key)
        if client and envelope.topic == CANCEL:
            self._withdraw_requests(client, envelope.ids)
        elif client and envelope.topic == GOODBYE:
            self._withdraw_requests(client, list(client.pending))
        self._outputs += self.router.from_client(key, envelope, body, time.monotonic())
        if envelope.topic == SUBSCRIBE:
            self.links.keep_open(self.router.required_links())

    def _withdraw_requests(self, client: LocalClient, ids: Iterable[int]) -> None:
        """Take a client's cancelled calls back from the links on which they still wait to be sent."""
        self._flush()  # A request may have arrived in this wake-up, and not be on its link yet.
        self._outputs += withdraw_requests(self.router.exchange, self.links, client, ids)

    def _on_inbound_message(self, key: bytes, frames: list[bytes], sender: Incoming) -> None:
        """Register a peer on its hello, or route its message. The session ends if the key is not that node's."""
        envelope = self._decode_and_count_peer_envelope(key, sender.host, frames)
        if envelope is None:
            return
        if envelope.kind is CONTROL and envelope.topic == HELLO:
            hello = self._decode_hello(frames[1])
            if hello and hello.node and not self._end_if_impostor(key, sender, hello.node.number):
                self.router.add_inbound_peer(key, hello.node, hello.accepts or ())
                self.inbound.follow_subscriptions(key, self.router.inbound_peers[key].subscriptions)
                self._report_recovery(hello.node.number)
                self.links.skip_backoff(hello.node.number)
            return
        peer = self.router.inbound_peers.get(key)
        if peer and self._end_if_impostor(key, sender, peer.node.number):
            return
        body, now = frames[1], time.monotonic()
        self._capture("in", envelope, frames[0], envelope.source, body, now)
        if envelope.compressed:
            envelope, body = self._unpack_if_declined(envelope, body)
        self._outputs += self.router.from_inbound_peer(key, envelope, body, now, sender.key)

    def _end_if_impostor(self, key: bytes, sender: Incoming, number: int) -> bool:
        """Disconnect a peer whose key is not that of the node it claims to be."""
        if self.authorizer is None or not self.authorizer.check_refused(sender.key, number, sender.host):
            return False
        self.inbound.end(key, f"its key is not that of node {self.router.exchange.node_names.node(number)}")
        return True

    def _on_join_request(self, key: bytes, envelope: Envelope, body: bytes) -> None:
        now = time.monotonic()
        self._capture("in", envelope, codec.encode_envelope(envelope), envelope.source, body, now)
        self._outputs += self.router.from_join_peer(key, envelope, body, now)

    def _on_join_closed(self, key: bytes) -> None:
        self._outputs += self.router.remove_join_peer(key)
        self._flush()

    def _on_link_message(self, key: LinkKey, frames: list[bytes]) -> None:
        envelope = self._decode_and_count_peer_envelope(key, self.links.host(key), frames)
        if envelope is None:
            return
        if envelope.kind is CONTROL and envelope.topic == HELLO_WANTED:
            self.links.repeat_hello()
            return
        body, now = frames[1], time.monotonic()
        # An error for a waiting local caller is captured after routing, once it is known to reach that caller.
        caller = self.router.exchange.waiting_client(envelope) if envelope.kind is ERROR else None
        if caller is None:
            self._capture("in", envelope, frames[0], envelope.source, body, now)
        routed, routed_body = self._unpack_if_declined(envelope, body) if envelope.compressed else (envelope, body)
        outputs = self.router.from_link(key, routed, routed_body, now)
        # If a request goes elsewhere after a node has declined it, a tap must not pair it with that error.
        if caller and any(output.connection == caller.connection and output.kind in RESPONSES for output in outputs):
            self._capture("in", envelope, frames[0], envelope.source, body, now)
        self._outputs += outputs

    def _unpack_if_declined(self, envelope: Envelope, body: Any) -> tuple[Envelope, Any]:
        """Decompress another node's message if any client here needs that. Its recipients reject a malformed one."""
        if self.router.uncompressed_clients:
            with suppress(Malformed):
                return msgspec.structs.replace(envelope, compressed=False), codec.unpack_body(body, compressed=True)
        return envelope, body

    def _decode_and_count_peer_envelope(self, key: LinkKey | bytes, host: str, frames: list[bytes]) -> Envelope | None:
        """Return the envelope of another node's message, and note it for the traffic counters. None means malformed."""
        try:
            envelope = codec.decode_envelope(frames[0])
        except Malformed as error:
            self._count_malformed(error)
            return None
        self._uncounted.append((key, host, envelope, len(frames[0]) + len(frames[1])))
        return envelope

    def _count_malformed(self, cause: str | Malformed) -> None:
        count_malformed(self.router.counters, cause)

    def _decode_hello(self, body: bytes | memoryview) -> Hello | None:
        try:
            if len(body) > codec.MAX_ENVELOPE_BYTES:
                raise msgspec.DecodeError("too long")
            return _hello_decoder.decode(body)
        except codec.DECODE_ERRORS:
            self._count_malformed("body")
            return None

    def _handle_hello(self, key: int, body: bytes | memoryview) -> None:
        """Register a local client with the role that its user has, or reject it if file descriptors are short."""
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
        # A shortage never refuses a component, a registered client, or one in this process (pid 0), which needs no
        # descriptor.
        is_new = role is not Role.COMPONENT and pid != 0 and key not in self.router.clients
        if is_new and (shortage := self._open_files.shortage(len(self.router.clients), self._local.reclaimable)):
            self._outputs += self.router.reject_hello(key, shortage)
            return
        self._outputs += self.router.hello(key, hello, role, uid, pid, self._local.channel(key))
        if key in self.router.clients:
            self._local.admit(key, role is Role.COMPONENT)

    def set_roles(self, roles: Mapping[int, Role]) -> None:
        """Apply new roles to all clients, and disconnect those that may no longer serve."""
        self._roles = roles
        for key, client in list(self.router.clients.items()):
            if client.role != Role.COMPONENT and not client.read_only:
                client.role = self._role_of(client.uid)
                may_serve = client.role >= Role.OPERATOR or self.router.grants.may_keep_serving(client)
                if not may_serve and isinstance(key, int):
                    self._local.end(key)

    def set_grants(self, grants: Mapping[int, Grant] | None) -> None:
        """Apply new permissions of applications, like `set_roles`."""
        self.router.grants.by_uid = grants
        self.set_roles(self._roles)

    def _role_of(self, uid: int) -> Role:
        return Role.ADMIN if uid in (0, os.getuid()) else self._roles.get(uid, Role.LOOK)

    def _on_client_gone(self, key: int) -> None:
        if client := self.router.clients.get(key):
            self._withdraw_requests(client, list(client.pending))
            if client.last_send_at is not None:
                log_crashed_provider(client.services, client.pid, self.router.exchange.clock() - client.last_send_at)
        self._outputs += self.router.remove_client(key, "its connection ended")
        self._flush()
        self._save_retained()

    def _capture(
        self,
        direction: str,
        envelope: Envelope,
        envelope_frame: bytes,
        source: str,
        body: Any,
        now: float,
        undelivered: str = "",
    ) -> None:
        """Pass a message to the flight recorder and the taps, unless it is a tap's own."""
        if envelope.kind is CONTROL or (envelope.topic.startswith(TAP_TOPIC_PREFIX) and not envelope.abouts):
            return
        self.recorder.record(now, direction, envelope, envelope_frame, source, body, undelivered)
        if self.taps:
            node = self.router.node.number
            self.taps.offer(CapturedMessage(time.time(), node, direction, envelope, source, body, 0, undelivered))

    def _capture_error(self, envelope: Envelope, body: bytes) -> None:
        self._capture("in", envelope, codec.encode_envelope(envelope), envelope.source, body, time.monotonic())

    # --- sending --------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the results of one wake-up."""
        if self._outputs:
            outputs, self._outputs = self._outputs, []
            self._send(outputs)
        held_responses = self.router.exchange.held_responses
        if held_responses.queues:  # This wake-up may have brought an acknowledgement.
            self._send(held_responses.release(time.monotonic(), self.inbound.has_capacity))
        if self.router.fanout.tallies_due:  # Only now is it known which of the events could not be sent.
            self._send(self.router.fanout.report_tallies())
        while self._uncounted:
            key, host, envelope, size = self._uncounted.pop()
            self.traffic.received(host, service_of(envelope.topic), size)
            self.meter.count(key, "in", envelope.topic, envelope.kind, size)

    def _send(self, outputs: Iterable[Output]) -> None:
        """Write each output to its connection, then send the router's responses to those that were undeliverable."""
        send_local = self._local.put
        follow_ups: list[Output] = []
        for output in outputs:
            port, key = output.connection
            try:
                if port == "local":
                    send_local(key, output.frame, output.body, output.update)
                elif port == "peer":
                    self.inbound.send(key, output.kind, [output.frame, output.body], service_of(output.topic))
                    self.meter.count(key, "out", output.topic, output.kind, len(output.frame) + len(output.body))
                elif port == "join":
                    if self.join_port:
                        self.join_port.send(key, output.kind, output.frame, output.body)
                else:
                    self.links.send(key, output.kind, [output.frame, output.body], service_of(output.topic))
                    self.meter.count(key, "out", output.topic, output.kind, len(output.frame) + len(output.body))
            except CoveyError as error:
                follow_ups += self.router.handle_undeliverable(output, error)
        if follow_ups:
            self._send(follow_ups)

    def _find_peer(self, key: LinkKey) -> Peer:
        if isinstance(key, int):
            return self.router.peers[key]
        if isinstance(key, Lane):
            peer = self.router.peers[key.node]
            return msgspec.structs.replace(peer, addresses=peer.lists.get(key.service, peer.addresses), lists={})
        address, public_key, _ = split_link_address(key)
        address = parse_endpoint(address)
        if self.authorizer and not is_key(public_key):
            hint = "write HOST:PORT#KEY, with the 64 characters of its public key"
            raise UsageError(f"connecting to {address} requires its public key: this node is in mode curve", hint)
        if public_key and not self.authorizer:
            raise UsageError(f"a key was given for {address}, but this node is in mode open", "omit the #KEY")
        return Peer("", (address,), public_key)

    def _publish_refusal(self, refusal: Refusal) -> None:
        self.publish(REFUSED_TOPIC, msgspec.to_builtins(refusal))

    def _make_hello(self) -> list[bytes]:
        body = msgspec.msgpack.encode(Hello(node=self.router.node, accepts=(INVITE, SUBSCRIBING, TALLY)))
        return [codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO)), body]

    def _on_link_up(self, key: LinkKey) -> None:
        self._outputs += self.router.link_up(key)
        self._report_peer_state(key, "up", "")
        self._flush()

    def _log_unacknowledged_sends(self, frames: Sequence[bytes], reason: str, reached: bool) -> None:
        """Log the one-way requests of users that were unacknowledged when a link went down.

        `frames` are encoded envelopes, in which a one-way request has no id or the id 0. The link has already counted
        these messages as `messages_lost`.
        """
        outcome = "the link ended before confirming their arrival" if reached else "the node cannot be reached"
        for frame in frames:
            with suppress(Malformed):
                envelope = codec.decode_envelope(frame)
                count = envelope.ids.count(0) if envelope.ids else envelope.count
                if count and envelope.kind is REQUEST and envelope.role != Role.COMPONENT:
                    self._lost_sends.add(count, envelope.topic, f"{outcome}: {reason}")

    def _on_link_down(self, key: LinkKey, reason: str, reached: bool) -> None:
        self._outputs += self.router.link_down(key, reason, reached)
        number = node_of(key)
        if isinstance(key, Lane):
            has_other_path = self._has_outbound_link(key.node)
        else:  # A failed attempt to connect means little while that node is connected to this one.
            has_other_path = number is not None and not reached and self._has_inbound_session(number)
        if not has_other_path:
            self._report_peer_state(key, "down", reason)
        self._flush()

    def _on_inbound_down(self, key: bytes, reason: str) -> None:
        peer = self.router.inbound_peers.get(key)
        self._on_inbound_closed(key)
        if peer and peer.node.number:
            number = peer.node.number
            # The node may have restarted and connected again.
            if not (self._has_inbound_session(number) or self._has_outbound_link(number)):
                self._report_peer_state(number, "down", reason)

    def _on_inbound_closed(self, key: bytes) -> None:
        self._outputs += self.router.remove_inbound_peer(key)
        self._flush()

    def _list_connected(self) -> Iterator[tuple[int, Connected]]:
        yield from self.links.connected()
        for key, connected in self.inbound.connected():
            peer = self.router.inbound_peers.get(key)
            if peer and peer.node.number in self.router.peers:
                yield peer.node.number, connected

    def _has_inbound_session(self, number: int) -> bool:
        return any(peer.node.number == number for peer in self.router.inbound_peers.values())

    def _has_outbound_link(self, number: int) -> bool:
        peer = self.router.peers.get(number)
        return self.links.is_up(number) or any(
            self.links.is_up(Lane(number, service)) for service in (peer.lists if peer else ())
        )

    def _report_peer_state(self, key: LinkKey, state: str, reason: str) -> None:
        number = node_of(key)
        previous = self._peer_states.get(number) if number is not None else None
        # Repeated failures to connect are reported once.
        if number is not None and (state, previous) != ("down", "down"):
            self._peer_states[number] = state
            if "down" in (state, previous):
                change = f"is unreachable: {reason}" if state == "down" else "is reachable again"
                log.info("node %s %s", self.router.exchange.node_names.node(number), change)
            self.publish(PEER_TOPIC, {"node": number, "state": state, "reason": reason})

    def _report_recovery(self, number: int) -> None:
        """Report a node as up if it was last reported as down."""
        if self._peer_states.get(number) == "down":
            self._report_peer_state(number, "up", "")

    def vouch(self, nodes: Collection[int], seconds: float) -> None:
        """Use slow heartbeats for these nodes for `seconds`, during which liveness monitors them."""
        self._vouched = frozenset(nodes), time.monotonic() + seconds
        self.links.set_slow_nodes(self._vouched[0])

    def _is_provided(self, service: str) -> bool:
        """Whether a service is provided on this node, and so keeps its traffic counters even while it is idle.

        covey's own services always count as provided, because the resource class `Network` reports their counters.
        So does `BULK`, the name under which large transfers such as backups are counted.
        """
        return service == BULK or self.router.is_reserved_topic(service) or self.router.exchange.is_provided(service)

    def _save_retained(self) -> None:
        """Save the retained events for the next broker."""
        now = time.monotonic()
        if self._retained_files.is_outdated and now - self._saved_at > MIN_SAVE_INTERVAL_SECONDS:
            self._saved_at = now
            self._retained_files.save()

    def _sweep(self) -> None:
        self._sweeper = call_aligned(SWEEP_SECONDS, self._sweep)
        now = time.monotonic()
        if self.authorizer:
            self.authorizer.sweep()
        self._outputs += self.router.sweep(now)
        self._flush()
        self._open_files.shortage(len(self.router.clients))  # This logs a shortage, even one caused by plain sockets.
        self.meter.sweep(now)
        self.traffic.sweep(now)
        self.taps.sweep(now)
        self.recorder.compress_block()
        self.announce_taps()
        self.links.keep_open(self.router.required_links())
        self.links.set_slow_nodes(self._vouched[0] if now < self._vouched[1] else ())
        self.links.sweep(self.router.exchange.busy_links())
        for number in [number for number in self._peer_states if self._has_outbound_link(number)]:
            self._report_recovery(number)  # The link has resumed its session, which raises no event.
        self._save_retained()
