"""The `bus` service: status, configuration and taps. It runs as an ordinary client in the broker's process."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Literal

import msgspec
from covey.bus import codec, wall_clock
from covey.bus.capture.fetch_size import MAX_FETCH_BYTES
from covey.bus.capture.record import TapState
from covey.bus.capture.tap import Tap, TapOptions
from covey.bus.counters import LinkLoad, SessionStatus, TrafficCounters
from covey.bus.headers import check_headers
from covey.bus.messages import CUT_TOPIC, MAX_NAME_LENGTH, TAPPED_TOPIC, NodeInfo, Peer, Role, SubnetRoute, Subscribe
from covey.bus.peers.endpoints import add_to_counter
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.config.expressions.expression import quote
from covey.errors import Denied, Malformed, Refused, TooLarge

from .broker import Broker, BrokerSettings
from .events.fanout import check_topic
from .grant_lookup import fetch_grant
from .grants import OPEN_TOPICS, Grant
from .interface import (
    BrokerStatus,
    ClientStatus,
    LatencyHistogram,
    LinkBacklog,
    Side,
    SubscriptionList,
    TapAttached,
    TapBatch,
)
from .routing.router import is_loss
from .subscription_list import list_link_backlogs, list_subscriptions

MAX_RECORDS_PER_FETCH = 1000
"""Tap records in one response: about 200 KiB without payload."""

MAX_FETCH_WAIT_SECONDS = 10.0

MAX_VOUCH_SECONDS = 60.0


class BrokerService:
    """The RPC methods of `bus`."""

    def __init__(self, broker: Broker, bus: Client) -> None:
        self._broker = broker
        self._bus = bus
        self._routes: dict[str, SubnetRoute] | None = None
        self._blocked_outbound: set[str] = set()
        self._blocked_inbound: set[str] = set()

    @verb(Role.LOOK, read_only=True)
    def status(self) -> BrokerStatus:
        """Return the clients, links, pending requests, and counters of refusals and losses."""
        return _build_status(self._broker)

    @verb(Role.OPERATOR, read_only=True)
    async def subscriptions(self, *, topic: str = "") -> SubscriptionList:
        """Return the subscriptions of this node's clients, or those that match a topic."""
        return await list_subscriptions(self._broker, topic)

    @verb(Role.LOOK, read_only=True)
    async def retained(self, request: Request, *, topic: str) -> list[dict[str, Any]]:
        """Return the last event of each source on a topic (or `name.*`), oldest first.

        A plain SUB socket calls this to get the current state when it starts, and after a gap. It needs the same
        permission as a subscription.
        """
        check_topic(topic)
        if request.role < Role.OPERATOR and topic not in OPEN_TOPICS:
            grant = await fetch_grant(self._bus, request, reading=True)
            if refusal := self._broker.router.grants.reading_refusal(grant, topic):
                raise refusal
        retained = self._broker.router.fanout.retained
        events = []
        for key, _ in retained.initial_events(Subscribe(topic)):
            event = retained.events[key]
            envelope = event.envelope
            with suppress(Malformed):
                item = codec.split_items(codec.unpack_body(event.body, envelope.compressed), envelope.count)[-1]
                codec.check_body(item)
                metadata = {
                    "topic": envelope.topic,
                    "source": envelope.source,
                    "run": envelope.run,
                    "sequence": event.last_sequence,
                }
                if headers := envelope.item_headers(envelope.count - 1):
                    metadata["headers"] = headers
                events.append({**metadata, "body": msgspec.Raw(bytes(item))})
        return events

    @verb(Role.ADMIN)
    def drop_retained(self) -> None:
        """Forget the retained events of this node's programs. The fixture `apps` calls this after each test."""
        router = self._broker.router
        for key, event in list(router.fanout.retained.events.items()):
            if not router.directory.is_reserved_topic(event.envelope.topic):
                router.fanout.retained.discard(key)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def links(self, request: Request, *, peer: int = 0) -> list[LinkLoad]:
        """Return the round trip, loss, throughput and queue of the links with a node, or with each one.

        An operator also gets their topics.
        """
        loads = self._broker.peers.meter.loads(time.monotonic(), self._broker.router.directory.node.number, peer)
        return loads if request.role >= Role.OPERATOR else [msgspec.structs.replace(each, topics=[]) for each in loads]

    @verb(Role.OPERATOR, read_only=True)
    def link_backlogs(self) -> list[LinkBacklog]:
        """Return the subscriptions of other nodes for which events wait on this one."""
        return list(list_link_backlogs(self._broker))

    @verb(Role.LOOK, read_only=True, routine="checks")
    def traffic(self) -> list[TrafficCounters]:
        """Return messages and bytes exchanged with other brokers since startup, by network and service."""
        return self._broker.peers.traffic.counters()

    @verb(Role.LOOK, routine=True)
    def cancel(self, request: Request, *, id: int) -> None:
        """Cancel one of the caller's own requests. Brokers send this to the node that has the request."""
        self._broker.cancel(request.source, id)

    @verb(Role.COMPONENT)
    def set_capacities(self, request: Request, *, capacities: dict[str, int]) -> None:
        """Record the capacity of each balanced service on the calling node. Called by its broker."""
        self._broker.set_capacities(request.node, capacities)

    @verb(Role.COMPONENT, routine="checks")
    def echo(self, *, data: bytes) -> bytes:
        """Return `data`. The DCM tests a network path with this."""
        return data

    @verb(Role.COMPONENT, routine="checks")
    def clock(self) -> float:
        """Return the host's Unix time, with which other nodes compare theirs."""
        return wall_clock.now().timestamp()

    @verb(Role.ADMIN)
    def cut(self, *, out: tuple[str, ...], into: tuple[str, ...]) -> None:
        """Lab nodes only: drop traffic to and from these hosts, in addition to earlier cuts."""
        self._set_cuts(self._blocked_outbound | set(out), self._blocked_inbound | set(into))

    @verb(Role.ADMIN)
    def heal(self) -> None:
        """Lab nodes only: remove all cuts."""
        self._set_cuts(set(), set())

    def _set_cuts(self, out: set[str], into: set[str]) -> None:
        if not self._broker.settings.lab:
            raise Refused(
                "traffic can be cut only on a lab node",
                "`covey lab up` creates them, with `lab: true` and loopback addresses",
            )
        self._blocked_outbound, self._blocked_inbound = out, into
        self._broker.peers.traffic.cut(out, into)
        self._broker.publish(CUT_TOPIC, {"out": sorted(out), "into": sorted(into)})

    @verb(Role.COMPONENT)
    def configure(
        self,
        *,
        info: NodeInfo,
        peers: dict[int, Peer],
        ways: dict[str, SubnetRoute] | None = None,
        revoked: tuple[str, ...] = (),
    ) -> None:
        """Set this node's identity, its peers, the network of each prefix, and the revoked keys. Called by the DCM."""
        self._broker.configure(info, peers, ways, revoked)
        self._routes = ways

    @verb(Role.COMPONENT)
    def update_peers(self, *, peers: dict[int, Peer]) -> None:
        """Add or replace some peers. A restarted broker ignores this, since the DCM is about to configure it."""
        router = self._broker.router
        if router.directory.node.number:
            self._broker.configure(router.directory.node, router.directory.peers | peers, self._routes)

    @verb(Role.COMPONENT)
    def listen(self, *, adapters: tuple[str, ...]) -> None:
        """Listen on the addresses that this node has now, given as ADDRESS/PREFIX. Called by the DCM."""
        self._broker.peers.listen(adapters)

    @verb(Role.COMPONENT)
    def know_roles(self, *, roles: dict[int, Role]) -> None:
        """Set the role of each uid, including for connected clients."""
        self._broker.local.set_roles(roles)

    @verb(Role.COMPONENT)
    def know_grants(self, *, grants: dict[int, Grant] | None) -> None:
        """Set the grants of users, including for connected clients. None means unknown."""
        self._broker.local.set_grants(grants)

    @verb(Role.COMPONENT)
    def grant_of(self, *, uid: int, source: str) -> Grant | None:
        """Return a local caller's grant, or None if that is unknown. Called by registries."""
        router = self._broker.router
        if router.grants.by_uid is None:
            return None
        return router.grants.of(uid, router.exchange.pending.is_read_only(source))

    @verb(Role.COMPONENT)
    def reserve(self, *, names: list[str]) -> None:
        """Reserve service names and their topics for components that were found after the broker started."""
        self._broker.router.directory.reserve(names)

    @verb(Role.COMPONENT)
    def reserved(self) -> list[str]:
        """Return the names with which only the topics of components may begin."""
        return sorted(self._broker.router.directory.reserved | {"controller"})

    @verb(Role.COMPONENT, routine=True)
    def vouch(self, *, nodes: list[int], seconds: float) -> None:
        """Use slow heartbeats for these nodes for `seconds` (at most 60), during which the caller monitors them."""
        self._broker.peers.vouch(nodes, min(seconds, MAX_VOUCH_SECONDS))

    @verb(Role.COMPONENT)
    def count(self, *, grown: dict[str, int]) -> None:
        """Add a component's refusals and malformed messages on its direct links to this node's counters."""
        for name, increment in grown.items():
            add_to_counter(self._broker.router.counters, name, increment)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def latencies(self, *, side: Side = "both") -> dict[str, LatencyHistogram]:
        """Return latency histograms by method since startup. `side` selects the requests made here or served here."""
        self._broker.capture.store_noted()
        routine = self._broker.recorder.count_routine_responses() if side == "both" else None  # It knows no sides.
        exchange = self._broker.router.exchange
        return exchange.latencies.state(side, routine, exchange.traffic_classes.by_topic)

    @verb(Role.COMPONENT)
    def know_classes(self, *, classes: list[dict[str, Any]]) -> None:
        """Set the resource classes whose sensitive values taps must redact. Called by the resource manager.

        A class that differs between nodes is listed once per variant, with its `nodes`.
        """
        self._broker.taps.redact.set_classes(classes)

    @verb(Role.LOOK, read_only=True, routine=True)
    def tap_names(self) -> dict[int, str]:
        """Return the names of the cluster's nodes by number. Like the other methods of taps, it is never captured."""
        return self._broker.router.directory.node_names.names

    @verb(Role.OPERATOR, read_only=True)
    def tap_status(self) -> BrokerStatus:
        """Like `status`, for a tap that names the clients."""
        return _build_status(self._broker)

    @verb(Role.OPERATOR, read_only=True)
    def tap_classes(self) -> list[dict[str, Any]]:
        """Return the resource classes that taps use to format values."""
        return self._broker.taps.redact.classes

    @verb(Role.OPERATOR, read_only=True)
    def tap_attach(
        self,
        request: Request,
        *,
        filter: str = "",
        payload: bool = False,
        pairs: bool = False,
        sample: int = 1,
        last: Seconds = 0.0,
        buffer: int = 0,
        lease: Seconds = 0.0,
        trace: str = "",
        payload_topics: frozenset[str] = frozenset(),
    ) -> TapAttached:
        """Start a tap and return its id, the node number and the node's time. Fetch at least every 15 s to keep it.

        `filter` is a tap expression. `payload` includes bodies and headers, and needs the admin role. `last` replays
        that many seconds from the flight recorder instead. `buffer` sets the buffer size in bytes, and `lease` allows
        up to 300 s between fetches. `trace` selects a trace by its cause, and with `payload` also by its OpenTelemetry
        id. `payload_topics` limits `payload` to these topics, in which `*` is a wildcard. Every tap is recorded in the
        audit log.
        """
        if payload:
            _require_admin(request)
        options = TapOptions(
            filter=filter,
            payload=payload,
            pairs=pairs,
            sample=sample,
            buffer=buffer,
            lease=lease,
            trace=trace,
            payload_topics=payload_topics,
        )
        number = self._broker.router.directory.node.number
        replay = self._broker.recorder.replay(last, number) if last > 0 else None
        tap = self._broker.taps.attach(options, time.monotonic(), self._tap_owner(request), replay)
        if request.node not in (0, number):
            self._find_tap(request, tap).expect_remote_reader()
        if trace:  # The audit log names every trace in this form, whichever kind of id it has.
            by_cause = f"cause == {quote(trace[:MAX_NAME_LENGTH])}"
            filter = f"{by_cause} && ({filter})" if filter else by_cause
        announcement = {"by": request.source, "uid": request.uid, "filter": filter, "payload": payload, "last": last}
        self._broker.publish(TAPPED_TOPIC, announcement)
        self._broker.announce_taps()
        if replay is None:
            return TapAttached(tap=tap, node=number, at=time.time())
        periods = self._broker.recorder.periods(last)
        if (reach := self._broker.recorder.reach()) < last:
            return TapAttached(tap=tap, node=number, at=time.time(), reach=reach, periods=periods)
        return TapAttached(tap=tap, node=number, at=time.time(), periods=periods)

    @verb(Role.OPERATOR, read_only=True, long_poll=True)
    async def tap_next(self, request: Request, *, tap: int, wait: float = 1.0) -> TapBatch:
        """Return the records since the last fetch and the node's time, waiting up to `wait` seconds for the first."""
        attached = self._find_tap(request, tap)
        records = await attached.take(MAX_RECORDS_PER_FETCH, clamp_wait(wait, MAX_FETCH_WAIT_SECONDS), time.monotonic())
        return TapBatch(records=records, counters=attached.counters(), at=time.time())

    def _tap_owner(self, request: Request) -> str:
        """Identify a tap's reader. A local one stays the same when a starting node learns its number."""
        return request.service if request.node in (0, self._broker.router.directory.node.number) else request.source

    def _find_tap(self, request: Request, number: int) -> Tap:
        """Return one of the caller's taps. A tap with payloads requires that it is still an admin."""
        attached = self._broker.taps.get(number, self._tap_owner(request))
        if attached.payload:
            _require_admin(request)
        attached.is_admin = request.role >= Role.ADMIN
        return attached

    @verb(Role.OPERATOR, read_only=True)
    def tap_detach(self, request: Request, *, tap: int) -> TapBatch:
        """End a tap, and return its final counters and the remaining records that fit."""
        records = self._find_tap(request, tap).take_now(MAX_RECORDS_PER_FETCH)
        counters = self._broker.taps.detach(tap, self._tap_owner(request))
        self._broker.announce_taps()
        return TapBatch(records=records, counters=counters, at=time.time())

    @verb(Role.OPERATOR, read_only=True)
    def tap_state(self, request: Request) -> TapState:
        """Return the context for a recording: node, peer names, classes, and up to 4 MiB of retained events."""
        _require_admin(request)
        broker = self._broker
        return TapState(
            node=broker.router.directory.node,
            nodes={number: peer.name for number, peer in broker.router.directory.peers.items()},
            classes=broker.taps.redact.classes,
            records=broker.retained_records(MAX_FETCH_BYTES),
        )

    @verb(Role.ADMIN)
    def tap_play(
        self, *, topic: str, body: bytes, cause: str = "", headers: dict[str, str] | None = None, source: str = ""
    ) -> bool:
        """Publish a recorded event as `replay`. Return False instead if the topic is reserved for components.

        With `source`, publish it under that name. A reserved topic then reaches the node's programs, but no component.
        """
        is_reserved = self._broker.router.directory.is_reserved_topic(topic)
        if is_reserved and not source:
            return False
        if len(source) > MAX_NAME_LENGTH:
            raise TooLarge(f"a source of {len(source)} characters, at most {MAX_NAME_LENGTH} are allowed")
        check_headers(headers or {})
        self._broker.replay(source or "replay", check_topic(topic), body, cause, headers)
        return True

    @verb(Role.COMPONENT)
    def tap_show(self, request: Request, *, direction: Literal["in", "out"], header: bytes, body: bytes) -> None:
        """Show the taps a message from a component's direct link."""
        decoded = codec.decode_envelope(header)
        if (decoded.source if direction == "out" else decoded.destination) != request.source:
            raise Denied(f"'{request.source}' may show only its own messages")
        self._broker.announce_taps(repeat_if_off=True)
        self._broker.capture.store(direction, decoded, body)


