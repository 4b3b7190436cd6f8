"""In curve mode, everyone who must not get in is refused, counted and reported, and delivers nothing (INV-33)."""

import asyncio
import contextlib
import socket as sockets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq
from covey import errors
from covey.bus import codec
from covey.bus.messages import HELLO, Envelope, Hello, Kind, NodeInfo, Peer, Role
from covey.bus.peers import session
from covey.bus.peers.join_port import LIMITS
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.services.service import Request, verb
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport.keys import Keys
from msgspec import msgpack
from support.bus.zeromq_peer import RawPeer
from support.faults.tcp_recorder import Recorder
from support.nodes.with_fake_dcm import free_port
from support.waiting import wait_until

TOPICS = ("door.knock",)


class RecordingService:
    """A service that records every call."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, str, str]] = []

    @verb(Role.LOOK)
    async def knock(self, request: Request, *, word: str = "", long: bytes = b"") -> list[str]:
        """Allowed on the join port."""
        self.calls.append((request.source, request.role.name, request.key, word))
        return [request.source, request.role.name, request.key]

    @verb(Role.LOOK)
    async def look(self, request: Request, *, word: str = "") -> None:
        """Not allowed on the join port."""
        self.calls.append((request.source, request.role.name, request.key, word))

    @verb(Role.LOOK)
    async def hang(self, request: Request) -> None:
        """Never respond."""
        self.calls.append((request.source, request.role.name, request.key, "hang"))
        await asyncio.Event().wait()

    def words(self) -> list[str]:
        return [word for *_, word in self.calls]


class Node:
    """A running broker, a client on it, and its keys."""

    def __init__(self, number: int, port: int, keys: Keys | None, broker: Broker, bus: Client) -> None:
        self.number, self.port, self.keys, self.broker, self.bus = number, port, keys, broker, bus
        self.refused: list[dict[str, Any]] = []

    @property
    def peer(self) -> Peer:
        return Peer(f"n{self.number}", (self.address(),), self.keys.public if self.keys else "")

    def address(self, port_offset: int = 0) -> str:
        return f"127.1.0.{self.number}:{self.port + port_offset}"

    def join_address(self) -> str:
        """Return the address of the join port, with this node's key."""
        assert self.keys
        return f"{self.address(1)}#{self.keys.public}"

    def set_peers(self, *others: Node, number: int | None = None, boot: str = "boot") -> None:
        own = self.number if number is None else number
        info = NodeInfo(own, f"n{own}", f"id{own}", "c1", "lab", boot)
        self.broker.configure(info, {other.number: other.peer for other in others})

    def count(self, reason: str) -> int:
        return self.broker.router.counters[f"refused_{reason}"]

    def has_no_refusals(self) -> bool:
        return not any(name.startswith("refused_") for name in self.broker.router.counters)


@asynccontextmanager
async def node(folder: Path, number: int, port: int, keys: Keys | None) -> AsyncIterator[Node]:
    settings = BrokerSettings(
        f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port, keys=keys, join_topics=TOPICS if keys else ()
    )
    async with run_broker(settings) as (broker, _), connect(f"{folder}/{number}") as bus:
        running = Node(number, port, keys, broker, bus)

        async def listen() -> None:
            async for event in bus.subscribe("bus.refused"):
                running.refused.append(event.body)

        listening = asyncio.ensure_future(listen())
        try:
            yield running
        finally:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)


@asynccontextmanager
async def pair(folder: Path) -> AsyncIterator[tuple[Node, Node, RecordingService]]:
    """Run nodes 1 and 2 of one cluster. Node 1 provides the service."""
    port = free_port()
    service = RecordingService()
    async with (
        node(folder, 1, port, Keys.make()) as first,
        node(folder, 2, port, Keys.make()) as second,
        first.bus.serve("door", service),
    ):
        first.set_peers(second)
        second.set_peers(first)
        yield first, second, service
        first.broker.router.check_invariants()


