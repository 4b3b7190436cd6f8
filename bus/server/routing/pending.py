"""The requests in flight through a broker, by which responses find their callers. Pure: no I/O.

Requests are tracked in `by_source[source][id]`; those of one batch share an entry. A client's source name changes with
its node number, so its table stays reachable under the old name too. A name does not identify a caller: a clone of this
node, or a node of another cluster, can have this node's number, and its callers then share the tables of local clients
with the same names.
"""

from collections.abc import Callable

import msgspec
from covey.bus.messages import (
    MAX_TIMEOUT_SECONDS,
    Envelope,
)
from covey.bus.peers.endpoints import (
    Endpoint,
    LocalClient,
    Pending,
)

from .jobs import JobKey, clamp_timeout

EXPIRY_GRACE_SECONDS = 1
"""How long a request stays pending after its caller's timeout."""

MAX_TRACE_ID_LENGTH = 64
"""Longest trace id that the broker repeats in its errors."""


class PendingRequests:
    """The tables of all callers. Each caller's `in_flight` is the number of its entries."""

    def __init__(self) -> None:
        self.by_source: dict[str, dict[int, Pending]] = {}
        self._local_sources: dict[str, LocalClient] = {}

    def register_client(self, client: LocalClient) -> None:
        """Register a new or renamed client."""
        self._local_sources[client.source] = client
        if client.source not in client.sources:
            client.sources.append(client.source)
        client.pending.update(self.by_source.get(client.source, {}))
        self.by_source[client.source] = client.pending

    def remove_client(self, client: LocalClient) -> list[Pending]:
        """Forget a client, and return the entries of the calls that it was still waiting for."""
        for source in client.sources:
            if self._local_sources.get(source) is client:
                del self._local_sources[source]
                self.by_source.pop(source, None)
        own = []
        for number, pending in client.pending.items():
            if pending.origin is client:
                own.append(pending)
            else:
                self.by_source.setdefault(pending.source, {})[number] = pending
        client.pending.clear()
        return own

    def is_read_only(self, source: str) -> bool:
        """Whether a local client has given up the permissions of its user."""
        return source in self._local_sources and self._local_sources[source].read_only

    def waiting_client(self, response: Envelope) -> LocalClient | None:
        """Return the local client that waits for a response, if there is one."""
        client = self._local_sources.get(response.destination)
        return client if client and not client.pending.keys().isdisjoint(response.ids) else None

    def track(
        self, origin: Endpoint, target: Endpoint, source: str, envelope: Envelope, ids: tuple[int, ...], now: float
    ) -> None:
        """Record forwarded requests as pending, so that their responses can be routed back and they can expire."""
        if not ids:
            return
        table = self.by_source.setdefault(source, {})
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

    def find(self, source: str, number: int) -> Pending | None:
        """Return the entry of a request, if it is in flight."""
        return self.by_source.get(source, {}).get(number)

    def select(self, predicate: Callable[[Pending], bool]) -> list[JobKey]:
        """Return the source and id of each request whose entry matches."""
        seen: set[int] = set()  # A client's table may be listed under two names.
        matches = []
        for source, table in self.by_source.items():
            if id(table) not in seen:
                seen.add(id(table))
                matches += [(source, number) for number, pending in table.items() if predicate(pending)]
        return matches

    def pop(self, source: str, number: int) -> Pending:
        """Stop tracking a request that is in flight, and return its entry."""
        pending = self.by_source[source][number]
        self.remove(source, (number,), pending.origin)
        return pending

    def remove(self, source: str, ids: tuple[int, ...], origin: Endpoint) -> None:
        """Stop tracking some requests of one caller, which must all be in flight."""
        table = self.by_source[source]
        for number in ids:
            del table[number]
        if not table and source not in self._local_sources:
            del self.by_source[source]
        origin.in_flight -= len(ids)

    def withdraw(self, key: JobKey) -> None:
        """Stop tracking a request that was sent but reached no handler, unless that is done."""
        if self.find(*key):
            self.pop(*key)
