"""Service discovery for requests addressed to `service@any`.

Requests are queued while the broker calls `bus.status` on every peer. The first peer that
lists the service gets them and is cached. A request is sent a second time only if the cached peer's broker rejected it
with NoService, which proves that no handler saw it. The same call, as a *survey*, finds the peers' balanced workers.

A node whose providers are all unresponsive is only a *fallback*: it gets the requests if the search finds no other.

Pure: no I/O.
"""

import itertools
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.headers import decoded_size
from covey.bus.messages import ROLE_SHARES, Envelope, Kind, Role
from covey.bus.peers.endpoints import Connection, Endpoint, LocalClient, Output, Pending
from covey.bus.text.node_names import NodeFormatter
from covey.errors import CoveyError, Malformed, NoService, Overloaded

from .jobs import JobKey

CACHE_SECONDS = 2.0
SEARCH_SECONDS = 2.0
"""How long a search waits for peers that do not respond."""

SURVEY_SECONDS = 2.0
"""How often the peers are asked for their capacities while requests are balanced."""

STALE_SURVEY_SECONDS = 10.0
SURVEY_WAIT_SECONDS = 0.5
"""How long balancing holds back for a survey, if the previous one is older than `STALE_SURVEY_SECONDS`."""

MAX_SEARCHES = 64
MAX_CANCELLED = 100_000
MAX_QUEUED_BYTES = 64 * 1024 * 1024
"""Limit for queued requests, and separately for the copies kept in case a cached location is stale."""


@dataclass(frozen=True)
class Unrouted:
    """A request message whose node is not known yet. `expires_at` is on the monotonic clock.

    `fallback` is this node's number if it has an unresponsive provider.
    """

    origin: LocalClient
    service: str
    envelope: Envelope
    body: bytes | memoryview
    expires_at: float
    fallback: int | None = None

    @property
    def size(self) -> int:
        """An upper bound of the encoded size, plus the memory of the decoded headers."""
        return len(self.body) + codec.MAX_ENVELOPE_BYTES + decoded_size(self.envelope.headers)


@dataclass
class _Search:
    expires_at: float
    probes: dict[int, int]  # The node of each request id, until it responds.
    queue: list[Unrouted]
    # Requests that arrived after the probes were sent. If this search fails, they get one of their own.
    latecomers: list[Unrouted] = field(default_factory=list)
    failed: list[int] = field(default_factory=list)
    fallback: int | None = None


class _Client(msgspec.Struct):
    services: list[str]
    unresponsive: bool


class _Pool(msgspec.Struct):
    service: str
    balanced: bool
    capacity: int


class _Status(msgspec.Struct):
    clients: list[_Client] = msgspec.field(name="parties")
    pools: list[_Pool]


