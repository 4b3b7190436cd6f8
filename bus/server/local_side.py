"""The broker's side towards local clients: it determines their roles, and passes their messages to the router."""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from covey.bus import codec
from covey.bus.messages import (
    BACKLOG,
    CANCEL,
    GOODBYE,
    GRANTS_TOPIC,
    HELLO,
    READ,
    SUBSCRIBE,
    Envelope,
    Kind,
    Role,
)
from covey.bus.peers.endpoints import (
    LocalClient,
    broker_message,
    count_malformed,
)
from covey.bus.peers.outbound import Links
from covey.bus.rpc.calls.lost_sends import log_crashed_provider
from covey.bus.segments.protocol import MAPPED, OFFER, SHARED_EVENT_ENVELOPE, TOKEN_BYTES, Offer, Reference
from covey.bus.segments.relay import Relay, SharedBody
from covey.bus.streams import START_SUFFIX
from covey.errors import Malformed, Overloaded

from .capture import Capture
from .grants import Grant
from .local.local_sockets import LocalSockets
from .local.open_files import OpenFiles, has_ample_descriptors
from .outlet import Outlet
from .routing.connections import decode_hello
from .routing.publishing import NO_SUBSCRIBER
from .routing.router import Router
from .routing.withdrawals import withdraw_requests

CONTROL, EVENT, REQUEST = Kind.CONTROL, Kind.EVENT, Kind.REQUEST

NOTE_DROPPED = "dropped: its service or node is missing, unreachable or overloaded, or the sender may not call it"


