"""Routing of requests and responses. Pure: no I/O.

Requests in flight are tracked in `pending[source][id]`; those of one batch share an entry. A response is accepted only
from the connection that got the request. A client's source name changes with its node number, so its table stays
reachable under the old name too. A name does not identify a caller: a clone of this node, or a node of another cluster,
can have this node's number, and its callers then share the tables of local clients with the same names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ....config.utilities.node_names import NodeFormatter
from ....errors import (
    Cancelled,
    CoveyError,
    Malformed,
    NoService,
    Overloaded,
    ServiceDied,
    TooLarge,
    UnknownNode,
    Unreachable,
    UsageError,
    not_run,
)
from ... import codec
from ...headers import check_received_headers
from ...messages import (
    ALL_NODES,
    ANY_NODE,
    CANCEL,
    CANCEL_METHOD,
    FIRST_RECEIPT_ID,
    MAX_NAME_LENGTH,
    MAX_TIMEOUT_SECONDS,
    ROLE_SHARES,
    Envelope,
    ErrorBody,
    Hello,
    ItemVariant,
    Kind,
    NodeInfo,
    Peer,
    Role,
    WorkerOptions,
    split_address,
)
from ...peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    Lane,
    LinkKey,
    LocalClient,
    Output,
    Pending,
    broker_message,
    count_malformed,
    node_of,
)
from ...transport.compression import compress
from ...transport.counted_names import CountedNames
from ...transport.priorities import SMALL_BYTES, mixed_topic
from ...transport.traffic import BULK, service_of
from ..grants import Grants
from .client_queues import admit_request, admit_response, would_flood_component
from .held_responses import HeldResponses
from .jobs import Job, JobKey, clamp_timeout, expiry_of, split_into_jobs, with_remaining_timeout
from .latencies import Latencies
from .locator import Locator, Unrouted
from .pools import Pools
from .responsiveness import Responsiveness

MAX_IN_FLIGHT = 10_000
"""Maximum requests in flight per client or peer. Lower roles get a share of it."""

EXPIRY_GRACE_SECONDS = 1
"""How long a request stays pending after its caller's timeout."""

MAX_ROUTES = 10_000
"""Size of the route cache."""

MAX_TRACE_ID_LENGTH = 64
"""Longest trace id that the broker repeats in its errors."""

MAX_TRACE_IDS_LENGTH = 3000
"""Maximum total length of trace ids in a broker error, so that its envelope fits."""

MAX_ERROR_CODES, MAX_ERROR_CODE_LENGTH = 200, 60
"""Maximum number and length of error codes that get their own counter."""

UNFINISHED_CODES = frozenset({NoService.code, Overloaded.code, ServiceDied.code})
"""The errors with which a worker reports a request that it did not start, or did not finish before it stopped."""

# Looking up an enum member costs as much as a function call.
REQUEST, REPLY, ERROR, *_ = Kind
COMPONENT = Role.COMPONENT


