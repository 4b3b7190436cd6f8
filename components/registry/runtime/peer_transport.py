"""Transport between registry servers: direct links where possible, otherwise the brokers.

A direct link saves two broker hops and needs no configuration. Each server listens on its node's port + 2, announces
that through the brokers (`DirectEndpoints`) and authenticates with the node's key. Any failure falls back to the
brokers and is not reported to Raft, which tolerates the resulting loss, duplication and reordering.

Heartbeats, votes and responses are small and valid in any order, so they use the brokers once the direct link falls
silent. Appends stay on it for as long as it is up. A silent link may only be slow, and an append that overtook the
others would make Raft send them again over the same line.
"""

import asyncio
import ipaddress
import logging
import typing
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal

import msgspec
from covey.bus import codec
from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.machine import Message, Send
from covey.bus.messages import CUT_TOPIC, REFUSED_TOPIC, TAP_TOPIC, Envelope, Kind, NodeInfo, Peer, Role
from covey.bus.peers.direct_links import DirectLinks
from covey.bus.peers.endpoints import count_malformed
from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import Local
from covey.bus.rpc.driver import Background, Outbox
from covey.bus.rpc.typed.interface import OneWay
from covey.bus.server.interface import call_broker
from covey.bus.text.node_names import NodeNames
from covey.bus.transport.compression import compress
from covey.bus.transport.keys import Keys, load_keys
from covey.bus.transport.trust import Refusal
from covey.components.interfaces.registry import DirectLink
from covey.components.registry.messages import SERVICE
from covey.components.registry.raft.peer_messages import AppendEntries, DirectEndpoints, InstallSnapshot, PeerMessage
from covey.config.host_port import endpoint
from covey.errors import CoveyError, KeyMismatch, Malformed, UsageError

log = logging.getLogger(__name__)

PORT_OFFSET = 2
"""Added to the node's port. The port in between is the join port."""

ANNOUNCE_INTERVAL_SECONDS = 1.0
"""Minimum time between endpoint announcements to one server."""

