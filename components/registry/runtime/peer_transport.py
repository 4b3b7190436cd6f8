"""Transport between registry servers: direct links where possible, otherwise the brokers.

A direct link saves two broker hops and needs no configuration. Each server listens on a free port, announces it through
the brokers (`Reach`) and authenticates with the node's key. Any failure falls back to the brokers and is not reported
to Raft, which tolerates the resulting loss, duplication and reordering.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import typing
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from ....bus import codec
from ....bus.machine import Send
from ....bus.messages import CUT_TOPIC, REFUSED_TOPIC, TAP_TOPIC, Header, Kind, NodeInfo, Peer, Role
from ....bus.peers.direct_links import DirectLinks
from ....bus.peers.endpoints import count_malformed
from ....bus.peers.outbound import endpoint
from ....bus.rpc.client import Client
from ....bus.rpc.component_context import Local
from ....bus.rpc.driver import Background, Outbox
from ....bus.transport.compression import compress
from ....bus.transport.keys import Keys, load_keys
from ....bus.transport.trust import Refusal
from ....errors import CoveyError, KeyMismatch, Malformed, UsageError
from ..messages import SERVICE
from ..raft.peer_messages import Part, PeerMessage, Reach

log = logging.getLogger(__name__)

TELL_EVERY = 1.0
"""Minimum seconds between endpoint announcements to one server."""

_DIRECT = frozenset(typing.get_args(PeerMessage)) - {Part}
"""Messages sent over direct links. Snapshot chunks are not urgent and use the brokers' bulk path."""

_decoder = msgspec.msgpack.Decoder(PeerMessage)
_encode = msgspec.msgpack.Encoder().encode


class LinkStats(msgspec.Struct):
    """Traffic counters for one peer."""

    messages_out: int = 0
    bytes_out: int = 0
    messages_in: int = 0
    bytes_in: int = 0
    by_brokers: int = 0
    lost: int = 0
    malformed: int = 0
    downs: int = 0
    reason: str = ""