async def refused_call(bus: Client, node: int | str, verb: str = "look", match: str | None = None) -> None:
    with pytest.raises(errors.Unreachable, match=match):
        await bus.call("door", verb, word="forbidden", node=node, timeout=5)


async def test_nodes_of_one_cluster_talk_and_each_knows_the_others_key(folder: Path) -> None:
    async with pair(folder) as (first, second, _):
        assert second.keys
        assert await second.bus.call("door", "knock", node=1) == [f"{second.bus.name}@2", "ADMIN", second.keys.public]
        assert await first.bus.call("door", "knock") == [f"{first.bus.name}@1", "ADMIN", ""]
        assert first.keys
        assert (await second.bus.call("door", "knock", node=f"{first.address()}#{first.keys.public}"))[
            2
        ] == second.keys.public
        assert first.has_no_refusals()
        assert second.has_no_refusals()
        security = (await first.bus.call("bus", "status"))["security"]
        assert (security["mode"], security["key"], security["trusted"]) == ("curve", first.keys.public, 2)
        assert security["handshakes"] >= 2
        assert first.keys.secret not in str(await first.bus.call("bus", "status"))
        assert first.keys.secret not in str(first.broker.settings)


async def test_an_unknown_key_is_refused_counted_and_reported(folder: Path) -> None:
    async with pair(folder) as (first, second, service), node(folder, 3, first.port, Keys.make()) as third:
        third.set_peers(first, second)
        assert third.keys
        await refused_call(third.bus, 1, match="does not trust")
        await wait_until(lambda: first.count("unknown_key") >= 1)
        await wait_until(lambda: bool(first.refused))
        assert first.refused[0] == {
            "reason": "unknown_key",
            "address": "127.1.0.3",
            "key": third.keys.public,
            "count": 1,
        }
        assert service.calls == []
        await second.bus.call("door", "knock", node=1)


async def test_the_key_of_a_node_that_was_undefined_is_refused(folder: Path) -> None:
    async with pair(folder) as (first, second, service):
        first.set_peers()
        await refused_call(second.bus, 1, match="does not trust")
        await wait_until(lambda: first.count("revoked") >= 1)
        assert first.count("unknown_key") == 0
        assert service.calls == []


async def test_a_key_revoked_before_the_broker_started_is_counted_as_revoked(folder: Path) -> None:
    async with pair(folder) as (first, second, _), node(folder, 3, first.port, Keys.make()) as third:
        assert third.keys and second.keys and first.broker.peers.authorizer
        first.broker.peers.authorizer.trust.add_revoked([third.keys.public, second.keys.public])
        third.set_peers(first, second)
        await refused_call(third.bus, 1, match="does not trust")
        await wait_until(lambda: first.count("revoked") >= 1)
        assert first.count("unknown_key") == 0
        await second.bus.call("door", "knock", node=1)  # This node has been defined again since.


async def test_a_valid_key_with_the_number_of_another_node_is_refused(folder: Path) -> None:
    async with pair(folder) as (first, second, service), node(folder, 3, first.port, Keys.make()) as third:
        first.set_peers(second, third)
        second.set_peers(first, number=3)
        await refused_call(second.bus, 1)
        await wait_until(lambda: first.count("wrong_node") >= 1)
        await wait_until(lambda: any(refusal["reason"] == "wrong_node" for refusal in first.refused))
        assert service.calls == []
        second.set_peers(first)
        await second.bus.call("door", "knock", node=1)


async def test_a_node_cannot_change_its_number_on_an_open_connection(folder: Path) -> None:
    async with pair(folder) as (first, second, service), node(folder, 3, first.port, Keys.make()) as third:
        first.set_peers(second, third)
        await second.bus.call("door", "knock", word="mine", node=1)
        hang = asyncio.ensure_future(second.bus.call("door", "hang", node=1, timeout=20))
        await wait_until(lambda: "hang" in service.words())
        second.set_peers(first, number=3)
        with pytest.raises(errors.Unreachable):
            await hang
        await refused_call(second.bus, 1)
        await wait_until(lambda: first.count("wrong_node") >= 1)
        assert service.words() == ["mine", "hang"]


