"""Real CURVE handshakes with plain libzmq peers: who is admitted, who is refused, and how that is counted."""

import asyncio
import contextlib
import socket as sockets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import zmq
from covey.bus.messages import Kind, Peer
from covey.bus.peers import inbound as inbound_module
from covey.bus.peers.framing import unpack
from covey.bus.peers.inbound import AccessPolicy, InboundLinks
from covey.bus.peers.outbound import Links
from covey.bus.peers.session import ACCEPT, DATA, OPEN, encode_frame, parse_frame
from covey.bus.transport.dealer import Failure
from covey.bus.transport.keys import Keys
from support.bus import raw_zmtp
from support.bus.zeromq_peer import RawPeer
from support.faults.tcp_recorder import Recorder
from support.waiting import wait_until

HOST = "127.0.0.1"


class Server:
    """A CURVE port that records received messages and refusals."""

    def __init__(self) -> None:
        self.keys = Keys.make()
        self.trusted: set[str] = set()
        self.received: list[tuple[bytes, str | None]] = []
        self.refused: list[tuple[str, str, str]] = []
        policy = AccessPolicy(self.keys, self._check_key, lambda *refusal: self.refused.append(refusal))
        self.inbound = InboundLinks(
            lambda _, frames, sender: self.received.append((frames[0], sender.key)), lambda *_: None, policy=policy
        )
        (self.address,) = self.inbound.listen([f"{HOST}:0"])

    def _check_key(self, key: str, address: str) -> str:
        return "" if key in self.trusted else "unknown_key"

    def reasons(self) -> list[str]:
        return [reason for reason, _, _ in self.refused]


@asynccontextmanager
async def running_server() -> AsyncIterator[Server]:
    listener = Server()
    try:
        yield listener
    finally:
        listener.inbound.close()


@asynccontextmanager
async def connected_peer(
    listener: Server, keys: Keys | None, message: bytes = b"hello", **options: object
) -> AsyncIterator[RawPeer]:
    """Connect, and try to open a session and send one message."""
    peer = RawPeer(listener.address, keys, listener.keys.public, **options)
    try:
        number = int.from_bytes((keys.public if keys else "77").encode()[:7], "big")
        peer.send([encode_frame(OPEN, number, 1)])
        peer.send([encode_frame(DATA, number, 1), message, b""])
        yield peer
    finally:
        peer.close()


def make_trusted_keys(listener: Server) -> Keys:
    keys = Keys.make()
    listener.trusted.add(keys.public)
    return keys


async def check_trusted_peer_is_admitted(listener: Server) -> None:
    keys, before = make_trusted_keys(listener), len(listener.received)
    async with connected_peer(listener, keys, b"a friend"):
        await wait_until(lambda: len(listener.received) > before)
    assert listener.received[-1] == (b"a friend", keys.public)


async def test_a_trusted_key_is_admitted_and_attached_to_every_message() -> None:
    async with running_server() as listener:
        keys = make_trusted_keys(listener)
        async with connected_peer(listener, keys) as peer:
            await wait_until(lambda: peer.received)
            type, number, *_ = parse_frame(peer.received[0][0], 1)
            assert type == ACCEPT
            peer.send([encode_frame(DATA, number, 2), b"again", b""])
            await wait_until(lambda: len(listener.received) == 2)
        assert listener.received == [(b"hello", keys.public), (b"again", keys.public)]
        assert listener.refused == []


@pytest.mark.parametrize(
    ("who", "options", "reason"),
    [
        ("stranger", {}, "unknown_key"),
        ("nobody", {}, "null"),
        ("nobody", {"PLAIN_USERNAME": b"root", "PLAIN_PASSWORD": b"root"}, "null"),
        ("stranger", {"CURVE_SERVERKEY": bytes.fromhex(Keys.make().public)}, "wrong_key"),
    ],
    ids=["unknown-key", "null", "plain", "another-server-key"],
)
async def test_a_refused_handshake_is_counted_and_delivers_nothing(
    who: str, options: dict[str, bytes], reason: str
) -> None:
    async with running_server() as listener:
        keys = Keys.make() if who == "stranger" else None
        # The address is unknown if libzmq closes the connection before the loop has seen it.
        while (reason, HOST) not in [refusal[:2] for refusal in listener.refused]:
            seen = len(listener.refused)
            async with connected_peer(listener, keys, **options):
                await wait_until(lambda: len(listener.refused) > seen)  # noqa: B023
            # A peer without CURVE may notice the mismatch first, and disconnect.
            assert set(listener.reasons()) <= ({reason, "hung_up"} if reason == "null" else {reason})
        assert {address for _, address, _ in listener.refused} <= {HOST, ""}
        if reason == "unknown_key":
            assert keys and listener.refused[0][2] == keys.public
        assert listener.received == []
        await check_trusted_peer_is_admitted(listener)


