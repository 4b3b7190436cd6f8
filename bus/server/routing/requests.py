"""Forwards requests to services. Pure: no I/O.

A caller waits only for the work that precedes a send. So a message is checked, then sent, and only then recorded. To
allow that order, the broker may pass `try_send`, which writes an output at once if its connection can take it.
Otherwise the output is returned, like all others. The broker passes it only while it has no earlier outputs to send.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.headers import check_received_headers
from covey.bus.messages import (
    ALL_NODES,
    ANY_NODE,
    MAX_NAME_LENGTH,
    ROLE_SHARES,
    Envelope,
    Kind,
    Role,
)
from covey.bus.peers.endpoints import (
    Endpoint,
    InboundPeer,
    LocalClient,
    Output,
    TrySend,
    count_malformed,
)
from covey.bus.server.grants import Grants
from covey.bus.transport.compression import MAX_UNCOMPRESSED_BYTES, compress
from covey.bus.transport.traffic import BULK, service_of
from covey.errors import (
    CoveyError,
    Overloaded,
    UnknownNode,
    UsageError,
)

from .client_queues import admit_request, would_flood_component
from .directory import Directory
from .failures import Failures
from .jobs import PoolJob, expiry_of, with_remaining_timeout
from .locator import Locator, Unrouted
from .pending import PendingRequests
from .pools import Pools

MAX_IN_FLIGHT = 10_000
"""Maximum requests in flight per client or peer. Lower roles get a share of it."""

# Looking up an enum member costs as much as a function call.
REQUEST = Kind.REQUEST
COMPONENT = Role.COMPONENT


class Requests:
    """Finds the target of each request: a local client, a link, a pool of workers, or whichever node has a service."""

    def __init__(
        self,
        counters: Counter[str],
        directory: Directory,
        pending: PendingRequests,
        failures: Failures,
        grants: Grants,
    ) -> None:
        self.locator = Locator(self.send_own, self._send_located, failures.reject, self.set_capacities)
        self.pools: Pools = Pools(self.send_job, directory, pending, failures, self.locator.is_surveying)
        failures.locator = self.locator
        self._counters = counters
        self._directory = directory
        self._pending = pending
        self._failures = failures
        self._grants = grants

    def forward(
        self,
        origin: Endpoint,
        source: str,
        role: int,
        uid: int,
        envelope: Envelope,
        body: Any,
        now: float,
        key: str = "",
        try_send: TrySend | None = None,
        assigned: Endpoint | None = None,
        receipt: int = 0,
    ) -> list[Output]:
        """Send a request message on to its target and track it, or respond with an error.

        `source`, `role`, `uid` and `key` are the sender's identity as this broker determined it. They replace what the
        envelope claims. A pool passes the target that it has `assigned`, and the `receipt` id of a one-way request.
        """
        ids, destination, count = envelope.ids, envelope.destination, envelope.count
        directory = self._directory
        if envelope.abouts:  # In a mixed batch, id 0 marks a one-way request, which is not tracked.
            ids = tuple(filter(None, ids))
        table = self._pending.by_source.get(source)
        if table and (ids[0] in table if len(ids) == 1 else not table.keys().isdisjoint(ids)):
            # An error would be taken for the response to the first request with this id.
            count_malformed(self._counters, "replayed")
            return []
        try:
            role = role or self._grants.role_of_call(origin, destination, envelope.topic)  # The read-only role is 0.
            if envelope.headers:
                check_received_headers(envelope.headers)
            may_be_marked = origin.read_only or envelope.reading_role
            reading_role = self._grants.reading_role_of_call(origin, envelope) if may_be_marked else 0
            routes = directory.peer_routes if isinstance(origin, InboundPeer) else directory.routes
            target = assigned or routes.get(destination)
            # A cached route is keyed by destination alone. It does not show that the topic is too long, or that a bulk
            # transfer may have a link of its own.
            is_bulk = directory.lanes and service_of(envelope.topic) == BULK
            if target is None or (not assigned and (is_bulk or len(envelope.topic) > MAX_NAME_LENGTH)):
                service, node = _split_destination(envelope)
                if isinstance(origin, LocalClient) and node and not node.isdecimal() and ":" not in node:
                    return self._route_by_name(origin, service, node, envelope, body, now, try_send)
                may_cache = not self.pools.has_workers(service)
                # A peer uses `any` to offer a balanced request.
                target = None if node == ANY_NODE else directory.find_target(origin, envelope, may_cache=may_cache)
                if target is None or (isinstance(target, LocalClient) and service in target.shared):
                    message = PoolJob(origin, source, role, uid, key, envelope, body, now, expiry_of(envelope, now))
                    accept = self.pools.submit if target else self.pools.offer
                    return accept(service, message, now)
            if origin.in_flight + len(ids) > MAX_IN_FLIGHT * ROLE_SHARES[min(role, COMPONENT)]:
                raise Overloaded(f"{origin.in_flight} requests are already in flight", "reduce concurrency")
            window, cluster, compressed = target.window, envelope.cluster, envelope.compressed
            if window is None:  # Only local clients have a flow-control window, so the target is another node.
                cluster = cluster or directory.node.cluster_id
                if not compressed and len(body) > MAX_UNCOMPRESSED_BYTES:
                    body, compressed = compress(body)
            frame = codec.encode_envelope(
                Envelope(
                    REQUEST,
                    (receipt,) if receipt else envelope.ids,
                    source,
                    destination,
                    envelope.topic,
                    count,
                    cluster,
                    role,
                    uid,
                    envelope.budget,
                    0,  # sequence
                    compressed,
                    False,  # welcome
                    envelope.causes,
                    envelope.request_ids,
                    key,
                    0,  # lost
                    envelope.abouts,
                    envelope.which,
                    0,  # run
                    0,  # earlier
                    0,  # at
                    envelope.headers,
                    reading_role,
                )
            )
            if window is not None and (
                (len(ids) < count and would_flood_component(window, target, role, count - len(ids)))
                or not admit_request(window, role, envelope, len(frame) + len(body))
            ):
                raise Overloaded(f"'{directory.node_names.address(destination)}' is overloaded", "try again later")
        except CoveyError as error:
            return self._failures.reject(origin, source, envelope, error)

        output = Output(target.connection, REQUEST, frame, body, envelope.topic)
        outputs = [] if try_send and try_send(output) else [output]

        self._pending.track(origin, target, source, envelope, ids, now)
        expects_no_response = len(ids) < count and not receipt
        if expects_no_response and role != COMPONENT and isinstance(target, LocalClient):
            target.last_send_at = now
        return outputs

    def _route_by_name(
        self,
        origin: LocalClient,
        service: str,
        node: str,
        envelope: Envelope,
        body: Any,
        now: float,
        try_send: TrySend | None,
    ) -> list[Output]:
        """Route a request for `service@name` or `service@any`."""
        if node == ANY_NODE and self._is_balanced(service):
            return self._balance(origin, service, envelope, body, now)
        if node == ANY_NODE and not self._has_responsive_provider(service):
            fallback = self._directory.node.number if service in self._directory.services else None
            request = Unrouted(origin, service, envelope, body, expiry_of(envelope, now), fallback)
            return self.locator.route(request, now)
        number = self._directory.node.number if node == ANY_NODE else self._directory.node_numbers.get(node)
        if number is None:
            hint = "`call_all` calls all nodes" if node == ALL_NODES else "`covey node ls` lists the nodes"
            if not self._directory.node.number:
                hint = "this node is starting or in no cluster; if it is starting, try again in a moment"
            raise UnknownNode(f"unknown node '{node}'", hint)
        return self._send_to_number(origin, service, number, envelope, body, now, try_send)

    def _has_responsive_provider(self, service: str) -> bool:
        provider = self._directory.services.get(service)
        if provider is None:
            return False
        # A shared service can have several local workers, of which `provider` is only one.
        return not provider.is_unresponsive or self.pools.has_responsive_workers(service)

    def _send_to_number(
        self,
        origin: LocalClient,
        service: str,
        node: int,
        envelope: Envelope,
        body: Any,
        now: float,
        try_send: TrySend | None = None,
    ) -> list[Output]:
        envelope = msgspec.structs.replace(envelope, destination=f"{service}@{node}")
        return self.forward(origin, origin.source, origin.role, origin.uid, envelope, body, now, "", try_send)

    def _send_located(self, request: Unrouted, node: int, now: float) -> list[Output]:
        """Send a request for `service@any` whose service was found on `node`."""
        origin, service = request.origin, request.service
        envelope = with_remaining_timeout(request.envelope, request.expires_at, now)
        if not self._is_balanced(service):
            return self._send_to_number(origin, service, node, envelope, request.body, now)
        return self._balance(origin, service, envelope, request.body, now)

    def send_own(self, envelope: Envelope, body: bytes, now: float, role: Role = Role.LOOK) -> list[Output]:
        """Send a request of this broker to another one. The locator gets the response."""
        source = f"bus/locator@{self._directory.node.number}"  # No client can have this name.
        self._counters["requests"] += envelope.count
        return self.forward(self.locator.endpoint, source, role, -1, envelope, body, now)

    def set_capacities(self, node: int, capacities: Mapping[str, int], now: float) -> list[Output]:
        """Record the capacity of each balanced service on another node."""
        if node in self._directory.peers and node != self._directory.node.number:
            self.pools.set_capacities(node, capacities)
        return self.pools.dispatch_all(now)

    # --- shared services ------------------------------------------------------------------------------------

    def _is_balanced(self, service: str) -> bool:
        """Whether requests for `service@any` are spread over the nodes. An unshared local provider gets them all."""
        return self.pools.is_balanced(service) and (
            service not in self._directory.services or self.pools.has_workers(service)
        )

    def _balance(self, origin: LocalClient, service: str, envelope: Envelope, body: Any, now: float) -> list[Output]:
        sender = origin, origin.source, origin.role, origin.uid, ""
        message = PoolJob(*sender, envelope, body, now, expiry_of(envelope, now))
        return self.locator.survey(now) + self.pools.submit(service, message, now, is_balanced=True)

    def send_job(
        self, job: PoolJob, envelope: Envelope, now: float, target: Endpoint | None = None, receipt: int = 0
    ) -> list[Output]:
        """Send a request to `target`, or route it anew. `receipt` is an id for a one-way request. May reject it."""
        sender = job.origin, job.source, job.role, job.uid
        outputs = self.forward(*sender, envelope, job.body, now, job.public_key, None, target, receipt)
        if envelope.ids and (pending := self._pending.find(job.source, envelope.ids[0])):
            pending.sent_at = job.arrived_at  # Its latency includes the wait for a worker.
        return outputs


def _split_destination(envelope: Envelope) -> tuple[str, str]:
    """Return the service and the node of a request; raises UsageError for oversized names."""
    if len(envelope.destination) > MAX_NAME_LENGTH or len(envelope.topic) > MAX_NAME_LENGTH:
        raise UsageError(f"service and method names are limited to {MAX_NAME_LENGTH} characters")
    service, _, node = envelope.destination.partition("@")
    return service, node