async def test_a_peer_without_encryption_is_refused(folder: Path) -> None:
    async with pair(folder) as (first, _, service), node(folder, 3, first.port, None) as third:
        third.set_peers(first)
        for _ in range(50):
            await refused_call(third.bus, 1, match="handshake")
            if first.count("null"):
                break
        assert first.count("null") >= 1
        assert service.calls == []
        with pytest.raises(errors.UsageError, match="mode open"):
            await third.bus.call("door", "look", node=first.join_address())


async def test_a_listener_without_the_expected_key_is_not_trusted(folder: Path) -> None:
    """The connecting side authenticates the listener, so an impostor at node 1's address learns nothing."""

    async with pair(folder) as (first, second, service):
        second.broker.configure(
            second.broker.router.directory.node,
            {1: Peer("n1", (first.address(),), Keys.make().public), 4: Peer("n4", (first.address(),))},
        )
        await refused_call(second.bus, 1, match="handshake")
        await wait_until(lambda: first.count("wrong_key") >= 1)
        await refused_call(second.bus, 4, match="no key of n4 is known")
        with pytest.raises(errors.UsageError, match="requires its public key"):
            await second.bus.call("door", "look", node=first.address())
        assert service.calls == []


async def test_revocation_fails_the_calls_in_flight_in_both_directions(folder: Path) -> None:
    other = RecordingService()
    async with pair(folder) as (first, second, service), second.bus.serve("door", other):
        inbound_call = asyncio.ensure_future(second.bus.call("door", "hang", node=1, timeout=20))
        outbound_call = asyncio.ensure_future(first.bus.call("door", "hang", node=2, timeout=20))
        await wait_until(
            lambda: bool(service.calls) and bool(other.calls) and bool(first.broker.peers.inbound.public_keys())
        )
        first.set_peers()
        with pytest.raises(errors.Unreachable, match="no longer a peer of this node"):
            await outbound_call
        with pytest.raises(errors.Unreachable):
            await inbound_call
        assert first.broker.peers.inbound.public_keys() == {}
        assert first.broker.router.inbound_peers == {}
        assert first.broker.peers.links.state() == []
        await refused_call(second.bus, 1)
        first.set_peers(second)
        await second.bus.call("door", "knock", node=1)


class ManualPeer:
    """A peer that sends the protocol's frames by hand, and ignores being disconnected."""

    def __init__(self, target: Node, keys: Keys, address: str) -> None:
        assert target.keys
        self.port = RawPeer(address, keys, target.keys.public, RECONNECT_IVL=5)
        self.number, self.sequence, self.attempt = 4711, 0, 0

    def open(self) -> None:
        self.attempt += 1
        self.sequence = 0
        self.port.send([session.encode_frame(session.OPEN, self.number, self.attempt)])

    def send(self, envelope: Envelope, body: object = None) -> None:
        self.sequence += 1
        data = session.encode_frame(session.DATA, self.number, self.sequence)
        self.port.send([data, codec.encode_envelope(envelope), msgpack.encode(body)])

    def hello(self, number: int) -> None:
        self.send(Envelope(Kind.CONTROL, topic=HELLO), Hello(node=NodeInfo(number, "x", "x", "c1", "lab", "b")))

    def request(self, source: str, word: str, verb: str = "knock", **fields: Any) -> None:
        envelope = Envelope(
            Kind.REQUEST, (self.sequence + 1,), source, "door@1", f"door.{verb}", role=Role.COMPONENT, uid=0, **fields
        )
        self.send(envelope, {"word": word})

    def close(self) -> None:
        self.port.close()


