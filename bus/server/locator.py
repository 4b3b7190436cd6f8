"""Service discovery for requests addressed to `service@any`.

Requests are queued while the broker calls `bus.status` on every peer, which all releases support. The first peer that
lists the service gets them and is cached. A request is sent a second time only if the cached peer's broker rejected it
with NoService, which proves that no handler saw it.

Pure: no I/O.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ...errors import CoveyError, Malformed, NoService, Overloaded
from .. import codec
from ..messages import ROLE_SHARES, Header, Kind, Role
from ..peers.endpoints import Connection, Endpoint, LocalClient, Output, Pending

CACHE_SECONDS = 2.0
SEARCH_SECONDS = 2.0
"""How long a search waits for peers that do not respond."""

MAX_SEARCHES = 64
MAX_QUEUED_BYTES = 64 * 1024 * 1024
"""Limit for queued requests, and separately for the copies kept in case a cached location is stale."""


@dataclass(frozen=True)
class Unrouted:
    """A request message whose node is not known yet. `expires_at` is on the monotonic clock."""

    origin: LocalClient
    service: str
    header: Header
    body: bytes
    expires_at: float

    @property
    def size(self) -> int:
        """An upper bound of the encoded size."""
        return len(self.body) + codec.MAX_HEADER_BYTES


@dataclass
class _Search:
    expires_at: float
    probes: dict[int, int]  # The node of each request id, until it responds.
    queue: list[Unrouted]
    latecomers: list[Unrouted] = field(default_factory=list)
    failed: list[int] = field(default_factory=list)


class _Client(msgspec.Struct):
    services: list[str]


class _Status(msgspec.Struct):
    clients: list[_Client] = msgspec.field(name="parties")


class Locator:
    """Find a peer for each request. `send(origin, header, body, now)` and `refuse` hand it back to the exchange."""

    def __init__(
        self,
        send: Callable[[Endpoint, Header, bytes, float], list[Output]],
        reject: Callable[[Endpoint, str, Header, CoveyError], list[Output]],
    ) -> None:
        self.endpoint = Endpoint(Connection("locator", None))  # The origin of probes.
        self.copies: dict[Pending, Unrouted] = {}  # Copies of the requests sent to a cached location.
        self._send, self._reject = send, reject
        self._peers: Collection[int] = ()
        self._cache: dict[str, tuple[int, float]] = {}
        self._searches: dict[str, _Search] = {}
        self._ids = itertools.count(1)
        self._queued_bytes = self._copied_bytes = 0
        self._now = 0.0

    def reset(self, peers: Collection[int]) -> None:
        """Set the peers to search."""
        self._peers = peers
        self._cache = {service: entry for service, entry in self._cache.items() if entry[0] in peers}

    def node_down(self, node: int | None) -> None:
        """Drop the cached locations on a node."""
        self._cache = {service: entry for service, entry in self._cache.items() if entry[0] != node}

    def route(self, request: Unrouted, now: float) -> list[Output]:
        """Send a request to the cached location of its service, or queue it for a search."""
        self._now = now
        node, cached_until = self._cache.get(request.service, (0, now))
        if now < cached_until:
            outputs = self._deliver(request, node)
            pending = request.origin.pending.get(next(filter(None, request.header.ids), 0))
            if pending and self._copied_bytes + request.size <= MAX_QUEUED_BYTES:
                self.copies[pending] = request
                self._copied_bytes += request.size
            return outputs
        search = self._searches.get(request.service)
        share = ROLE_SHARES[min(request.origin.role, Role.COMPONENT)]
        if self._queued_bytes + request.size > MAX_QUEUED_BYTES * share or (
            search is None and len(self._searches) >= MAX_SEARCHES * share
        ):
            error = Overloaded("too many requests are waiting for service discovery", "try again later")
            return self._reject(request.origin, request.origin.source, request.header, error)
        self._queued_bytes += request.size
        if search is None:
            return self._start_search(request.service, [request])
        search.latecomers.append(request)
        return []

    def take_stale_request(self, pending: Pending, header: Header, body: Any) -> Unrouted | None:
        """Take note of a response. Return the request if it reached no handler and must be routed again."""
        request = self.copies.pop(pending, None)
        if request is None:
            return None
        self._copied_bytes -= request.size
        # A handler can raise NoService too, after it has done some work: only the broker's error counts.
        if header.kind is not Kind.ERROR or not header.source.startswith("bus@"):
            return None
        try:
            codes = {codec.decode_error_body(item).code for _, item in codec.split_message(header, body)}
        except Malformed:
            return None
        if codes != {NoService.code} or header.ids != tuple(filter(None, request.header.ids)):
            return None
        self._cache.pop(request.service, None)
        return request

    def handle_probe_responses(self, header: Header, body: Any, now: float = 0.0) -> list[Output]:
        """Handle the responses to probes, including errors."""
        self._now = max(self._now, now)
        try:
            statuses = [_decode_services(item) for _, item in codec.split_message(header, body)]
        except Malformed:
            return []  # The search will time out.
        outputs: list[Output] = []
        for number, services in zip(header.ids, statuses, strict=True):
            service = next((name for name, search in self._searches.items() if number in search.probes), None)
            if service is None:
                continue
            search = self._searches[service]
            node = search.probes.pop(number)
            if services is None:
                search.failed.append(node)
            if services and service in services:
                del self._searches[service]
                self._cache[service] = node, self._now + CACHE_SECONDS
                for request in (*search.queue, *search.latecomers):
                    self._queued_bytes -= request.size
                    outputs += self._deliver(request, node)
            elif not search.probes:
                outputs += self._fail_search(service)
        return outputs

    def remove_client(self, endpoint: Endpoint) -> None:
        """Drop the queued requests of a client that disconnected."""
        for search in self._searches.values():
            for queue in (search.queue, search.latecomers):
                self._queued_bytes -= sum(request.size for request in queue if request.origin is endpoint)
                queue[:] = [request for request in queue if request.origin is not endpoint]

    def sweep(self, now: float) -> list[Output]:
        """Expire searches, cached locations, and the copies of requests that have ended."""
        self._now = now
        self._cache = {service: entry for service, entry in self._cache.items() if now < entry[1]}
        for pending, request in list(self.copies.items()):
            if request.origin.pending.keys().isdisjoint(request.header.ids):
                self._copied_bytes -= self.copies.pop(pending).size
        expired = [service for service, search in self._searches.items() if search.expires_at <= now]
        return [output for service in expired for output in self._fail_search(service)]

    def _start_search(self, service: str, queue: list[Unrouted]) -> list[Output]:
        probes = {next(self._ids): node for node in self._peers}
        self._searches[service] = _Search(self._now + SEARCH_SECONDS, dict(probes), queue)
        outputs = [] if probes else self._fail_search(service)
        for number, node in probes.items():
            probe = Header(Kind.REQUEST, (number,), "", f"bus@{node}", "bus.status", budget=SEARCH_SECONDS)
            outputs += self._send(self.endpoint, probe, codec.encode({}), self._now)
        return outputs

    def _fail_search(self, service: str) -> list[Output]:
        search = self._searches.pop(service)
        silent_nodes = ", ".join(map(str, sorted([*search.failed, *search.probes.values()])))
        error = NoService(
            f"no service '{service}' on any reachable node", silent_nodes and f"no response from node {silent_nodes}"
        )
        outputs: list[Output] = []
        for request in search.queue:
            self._queued_bytes -= request.size
            outputs += self._reject(request.origin, request.origin.source, request.header, error)
        # The service may have started after its node was probed and before these requests were made.
        return outputs + (self._start_search(service, search.latecomers) if search.latecomers else [])

    def _deliver(self, request: Unrouted, node: int) -> list[Output]:
        if request.expires_at < self._now:
            return []  # The caller has timed out.
        header = msgspec.structs.replace(request.header, destination=f"{request.service}@{node}")
        return self._send(request.origin, header, request.body, self._now)


def _decode_services(item: Any) -> set[str] | None:
    """Return the services in a response to `bus.status`, or None if it is an error."""
    try:
        return {name for client in msgspec.msgpack.decode(item, type=_Status).clients for name in client.services}
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