class LocalSide:
    """Owns the local sockets in `directory`. `on_departure` is called after a client has gone."""

    def __init__(
        self,
        directory: Path,
        roles: Mapping[int, Role],
        router: Router,
        outlet: Outlet,
        capture: Capture,
        links: Links,
        on_departure: Callable[[], None],
    ) -> None:
        self._roles = roles
        self._router = router
        self._outlet = outlet
        self._capture = capture
        self._links = links
        self._on_departure = on_departure
        self._segments = Relay(self._send_control)
        self._open_files = OpenFiles()
        self._open_files.raise_limit()
        self.sockets = LocalSockets(
            directory,
            self._on_message,
            self._count_malformed,
            outlet.flush,
            self._on_client_gone,
            self._admit_plain,
            self._on_diverted,
        )

    @property
    def plain_subscribers(self) -> int:
        """The number of SUB sockets connected to `events.sock`."""
        return len(self.sockets.publisher.blocked)

    def close(self) -> None:
        """Close all sockets and segments."""
        self.sockets.close()
        self._segments.close()

    def send(self, key: int, envelope_frame: bytes, body: Any, is_update: bool) -> None:
        """Send a message to a client, unless it has gone."""
        if type(body) is SharedBody:
            if client := self._router.clients.get(key):
                envelope_frame, body = self._segments.prepare_message(client, envelope_frame, body)
            else:
                body = body.read()
        self.sockets.put(key, envelope_frame, body, is_update)

    def _send_control(self, client: LocalClient, topic: str, body: bytes) -> None:
        self._outlet.send(broker_message(client, Envelope(CONTROL, topic=topic), body))

    def set_roles(self, roles: Mapping[int, Role]) -> None:
        """Apply new roles to all clients, end the subscriptions that they forbid, and disconnect who may not serve."""
        self._roles = roles
        for key, client in list(self._router.clients.items()):
            if client.role is Role.COMPONENT:
                continue
            client.reading_role = self._role_of(client.uid)
            client.role = Role.LOOK if client.read_only else client.reading_role
            if client.role >= Role.OPERATOR or self._router.grants.may_keep_serving(client):
                self._outlet.send(self._router.subscriptions.follow_permissions(client))
            elif isinstance(key, int):
                self.sockets.end(key)
        self._links.keep_open(self._router.subscriptions.required_links())
        self.sockets.publisher.disconnect_forbidden()

    def set_grants(self, grants: Mapping[int, Grant] | None) -> None:
        """Apply new grants, like `set_roles`."""
        self._router.grants.by_uid = grants
        self._outlet.send(self._router.publishing.publish_own(GRANTS_TOPIC, {}))
        self.set_roles(self._roles)

    def ask_for_backlogs(self, clients: Iterable[LocalClient]) -> None:
        """Ask clients to set their `backlogs`."""
        for client in clients:
            self._outlet.send(broker_message(client, Envelope(CONTROL, topic=BACKLOG)))

    def log_shortage(self) -> None:
        """Log a shortage of file descriptors, even one that plain sockets have caused."""
        self._find_shortage()

    def _find_shortage(self, reclaimable: int = 0) -> Overloaded | None:
        return self._open_files.shortage(len(self._router.clients) + len(self.sockets.call_sockets), reclaimable)

    def _on_diverted(self, key: int, size: int) -> None:
        if (client := self._router.clients.get(key)) and client.window:
            client.window.release(size)

    def _on_message(self, key: int, envelope_frame: bytes, body: Any) -> None:
        try:
            if envelope_frame == SHARED_EVENT_ENVELOPE:
                envelope, envelope_frame, body = self._receive_shared_event(key, body)
            else:
                envelope = codec.decode_envelope(envelope_frame)
        except Malformed as error:
            self._count_malformed(error)
            return
        if envelope.kind is CONTROL:
            self._handle_control(key, envelope, body)
            return
        router, outlet, now = self._router, self._outlet, time.monotonic()
        client = router.clients.get(key)
        if client is not None and envelope.kind is REQUEST and not envelope.ids:
            # A one-way request causes no error message, so it can be noted once its fate is known.
            dropped = router.counters["notes_dropped"]
            outlet.queued += router.from_client(key, envelope, body, now)
            undelivered = NOTE_DROPPED if router.counters["notes_dropped"] - dropped >= envelope.count else ""
            self._capture.noted.append(("out", envelope, envelope_frame, client.source, body, now, undelivered))
            return
        if client is not None:
            undelivered = self._explain_undelivered(client, envelope.topic) if envelope.kind is EVENT else ""
            self._capture.noted.append(("out", envelope, envelope_frame, client.source, body, now, undelivered))
        outlet.queued += router.from_client(key, envelope, body, now, outlet.try_send)

    def _receive_shared_event(self, key: int, message: bytes | memoryview) -> tuple[Envelope, bytes, SharedBody]:
        """Return the envelope, the encoded envelope and the body of the event in a reference; raises Malformed."""
        reference = Reference.decode(message)
        body = self._segments.receive(key, reference)
        envelope = codec.decode_envelope(reference.envelope)
        if envelope.kind is not EVENT:
            raise Malformed("only an event can be in a segment", kind="header")
        return envelope, reference.envelope, body

    def _explain_undelivered(self, client: LocalClient, topic: str) -> str:
        reason = self._router.publishing.explain_undelivered(client, topic)
        if reason == NO_SUBSCRIBER and self.plain_subscribers:  # Only libzmq knows their topics.
            return f"{reason}, unless it is a plain SUB socket"
        return reason

    def _handle_control(self, key: int, envelope: Envelope, body: bytes | memoryview) -> None:
        if envelope.topic == HELLO:
            self._handle_hello(key, body)
            return
        client = self._router.clients.get(key)
        if client and envelope.topic == OFFER:
            self._handle_offer(client, body)
            return
        if client and envelope.topic == MAPPED:
            self._segments.add_reader(key, bytes(body[:TOKEN_BYTES]))
            return
        if client and envelope.topic == CANCEL:
            self._withdraw_requests(client, envelope.ids)
        elif client and envelope.topic == GOODBYE:
            self._abandon_requests(client)
        self._outlet.queued += self._router.from_client(key, envelope, body, time.monotonic())
        if envelope.topic == SUBSCRIBE:
            self._links.keep_open(self._router.subscriptions.required_links())
        elif client and envelope.topic == READ:
            self._segments.release_acknowledged(client)

    def _handle_offer(self, client: LocalClient, body: bytes | memoryview) -> None:
        """Open a publisher's segment, unless file descriptors are scarce."""
        try:
            offer = Offer.decode(body)
        except Malformed as error:
            self._count_malformed(error)
            return
        if has_ample_descriptors(len(self._router.clients) + len(self.sockets.call_sockets)):
            self._segments.open(client, offer)

    def _withdraw_requests(self, client: LocalClient, ids: Iterable[int]) -> None:
        """Take a client's cancelled calls back from the links on which they still wait to be sent."""
        self._outlet.flush()  # A request may have arrived in this wake-up, and not be on its link yet.
        self._outlet.queued += withdraw_requests(self._router.exchange, self._links, client, ids)

    def _abandon_requests(self, client: LocalClient) -> None:
        """Withdraw the unsent calls of a client that has gone, and cancel its streams. Its other calls run on."""
        self._withdraw_requests(client, list(client.pending))
        for number, pending in list(client.pending.items()):
            if pending.origin is client and pending.topic.endswith(START_SUFFIX):
                self._outlet.queued += self._router.exchange.cancel(pending.source, number)

    def _handle_hello(self, key: int, body: bytes | memoryview) -> None:
        """Register a local client with the role that its user has, or reject it if file descriptors are short."""
        hello = decode_hello(self._router.counters, body)
        if hello is None:
            return
        credentials = self.sockets.credentials(key)
        if credentials is None:
            return
        uid, pid = credentials
        is_component = hello.component and uid == os.getuid() and not hello.read_only
        role = Role.COMPONENT if is_component else self._role_of(uid)
        # A shortage never refuses a component, a registered client, or one in this process (pid 0), which needs no
        # descriptor.
        is_new = not is_component and pid != 0 and key not in self._router.clients
        if is_new and (shortage := self._find_shortage(self.sockets.reclaimable)):
            self._outlet.queued += self._router.connections.reject_hello(key, shortage)
            return
        self._outlet.queued += self._router.connections.hello(key, hello, role, uid, pid, self.sockets.channel(key))
        if key in self._router.clients:
            self.sockets.admit(key, is_component)
            for topic, names in hello.secrets.items():
                if topic.rpartition(".")[0] in self._router.clients[key].services:
                    self._capture.taps.redact.hide_arguments(topic, names)

    def _role_of(self, uid: int) -> Role:
        return Role.ADMIN if uid in (0, os.getuid()) else self._roles.get(uid, Role.LOOK)

    def _admit_plain(self, uid: int) -> bool:
        """Return whether a user may read `events.sock`, and count a refusal, of which a SUB socket cannot be told."""
        is_admitted = self._role_of(uid) >= Role.OPERATOR
        if not is_admitted:
            self._router.counters["subscribe_refused"] += 1
        return is_admitted

    def _on_client_gone(self, key: int) -> None:
        if client := self._router.clients.get(key):
            self._abandon_requests(client)
            if client.last_send_at is not None:
                log_crashed_provider(client.services, client.pid, self._router.exchange.clock() - client.last_send_at)
        self._outlet.queued += self._router.connections.remove_client(key, "its connection ended")
        self._outlet.flush()
        self._segments.remove_client(key)
        self._on_departure()

    def _count_malformed(self, cause: str | Malformed) -> None:
        count_malformed(self._router.counters, cause)