async def test_a_revoked_peer_that_keeps_sending_is_ignored(folder: Path) -> None:
    """Its handshake was authorized before the revocation, so the key is checked on every message."""

    async with pair(folder) as (first, second, service):
        assert second.keys
        manual = ManualPeer(first, second.keys, first.address())
        try:
            manual.open()
            manual.hello(2)
            manual.request("dcm@2", "while trusted")
            await wait_until(lambda: service.words() == ["while trusted"])
            assert service.calls[0] == ("dcm@2", "COMPONENT", second.keys.public, "while trusted")
            await wait_until(lambda: bool(manual.port.received))
            first.set_peers()
            before = len(manual.port.received)
            for number in range(5):
                manual.request("dcm@2", "afterwards")
                manual.number += number
                manual.open()
                manual.hello(2)
                manual.request("dcm@2", "anew")
            await wait_until(lambda: first.count("revoked") >= 1)
            assert not first.broker.peers.inbound.connection_count or first.broker.peers.inbound.public_keys() == {}
            assert service.words() == ["while trusted"]
            assert len(manual.port.received) <= before + 2  # It gets the end of its session, and nothing more.
            await wait_until(lambda: [refusal["reason"] for refusal in first.refused] == ["revoked"])
        finally:
            manual.close()
        first.set_peers(second)
        again = ManualPeer(first, second.keys, first.address())
        again.number += 1  # A session number is never reused.
        try:
            again.open()
            again.hello(2)
            again.request("dcm@2", "trusted again")
            await wait_until(lambda: service.words() == ["while trusted", "trusted again"])
        finally:
            again.close()


@pytest.mark.parametrize("number", [0, 1, 3, 99, -2])
async def test_a_peer_that_claims_another_node_number_is_ignored(folder: Path, number: int) -> None:
    async with pair(folder) as (first, second, service), node(folder, 3, first.port, Keys.make()) as third:
        first.set_peers(second, third)
        assert second.keys
        manual = ManualPeer(first, second.keys, first.address())
        try:
            manual.open()
            manual.hello(number)
            manual.request(f"dcm@{number}", "forbidden")
            await wait_until(lambda: first.count("wrong_node") == 1)
            manual.number += 1
            manual.open()
            manual.request(f"dcm@{number}", "without hello")
            manual.hello(2)
            manual.request(f"dcm@{number}", "as another")
            await wait_until(lambda: first.broker.router.counters["forged_source"] == 1)
            manual.request("dcm@2", "as itself")
            await wait_until(lambda: bool(service.calls))
            assert service.words() == ["as itself"]
        finally:
            manual.close()


async def test_an_unconfigured_broker_admits_nobody(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port, Keys.make()) as first, node(folder, 2, port, Keys.make()) as second:
        second.set_peers(first)
        await refused_call(second.bus, 1)
        await wait_until(lambda: first.count("not_ready") >= 1)
        first.set_peers(second)
        with pytest.raises(errors.NoService):
            await second.bus.call("door", "knock", node=1)


# --- the join port --------------------------------------------------------------------------------------------------


async def test_a_join_caller_reaches_only_the_join_methods_and_is_anonymous(folder: Path) -> None:
    async with pair(folder) as (first, _, service), node(folder, 3, first.port, Keys.make()) as third:
        assert third.keys
        identity = await third.bus.call("door", "knock", node=first.join_address())
        assert identity == ["join-1@0", "LOOK", third.keys.public]
        third.set_peers(number=1)  # It is in its own cluster now, and still anonymous here.
        async with connect(f"{folder}/3", name="dcm") as dcm:
            source, role, key = await dcm.call("door", "knock", node=first.join_address())
        assert (role, key) == ("LOOK", third.keys.public)
        assert source.startswith("join-")
        for method in ("look", "hang", "describe"):
            with pytest.raises(errors.Timeout):
                await third.bus.call("door", method, node=first.join_address(), timeout=0.1)
        with pytest.raises(errors.Timeout):
            await third.bus.call("bus", "status", node=first.join_address(), timeout=0.1)
        await wait_until(lambda: first.count("join_topic") == 4)
        assert service.words() == ["", ""]
        await wait_until(lambda: bool(first.refused))
        assert first.refused[0]["reason"] == "join_topic"
        assert first.refused[0]["key"] == third.keys.public
        await refused_call(
            third.bus, f"{first.address()}#{first.keys.public if first.keys else ''}", match="does not trust"
        )