_DIRECT_MESSAGES = frozenset(typing.get_args(PeerMessage)) - {InstallSnapshot}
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
    """Sends messages to other servers. `on_message(node, message, cause)` gets those that arrive over direct links."""

    def __init__(self, bus: Client, on_message: Callable[[int, Any, str], None]) -> None:
        self._bus = bus
        self._on_message = on_message
        self._outbox = Outbox(bus)
        self._loop = asyncio.get_running_loop()
        self._direct: DirectLinks | None = None
        self._node = NodeInfo()
        self.names = NodeNames()
        self._stats: defaultdict[int, LinkStats] = defaultdict(LinkStats)
        self._announced_at: dict[int, float] = {}
        self._announced_endpoints: dict[int, tuple[str, ...]] = {}
        self._tapped = False
        self._is_lab = False
        self._opening = False
        self._partition: tuple[list[str], list[str]] = ([], [])
        self._background = Background()
        self._is_closed = False

    async def open(self, local: Local) -> None:
        """Start listening if there are other servers. On failure, log a warning and keep using the brokers."""
        self.names = NodeNames.from_definitions(local.nodes)
        self._is_lab = bool(local.settings.get("lab"))
        addresses = _own_addresses(local)
        if self._opening or self._direct:
            return
        if not _other_servers(local) or "security" not in local.settings or not addresses:
            return
        self._opening = True
        try:
            keys = await asyncio.to_thread(_load_node_keys, local, addresses)
            self._node = NodeInfo(local.node, local.node_name, local.node_id, local.cluster_id, local.cluster_name)
            self._direct = DirectLinks(
                SERVICE,
                self._node,
                addresses,
                keys,
                self._on_frame,
                self._on_link_changed,
                self._on_refusal,
                self._on_counters_grown,
                self._bus.flush,
                _choose_port(local),
            )
        except CoveyError as error:
            log.warning("direct links to other registry servers are unavailable, using the brokers: %s", error)
            return
        finally:
            self._opening = False
        port = self._direct.port
        if port and (others := [bound for bound in self._direct.endpoints if not bound.endswith(f":{port}")]):
            log.warning("port %d is taken, so direct links use %s, which a firewall may block", port, ", ".join(others))
        self._direct.traffic.cut(*self._partition)
        self.configure(local)

    def configure(self, local: Local) -> None:
        """Apply a change of nodes, keys or servers."""
        self.names = NodeNames.from_definitions(local.nodes)
        if self._is_closed:
            return
        if self._direct is None:
            self._background.start(self.open(local), "links to the other registry servers")
            return
        peers = {
            number: Peer(
                str(node.get("name", "")),
                local.server_lists[number] if number in local.server_lists else _broker_endpoints(node),
                str(node.get("key", "")),
            )
            for number, node in local.nodes.items()
            if number != local.node
        }
        servers = _other_servers(local)
        self._direct.port = _choose_port(local)
        self._direct.listen(_own_addresses(local))
        self._direct.configure(peers, servers, local.ways)
        for number in self._stats.keys() - set(servers):
            del self._stats[number]

    def record_endpoints(self, node: int, announcement: DirectEndpoints) -> None:
        """Record the endpoints that a peer announced."""
        if self._direct:
            self._direct.reach(node, announcement.endpoints)

    def send(self, effect: Send) -> None:
        """Send a message."""
        number, message = effect.to.node, effect.message
        if self._direct is None or type(message) not in _DIRECT_MESSAGES:
            self._outbox.put(effect)
        elif _takes_direct_link(self._direct, number, message):
            self._send_direct(self._direct, number, message, effect.cause)
            if self._announced_endpoints.get(number, self._direct.endpoints) != self._direct.endpoints:
                self._announce_endpoints(effect, number, self._direct)
        else:
            self._outbox.put(effect)
            self._stats[number].by_brokers += 1
            self._announce_endpoints(effect, number, self._direct)

    async def run(self) -> None:
        """Send brokered messages and track taps and lab partitions until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._outbox.run())
            tasks.create_task(self._track_taps())
            tasks.create_task(self._track_lab_partitions())

    def link_status(self) -> list[DirectLink]:
        """Return each peer's link state and counters."""
        rows = []
        if direct := self._direct:
            for number, stats in sorted(self._stats.items()):
                silence, resent = direct.silence(number), direct.state(number).get("resent", 0)
                counters = msgspec.structs.asdict(stats)
                rows.append(DirectLink(number, silence is not None, silence, **counters, resent=resent))
        return rows

    def refusal_counts(self) -> dict[str, int]:
        """Return the counts of rejected connections and malformed messages, by reason."""
        return dict(sorted(self._direct.refused.items())) if self._direct else {}

    def link_loads(self, peer: int) -> list[LinkLoad]:
        """Return the load of the direct links."""
        return self._direct.loads(peer) if self._direct else []

    def traffic(self) -> list[TrafficCounters]:
        """Return direct-link traffic by network."""
        return self._direct.traffic.counters() if self._direct else []

    async def close(self) -> None:
        """Close the links, even if the call is cancelled. A later change of the servers opens none."""
        self._is_closed = True
        try:
            await self._background.close()
        finally:
            if self._direct:
                direct, self._direct = self._direct, None
                direct.close()

    def _announce_endpoints(self, effect: Send, number: int, direct: DirectLinks) -> None:
        """Announce this server's endpoints to a peer with a lower number, which is the side that connects."""
        now = self._loop.time()
        if (
            number < self._node.number
            and now - self._announced_at.get(number, float("-inf")) >= ANNOUNCE_INTERVAL_SECONDS
        ):
            self._announced_at[number], self._announced_endpoints[number] = now, direct.endpoints
            self._outbox.put(Send(effect.to, DirectEndpoints(direct.endpoints)))

    def _send_direct(self, direct: DirectLinks, number: int, message: Any, cause: str) -> None:
        stats = self._stats[number]
        body, compressed = compress(_encode(message))
        envelope_frame = _encode_envelope(
            self._node.cluster_id, self._node.number, number, message.topic_label, compressed, cause
        )
        try:
            direct.send(number, [envelope_frame, body])
        except CoveyError as error:  # Raft treats this like any lost message.
            stats.lost += 1
            log.debug("cannot send to node %s: %s", self.names[number], error)
            return
        stats.messages_out += 1
        stats.bytes_out += len(body)
        if self._tapped:
            self._mirror_to_tap("out", envelope_frame, body)

    def _on_frame(self, number: int, envelope: Envelope, body: bytes | memoryview) -> None:
        stats = self._stats[number]
        try:
            message = _decoder.decode(codec.unpack_body(body, envelope.compressed))
        except (Malformed, *codec.DECODE_ERRORS) as error:
            if not stats.malformed:
                log.warning("malformed registry message from node %s: %s", self.names[number], error)
            stats.malformed += 1
            if self._direct:
                count_malformed(self._direct.counters, "body")
            return
        stats.messages_in += 1
        stats.bytes_in += len(body)
        if self._tapped:
            self._mirror_to_tap("in", codec.encode_envelope(envelope), body)
        self._on_message(number, message, envelope.cause(0))

    async def _track_taps(self) -> None:
        async with self._bus.subscribe(TAP_TOPIC) as events:
            async for event in events:
                self._tapped = bool(event.body["on"])

    async def _track_lab_partitions(self) -> None:
        """In a lab, apply the broker's simulated partitions to the direct links too."""
        if not self._is_lab:
            return
        async for event in self._bus.subscribe(CUT_TOPIC):
            self._partition = event.body["out"], event.body["into"]
            if self._direct:
                self._direct.traffic.cut(*self._partition)

    def _mirror_to_tap(self, direction: Literal["in", "out"], envelope_frame: bytes, body: bytes | memoryview) -> None:
        """Give this node's broker a copy for its taps."""
        self._background.start(self._send_tap_copy(direction, envelope_frame, bytes(body)), "a copy for the tap")

    async def _send_tap_copy(self, direction: Literal["in", "out"], envelope: bytes, body: bytes) -> None:
        with suppress(CoveyError):
            await call_broker(OneWay(self._bus)).tap_show(direction=direction, header=envelope, body=body)

    def _on_link_changed(self, number: int, up: bool, reason: str) -> None:
        stats = self._stats[number]
        if not up:
            stats.downs += 1
            stats.reason = reason
            self._announced_at.pop(number, None)
        log.info(
            "the direct link with registry server %s %s", self.names[number], "is up" if up else f"is down: {reason}"
        )

    def _on_refusal(self, refusal: Refusal) -> None:
        """Publish a refused connection on the broker's topic for them, so that it reaches the audit log."""
        self._background.start(self._publish_refusal(msgspec.to_builtins(refusal)), "report a refusal")

    def _on_counters_grown(self, increments: dict[str, int]) -> None:
        """Add the refused connections and malformed messages to the broker's counters."""
        self._background.start(self._report_counters(increments), "report refusal counts")

    async def _report_counters(self, increments: dict[str, int]) -> None:
        with suppress(CoveyError):  # The registry's status has the counts too.
            await call_broker(OneWay(self._bus)).count(grown=increments)

    async def _publish_refusal(self, body: dict[str, Any]) -> None:
        with suppress(CoveyError):  # The refusal is still counted.
            await self._bus.publish(REFUSED_TOPIC, body)


