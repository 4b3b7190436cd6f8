"""The `bus` service: status, configuration and taps. It runs as an ordinary client in the broker's process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Literal

import msgspec

from ...errors import Denied, Malformed, Refused
from .. import codec
from ..capture.record import Record
from ..capture.tap import MOST_BYTES, Tap, TapOptions
from ..messages import CUT_TOPIC, TAPPED_TOPIC, NodeInfo, Peer, Role, SubnetRoute, Subscribe
from ..peers.endpoints import add
from ..rpc.client import Client, connect
from ..rpc.service import Request, Seconds, verb
from .broker import Broker, BrokerSettings
from .fanout import check_topic
from .router import is_loss

MOST_RECORDS = 1000
"""Tap records in one answer: about 200 KiB without payload."""

LONGEST_WAIT = 10.0

LONGEST_VOUCH = 60.0


class BrokerService:
    """The RPC methods of `bus`."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._ways: dict[str, SubnetRoute] | None = None
        self._out: set[str] = set()
        self._into: set[str] = set()

    @verb()
    def status(self) -> dict[str, Any]:
        """Return the clients, links, pending requests, and counters of refusals and losses."""
        return _status(self._broker)

    @verb()
    def retained(self, *, topic: str) -> list[dict[str, Any]]:
        """Return the last event of each source on a topic (or `name.*`), oldest first.

        A plain SUB socket calls this to get the current state when it starts, and after a gap.
        """
        retained = self._broker.router.fanout.retained
        found = []
        for key, _ in retained.fitting(Subscribe(check_topic(topic))):
            last = retained.events[key]
            header = last.header
            with suppress(Malformed):
                item = codec.split_items(codec.unpack_body(last.body, header.compressed), header.count)[-1]
                codec.check_body(item)
                about = {"topic": header.topic, "source": header.source, "run": header.run, "sequence": last.number}
                found.append({**about, "body": msgspec.Raw(bytes(item))})
        return found

    @verb()
    def traffic(self) -> list[dict[str, Any]]:
        """Return messages and bytes exchanged with other brokers since startup, by network and service."""
        return self._broker.traffic.state()

    @verb(Role.ADMIN)
    def cut(self, *, out: tuple[str, ...], into: tuple[str, ...]) -> None:
        """Lab nodes only: drop traffic to and from these hosts, in addition to earlier cuts."""
        self._cut(self._out | set(out), self._into | set(into))

    @verb(Role.ADMIN)
    def heal(self) -> None:
        """Lab nodes only: remove all cuts."""
        self._cut(set(), set())

    def _cut(self, out: set[str], into: set[str]) -> None:
        if not self._broker.settings.lab:
            raise Refused(
                "traffic can be cut only on a lab node",
                "`covey lab up` creates them, with `lab: true` and loopback addresses",
            )
        self._out, self._into = out, into
        self._broker.traffic.cut(out, into)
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
        self._ways = ways

    @verb(Role.COMPONENT)
    def update_peers(self, *, peers: dict[int, Peer]) -> None:
        """Add or replace some peers. A restarted broker ignores this, since the DCM is about to configure it."""
        router = self._broker.router
        if router.node.number:
            self._broker.configure(router.node, router.peers | peers, self._ways)

    @verb(Role.COMPONENT)
    def listen(self, *, adapters: tuple[str, ...]) -> None:
        """Listen on the addresses that this node has now, given as ADDRESS/PREFIX. Called by the DCM."""
        self._broker.listen(adapters)

    @verb(Role.COMPONENT)
    def know_roles(self, *, roles: dict[int, Role]) -> None:
        """Set the role of each uid, including for connected clients."""
        self._broker.know_roles(roles)

    @verb(Role.COMPONENT)
    def reserve(self, *, names: list[str]) -> None:
        """Reserve service names and their topics for components that were found after the broker started."""
        self._broker.router.reserve(names)

    @verb(Role.COMPONENT)
    def vouch(self, *, nodes: list[int], seconds: float) -> None:
        """Use slow heartbeats for these nodes for `seconds` (at most 60), during which the caller monitors them."""
        self._broker.vouch(nodes, min(seconds, LONGEST_VOUCH))

    @verb(Role.COMPONENT)
    def count(self, *, grown: dict[str, int]) -> None:
        """Add a component's refusals and malformed messages on its direct links to this node's counters."""
        for name, more in grown.items():
            add(self._broker.router.counters, name, more)

    @verb()
    def latencies(self) -> dict[str, Any]:
        """Return latency histograms by method since startup."""
        return self._broker.router.exchange.latencies.state()

    @verb(Role.COMPONENT)
    def know_classes(self, *, classes: list[dict[str, Any]]) -> None:
        """Set the resource classes whose sensitive values taps must redact. Called by the resource manager.

        A class that differs between nodes is listed once per variant, with its `nodes`.
        """
        self._broker.taps.redact.know(classes)

    @verb()
    def tap_classes(self) -> list[dict[str, Any]]:
        """Return the resource classes that taps use to format values."""
        return self._broker.taps.redact.classes

    @verb()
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
    ) -> dict[str, Any]:
        """Start a tap and return its id, the node number and the node's time. Fetch at least every 15 s to keep it.

        `filter` is a tap expression. `payload` includes bodies and needs the admin role. `last` replays that many
        seconds from the flight recorder instead. `buffer` sets the buffer size in bytes, and `lease` allows up to
        300 s between fetches. Every tap is recorded in the audit log.
        """
        if payload:
            _only_admins(request)
        wanted = TapOptions(filter=filter, payload=payload, pairs=pairs, sample=sample, buffer=buffer, lease=lease)
        number = self._broker.router.node.number
        past = self._broker.recorder.past(last, number) if last > 0 else None
        tap = self._broker.taps.attach(wanted, time.monotonic(), request.source, past, request.role)
        told = {"by": request.source, "uid": request.uid, "filter": filter, "payload": payload, "last": last}
        self._broker.publish(TAPPED_TOPIC, told)
        self._broker.tell_taps()
        return {"tap": tap, "node": number, "at": time.time()}

    @verb()
    async def tap_next(self, request: Request, *, tap: int, wait: float = 1.0) -> dict[str, Any]:
        """Return the records since the last fetch and the node's time, waiting up to `wait` seconds for the first."""
        found = self._tap(request, tap)
        records = await found.take(MOST_RECORDS, min(max(wait, 0.0), LONGEST_WAIT), time.monotonic())
        return {"records": _plain(records), "counters": found.counters(), "at": time.time()}

    def _tap(self, request: Request, number: int) -> Tap:
        """Return one of the caller's taps. A tap with payloads requires that it is still an admin."""
        found = self._broker.taps.get(number, request.source)
        if found.payload:
            _only_admins(request)
        return found

    @verb()
    def tap_detach(self, request: Request, *, tap: int) -> dict[str, Any]:
        """End a tap, and return its final counters and the remaining records that fit."""
        records = self._tap(request, tap).take_now(MOST_RECORDS)
        counters = self._broker.taps.detach(tap, request.source)
        self._broker.tell_taps()
        return {"records": _plain(records), "counters": counters, "at": time.time()}

    @verb()
    def tap_state(self, request: Request) -> dict[str, Any]:
        """Return the context for a recording: node, peer names, classes, and up to 4 MiB of retained events."""
        _only_admins(request)
        broker = self._broker
        return {
            "node": msgspec.to_builtins(broker.router.node),
            "nodes": {number: peer.name for number, peer in broker.router.peers.items()},
            "classes": broker.taps.redact.classes,
            "records": _plain(broker.last_events(MOST_BYTES)),
        }

    @verb(Role.ADMIN)
    def tap_play(self, *, topic: str, body: bytes, cause: str = "") -> bool:
        """Publish a recorded event as `replay`. Return False instead if the topic is reserved for components."""
        if self._broker.router.owned(topic):
            return False
        self._broker.replay("replay", check_topic(topic), body, cause)
        return True

    @verb(Role.COMPONENT)
    def tap_show(self, request: Request, *, direction: Literal["in", "out"], header: bytes, body: bytes) -> None:
        """Show the taps a message from a component's direct link."""
        found = codec.decode_header(header)
        if (found.source if direction == "out" else found.destination) != request.source:
            raise Denied(f"'{request.source}' may show only its own messages")
        self._broker.tell_taps(asked=True)
        self._broker.show(direction, found, body)