async def test_each_join_caller_gets_only_its_own_responses(folder: Path) -> None:
    port = free_port()
    async with pair(folder) as (first, second, _), contextlib.AsyncExitStack() as stack:
        others = [await stack.enter_async_context(node(folder, n, port, Keys.make())) for n in (3, 4, 5)]
        calls = [
            (other, other.bus.call("door", "knock", node=first.join_address()))
            for other in [second, *others]
            for _ in range(3)
        ]
        for other, call in calls:
            assert other.keys
            assert (await call)[2] == other.keys.public


async def test_a_join_caller_over_the_rate_limit_is_ignored_and_others_are_not(folder: Path) -> None:
    port = free_port()
    async with (
        pair(folder) as (first, _, service),
        node(folder, 3, port, Keys.make()) as third,
        node(folder, 4, port, Keys.make()) as fourth,
    ):
        flood = []
        for number in range(100):
            call = third.bus.call("door", "knock", word=f"{number}", node=first.join_address(), timeout=1)
            flood.append(asyncio.ensure_future(call))
            await asyncio.sleep(0)
        await wait_until(lambda: first.count("join_rate") > 50)
        await fourth.bus.call("door", "knock", node=first.join_address())
        responses = await asyncio.gather(*flood, return_exceptions=True)
        assert sum(isinstance(response, errors.Timeout) for response in responses) > 50
        assert 5 <= len(service.calls) < 50
        await wait_until(lambda: first.refused)
        assert {refusal["reason"] for refusal in first.refused} == {"join_rate"}


@pytest.mark.slow
async def test_a_large_frame_closes_a_join_connection(folder: Path) -> None:
    async with pair(folder) as (first, second, service), node(folder, 3, first.port, Keys.make()) as third:
        with pytest.raises((errors.Unreachable, errors.Timeout)):
            await third.bus.call("door", "knock", word="x" * 10, long=b"y" * 5000, node=first.join_address(), timeout=1)
        assert service.calls == []
        await second.bus.call("door", "knock", node=1)


@pytest.mark.parametrize("above", [0, 1], ids=["peer-port", "join-port"])
async def test_garbage_in_a_session_is_counted_and_hurts_nobody(folder: Path, above: int) -> None:
    async with pair(folder) as (first, second, service):
        assert second.keys
        manual = ManualPeer(first, Keys.make() if above else second.keys, first.address(above))
        try:
            manual.open()
            for frames in ([b""], [b"\0"], [b"x" * 34], [b"\1" * 34, b"", b""], [b"", b"", b"", b""]):
                manual.port.send(frames)
            manual.sequence += 1
            manual.port.send([session.encode_frame(session.DATA, manual.number, manual.sequence), b"\xff\xff", b"\xc1"])
            manual.sequence += 1
            manual.port.send([session.encode_frame(session.DATA, manual.number, manual.sequence), b"", b""])
            if above:
                await wait_until(lambda: first.count("join_malformed") == 2)
            counters = first.broker.router.counters
            await wait_until(lambda: counters["malformed version"] and counters["malformed session"] >= 4)
            await second.bus.call("door", "knock", node=1)
        finally:
            manual.close()
        assert service.words() == [""]