class PeerTransport:
    """Sends messages to other servers. `hear(node, message, cause)` receives those that arrive over direct links."""

    def __init__(self, bus: Client, hear: Callable[[int, Any, str], None]) -> None:
        self._bus = bus
        self._hear = hear
        self._outbox = Outbox(bus)
        self._loop = asyncio.get_running_loop()
        self._direct: DirectLinks | None = None
        self._place = NodeInfo()
        self._ways: defaultdict[int, LinkStats] = defaultdict(LinkStats)
        self._told: dict[int, float] = {}
        self._announced: dict[int, tuple[str, ...]] = {}
        self._tapped = False
        self._lab = False
        self._opening = False
        self._cut: tuple[list[str], list[str]] = ([], [])
        self._background = Background()

    async def open(self, local: Local) -> None:
        """Start listening if there are other servers. On failure, log a warning and keep using the brokers."""
        self._lab = bool(local.settings.get("lab"))
        addresses = _addresses(local)
        if self._opening or not _others(local) or "security" not in local.settings or not addresses:
            return
        self._opening = True
        try:
            keys = await asyncio.to_thread(_keys, local, addresses)
            self._place = NodeInfo(local.node, local.node_name, local.node_id, local.cluster_id, local.cluster_name)
            self._direct = DirectLinks(
                SERVICE,
                self._place,
                addresses,
                keys,
                self._came,
                self._changed,
                self._tell_refusal,
                self._count,
                self._bus.flush,
            )
        except CoveyError as problem:
            log.warning("direct links to other registry servers are unavailable, using the brokers: %s", problem)
            return
        finally:
            self._opening = False
        self._direct.traffic.cut(*self._cut)
        self.configure(local)

    def configure(self, local: Local) -> None:
        """Apply a change of nodes, keys or servers."""
        if self._direct is None:
            self._background.start(self.open(local), "links to the other registry servers")
            return
        peers = {
            number: Peer(
                str(node.get("name", "")),
                local.server_lists[number] if number in local.server_lists else _places(node),
                str(node.get("key", "")),
            )
            for number, node in local.nodes.items()
            if number != local.node
        }
        servers = _others(local)
        self._direct.listen(_addresses(local))
        self._direct.configure(peers, servers, local.ways)
        for number in self._ways.keys() - set(servers):
            del self._ways[number]

    def reached(self, node: int, reach: Reach) -> None:
        """Record the endpoints that a peer announced."""
        if self._direct:
            self._direct.reach(node, reach.endpoints)

    def put(self, effect: Send) -> None:
        """Send a message."""
        number, message = effect.to.node, effect.message
        if self._direct is None or type(message) not in _DIRECT:
            self._outbox.put(effect)
        elif self._direct.ready(number):
            self._send(self._direct, number, message, effect.cause)
            if self._announced.get(number, self._direct.endpoints) != self._direct.endpoints:
                self._tell(effect, number, self._direct)
        else:
            self._outbox.put(effect)
            self._ways[number].by_brokers += 1
            self._tell(effect, number, self._direct)

    async def run(self) -> None:
        """Send brokered messages and track taps and lab partitions until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._outbox.run())
            tasks.create_task(self._hear_taps())
            tasks.create_task(self._hear_cuts())

    def state(self) -> list[dict[str, Any]]:
        """Return each peer's link state and counters. `silence` is the seconds since the link last received data."""
        found = []
        if direct := self._direct:
            for number, way in sorted(self._ways.items()):
                silence, counted = direct.silence(number), direct.state(number)
                up = {"number": number, "up": silence is not None, "silence": silence}
                found.append({**up, **msgspec.structs.asdict(way), "resent": counted.get("resent", 0)})
        return found

    def refused(self) -> dict[str, int]:
        """Return the counts of rejected connections and malformed messages, by reason."""
        return dict(sorted(self._direct.refused.items())) if self._direct else {}

    def traffic(self) -> list[dict[str, Any]]:
        """Return direct-link traffic by network."""
        return self._direct.traffic.state() if self._direct else []

    async def close(self) -> None:
        """Close the links."""
        await self._background.close()
        if self._direct:
            direct, self._direct = self._direct, None
            direct.close()

    # --- inside -------------------------------------------------------------------------------------------------

    def _tell(self, effect: Send, number: int, direct: DirectLinks) -> None:
        """Say where this server listens to one that is to dial it."""
        now = self._loop.time()
        if number < self._place.number and now - self._told.get(number, float("-inf")) >= TELL_EVERY:
            self._told[number], self._announced[number] = now, direct.endpoints
            self._outbox.put(Send(effect.to, Reach(direct.endpoints)))

    def _send(self, direct: DirectLinks, number: int, message: Any, cause: str) -> None:
        way = self._ways[number]
        body, compressed = compress(_encode(message))
        head = _head(self._place.cluster_id, self._place.number, number, type(message).__name__, compressed, cause)
        try:
            direct.send(number, [head, body])
        except CoveyError as problem:  # as good as lost on the way
            way.lost += 1
            log.debug("cannot send to node %d: %s", number, problem)
            return
        way.messages_out += 1
        way.bytes_out += len(body)
        if self._tapped:
            self._show("out", head, body)

    def _came(self, number: int, header: Header, body: bytes | memoryview) -> None:
        way = self._ways[number]
        try:
            message = _decoder.decode(codec.unpack_body(body, header.compressed))
        except (Malformed, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as problem:
            if not way.malformed:
                log.warning("malformed registry message from node %d: %s", number, problem)
            way.malformed += 1
            if self._direct:
                count_malformed(self._direct.counters, "body")
            return
        way.messages_in += 1
        way.bytes_in += len(body)
        if self._tapped:
            self._show("in", codec.encode_header(header), body)
        self._hear(number, message, header.cause(0))

    async def _hear_taps(self) -> None:
        async with self._bus.subscribe(TAP_TOPIC) as events:
            async for event in events:
                self._tapped = bool(event.body["on"])

    async def _hear_cuts(self) -> None:
        """On a node of a lab the direct links are cut with all others."""
        if not self._lab:
            return
        async for event in self._bus.subscribe(CUT_TOPIC):
            self._cut = event.body["out"], event.body["into"]
            if self._direct:
                self._direct.traffic.cut(*self._cut)

    def _show(self, direction: str, head: bytes, body: bytes | memoryview) -> None:
        """Give this node's broker a copy for its taps."""
        self._background.start(self._copy(direction, head, bytes(body)), "a copy for the tap")

    async def _copy(self, direction: str, header: bytes, body: bytes) -> None:
        with suppress(CoveyError):
            await self._bus.send("bus", "tap_show", direction=direction, header=header, body=body)

    def _changed(self, number: int, up: bool, reason: str) -> None:
        way = self._ways[number]
        if not up:
            way.downs += 1
            way.reason = reason
            self._told.pop(number, None)
        log.info("the direct link with registry server %d %s", number, "is up" if up else f"is down: {reason}")

    def _tell_refusal(self, refusal: Refusal) -> None:
        """A refusal goes where those of the broker go, so the audit log has it."""
        self._background.start(self._say_refusal(msgspec.to_builtins(refusal)), "report a refusal")

    def _count(self, grown: dict[str, int]) -> None:
        """What was refused and not understood counts with what the broker refused."""
        self._background.start(self._say_counts(grown), "report refusal counts")

    async def _say_counts(self, grown: dict[str, int]) -> None:
        with suppress(CoveyError):  # it is in the registry's status
            await self._bus.send("bus", "count", grown=grown)

    async def _say_refusal(self, body: dict[str, Any]) -> None:
        with suppress(CoveyError):  # it is counted
            await self._bus.publish(REFUSED_TOPIC, body)


@lru_cache(maxsize=64)
def _head(cluster: str, source: int, to: int, kind: str, compressed: bool, cause: str) -> bytes:
    """Return the header frame of a message; most are like the one before."""
    header = Header(
        Kind.REQUEST,
        source=f"{SERVICE}@{source}",
        destination=f"{SERVICE}@{to}",
        topic=f"{SERVICE}.message.{kind.lower()}",
        cluster=cluster,
        role=Role.COMPONENT,
        compressed=compressed,
        causes=(cause,),
    )
    return codec.encode_header(header)


def _addresses(local: Local) -> tuple[str, ...]:
    return tuple(local.nodes.get(local.node, {}).get("addresses", ()))


def _places(node: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(endpoint(address, int(node.get("port", 0))) for address in node.get("addresses", ()))


def _others(local: Local) -> list[int]:
    return [number for number in local.registry_servers if number != local.node]


def _keys(local: Local, addresses: Sequence[str]) -> Keys | None:
    """Return the node's key pair, None in mode open; raises KeyFileError, KeyMismatch, UsageError. Blocks.

    Only what says that it is open is, and only at loopback addresses.
    """
    security = local.settings["security"]
    if security["mode"] == "open":
        if not all(ipaddress.ip_interface(each).ip.is_loopback for each in addresses):
            raise UsageError("security mode open requires that all addresses are loopback addresses")
        return None
    keys = load_keys(security["key"])
    if keys.public != local.nodes[local.node].get("key"):
        raise KeyMismatch(f"{security['key']} does not match the key registered for this node")
    return keys