class Locator:
    """Find a peer for each request. Each callback takes the time last, except `reject`.

    `probe` sends a request of the broker's own. `deliver` hands a request back with its node, and `reject` with an
    error. `on_capacities` gets a node's balanced services whenever it responds.
    """

    def __init__(
        self,
        probe: Callable[[Envelope, bytes, float], list[Output]],
        deliver: Callable[[Unrouted, int, float], list[Output]],
        reject: Callable[[Endpoint, str, Envelope, CoveyError], list[Output]],
        on_capacities: Callable[[int, dict[str, int], float], list[Output]],
    ) -> None:
        self.endpoint = Endpoint(Connection("locator", None))  # The origin of probes.
        self.copies: dict[Pending, Unrouted] = {}  # Copies of the requests sent to a location that may be stale.
        self.ids = itertools.count(1)
        self._probe, self._send, self._reject, self._on_capacities = probe, deliver, reject, on_capacities
        self._peers: Collection[int] = ()
        self._node_names = NodeFormatter()
        self._cache: dict[str, tuple[int, float]] = {}
        self._searches: dict[str, _Search] = {}
        self._cancelled: dict[JobKey, float] = {}  # With the time of the cancellation.
        self._survey_probes: dict[int, int] = {}  # The node of each request id, until it responds.
        self._surveyed_at = self._awaited_until = -math.inf
        self._queued_bytes = self._copied_bytes = 0
        self._now = 0.0

    def reset(self, peers: Collection[int], node_names: NodeFormatter) -> None:
        """Set the peers to search."""
        self._peers = peers
        self._node_names = node_names
        self._cache = {service: entry for service, entry in self._cache.items() if entry[0] in peers}

    def waiting_requests(self) -> list[Unrouted]:
        """Return the requests that wait for a search."""
        return [request for search in self._searches.values() for request in (*search.queue, *search.latecomers)]

    def node_down(self, node: int | None) -> None:
        """Drop the cached locations on a node."""
        self._cache = {service: entry for service, entry in self._cache.items() if entry[0] != node}

    def route(self, request: Unrouted, now: float) -> list[Output]:
        """Send a request to the cached location of its service, or queue it for a search."""
        self._now = now
        node, cached_until = self._cache.get(request.service, (0, now))
        if now < cached_until:
            return self._deliver(request, node)
        search = self._searches.get(request.service)
        share = ROLE_SHARES[min(request.origin.role, Role.COMPONENT)]
        if self._queued_bytes + request.size > MAX_QUEUED_BYTES * share or (
            search is None and len(self._searches) >= MAX_SEARCHES * share
        ):
            error = Overloaded("too many requests are waiting for service discovery", "try again later")
            return self._reject(request.origin, request.origin.source, request.envelope, error)
        self._queued_bytes += request.size
        if search is None:
            return self._start_search(request.service, [request])
        search.latecomers.append(request)
        return []

    def take_stale_request(self, pending: Pending, envelope: Envelope, body: Any) -> Unrouted | None:
        """Take note of a response. Return the request if it reached no handler and must be routed again."""
        request = self.copies.pop(pending, None)
        if request is None:
            return None
        self._copied_bytes -= request.size
        # A handler can raise NoService too, after it has done some work: only the broker's error counts.
        if envelope.kind is not Kind.ERROR or not envelope.source.startswith("bus@"):
            return None
        try:
            codes = {codec.decode_error_body(item).code for _, item in codec.split_message(envelope, body)}
        except Malformed:
            return None
        # The copy is sent again as a whole, so every call in it must have been rejected.
        if codes != {NoService.code} or envelope.ids != tuple(filter(None, request.envelope.ids)):
            return None
        self._cache.pop(request.service, None)
        return request

    def survey(self, now: float) -> list[Output]:
        """Ask every peer for its balanced services, unless that was done recently."""
        if now - self._surveyed_at < SURVEY_SECONDS:
            return []
        if now - self._surveyed_at > STALE_SURVEY_SECONDS:
            self._awaited_until = now + SURVEY_WAIT_SECONDS
        self._now = self._surveyed_at = now
        self._survey_probes = {next(self.ids): node for node in self._peers}
        return self._send_probes(dict(self._survey_probes))

    def is_surveying(self, now: float) -> bool:
        """Whether the peers' capacities are unknown and worth waiting for."""
        return bool(self._survey_probes) and now < self._awaited_until

    def handle_probe_responses(self, envelope: Envelope, body: Any, now: float = 0.0) -> list[Output]:
        """Handle the responses to probes, including errors."""
        self._now = max(self._now, now)
        try:
            statuses = [_decode_status(item) for _, item in codec.split_message(envelope, body)]
        except Malformed:
            return []  # The search will time out.
        outputs: list[Output] = []
        for number, status in zip(envelope.ids, statuses, strict=True):
            if number in self._survey_probes:
                outputs += self._report_capacities(self._survey_probes.pop(number), status)
            elif service := next((name for name, search in self._searches.items() if number in search.probes), None):
                outputs += self._continue_search(service, number, status)
        return outputs

    def _report_capacities(self, node: int, status: _Status | None) -> list[Output]:
        pools = status.pools if status else []
        return self._on_capacities(node, {pool.service: pool.capacity for pool in pools if pool.balanced}, self._now)

    def _continue_search(self, service: str, number: int, status: _Status | None) -> list[Output]:
        """Handle the response to one probe of a search. `status` is None if it is an error."""
        search = self._searches[service]
        node = search.probes.pop(number)
        outputs = self._report_capacities(node, status)
        if status is None:
            search.failed.append(node)
        providers = [client for client in status.clients if service in client.services] if status else []
        if providers:
            search.fallback = node
        if status and any(not client.unresponsive for client in providers):
            del self._searches[service]
            # A balanced service is not cached, because the pools choose a node for each of its requests.
            if not any(pool.service == service and pool.balanced for pool in status.pools):
                self._cache[service] = node, self._now + CACHE_SECONDS
            for request in (*search.queue, *search.latecomers):
                self._queued_bytes -= request.size
                outputs += self._deliver(request, node)
        elif not search.probes:
            outputs += self._fail_search(service)
        return outputs

    def cancel(self, key: JobKey, now: float) -> None:
        """Ensure that a call is not sent, in case it is waiting for a search."""
        if self._searches and len(self._cancelled) < MAX_CANCELLED:
            self._cancelled[key] = now

    def sweep(self, now: float) -> list[Output]:
        """Expire searches, cached locations, and the copies of requests that have ended."""
        self._now = now
        self._cache = {service: entry for service, entry in self._cache.items() if now < entry[1]}
        # A request takes part in two searches at most, and each can last until the sweep after its end.
        self._cancelled = {key: at for key, at in self._cancelled.items() if now - at < 4 * SEARCH_SECONDS}
        for pending, request in list(self.copies.items()):
            if request.origin.pending.keys().isdisjoint(request.envelope.ids):
                self._copied_bytes -= self.copies.pop(pending).size
        expired = [service for service, search in self._searches.items() if search.expires_at <= now]
        return [output for service in expired for output in self._fail_search(service)]

    def _start_search(self, service: str, queue: list[Unrouted]) -> list[Output]:
        probes = {next(self.ids): node for node in self._peers}
        self._searches[service] = _Search(self._now + SEARCH_SECONDS, dict(probes), queue)
        return self._send_probes(probes) if probes else self._fail_search(service)

    def _send_probes(self, probes: dict[int, int]) -> list[Output]:
        outputs: list[Output] = []
        for number, node in probes.items():
            probe = Envelope(Kind.REQUEST, (number,), "", f"bus@{node}", "bus.status", budget=SEARCH_SECONDS)
            outputs += self._probe(probe, codec.encode({}), self._now)
        return outputs

    def _fail_search(self, service: str) -> list[Output]:
        """End a search that has found no responsive provider."""
        search = self._searches.pop(service)
        silent_nodes = ", ".join(map(self._node_names.node, sorted([*search.failed, *search.probes.values()])))
        error = NoService(
            f"no service '{service}' on any reachable node", silent_nodes and f"no response from node {silent_nodes}"
        )
        outputs: list[Output] = []
        for request in search.queue:
            self._queued_bytes -= request.size
            fallback = search.fallback if request.fallback is None else request.fallback
            if fallback is None:
                outputs += self._reject(request.origin, request.origin.source, request.envelope, error)
            else:
                outputs += self._deliver(request, fallback)
        # The service may have started after its node was probed and before these requests were made.
        return outputs + (self._start_search(service, search.latecomers) if search.latecomers else [])

    def _deliver(self, queued: Unrouted, node: int) -> list[Output]:
        outputs: list[Output] = []
        for request in self._still_wanted(queued):
            outputs += self._send(request, node, self._now)
            pending = request.origin.pending.get(next(filter(None, request.envelope.ids), 0))
            # A cached location may be stale, so a copy is kept with which to route the request again.
            if pending and request.service in self._cache and self._copied_bytes + request.size <= MAX_QUEUED_BYTES:
                self.copies[pending] = request
                self._copied_bytes += request.size
        return outputs

    def _still_wanted(self, request: Unrouted) -> list[Unrouted]:
        """Return a message without the calls for which nobody waits. A one-way request outlives its sender."""
        origin, ids = request.origin, filter(None, request.envelope.ids)
        abandoned = {number for number in ids if origin.is_closed or (origin.source, number) in self._cancelled}
        if request.expires_at <= self._now:
            return []
        if not abandoned:
            return [request]
        try:
            items = list(codec.split_message(request.envelope, request.body))
        except Malformed:
            return []
        return [
            replace(request, envelope=envelope, body=bytes(item))
            for envelope, item in items
            if abandoned.isdisjoint(envelope.ids)
        ]


def _decode_status(item: Any) -> _Status | None:
    """Return the response to `bus.status`, or None if it is an error."""
    try:
        return msgspec.msgpack.decode(item, type=_Status)
    except codec.DECODE_ERRORS:
        return None
