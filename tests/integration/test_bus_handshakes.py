"""Real handshakes with a ZeroMQ of another make: who gets in, who does not, how it is counted."""

from __future__ import annotations

import asyncio
import contextlib
import socket as sockets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import zmq
from covey.bus.messages import Kind, Peer
from covey.bus.peers import inbound as callers_module
from covey.bus.peers.framing import unpack
from covey.bus.peers.inbound import AccessPolicy, InboundLinks
from covey.bus.peers.outbound import Links
from covey.bus.peers.session import ACCEPT, DATA, OPEN, encode_frame, parse_frame
from covey.bus.transport.dealer import Failure
from covey.bus.transport.keys import Keys
from support.bus import raw_zmtp
from support.bus.zeromq_peer import Foreign
from support.faults.tcp_recorder import Recorder

LIMIT = 20
HOST = "127.0.0.1"


class Server:
    """A port that speaks CURVE, with all that was heard and refused."""

    def __init__(self) -> None:
        self.keys = Keys.make()
        self.trusted: set[str] = set()
        self.heard: list[tuple[bytes, str | None]] = []
        self.refused: list[tuple[str, str, str]] = []
        door = AccessPolicy(self.keys, self._judge, lambda *r: self.refused.append(r))
        self.callers = InboundLinks(
            lambda _, frames, user: self.heard.append((frames[0], user)), lambda *_: None, policy=door
        )
        (self.place,) = self.callers.listen([f"{HOST}:0"])

    def _judge(self, key: str, address: str) -> str:
        return "" if key in self.trusted else "unknown_key"

    def reasons(self) -> list[str]:
        return [reason for reason, _, _ in self.refused]


@asynccontextmanager
async def server() -> AsyncIterator[Server]:
    here = Server()
    async with asyncio.timeout(LIMIT):
        try:
            yield here
        finally:
            here.callers.close()


@asynccontextmanager
async def dialled(here: Server, keys: Keys | None, say: bytes = b"hello", **options: object) -> AsyncIterator[Foreign]:
    """Somebody who opens a session and says a word, if he is let."""
    foreign = Foreign(here.place, keys, here.keys.public, **options)
    try:
        number = int.from_bytes((keys.public if keys else "77").encode()[:7], "big")
        foreign.send([encode_frame(OPEN, number, 1)])
        foreign.send([encode_frame(DATA, number, 1), say, b""])
        yield foreign
    finally:
        foreign.close()


async def until(holds: Callable[[], object]) -> None:
    while not holds():  # noqa: ASYNC110  # what is waited for is nobody's event
        await asyncio.sleep(0.002)


def a_friend(here: Server) -> Keys:
    keys = Keys.make()
    here.trusted.add(keys.public)
    return keys


async def friends_still_get_in(here: Server) -> None:
    keys, before = a_friend(here), len(here.heard)
    async with dialled(here, keys, b"a friend"):
        await until(lambda: len(here.heard) > before)
    assert here.heard[-1] == (b"a friend", keys.public)


def test_a_trusted_key_gets_in_and_stands_on_every_message() -> None:
    async def story() -> None:
        async with server() as here:
            keys = a_friend(here)
            async with dialled(here, keys) as friend:
                await until(lambda: friend.answers)
                type, number, *_ = parse_frame(friend.answers[0][0], 1)
                assert type == ACCEPT
                friend.send([encode_frame(DATA, number, 2), b"again", b""])
                await until(lambda: len(here.heard) == 2)
            assert here.heard == [(b"hello", keys.public), (b"again", keys.public)]
            assert here.refused == []

    asyncio.run(story())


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
def test_whoever_is_refused_is_counted_and_nothing_arrives(who: str, options: dict[str, bytes], reason: str) -> None:
    async def story() -> None:
        async with server() as here:
            keys = Keys.make() if who == "stranger" else None
            # the address is unknown if libzmq closes the connection before the loop has seen it
            while (reason, HOST) not in [each[:2] for each in here.refused]:
                seen = len(here.refused)
                async with dialled(here, keys, **options):
                    await until(lambda: len(here.refused) > seen)  # noqa: B023
                # who speaks no CURVE may see that first, and hang up before it is understood
                assert set(here.reasons()) <= ({reason, "hung_up"} if reason == "null" else {reason})
            assert {address for _, address, _ in here.refused} <= {HOST, ""}
            if reason == "unknown_key":
                assert keys and here.refused[0][2] == keys.public
            assert here.heard == []
            await friends_still_get_in(here)

    asyncio.run(story())