async def test_a_link_exchanges_messages_with_a_plain_libzmq_router() -> None:
    own_keys, peer_keys = Keys.make(), Keys.make()
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    for name, value in (("LINGER", 0), ("CURVE_SERVER", 1), ("CURVE_SECRETKEY", bytes.fromhex(peer_keys.secret))):
        socket.setsockopt(getattr(zmq, name), value)
    port = socket.bind_to_random_port(f"tcp://{HOST}")
    received: list[bytes] = []
    links = Links(
        [],
        lambda _: Peer("it", (f"{HOST}:{port}",), peer_keys.public),
        lambda: [b"hello", b""],
        lambda _, frames, host: received.append(frames[0]),
        lambda _: None,
        lambda *_: None,
        keys=own_keys,
    )
    requests: list[bytes] = []
    try:
        async with asyncio.timeout(60):
            links.send(2, Kind.REQUEST, [b"first", b"x" * 300_000])
            while len(requests) < 2 or not received:
                with contextlib.suppress(zmq.Again):
                    name, *packed = socket.recv_multipart(zmq.NOBLOCK)
                    header_frame, *rest = unpack(packed, 0)
                    type, number, sequence, *_ = parse_frame(header_frame, 1 + len(rest[:2]))
                    if type == OPEN:
                        socket.send_multipart([name, encode_frame(ACCEPT, number, sequence)])
                    elif type == DATA:
                        requests.append(rest[0])
                        body = b"".join(rest[2:])
                        socket.send_multipart([name, encode_frame(DATA, number, sequence), b"heard", b""])
                await asyncio.sleep(0.001)
    finally:
        links.close()
        context.destroy(0)
    assert requests == [b"hello", b"first"]
    assert body == b"x" * 300_000, "in pieces, after its size"


@pytest.mark.slow
async def test_concurrent_handshakes_are_each_decided_correctly(monkeypatch: pytest.MonkeyPatch) -> None:
    # 200 handshakes are slow on a busy host, and the peers send no heartbeats while their messages wait to be read.
    monkeypatch.setattr(inbound_module, "OPEN_TIMEOUT_SECONDS", 90.0)
    monkeypatch.setattr("covey.bus.peers.session.PEER_TIMEOUT_SECONDS", 90.0)
    async with running_server() as listener, contextlib.AsyncExitStack() as stack:
        for number in range(200):
            keys = Keys.make() if number % 2 else make_trusted_keys(listener)
            await stack.enter_async_context(connected_peer(listener, keys, b"%d" % number, RECONNECT_IVL=-1))
        await wait_until(lambda: len(listener.received) + len(listener.refused) >= 200)
        assert sorted(int(sent) for sent, _ in listener.received) == list(range(0, 200, 2))
        assert listener.reasons() == ["unknown_key"] * 100


async def test_silent_connections_do_not_lock_out_a_trusted_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections without a handshake are limited in number and closed after a timeout."""
    monkeypatch.setattr(inbound_module, "OPEN_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(inbound_module, "MAX_OPENING_CONNECTIONS", 250)

    async with running_server() as listener:
        expired: list[bytes] = []  # The timeouts take effect only once the trusted peer is in.
        time_out = listener.inbound._on_open_timeout
        monkeypatch.setattr(listener.inbound, "_on_open_timeout", expired.append)
        raw: list[sockets.socket] = []
        try:
            for _ in range(300):
                connection = sockets.socket()
                connection.setblocking(False)
                connection.connect_ex((HOST, int(listener.address.rpartition(":")[2])))
                raw.append(connection)
            await wait_until(lambda: listener.reasons().count("handshake") == 50)
            assert listener.inbound.connection_count <= 250
            await check_trusted_peer_is_admitted(listener)
            await wait_until(lambda: len(expired) > 300)
            for name in expired:
                time_out(name)
            await wait_until(lambda: listener.reasons().count("handshake") >= 300)
            await wait_until(lambda: listener.inbound.connection_count == 0)
        finally:
            for connection in raw:
                connection.close()


async def test_replayed_bytes_of_a_session_deliver_nothing() -> None:
    """Each connection has new session keys, so a recording of a trusted peer is useless."""

    async with running_server() as listener:
        with Recorder((HOST, int(listener.address.rpartition(":")[2]))) as proxy:
            real, listener.address = listener.address, f"{HOST}:{proxy.port}"
            async with connected_peer(listener, make_trusted_keys(listener), b"pay 100"):
                await wait_until(lambda: listener.received)
            listener.address = real
            assert len(b"".join(proxy.sent[0])) > 300
            before = list(listener.received)
            for pieces in (False, True):
                await asyncio.to_thread(proxy.play, pieces=pieces)
            assert listener.received == before
        await check_trusted_peer_is_admitted(listener)


async def test_a_refused_link_reports_that_its_key_is_not_trusted() -> None:
    async with running_server() as listener:
        downs: list[str] = []
        links = Links(
            [],
            lambda _: Peer("it", (listener.address,), listener.keys.public),
            lambda: [b"hello", b""],
            lambda *_: None,
            lambda _: None,
            lambda down: downs.append(down.reason),
            keys=Keys.make(),
        )
        links.send(2, Kind.REQUEST, [b"x", b""])
        await wait_until(lambda: downs)
        assert Failure.UNTRUSTED.value in downs[0]
        links.close()


async def test_an_abandoned_handshake_is_counted() -> None:
    async with running_server() as listener:
        with sockets.create_connection((HOST, int(listener.address.rpartition(":")[2]))) as raw:
            raw.sendall(raw_zmtp.greeting(b"CURVE") + b"\x04\xc8\x05HELLO")
            await wait_until(lambda: listener.inbound.connection_count == 1)
        await wait_until(lambda: listener.reasons() == ["hung_up"])


async def test_a_libzmq_peer_may_send_heartbeats_and_large_frames() -> None:
    async with (
        running_server() as listener,
        connected_peer(listener, make_trusted_keys(listener), HEARTBEAT_IVL=5, HEARTBEAT_TIMEOUT=20_000) as peer,
    ):
        await wait_until(lambda: peer.received)
        (connection,) = listener.inbound._connections.values()
        before = connection.descriptor.backlog()
        await wait_until(lambda: connection.descriptor.backlog() > before + 100)  # several heartbeats
        peer.send([encode_frame(DATA, parse_frame(peer.received[0][0], 1)[1], 2), b"large", bytes(65_537)])
        await wait_until(lambda: len(listener.received) == 2)
        assert (list(listener.inbound._connections.values()), listener.refused) == ([connection], [])