def _require_admin(request: Request) -> None:
    if request.role < Role.ADMIN:
        actual = request.role.name.lower()
        hint = "omit payload, and any filter on the body or the headers"
        raise Denied(f"seeing headers or message bodies needs the role admin, you have {actual}", hint)


def _build_status(broker: Broker) -> BrokerStatus:
    router = broker.router
    clients = sorted(router.clients.values(), key=lambda client: client.name)
    return BrokerStatus(
        node=router.directory.node,
        security=broker.peers.security(),
        parties=[
            ClientStatus(
                name=client.name,
                services=list(client.services),
                role=client.role.name.lower(),
                uid=client.uid,
                pid=client.pid,
                waiting=client.in_flight,
                queue=client.window.messages if client.window else 0,
                queue_bytes=client.window.bytes if client.window else 0,
                subscriptions=len(client.subscriptions),
                events_dropped=client.dropped,
                unresponsive=client.is_unresponsive,
                label=client.label or msgspec.UNSET,
            )
            for client in clients
        ],
        pools=router.exchange.pools.state(),
        plain_subscribers=broker.local.plain_subscribers,
        links=broker.peers.links.state(),
        callers=sorted(caller.node.number for caller in router.inbound_peers.values()),
        sessions=_inbound_sessions(broker),
        waiting=sum(endpoint.in_flight for endpoint in (*clients, *router.inbound_peers.values())),
        last_events=len(router.fanout.retained.events),
        last_events_bytes=router.fanout.retained.bytes,
        counters=dict(sorted(router.counters.items())),
        losses={name: count for name, count in sorted(router.counters.items()) if count and is_loss(name)},
    )


def _inbound_sessions(broker: Broker) -> list[SessionStatus]:
    """Return the inbound sessions, each with the node that has introduced itself on it."""
    sessions = broker.peers.inbound.state()
    for key, session in sessions.items():
        if peer := broker.router.inbound_peers.get(key):
            session.peer = str(peer.node.number)
            session.node_name = peer.node.name or msgspec.UNSET
    return list(sessions.values())


@asynccontextmanager
async def run_broker(settings: BrokerSettings) -> AsyncIterator[tuple[Broker, Client]]:
    """Run a broker and its own service for the duration of the context. Yields the broker and the service's client."""
    broker = Broker(settings)
    try:
        await broker.start()
        async with (
            connect(name="bus", component=True, endpoint=broker.endpoint) as client,
            client.serve("bus", BrokerService(broker, client)),
        ):
            yield broker, client
    finally:
        broker.close()
        await asyncio.sleep(0)  # This lets pending callbacks see the closed ports.