def _takes_direct_link(direct: DirectLinks, number: int, message: Message) -> bool:
    if isinstance(message, AppendEntries) and not message.is_heartbeat:
        return direct.is_up(number)
    return direct.ready(number)


@lru_cache(maxsize=64)
def _encode_envelope(cluster: str, source: int, to: int, label: str, compressed: bool, cause: str) -> bytes:
    """Return a message's envelope frame. It is cached because consecutive messages usually have the same one."""
    envelope = Envelope(
        Kind.REQUEST,
        source=f"{SERVICE}@{source}",
        destination=f"{SERVICE}@{to}",
        topic=f"{SERVICE}.message.{label}",
        cluster=cluster,
        role=Role.COMPONENT,
        compressed=compressed,
        causes=(cause,),
    )
    return codec.encode_envelope(envelope)


def _own_addresses(local: Local) -> tuple[str, ...]:
    return tuple(local.nodes.get(local.node, {}).get("addresses", ()))


def _choose_port(local: Local) -> int:
    """Return the port for direct links, or 0 for any. Nodes that share an address may need each other's next ports."""
    hosts = {address.partition("/")[0] for address in _own_addresses(local)}
    for number, node in local.nodes.items():
        if number != local.node and any(address.partition("/")[0] in hosts for address in node.get("addresses", ())):
            return 0
    port = int(local.nodes.get(local.node, {}).get("port", 0))
    return port + PORT_OFFSET if 0 < port <= 65535 - PORT_OFFSET else 0


def _broker_endpoints(node: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(endpoint(address, int(node.get("port", 0))) for address in node.get("addresses", ()))


def _other_servers(local: Local) -> list[int]:
    return [number for number in local.registry_servers if number != local.node]


def _load_node_keys(local: Local, addresses: Sequence[str]) -> Keys | None:
    """Return the node's key pair, or None in security mode `open`, which is allowed only on loopback addresses.

    It blocks, and raises KeyFileError, KeyMismatch or UsageError.
    """
    security = local.settings["security"]
    if security["mode"] == "open":
        if not all(ipaddress.ip_interface(address).ip.is_loopback for address in addresses):
            raise UsageError("security mode open requires that all addresses are loopback addresses")
        return None
    keys = load_keys(security["key"])
    if keys.public != local.nodes[local.node].get("key"):
        raise KeyMismatch(f"{security['key']} does not match the key registered for this node")
    return keys