class Exchange:
    """Forward requests to services and responses to callers."""

    def __init__(
        self,
        counters: Counter[str],
        find_client: Callable[[Hashable], LocalClient | None],
        grants: Grants,
    ) -> None:
        """`find_client` takes a connection's key."""
        self.node = NodeInfo()
        self.peers: dict[int, Peer] = {}
        self.services: dict[str, LocalClient] = {}  # For a shared service, one of its workers.
        self.clock: Callable[[], float] = lambda: 0.0
        """Returns the monotonic time, for the inputs that do not carry it."""
        self.locator = Locator(self.send_own, self._send_located, self.reject, self.set_capacities)
        self.pools: Pools = Pools(self, self.locator.is_surveying)
        self.responsiveness = Responsiveness()
        self._find_client = find_client
        self.node_numbers: dict[str, int] = {}  # By node name.
        self.node_names = NodeFormatter()
        self._grants = grants
        self.pending: dict[str, dict[int, Pending]] = {}
        self.counters = counters
        self._error_codes = CountedNames(MAX_ERROR_CODES, lambda code: False, self._forget_error_code)
        self.latencies = Latencies(self.is_provided)
        self.on_error: Callable[[Envelope, bytes], None] = lambda envelope, body: None
        """Called with each error response that the broker generates."""
        self.on_lost_sends: Callable[[int, str, str], None] = lambda count, topic, reason: None
        """Called when one-way requests of users are dropped."""
        self.held_responses = HeldResponses(self.replace_dropped_reply)
        self._local_sources: dict[str, LocalClient] = {}
        self._routes: dict[str, Endpoint] = {}
        self._peer_routes: dict[str, Endpoint] = {}
        self._lanes: dict[tuple[int, str], Lane] = {}

    def register_client(self, client: LocalClient) -> None:
        """Register a new or renamed client."""
        self._local_sources[client.source] = client
        if client.source not in client.sources:
            client.sources.append(client.source)
        client.pending.update(self.pending.get(client.source, {}))
        self.pending[client.source] = client.pending

    def set_services(self, client: LocalClient, hello: Hello, now: float) -> list[Output]:
        """Replace the services of a client by those in its hello."""
        if not (hello.services or client.services or client.is_draining):
            return []
        options = hello.workers or {}
        workers = {name: options.get(name, WorkerOptions()) for name in hello.shared or () if name in hello.services}
        outputs = self.pools.set_workers(client, workers, hello.draining or (), now)
        client.is_draining = bool(hello.draining)
        client.cancellable = bool(hello.cancellable)
        return outputs + self._update_providers(client, hello.services, tuple(workers), now)

    def _update_providers(
        self, client: LocalClient, services: tuple[str, ...], shared: tuple[str, ...], now: float
    ) -> list[Output]:
        for service in client.services:
            if self.pools.has_workers(service):
                self.services[service] = self.pools.by_service[service].workers[0].client
            else:
                self.services.pop(service, None)
        client.services, client.shared, client.served = services, shared, True
        self.services |= dict.fromkeys(services, client)
        self._routes.clear()
        self._peer_routes.clear()
        return self.pools.dispatch_all(now)

    def set_capacities(self, node: int, capacities: Mapping[str, int], now: float) -> list[Output]:
        """Record the capacity of each balanced service on another node."""
        if node in self.peers and node != self.node.number:
            self.pools.set_capacities(node, capacities)
        return self.pools.dispatch_all(now)

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> None:
        """Apply a new node identity and peer table."""
        # A node number means another node in another cluster, so a change of cluster resets all capacities.
        for number in self.peers.keys() - (peers.keys() if node.cluster_id == self.node.cluster_id else set()):
            self.pools.set_capacities(number, {})
        self.node, self.peers = node, peers
        self.node_numbers = {peer.name: number for number, peer in peers.items()} | {node.name: node.number}
        self.node_names = NodeFormatter(
            {number: peer.name for number, peer in peers.items()} | {node.number: node.name}
        )
        self.locator.reset(sorted(peers.keys() - {node.number}), self.node_names)
        self._routes.clear()
        self._peer_routes.clear()
        # Services with the same address list share a link, which is named after the first of them.
        self._lanes = {
            (number, service): Lane(
                number, min(other for other, other_addresses in peer.lists.items() if other_addresses == addresses)
            )
            for number, peer in peers.items()
            for service, addresses in peer.lists.items()
        }

    @property
    def own_label(self) -> str:
        """How an error refers to this node."""
        return f"node {self.node_names.node(self.node.number)}" if self.node.number else "this node"

    def unknown_node_error(self, number: int) -> UnknownNode:
        """Return the error for a number that no peer has."""
        return UnknownNode(f"{self.own_label} does not know node #{number}", "`covey node ls` lists the nodes")

    def link_for(self, node: int, service: str) -> LinkKey:
        """Return the link that carries a service's traffic to another node."""
        return self._lanes.get((node, service), node)

    def remove_endpoint(self, endpoint: Endpoint) -> list[Output]:
        """Drop the calls from a closed connection, and fail the requests to it."""
        outputs: list[Output] = []
        endpoint.is_closed = True
        if isinstance(endpoint, LocalClient):
            if unfinished := self.pools.remove_client(endpoint):
                services = ", ".join(endpoint.shared) or endpoint.name
                self.record_lost_sends(unfinished, endpoint.role, services, "the worker disconnected")
            for source in endpoint.sources:
                if self._local_sources.get(source) is endpoint:
                    del self._local_sources[source]
                    self.pending.pop(source, None)
            for number, pending in endpoint.pending.items():
                if pending.origin is not endpoint:
                    self.pending.setdefault(pending.source, {})[number] = pending
                else:
                    self._record_missed_call(pending)
            endpoint.pending.clear()
            if not endpoint.served:
                return []  # It cannot have pending requests. Skipping the search keeps a mass disconnect cheap.
            outputs = self._update_providers(endpoint, (), (), self.clock())
        else:
            for source, number in self._select(lambda pending: pending.origin is endpoint):
                self._pop_pending(source, number)
        return outputs + self.fail(
            self._select(lambda pending: pending.target == endpoint.connection),
            lambda pending: ServiceDied(
                f"{self.node_names.address(pending.destination)} died before it responded to '{pending.topic}'",
                "the request may have taken effect; check before retrying",
            ),
        )

    def link_down(self, key: LinkKey, reason: str, reached: bool) -> list[Output]:
        """Fail the requests on a broken link. `reached`: the peer may have received them."""
        hint = "`covey liveness status` shows the live nodes"
        if isinstance(key, str):
            hint = "check the address, and that a daemon was started with it"
        if reached:
            hint = f"the request may have taken effect, check before retrying; {hint}"
        self.locator.node_down(node_of(key))
        connection = Connection("link", key)
        self.pools.handle_failed_sends(connection, None, reached)
        if (node := node_of(key)) is not None:
            self.pools.set_capacities(node, {})
        details = {} if node is None else {"node": node}

        def make_error(pending: Pending) -> Unreachable:
            address = self.node_names.address(pending.destination)
            error = Unreachable(f"{address} cannot be reached: {reason}", hint, **details)
            return error if reached else not_run(error)

        outputs = self.fail(self._select(lambda pending: pending.target == connection), make_error)
        return outputs + self.pools.dispatch_all(self.clock())

    def is_provided(self, topic: str) -> bool:
        """Whether a local client provides the service of a topic. Services and methods may have dots in their names."""
        while topic and topic not in self.services:
            topic = topic.rpartition(".")[0]
        return bool(topic)

    def is_read_only(self, source: str) -> bool:
        """Whether a local client has given up the permissions of its user."""
        return source in self._local_sources and self._local_sources[source].read_only

    def waiting_client(self, response: Envelope) -> LocalClient | None:
        """Return the local client that waits for a response, if there is one."""
        client = self._local_sources.get(response.destination)
        return client if client and not client.pending.keys().isdisjoint(response.ids) else None

    def busy_links(self) -> set[LinkKey]:
        """Return the links with requests in flight."""
        targets = {pending.target for table in self.pending.values() for pending in table.values()}
        targets |= {node.link for _, node in self.pools.remote_jobs.values() if node.link}
        return {target.key for target in targets if target.port == "link"}

    def sweep(self, now: float) -> list[Output]:
        """Drop requests that have timed out, which their callers report themselves, and retry those that wait."""
        for source, number in self._select(lambda entry: entry.expires_at < now):
            pending = self._pop_pending(source, number)
            pending.origin.in_flight -= 1
            self.counters["expired"] += 1
            self.latencies.record_unanswered(pending.topic, 1, pending.route)
            self._record_missed_call(pending)
        for job in self.pools.expire(now):
            self.counters["expired"] += 1
            self.latencies.record_unanswered(job.envelope.topic, 1, job.origin.route)
        self.latencies.sweep(now)
        self._error_codes.sweep(now)
        outputs = self.locator.sweep(now)
        if any(pool.balanced_queue for pool in self.pools.by_service.values()):
            outputs += self.locator.survey(now)
        return outputs + self.pools.dispatch_all(now)

    # --- messages -------------------------------------------------------------------------------------------

    def request(
        self,
        origin: Endpoint,
        source: str,
        role: int,
        uid: int,
        envelope: Envelope,
        body: Any,
        now: float,
        key: str = "",
    ) -> list[Output]:
        """Forward a request message, or reject it. `key` is the authenticated key of its connection."""
        self.counters["requests"] += envelope.count
        if envelope.headers:
            try:
                check_received_headers(envelope.headers)
            except TooLarge as error:
                return self.reject(origin, source, envelope, error)
        return self._forward(origin, source, role, uid, envelope, body, now, key)

    def _forward(
        self,
        origin: Endpoint,
        source: str,
        role: int,
        uid: int,
        envelope: Envelope,
        body: Any,
        now: float,
        key: str = "",
        assigned: Endpoint | None = None,
        receipt: int = 0,
    ) -> list[Output]:
        """Send a request message on to its target and track it, or respond with an error.

        `source`, `role`, `uid` and `key` are the sender's identity as this broker determined it. They replace what the
        envelope claims. A pool passes the target that it has `assigned`, and the `receipt` id of a one-way request.
        """
        ids, destination, count = envelope.ids, envelope.destination, envelope.count
        role = role or self._grants.role_of_call(origin, destination)  # The read-only role is 0.
        if envelope.abouts:  # In a mixed batch, id 0 marks a one-way request, which is not tracked.
            ids = tuple(filter(None, ids))
        table = self.pending.get(source)
        if table and (ids[0] in table if len(ids) == 1 else not table.keys().isdisjoint(ids)):
            # An error would be taken for the response to the first request with this id.
            count_malformed(self.counters, "replayed")
            return []
        try:
            # Peers have their own cache, because a peer's request must never go on to another node.
            routes = self._peer_routes if isinstance(origin, InboundPeer) else self._routes
            target = routes.get(destination)
            if assigned is not None:
                target = assigned
            # A cached route is keyed by destination alone. It does not show that the topic is too long, or that a bulk
            # transfer may have a link of its own.
            elif (
                target is None
                or len(envelope.topic) > MAX_NAME_LENGTH
                or (self._lanes and service_of(envelope.topic) == BULK)
            ):
                service, node = _split_destination(envelope)
                if isinstance(origin, LocalClient) and node and not node.isdecimal() and ":" not in node:
                    return self._route_by_name(origin, service, node, envelope, body, now)
                # A peer uses `any` to offer a balanced request.
                target = None if node == ANY_NODE else self._find_target(origin, envelope, routes)
                if target is None or (isinstance(target, LocalClient) and service in target.shared):
                    accept = self.pools.submit if target else self.pools.offer
                    jobs = split_into_jobs(origin, source, role, uid, key, envelope, body, now)
                    return [output for job in jobs for output in accept(service, job, now)]
            if origin.in_flight + len(ids) > MAX_IN_FLIGHT * ROLE_SHARES[min(role, COMPONENT)]:
                raise Overloaded(f"{origin.in_flight} requests are already in flight", "reduce concurrency")
            window, cluster, compressed = target.window, envelope.cluster, envelope.compressed
            if window is None:  # Only local clients have a flow-control window, so the target is another node.
                cluster = cluster or self.node.cluster_id
                if not compressed:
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
                )
            )
            if window is not None and (
                (len(ids) < count and would_flood_component(window, target, role, count - len(ids)))
                or not admit_request(window, role, envelope, len(frame) + len(body))
            ):
                raise Overloaded(f"'{self.node_names.address(destination)}' is overloaded", "try again later")
        except CoveyError as error:
            return self.reject(origin, source, envelope, error)
        self._track(origin, target, source, envelope, ids, now)
        expects_no_response = len(ids) < count and not receipt
        if expects_no_response and role != COMPONENT and isinstance(target, LocalClient):
            target.last_send_at = now
        return [Output(target.connection, REQUEST, frame, body, envelope.topic)]

    def _track(
        self, origin: Endpoint, target: Endpoint, source: str, envelope: Envelope, ids: tuple[int, ...], now: float
    ) -> None:
        """Record forwarded requests as pending, so that their responses can be routed back and they can expire."""
        if not ids:
            return
        table = self.pending.setdefault(source, {})
        timeout = envelope.budget
        earliest_expiry = now + EXPIRY_GRACE_SECONDS
        expires_at = earliest_expiry + (timeout if 0 < timeout < MAX_TIMEOUT_SECONDS else clamp_timeout(timeout))
        causes = envelope.causes if len(envelope.causes) == 1 and len(envelope.causes[0]) <= MAX_TRACE_ID_LENGTH else ()
        pending = Pending(
            origin, target.connection, source, envelope.destination, envelope.topic, causes, now, expires_at
        )
        if envelope.abouts:  # In a mixed batch, each item has its own topic and timeout.
            by_variant = [
                msgspec.structs.replace(pending, topic=topic, expires_at=earliest_expiry + clamp_timeout(timeout))
                for _, topic, _, timeout in envelope.abouts
            ]
            table |= {
                number: by_variant[variant_index]
                for number, variant_index in zip(envelope.ids, envelope.which, strict=True)
                if number
            }
        elif envelope.count == 1:
            table[ids[0]] = pending
        else:
            table.update(dict.fromkeys(ids, pending))
        origin.in_flight += len(ids)

    def _route_by_name(
        self, origin: LocalClient, service: str, node: str, envelope: Envelope, body: Any, now: float
    ) -> list[Output]:
        """Route a request for `service@name` or `service@any`."""
        if node == ANY_NODE and self._is_balanced(service):
            return self._balance(origin, service, envelope, body, now)
        if node == ANY_NODE and not self._has_responsive_provider(service):
            fallback = self.node.number if service in self.services else None
            request = Unrouted(origin, service, envelope, bytes(body), expiry_of(envelope, now), fallback)
            return self.locator.route(request, now)
        number = self.node.number if node == ANY_NODE else self.node_numbers.get(node)
        if number is None:
            hint = "`call_all` calls all nodes" if node == ALL_NODES else "`covey node ls` lists the nodes"
            if not self.node.number:
                hint = "this node is starting or in no cluster; if it is starting, try again in a moment"
            raise UnknownNode(f"unknown node '{node}'", hint)
        return self._send_to_number(origin, service, number, envelope, body, now)

    def _has_responsive_provider(self, service: str) -> bool:
        provider = self.services.get(service)
        if provider is None:
            return False
        # A shared service can have several local workers, of which `provider` is only one.
        return not provider.is_unresponsive or self.pools.has_responsive_workers(service)

    def _send_to_number(
        self, origin: LocalClient, service: str, node: int, envelope: Envelope, body: Any, now: float
    ) -> list[Output]:
        envelope = msgspec.structs.replace(envelope, destination=f"{service}@{node}")
        return self._forward(origin, origin.source, origin.role, origin.uid, envelope, body, now)

    def _send_located(self, request: Unrouted, node: int, now: float) -> list[Output]:
        """Send a request for `service@any` whose service was found on `node`."""
        origin, service = request.origin, request.service
        envelope = with_remaining_timeout(request.envelope, request.expires_at, now)
        if not self._is_balanced(service):
            return self._send_to_number(origin, service, node, envelope, request.body, now)
        try:
            return self._balance(origin, service, envelope, request.body, now)
        except Malformed as error:
            return self.reject(origin, origin.source, envelope, error)

    def send_own(self, envelope: Envelope, body: bytes, now: float, role: Role = Role.LOOK) -> list[Output]:
        """Send a request of this broker to another one. The locator gets the response."""
        source = f"bus/locator@{self.node.number}"  # No client can have this name.
        return self.request(self.locator.endpoint, source, role, -1, envelope, body, now)

    # --- shared services ------------------------------------------------------------------------------------

    def _is_balanced(self, service: str) -> bool:
        """Whether requests for `service@any` are spread over the nodes. An unshared local provider gets them all."""
        return self.pools.is_balanced(service) and (service not in self.services or self.pools.has_workers(service))

    def _balance(self, origin: LocalClient, service: str, envelope: Envelope, body: Any, now: float) -> list[Output]:
        jobs = split_into_jobs(origin, origin.source, origin.role, origin.uid, "", envelope, body, now)
        outputs = self.locator.survey(now)
        for job in jobs:
            outputs += self.pools.submit(service, job, now, is_balanced=True)
        return outputs

    def send_job(
        self, job: Job, envelope: Envelope, now: float, target: Endpoint | None = None, receipt: int = 0
    ) -> list[Output]:
        """Send a request to `target`, or route it anew. `receipt` is an id for a one-way request. May reject it."""
        sender = job.origin, job.source, job.role, job.uid
        outputs = self._forward(*sender, envelope, job.body, now, job.public_key, target, receipt)
        if envelope.ids and (pending := self.pending.get(job.source, {}).get(envelope.ids[0])):
            pending.sent_at = job.arrived_at  # Its latency includes the wait for a worker.
        return outputs

    def withdraw(self, key: JobKey) -> None:
        """Stop tracking a request that was sent but reached no handler."""
        source, number = key
        if number in self.pending.get(source, ()):
            self._pop_pending(source, number).origin.in_flight -= 1

    def reject_job(self, job: Job, error: CoveyError) -> list[Output]:
        """Fail a request that was not sent."""
        if error.details.get("busy"):  # Declining an offer is normal traffic, and not counted as a loss.
            envelope = job.envelope
            return self.make_error(
                job.origin, envelope.ids, job.source, envelope.topic, envelope.causes, not_run(error)
            )
        return self.reject(job.origin, job.source, job.envelope, error)

    def cancel(self, source: str, number: int) -> list[Output]:
        """Drop a call that is still waiting, or tell its provider that the caller has given up."""
        if job := self.pools.cancel((source, number)):
            error = not_run(Cancelled("the caller cancelled the request before it started"))
            return self.make_error(job.origin, (number,), source, job.envelope.topic, job.envelope.causes, error)
        pending = self.pending.get(source, {}).get(number)
        if pending is None:
            self.locator.cancel((source, number), self.clock())
            return []
        target, node = pending.target, node_of(pending.target.key) if pending.target.port == "link" else None
        if node is not None:
            # This is a request, because a broker without `BusCapability.CANCEL` would count an unknown control message
            # as a fault.
            envelope = Envelope(REQUEST, (), source, f"bus@{node}", CANCEL_METHOD, cluster=self.node.cluster_id)
            return broker_message(Endpoint(target), envelope, codec.encode({"id": number}))
        provider = self._find_client(target.key) if target.port == "local" else None
        if provider and provider.cancellable:
            return broker_message(provider, Envelope(Kind.CONTROL, (number,), source, topic=CANCEL))
        return []

    # --- responses ------------------------------------------------------------------------------------------

    def reply_from_link(self, connection: Connection, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Forward a response from another node, unless it declines a balanced request."""
        if not self.pools.remote_jobs:
            return self.reply(connection, envelope.source, envelope, body, now)
        is_for_caller = self.pools.handle_node_response(connection, envelope, body, now)
        outputs = self.reply(connection, envelope.source, envelope, body, now) if is_for_caller else []
        return outputs + self.pools.dispatch_all(now)

    def _count_unrouted(self, envelope: Envelope, body: Any) -> None:
        """Count responses for which no caller waits. The errors and receipts of one-way requests are expected."""
        is_receipt = [number >= FIRST_RECEIPT_ID for number in envelope.ids]
        if envelope.kind is ERROR and (not envelope.destination or any(is_receipt)):
            self._count_errors(envelope, body)
        elif orphans := envelope.count - sum(is_receipt):
            self.counters["orphan_reply"] += orphans

    def _count_errors(self, envelope: Envelope, body: Any) -> None:
        """Count error responses by code. These are the only bodies that the broker decodes, and they are rare."""
        with suppress(Malformed):
            for item_envelope, item in codec.split_message(envelope, bytes(body)):
                if item_envelope.kind is not ERROR:
                    continue
                error = codec.decode_error_body(item)
                code = error.code
                # Only the service decodes a request, so this is how the broker learns that one was malformed.
                if code == Malformed.code:
                    count_malformed(self.counters, "deep" if error.details.get("kind") == "deep" else "body")
                if code in UNFINISHED_CODES and _was_lost_send(item_envelope, error):
                    self.counters["notes_dropped"] += 1
                code = code[:MAX_ERROR_CODE_LENGTH]
                if not self._error_codes.admit(code):
                    code = "other"
                self.counters[f"error {code}"] += 1

    def _forget_error_code(self, code: str) -> None:
        """Remove an error code's counter, and add its count to `error other`."""
        count = self.counters.pop(f"error {code}", 0)
        self.counters["error other"] += count

    def reply(self, connection: Connection, source: str, envelope: Envelope, body: Any, now: float) -> list[Output]:
        """Forward a response message to its caller."""
        table = self.pending.get(envelope.destination)
        ids, count = envelope.ids, envelope.count
        if not table or not ids:
            self._count_unrouted(envelope, body)
            return []
        pending = table.get(ids[0])
        entries = [pending] if count == 1 else list(map(table.get, ids))
        if (
            pending is None
            or pending.target != connection
            or (count > 1 and not _have_same_endpoints(entries, pending))
        ):
            if count > 1:
                return self._reply_individually(connection, source, envelope, body, table, now)
            self._count_unrouted(envelope, body)
            return []
        for number in ids:
            del table[number]
        if not table and envelope.destination not in self._local_sources:
            del self.pending[envelope.destination]
        pending.origin.in_flight -= count
        if self.locator.copies and (bounced := self.locator.take_stale_request(pending, envelope, body)):
            return self.locator.route(bounced, now)
        self.counters["replies"] += count
        if pending.origin is self.locator.endpoint:
            return self.locator.handle_probe_responses(envelope, body, now)
        if envelope.kind is ERROR:
            self._count_errors(envelope, body)
        if envelope.abouts or (count > 1 and len({entry.topic for entry in set(entries) if entry}) > 1):
            variants, variant_indexes = self._describe_mixed_batch(envelope, [entry for entry in entries if entry], now)
            return self._forward_responses(
                pending, source, envelope, body, mixed_topic(pending.topic), variants, variant_indexes
            )
        self.latencies.record_response(
            pending.topic, now - pending.sent_at, count, envelope.kind is ERROR, pending.route
        )
        return self._forward_responses(pending, source, envelope, body, pending.topic)

    def _forward_responses(
        self,
        pending: Pending,
        source: str,
        envelope: Envelope,
        body: Any,
        topic: str,
        variants: tuple[ItemVariant, ...] = (),
        variant_indexes: bytes = b"",
    ) -> list[Output]:
        """Forward responses to their caller. They share `topic`, or form a mixed batch with `variants`."""
        origin = pending.origin
        # A mixed batch counts as replies for flow control, even if it contains errors.
        kind = REPLY if variants else envelope.kind
        window, compressed = origin.window, envelope.compressed
        if window is None and not compressed:
            body, compressed = compress(body)
        timeout = 0.0
        if window is None and envelope.count == 1 and len(body) > SMALL_BYTES:
            timeout = pending.expires_at - self.clock()  # A full link drops the response after this.
        response = Envelope(
            envelope.kind,
            envelope.ids,
            source,
            envelope.destination,
            topic,
            envelope.count,
            envelope.cluster,
            envelope.role,
            envelope.uid,
            timeout,
            0,
            compressed,
            False,
            envelope.causes,
            envelope.request_ids,
            "",
            0,
            variants,
            variant_indexes,
        )
        try:
            frame = codec.encode_envelope(response)
        except TooLarge as error:
            return self.make_error(origin, envelope.ids, pending.source, topic, (), error)
        if window is not None and not admit_response(window, origin, topic, len(frame) + len(body)):
            return self.held_responses.hold(origin, response, bytes(body), self.clock())
        return [Output(origin.connection, kind, frame, body, topic)]

    def _describe_mixed_batch(
        self, envelope: Envelope, entries: list[Pending], now: float
    ) -> tuple[tuple[ItemVariant, ...], bytes]:
        """Record the latencies of a mixed batch of responses, and return its `Envelope.abouts` and `Envelope.which`."""
        kinds = [envelope.abouts[index][0] for index in envelope.which] or [envelope.kind] * len(entries)
        variants: dict[ItemVariant, int] = {}
        variant_indexes = bytes(
            variants.setdefault((kind, pending.topic, "", 0.0), len(variants))
            for pending, kind in zip(entries, kinds, strict=True)
        )
        for (pending, kind), count in Counter(zip(entries, kinds, strict=True)).items():
            self.latencies.record_response(pending.topic, now - pending.sent_at, count, kind is ERROR, pending.route)
        return tuple(variants), variant_indexes

    def replace_dropped_reply(self, origin: Endpoint, response: Envelope) -> list[Output]:
        """Return the error that replaces a response which can be neither sent nor held."""
        self.counters["replies_refused"] += response.count
        hint = "the request may have taken effect; request less data at once"
        error = Overloaded("response dropped: this client's receive queue is full", hint)
        if origin.window is None:
            error = Overloaded(f"response dropped: the link from {self.own_label} is full", hint)
        return self.make_error(origin, response.ids, response.destination, response.topic, response.causes, error)

    def fail(self, requests: Iterable[tuple[str, int]], make_error: Callable[[Pending], CoveyError]) -> list[Output]:
        """Fail pending requests, with one error message per batch."""
        failed: dict[Pending, list[int]] = {}
        for source, number in requests:
            failed.setdefault(self._pop_pending(source, number), []).append(number)
        outputs: list[Output] = []
        for pending, ids in failed.items():
            pending.origin.in_flight -= len(ids)
            self.counters["requests_failed"] += len(ids)
            self.latencies.record_unanswered(pending.topic, len(ids), pending.route)
            error = make_error(pending)
            outputs += self.make_error(pending.origin, tuple(ids), pending.source, pending.topic, pending.causes, error)
        return outputs

    def make_error(
        self,
        endpoint: Endpoint,
        ids: tuple[int, ...],
        destination: str,
        topic: str,
        causes: tuple[str, ...],
        error: CoveyError,
    ) -> list[Output]:
        """Return a broker-generated error response for each of the requests."""
        count = max(len(ids), 1)
        source = f"bus@{self.node.number}"
        if sum(map(len, causes)) > MAX_TRACE_IDS_LENGTH:
            causes = ()
        envelope = Envelope(ERROR, ids, source, destination, topic, count, causes=causes)
        body = codec.join_items([codec.encode_error(error, error.may_have_run)] * count)
        if endpoint is self.locator.endpoint:
            return self.locator.handle_probe_responses(envelope, body)
        self.on_error(envelope, body)
        return broker_message(endpoint, envelope, body)

    # --- helpers --------------------------------------------------------------------------------------------

    def reject(self, origin: Endpoint, source: str, envelope: Envelope, error: CoveyError) -> list[Output]:
        """Fail the requests of a message that no handler has seen. One-way requests are only counted."""
        ids, causes = envelope.ids, envelope.causes
        if envelope.abouts:
            if len(causes) > 1:
                causes = tuple(cause for cause, number in zip(causes, ids, strict=True) if number)
            ids = tuple(filter(None, ids))
        role = origin.role if isinstance(origin, LocalClient) else envelope.role
        self.record_lost_sends(envelope.count - len(ids), role, envelope.topic, error.message)
        if not ids:
            return []
        self.counters["requests_overloaded" if isinstance(error, Overloaded) else "no_target"] += len(ids)
        return self.make_error(origin, ids, source, envelope.topic[:MAX_NAME_LENGTH], causes, not_run(error))

    def record_lost_sends(self, count: int, role: int, topic: str, reason: str) -> None:
        """Count dropped one-way requests, and report them if a user sent them. Components tolerate such losses."""
        self.counters["notes_dropped"] += count  # The counters call a one-way request a note.
        if count and role != COMPONENT:
            self.on_lost_sends(count, topic, reason)

    def _find_target(self, origin: Endpoint, envelope: Envelope, routes: dict[str, Endpoint]) -> Endpoint:
        """Return the local client or the link that a request goes to, and cache the route where that is safe.

        Raises a CoveyError if the destination is invalid, unknown or not served.
        """
        destination = envelope.destination
        try:
            service, node = split_address(destination)
        except ValueError as error:
            raise UsageError(f"cannot send to '{destination}': {error}") from None
        is_local = node is None or node in (0, self.node.number)
        if isinstance(origin, InboundPeer):
            if isinstance(node, int) and not is_local:
                intended = self.node_names.node(node)
                raise Unreachable(f"{self.own_label} got a request for node {intended}: the address table is stale")
            is_local = True
        target: Endpoint
        if is_local:
            provider = self.services.get(service)
            if provider is None:
                available = ", ".join(sorted(self.services)) or "none"
                raise NoService(
                    f"no service '{service}' on {self.own_label}",
                    f"available services: {available}",
                    service=service,
                )
            target = provider
        else:
            if isinstance(node, int) and not self.node.number:
                raise Unreachable("this node has not joined its cluster yet", "try again in a moment")
            if isinstance(node, int) and node not in self.peers:
                raise self.unknown_node_error(node)
            is_bulk = service_of(envelope.topic) == BULK
            key = self.link_for(node, BULK if is_bulk else service) if isinstance(node, int) else node
            target = Endpoint(Connection("link", key))
            if is_bulk:
                return target  # It is not cached, because other requests to this destination use another link.
        if not self.pools.has_workers(service):
            if len(routes) >= MAX_ROUTES:
                routes.clear()
            routes[destination] = target
        return target

    def _reply_individually(
        self,
        connection: Connection,
        source: str,
        envelope: Envelope,
        body: Any,
        table: dict[int, Pending],
        now: float,
    ) -> list[Output]:
        """Split a batch of responses that has unknown ids or several callers, and forward each. This is rare."""
        try:
            items = list(codec.split_message(envelope, bytes(body)))
        except Malformed as malformed:
            count_malformed(self.counters, malformed)
            entries = [(number, table.get(number)) for number in envelope.ids]
            lost = [
                (envelope.destination, number)
                for number, pending in entries
                if pending and pending.target == connection
            ]
            error = malformed  # Python unbinds the exception's name at the end of this block.
            return self.fail(lost, lambda _: error)
        return [
            output
            for item_envelope, item in items
            for output in self.reply(connection, source, item_envelope, bytes(item), now)
        ]

    def _record_missed_call(self, pending: Pending) -> None:
        """Tell `responsiveness` that a caller has given up on a call, if the call's provider is a local client."""
        if pending.target.port == "local" and (provider := self._find_client(pending.target.key)):
            self.responsiveness.record_missed_call(provider)

    def _select(self, predicate: Callable[[Pending], bool]) -> list[tuple[str, int]]:
        seen: set[int] = set()  # A client's table may be listed under two names.
        matches = []
        for source, table in self.pending.items():
            if id(table) not in seen:
                seen.add(id(table))
                matches += [(source, number) for number, pending in table.items() if predicate(pending)]
        return matches

    def _pop_pending(self, source: str, number: int) -> Pending:
        table = self.pending[source]
        pending = table.pop(number)
        if not table and source not in self._local_sources:
            del self.pending[source]
        return pending


def _split_destination(envelope: Envelope) -> tuple[str, str]:
    """Return the service and the node of a request; raises UsageError for oversized names."""
    if len(envelope.destination) > MAX_NAME_LENGTH or len(envelope.topic) > MAX_NAME_LENGTH:
        raise UsageError(f"service and method names are limited to {MAX_NAME_LENGTH} characters")
    service, _, node = envelope.destination.partition("@")
    return service, node


def _was_lost_send(response: Envelope, error: ErrorBody) -> bool:
    """Whether an error response stands for a lost one-way request.

    The error must be one of `UNFINISHED_CODES`, which say that the service was missing, overloaded or stopped.

    A worker of a shared service answers a one-way request under an id that the broker chose. Other services answer
    without an id, and their request is taken as lost only if the handler is known not to have run.
    """
    if response.ids:
        return response.is_one_way  # True if the broker chose the id.
    return error.may_have_run is False


def _have_same_endpoints(entries: Iterable[Pending | None], first: Pending) -> bool:
    """Whether all these requests have the same caller and target. A batch shares one entry, so the set is small."""
    return all(entry and entry.target == first.target and entry.origin is first.origin for entry in set(entries))