@pytest.mark.slow
async def test_a_flooding_join_caller_is_disconnected_and_does_not_delay_peers(folder: Path) -> None:
    async with pair(folder) as (first, second, _):
        manual = ManualPeer(first, Keys.make(), first.address(1))
        stop = False

        async def flood() -> None:
            while not stop:
                with contextlib.suppress(zmq.Again):
                    for _ in range(200):
                        manual.port.send([b"garbage"])
                await asyncio.sleep(0)

        began = asyncio.get_running_loop().time()
        flooding = asyncio.ensure_future(flood())
        try:
            await wait_until(lambda: first.count("join_rate") >= 3)  # It reconnects, and is disconnected each time.
            for _ in range(50):
                await second.bus.call("door", "knock", node=1)
            assert first.broker.peers.join_port
            read = first.broker.peers.join_port._inbound._acceptor.counters["malformed"]
            refilled = LIMITS.rate * (asyncio.get_running_loop().time() - began)
            connections = 1 + first.count("join_rate") + first.count("handshake")  # A slow connection times out first.
            assert read <= connections * (LIMITS.burst + 1) + refilled
        finally:
            stop = True
            await flooding
            manual.close()


async def test_idle_connections_do_not_lock_out_a_join_caller(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.bus.peers.join_port.LIMITS", LIMITS._replace(connections=20))

    async with pair(folder) as (first, second, _), node(folder, 3, first.port, Keys.make()) as third:
        raw = [
            sockets.create_connection(("127.1.0.1", first.port + port_offset))
            for port_offset in (0, 1)
            for _ in range(100)
        ]
        try:
            await second.bus.call("door", "knock", node=1)
            await third.bus.call("door", "knock", node=first.join_address())
            await wait_until(lambda: first.count("join_full") >= 80)
            assert first.broker.peers.join_port
            assert first.broker.peers.join_port.connection_count <= 20
            await third.bus.call("door", "knock", node=first.join_address())
            await second.bus.call("door", "knock", node=1)
        finally:
            for connection in raw:
                connection.close()


async def test_a_recorded_session_cannot_be_replayed(folder: Path) -> None:
    """Replaying all bytes of a session delivers nothing a second time."""

    async with pair(folder) as (first, second, service):
        with Recorder(("127.1.0.1", first.port)) as proxy:
            peer = Peer("n1", (f"127.0.0.1:{proxy.port}",), first.peer.key)
            second.broker.configure(second.broker.router.directory.node, {1: peer})
            await second.bus.call("door", "knock", word="pay 100", node=1)
            assert service.words() == ["pay 100"]
            assert b"pay 100" not in b"".join(b"".join(pieces) for pieces in proxy.sent)
            for pieces in (True, False):
                await asyncio.to_thread(proxy.play, 0, pieces=pieces)
            assert service.words() == ["pay 100"]
            await second.bus.call("door", "knock", word="pay 1", node=1)
        assert service.words() == ["pay 100", "pay 1"]


@pytest.mark.slow
@pytest.mark.parametrize(("above", "frames"), [(0, 5000), (1, 250)], ids=["peer-port", "join-port"])
async def test_an_endless_message_does_not_disturb_established_links(folder: Path, above: int, frames: int) -> None:
    """libzmq sends only finished messages, so a proxy withholds the end of this one."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        left = frames * 4000
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data[:left])
                left = max(left - len(data), 0)
                await writer.drain()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.1.0.1", first.port + above)
        await asyncio.gather(forward(reader, upstream_writer), forward(upstream_reader, writer))
        disconnected.set()

    disconnected = asyncio.Event()
    async with pair(folder) as (first, second, _), await asyncio.start_server(relay, "127.0.0.1") as proxy:
        await second.bus.call("door", "knock", node=1)
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        sender = RawPeer(address, Keys.make() if above else second.keys, first.peer.key, RECONNECT_IVL=-1)
        with contextlib.closing(sender):
            sender.send([session.encode_frame(session.OPEN, 4711, 1)])
            sender.send([bytes(4000)] * (frames + 1))
            while not disconnected.is_set():
                await second.bus.call("door", "knock", node=1)
        assert first.broker.router.counters["malformed huge"] == 1
        assert [(link.downs, link.resumed) for link in second.broker.peers.links.state()] == [(0, 0)]
