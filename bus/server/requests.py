"""Routing of requests and responses. Pure: no I/O.

Requests in flight are tracked in `pending[source][id]`; those of one batch share an entry. A response is accepted only
from the connection that got the request. A client's source name changes with its node number, so its table stays
reachable under the old name too.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from ...errors import (
    CoveyError,
    Malformed,
    NoService,
    Overloaded,
    ServiceDied,
    TooLarge,
    UnknownNode,
    Unreachable,
    UsageError,
)
from .. import codec
from ..messages import (
    ANY_NODE,
    LONGEST_BUDGET,
    MAX_TOPIC,
    SHARES,
    About,
    Header,
    Kind,
    NodeInfo,
    Peer,
    Role,
    split_address,
)
from ..peers.endpoints import (
    Connection,
    Endpoint,
    InboundPeer,
    Lane,
    LinkKey,
    LocalClient,
    Out,
    Pending,
    count_malformed,
    node_of,
    out,
)
from ..transport.compression import compress
from ..transport.traffic import BULK, service_of
from .latencies import Latencies
from .locator import Locator, Unrouted

MAX_WAITING = 10_000
"""Maximum requests in flight per client or peer. Lower roles get a share of it."""

MOST_LOOKS = 1_500
"""Queue length of a service at which requests from the read-only role are rejected."""

MAX_ROUTES = 10_000
"""Size of the route cache."""

MAX_CAUSE = 64
"""Longest trace id that the broker repeats in its errors."""

MOST_CAUSES = 3000
"""Maximum total length of trace ids in a broker error, so that its header fits."""

MAX_CODES, MAX_CODE = 200, 60
"""Maximum number and length of error codes that get their own counter."""

REQUEST, REPLY, ERROR, *_ = Kind  # looking a member up in its enumeration costs as much as a call


class Exchange:
    """Forward requests to services and responses to callers."""

    def __init__(self, counters: Counter[str]) -> None:
        self.node = NodeInfo()
        self.peers: dict[int, Peer] = {}
        self.services: dict[str, LocalClient] = {}  # of a shared service: one of its workers
        self.locator = Locator(self._send_located, self._refuse)
        self.numbers: dict[str, int] = {}  # of the nodes, by name
        self._workers: dict[str, deque[LocalClient]] = {}  # of shared services, in round-robin order
        self.pending: dict[str, dict[int, Pending]] = {}
        self.counters = counters
        self._codes: set[str] = set()  # of the errors that were counted
        self.latencies = Latencies()
        self.heard: Callable[[Header, bytes], None] = lambda header, body: None
        """Called with each error response that the broker generates."""
        self._local: dict[str, LocalClient] = {}  # sources that are parties of this node
        self._routes: dict[str, Endpoint] = {}
        self._lanes: dict[tuple[int, str], Lane] = {}

    def joined(self, party: LocalClient) -> None:
        """Register a new or renamed client."""
        self._local[party.source] = party
        if party.source not in party.sources:
            party.sources.append(party.source)
        self.pending[party.source] = party.pending

    def serves(self, party: LocalClient, services: tuple[str, ...], shared: tuple[str, ...] = ()) -> None:
        """Replace the services of a client."""
        for service in party.services:
            self.services.pop(service, None)
        for service in party.shared:
            workers = self._workers[service]
            workers.remove(party)
            if workers:
                self.services[service] = workers[0]
            else:
                del self._workers[service]
        party.services, party.shared = services, tuple(set(shared).intersection(services))
        for service in party.shared:
            self._workers.setdefault(service, deque()).append(party)
        party.served = party.served or bool(services)
        self.services |= dict.fromkeys(services, party)
        self._routes.clear()

    def place(self, node: NodeInfo, peers: dict[int, Peer]) -> None:
        """Apply a new node identity and peer table."""
        self.node, self.peers = node, peers
        self.numbers = {peer.name: number for number, peer in peers.items()} | {node.name: node.number}
        self.locator.reset(sorted(peers.keys() - {node.number}))
        self._routes.clear()
        # services with one list go by one link; it is named by the first of them
        self._lanes = {
            (number, service): Lane(number, min(other for other, same in peer.lists.items() if same == listed))
            for number, peer in peers.items()
            for service, listed in peer.lists.items()
        }

    def lane(self, node: int, service: str) -> LinkKey:
        """Return the link by which a service of another node is reached."""
        return self._lanes.get((node, service), node)

    def left(self, end: Endpoint) -> list[Out]:
        """Drop the requests from a closed connection, and fail the requests to it."""
        if isinstance(end, LocalClient):
            self.serves(end, ())
            self.locator.left(end)
            for source in end.sources:
                if self._local.get(source) is end:
                    del self._local[source]
                    self.pending.pop(source, None)
            end.pending.clear()
            if not end.served:
                return []  # nobody asked it anything: thousands that end at once are not to be searched for
        else:
            for source, number in self._select(lambda p: p.origin is end):
                self._forget(source, number)
        return self.fail(
            self._select(lambda p: p.target == end.connection),
            lambda p: ServiceDied(
                f"{p.destination} died before it responded to '{p.topic}'",
                "the request may have taken effect; check before retrying",
            ),
        )

    def link_down(self, key: LinkKey, reason: str, reached: bool) -> list[Out]:
        """Fail the requests on a broken link. `reached`: the peer may have received them."""
        hint = "`covey liveness status` shows the live nodes"
        if isinstance(key, str):
            hint = "check the address, and that a daemon was started with it"
        if reached:
            hint = f"the request may have taken effect, check before retrying; {hint}"
        self.locator.node_down(node_of(key))
        gone = Connection("link", key)
        return self.fail(
            self._select(lambda p: p.target == gone),
            lambda p: Unreachable(f"{p.destination} cannot be reached: {reason}", hint),
        )

    def busy_links(self) -> set[LinkKey]:
        """Return the links with requests in flight."""
        targets = {p.target for table in self.pending.values() for p in table.values()}
        return {target.key for target in targets if target.port == "link"}

    def expire(self, now: float) -> None:
        """Drop requests that have timed out. The caller reports the timeout itself."""
        for source, number in self._select(lambda p: p.expires < now):
            pending = self._forget(source, number)
            pending.origin.waiting -= 1
            self.counters["expired"] += 1
            self.latencies.record_unanswered(pending.topic, 1)

    # --- messages -------------------------------------------------------------------------------------------

    def request(
        self, origin: Endpoint, source: str, role: int, uid: int, header: Header, body: Any, now: float, key: str = ""
    ) -> list[Out]:
        """Forward a request message, or reject it. `key` is the authenticated key of its connection."""
        self.counters["requests"] += header.count
        return self._forward(origin, source, role, uid, header, body, now, key)

    def _forward(
        self, origin: Endpoint, source: str, role: int, uid: int, header: Header, body: Any, now: float, key: str = ""
    ) -> list[Out]:
        ids, destination, count = header.ids, header.destination, header.count
        if header.abouts:
            ids = tuple(filter(None, ids))
        table = self.pending.get(source)
        if table and (ids[0] in table if len(ids) == 1 else not table.keys().isdisjoint(ids)):
            count_malformed(self.counters, "replayed")  # an error would be taken for the answer to the first
            return []
        try:
            target = self._routes.get(destination) if source in self._local else None
            if target is None or len(header.topic) > MAX_TOPIC or (self._lanes and service_of(header.topic) == BULK):
                service, node = _split(header)
                if isinstance(origin, LocalClient) and node and not node.isdecimal() and ":" not in node:
                    return self._to_name(origin, service, node, header, body, now)
                target = self._target(origin, header)
                if isinstance(target, LocalClient) and service in self._workers:
                    if count > 1:  # spread the batch over the workers
                        return [
                            sent
                            for each, item in codec.apart(header, body)
                            for sent in self._forward(origin, source, role, uid, each, bytes(item), now, key)
                        ]
                    target = self._workers[service][0]
                    self._workers[service].rotate(-1)
            if origin.waiting + len(ids) > MAX_WAITING * SHARES[min(role, Role.COMPONENT)]:
                raise Overloaded(f"{origin.waiting} requests are already in flight", "reduce concurrency")
            window, cluster, compressed = target.window, header.cluster, header.compressed
            if window is None:
                cluster = cluster or self.node.cluster_id
                if not compressed:
                    body, compressed = compress(body)
            frame = codec.encode_header(
                Header(
                    REQUEST,
                    header.ids,
                    source,
                    destination,
                    header.topic,
                    count,
                    cluster,
                    role,
                    uid,
                    header.budget,
                    0,
                    compressed,
                    False,
                    header.causes,
                    header.request_ids,
                    key,
                    0,
                    header.abouts,
                    header.which,
                )
            )
            if window is not None and (
                (not role and window.messages >= MOST_LOOKS) or not window.take(REQUEST, len(frame) + len(body))
            ):
                raise Overloaded(f"'{destination}' is overloaded", "try again later")
        except CoveyError as problem:
            return self._refuse(origin, source, header, problem)
        if ids:
            self._track(origin, target, source, header, ids, now)
        return [Out(target.connection, REQUEST, frame, body, header.topic)]

    def _track(
        self, origin: Endpoint, target: Endpoint, source: str, header: Header, ids: tuple[int, ...], now: float
    ) -> None:
        table = self.pending.setdefault(source, {})
        budget = header.budget
        expires = now + 1 + (budget if 0 < budget < LONGEST_BUDGET else _waits(budget))
        causes = header.causes if len(header.causes) == 1 and len(header.causes[0]) <= MAX_CAUSE else ()
        pending = Pending(origin, target.connection, source, header.destination, header.topic, causes, now, expires)
        if header.abouts:
            each = [
                msgspec.structs.replace(pending, topic=topic, expires=now + 1 + _waits(budget))
                for _, topic, _, budget in header.abouts
            ]
            table |= {number: each[which] for number, which in zip(header.ids, header.which, strict=True) if number}
        elif header.count == 1:
            table[ids[0]] = pending
        else:
            table.update(dict.fromkeys(ids, pending))
        origin.waiting += len(ids)

    def _to_name(
        self, origin: LocalClient, service: str, node: str, header: Header, body: Any, now: float
    ) -> list[Out]:
        """Route a request for `service@name` or `service@any`. Peers only ever see node numbers."""
        if node == ANY_NODE and service not in self.services:
            expires = now + (_waits(header.budget) or LONGEST_BUDGET)
            return self.locator.route(Unrouted(origin, service, header, bytes(body), expires), now)
        number = self.node.number if node == ANY_NODE else self.numbers.get(node)
        if number is None:
            raise UnknownNode(f"unknown node '{node}'", "`covey node ls` lists the nodes")
        return self._send_located(origin, msgspec.structs.replace(header, destination=f"{service}@{number}"), body, now)

    def _send_located(self, origin: Endpoint, header: Header, body: Any, now: float) -> list[Out]:
        if isinstance(origin, LocalClient):
            return self._forward(origin, origin.source, origin.role, origin.uid, header, body, now)
        source = f"bus/locator@{self.node.number}"  # no client can have this name
        return self.request(origin, source, Role.LOOK, -1, header, body, now)

    def _count_errors(self, header: Header, body: Any) -> None:
        """Count what was refused or failed, by its code: the one thing that is read of bodies, and errors are few."""
        with suppress(Malformed):
            for each, item in codec.apart(header, bytes(body)):
                if each.kind is not ERROR:
                    continue
                said = codec.decode_error_body(item)
                code = said.code
                if code == Malformed.code:  # a request was nothing: only its service opened it
                    count_malformed(self.counters, "deep" if said.details.get("kind") == "deep" else "body")
                if code not in self._codes:
                    code = "other" if len(self._codes) >= MAX_CODES else code[:MAX_CODE]
                    self._codes.add(code)
                self.counters[f"error {code}"] += 1

    def reply(self, connection: Connection, source: str, header: Header, body: Any, now: float) -> list[Out]:
        """Forward a response message to its caller."""
        table = self.pending.get(header.destination)
        ids, count = header.ids, header.count
        if not table or not ids:
            if header.kind is ERROR and not header.destination:  # of requests to which nobody wants an answer
                self._count_errors(header, body)
            else:
                self.counters["orphan_reply"] += count
            return []
        pending = table.get(ids[0])
        each = [pending] if count == 1 else list(map(table.get, ids))
        if pending is None or pending.target != connection or (count > 1 and not _together(each, pending)):
            if count > 1:
                return self._one_by_one(connection, source, header, body, table, now)
            self.counters["orphan_reply"] += 1
            return []
        for number in ids:
            del table[number]
        if not table and header.destination not in self._local:
            del self.pending[header.destination]
        pending.origin.waiting -= count
        if self.locator.copies and (bounced := self.locator.bounced(pending, header, body)):
            return self.locator.route(bounced, now)
        self.counters["replies"] += count
        if pending.origin is self.locator.end:
            return self.locator.probed(header, body, now)
        if header.kind is ERROR:
            self._count_errors(header, body)
        if header.abouts or (count > 1 and len({one.topic for one in set(each) if one}) > 1):
            abouts, which = self._told_apart(header, [one for one in each if one], now)
            return self._pass(pending, source, header, body, f"{service_of(pending.topic)}.*", abouts, which)
        self.latencies.record_response(pending.topic, now - pending.asked, count, header.kind is ERROR)
        return self._pass(pending, source, header, body, pending.topic)

    def _pass(
        self,
        pending: Pending,
        source: str,
        header: Header,
        body: Any,
        topic: str,
        abouts: tuple[About, ...] = (),
        which: bytes = b"",
    ) -> list[Out]:
        """Pass answers on, all about this topic, or about something each."""
        origin = pending.origin
        kind = REPLY if abouts else header.kind  # for the windows: errors among replies make these no smaller
        window, compressed = origin.window, header.compressed
        if window is None and not compressed:
            body, compressed = compress(body)
        answer = Header(
            header.kind,
            header.ids,
            source,
            header.destination,
            topic,
            header.count,
            header.cluster,
            header.role,
            header.uid,
            0.0,
            0,
            compressed,
            False,
            header.causes,
            header.request_ids,
            "",
            0,
            abouts,
            which,
        )
        try:
            frame = codec.encode_header(answer)
        except TooLarge as problem:
            return self.error(origin, header.ids, pending.source, topic, (), problem)
        if window is not None and not window.take(kind, len(frame) + len(body)):
            return self.no_room(origin, answer)
        return [Out(origin.connection, kind, frame, body, topic)]

    def _told_apart(self, header: Header, each: list[Pending], now: float) -> tuple[tuple[About, ...], bytes]:
        """Count answers to requests of several kinds; return what they are about, as `Header` has it."""
        kinds = [header.abouts[which][0] for which in header.which] or [header.kind] * len(each)
        abouts: dict[About, int] = {}
        which = bytes(
            abouts.setdefault((kind, pending.topic, "", 0.0), len(abouts))
            for pending, kind in zip(each, kinds, strict=True)
        )
        for (pending, kind), count in Counter(zip(each, kinds, strict=True)).items():
            self.latencies.record_response(pending.topic, now - pending.asked, count, kind is ERROR)
        return tuple(abouts), which

    def no_room(self, origin: Endpoint, answer: Header) -> list[Out]:
        """Return the error that replaces a response when the caller's window is full."""
        self.counters["replies_refused"] += answer.count
        problem = Overloaded(
            "response dropped: this client's receive queue is full", "read faster, or request less data"
        )
        return self.error(origin, answer.ids, answer.destination, answer.topic, answer.causes, problem)

    def fail(self, which: Iterable[tuple[str, int]], problem: Callable[[Pending], CoveyError]) -> list[Out]:
        """Fail pending requests, with one error message per batch."""
        failed: dict[Pending, list[int]] = {}
        for source, number in which:
            failed.setdefault(self._forget(source, number), []).append(number)
        outs: list[Out] = []
        for pending, ids in failed.items():
            pending.origin.waiting -= len(ids)
            self.counters["requests_failed"] += len(ids)
            self.latencies.record_unanswered(pending.topic, len(ids))
            told = problem(pending)
            outs += self.error(pending.origin, tuple(ids), pending.source, pending.topic, pending.causes, told)
        return outs

    def error(
        self,
        end: Endpoint,
        ids: tuple[int, ...],
        destination: str,
        topic: str,
        causes: tuple[str, ...],
        problem: CoveyError,
    ) -> list[Out]:
        """Return a broker-generated error response for each of the requests."""
        count = max(len(ids), 1)
        source = f"bus@{self.node.number}"
        if sum(map(len, causes)) > MOST_CAUSES:
            causes = ()
        header = Header(ERROR, ids, source, destination, topic, count, causes=causes)
        body = codec.join_items([codec.encode_error(problem)] * count)
        if end is self.locator.end:
            return self.locator.probed(header, body)
        self.heard(header, body)
        return out(end, header, body)

    # --- inside ---------------------------------------------------------------------------------------------

    def _refuse(self, origin: Endpoint, source: str, header: Header, problem: CoveyError) -> list[Out]:
        ids, causes = header.ids, header.causes
        if header.abouts:
            if len(causes) > 1:
                causes = tuple(cause for cause, number in zip(causes, ids, strict=True) if number)
            ids = tuple(filter(None, ids))
        self.counters["notes_dropped"] += header.count - len(ids)
        if not ids:
            return []
        self.counters["requests_overloaded" if isinstance(problem, Overloaded) else "no_target"] += len(ids)
        return self.error(origin, ids, source, header.topic[:MAX_TOPIC], causes, problem)

    def _target(self, origin: Endpoint, header: Header) -> Endpoint:
        destination = header.destination
        try:
            service, where = split_address(destination)
        except ValueError as problem:
            raise UsageError(f"cannot send to '{destination}': {problem}") from None
        here = where is None or where in (0, self.node.number)
        if isinstance(origin, InboundPeer):
            if isinstance(where, int) and not here:
                raise Unreachable(f"node {self.node.number} got a request for node {where}: the address table is stale")
            here = True
        target: Endpoint
        if here:
            found = self.services.get(service)
            if found is None:
                there = ", ".join(sorted(self.services)) or "none"
                raise NoService(
                    f"no service '{service}' on node {self.node.number or 'here'}",
                    f"available services: {there}",
                    service=service,
                )
            target = found
        else:
            if isinstance(where, int) and not self.node.number:
                raise Unreachable("this node has not joined its cluster yet", "try again in a moment")
            if isinstance(where, int) and where not in self.peers:
                raise UnknownNode(
                    f"node {self.node.number} does not know node {where}", "`covey node ls` lists the nodes"
                )
            bulk = service_of(header.topic) == BULK
            key = self.lane(where, BULK if bulk else service) if isinstance(where, int) else where
            target = Endpoint(Connection("link", key))
            if bulk:
                return target  # its destination has another way for everything else
        if isinstance(origin, LocalClient) and service not in self._workers:
            if len(self._routes) >= MAX_ROUTES:
                self._routes.clear()
            self._routes[destination] = target
        return target

    def _one_by_one(
        self,
        connection: Connection,
        source: str,
        header: Header,
        body: Any,
        table: dict[int, Pending],
        now: float,
    ) -> list[Out]:
        """Pass a batch of replies one by one: some of them are nobody's, or have several askers. It is rare."""
        try:
            items = list(codec.apart(header, bytes(body)))
        except Malformed as problem:
            count_malformed(self.counters, problem)
            found = [(number, table.get(number)) for number in header.ids]
            lost = [(header.destination, number) for number, each in found if each and each.target == connection]
            error = problem  # Python forgets the other name at the end of this block
            return self.fail(lost, lambda _: error)
        return [out for each, item in items for out in self.reply(connection, source, each, bytes(item), now)]

    def _select(self, which: Callable[[Pending], bool]) -> list[tuple[str, int]]:
        seen: set[int] = set()  # a party's table may stand under two names
        found = []
        for source, table in self.pending.items():
            if id(table) not in seen:
                seen.add(id(table))
                found += [(source, number) for number, pending in table.items() if which(pending)]
        return found

    def _forget(self, source: str, number: int) -> Pending:
        table = self.pending[source]
        pending = table.pop(number)
        if not table and source not in self._local:
            del self.pending[source]
        return pending


def _split(header: Header) -> tuple[str, str]:
    """Return the service and the node of a request; raises UsageError for oversized names."""
    if len(header.destination) > MAX_TOPIC or len(header.topic) > MAX_TOPIC:
        raise UsageError(f"service and method names are limited to {MAX_TOPIC} characters")
    service, _, node = header.destination.partition("@")
    return service, node


def _waits(budget: float) -> float:
    """Return for how many seconds somebody waits who says so."""
    return min(budget, LONGEST_BUDGET) if budget > 0 else 0.0


def _together(each: Iterable[Pending | None], first: Pending) -> bool:
    """Whether all of these were asked of one, by one. They are few: requests that came as one message share what is
    remembered."""
    return all(one and one.target == first.target and one.origin is first.origin for one in set(each))