def test_a_node_dials_a_zeromq_of_another_make_and_its_words_come_and_go() -> None:
    async def story() -> None:
        own, theirs = Keys.make(), Keys.make()
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        socket = context.socket(zmq.ROUTER)
        for name, value in (("LINGER", 0), ("CURVE_SERVER", 1), ("CURVE_SECRETKEY", bytes.fromhex(theirs.secret))):
            socket.setsockopt(getattr(zmq, name), value)
        port = socket.bind_to_random_port(f"tcp://{HOST}")
        heard: list[bytes] = []
        links = Links(
            [],
            lambda _: Peer("it", (f"{HOST}:{port}",), theirs.public),
            lambda: [b"hello", b""],
            lambda _, frames: heard.append(frames[0]),
            lambda _: None,
            lambda *_: None,
            keys=own,
        )
        said: list[bytes] = []
        try:
            async with asyncio.timeout(LIMIT):
                links.send(2, Kind.REQUEST, [b"first", b"x" * 300_000])
                while len(said) < 2 or not heard:
                    with contextlib.suppress(zmq.Again):
                        name, *came = socket.recv_multipart(zmq.NOBLOCK)
                        head, *rest = unpack(came, 0)
                        type, number, sequence, *_ = parse_frame(head, 1 + len(rest[:2]))
                        if type == OPEN:
                            socket.send_multipart([name, encode_frame(ACCEPT, number, sequence)])
                        elif type == DATA:
                            said.append(rest[0])
                            body = b"".join(rest[2:])
                            socket.send_multipart([name, encode_frame(DATA, number, sequence), b"heard", b""])
                    await asyncio.sleep(0.001)
        finally:
            links.close()
            context.destroy(0)
        assert said == [b"hello", b"first"]
        assert body == b"x" * 300_000, "in pieces, after its size"

    asyncio.run(story())


def test_two_hundred_handshakes_at_once() -> None:
    async def story() -> None:
        async with server() as here, contextlib.AsyncExitStack() as stack:
            for number in range(200):
                keys = Keys.make() if number % 2 else a_friend(here)
                await stack.enter_async_context(dialled(here, keys, b"%d" % number, RECONNECT_IVL=-1))
            await until(lambda: len(here.heard) + len(here.refused) >= 200)  # and nobody came twice
            assert sorted(int(said) for said, _ in here.heard) == list(range(0, 200, 2))
            assert here.reasons() == ["unknown_key"] * 100

    asyncio.run(story())


def test_raw_connections_do_not_keep_a_friend_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections that never shake hands are dropped after a while, and there is room for so many of them at most."""
    monkeypatch.setattr(callers_module, "OPEN_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(callers_module, "MAX_OPENING_CONNECTIONS", 250)

    async def story() -> None:
        async with server() as here:
            raw: list[sockets.socket] = []
            try:
                for _ in range(300):
                    one = sockets.socket()
                    one.setblocking(False)
                    one.connect_ex((HOST, int(here.place.rpartition(":")[2])))
                    raw.append(one)
                await until(lambda: here.reasons().count("handshake") >= 40)
                assert here.callers.connection_count <= 250
                await friends_still_get_in(here)
                await until(lambda: here.reasons().count("handshake") >= 300)
                await until(lambda: here.callers.connection_count == 0)
            finally:
                for one in raw:
                    one.close()

    asyncio.run(story())


def test_replayed_bytes_of_a_session_say_nothing() -> None:
    """Every byte an honest peer ever sent, played again to the same server: the session's keys are new each time."""

    async def story() -> None:
        async with server() as here:
            with Recorder((HOST, int(here.place.rpartition(":")[2]))) as proxy:
                real, here.place = here.place, f"{HOST}:{proxy.port}"
                async with dialled(here, a_friend(here), b"pay 100"):
                    await until(lambda: here.heard)
                here.place = real
                assert len(b"".join(proxy.sent[0])) > 300
                before = list(here.heard)
                for pieces in (False, True):
                    await asyncio.to_thread(proxy.play, pieces=pieces)
                assert here.heard == before
            await friends_still_get_in(here)

    asyncio.run(story())


def test_covey_hears_why_it_is_refused_from_its_own_kind() -> None:
    async def story() -> None:
        async with server() as here:
            downs: list[str] = []
            links = Links(
                [],
                lambda _: Peer("it", (here.place,), here.keys.public),
                lambda: [b"hello", b""],
                lambda *_: None,
                lambda _: None,
                lambda _, reason, reached: downs.append(reason),
                keys=Keys.make(),
            )
            links.send(2, Kind.REQUEST, [b"x", b""])
            await until(lambda: downs)
            assert Failure.UNTRUSTED.value in downs[0]
            links.close()

    asyncio.run(story())


def test_a_caller_that_stops_in_the_middle_of_its_handshake_is_counted() -> None:
    async def story() -> None:
        async with server() as here:
            with sockets.create_connection((HOST, int(here.place.rpartition(":")[2]))) as raw:
                raw.sendall(raw_zmtp.greeting(b"CURVE") + b"\x04\xc8\x05HELLO")
                await until(lambda: here.callers.connection_count == 1)
            await until(lambda: here.reasons() == ["hung_up"])

    asyncio.run(story())


def test_a_libzmq_peer_may_send_heartbeats_and_large_frames() -> None:
    async def story() -> None:
        async with server() as here, dialled(here, a_friend(here), HEARTBEAT_IVL=5, HEARTBEAT_TIMEOUT=20_000) as friend:
            await until(lambda: friend.answers)
            (connection,) = here.callers._connections.values()
            before = connection.descriptor.backlog()
            await until(lambda: connection.descriptor.backlog() > before + 100)  # several heartbeats
            friend.send([encode_frame(DATA, parse_frame(friend.answers[0][0], 1)[1], 2), b"large", bytes(65_537)])
            await until(lambda: len(here.heard) == 2)
            assert (list(here.callers._connections.values()), here.refused) == ([connection], [])

    asyncio.run(story())