def _only_admins(request: Request) -> None:
    if request.role < Role.ADMIN:
        has = request.role.name.lower()
        raise Denied(f"seeing message bodies needs the role admin, you have {has}", "omit payload")


def _status(broker: Broker) -> dict[str, Any]:
    router = broker.router
    parties = sorted(router.clients.values(), key=lambda party: party.name)
    return {
        "node": msgspec.to_builtins(router.node),
        "security": broker.security(),
        "parties": [
            {
                "name": party.name,
                "services": list(party.services),
                "role": party.role.name.lower(),
                "uid": party.uid,
                "pid": party.pid,
                "waiting": party.waiting,
                "queue": party.window.messages if party.window else 0,
                "queue_bytes": party.window.bytes if party.window else 0,
                "subscriptions": len(party.subscriptions),
                "events_dropped": party.dropped,
            }
            for party in parties
        ],
        "plain_subscribers": broker.plain_subscribers,
        "links": broker.links.state(),
        "callers": sorted(caller.node.number for caller in router.callers.values()),
        "sessions": _sessions(broker),
        "waiting": sum(end.waiting for end in (*parties, *router.callers.values())),
        "last_events": len(router.fanout.retained.events),
        "last_events_bytes": router.fanout.retained.bytes,
        "counters": dict(sorted(router.counters.items())),
        "losses": {name: count for name, count in sorted(router.counters.items()) if count and is_loss(name)},
    }


def _sessions(broker: Broker) -> list[dict[str, Any]]:
    """Return the counters of the inbound sessions."""
    callers = broker.router.callers
    return [
        {"peer": str(callers[key].node.number) if key in callers else "", **state}
        for key, state in broker.callers.state().items()
    ]


def _plain(records: list[Record]) -> list[dict[str, Any]]:
    return [msgspec.to_builtins(record, builtin_types=(bytes,)) for record in records]


@asynccontextmanager
async def run_broker(settings: BrokerSettings) -> AsyncIterator[tuple[Broker, Client]]:
    """Run a broker and its own service while the context lasts; yields them both."""
    broker = Broker(settings)
    try:
        await broker.start()
        async with (
            connect(name="bus", component=True, endpoint=broker.endpoint) as client,
            client.serve("bus", BrokerService(broker)),
        ):
            yield broker, client
    finally:
        broker.close()
        await asyncio.sleep(0)  # lets callbacks that were due see the closed ports
