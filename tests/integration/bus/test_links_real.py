"""Links on real sockets: connections that are cut, stalled or refused, restarted peers, and invalid input."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any

import pytest
from covey.bus.messages import Kind, Peer
from covey.bus.peers import acceptor, dialer, session
from covey.bus.peers.dialer import IDLE_TIMEOUT_SECONDS
from covey.bus.peers.inbound import InboundLinks
from covey.bus.peers.outbound import MAX_ADDRESS_LINKS, Links
from covey.bus.peers.tcp_connection import TcpConnection
from covey.bus.transport.flow_control import WINDOW_MESSAGES
from covey.bus.transport.keys import Keys
from covey.errors import CoveyError, Unreachable
from support.bus.zeromq_peer import RawPeer
from support.faults.tcp_proxy import Proxy
from support.nodes.with_fake_dcm import free_port
from support.waiting import wait_until

HOST = "127.1.0.1"


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy host from failing a connection or a session."""
    monkeypatch.setattr(session, "HEARTBEAT_SECONDS", 0.4)
    monkeypatch.setattr(session, "PEER_TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr(session, "TIMEOUT_AFTER_SEND_SECONDS", 60.0)
    monkeypatch.setattr(dialer, "PEER_TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT_SECONDS", 10.0)


@pytest.fixture
def _short_peer_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (session, dialer, acceptor):
        monkeypatch.setattr(module, "PEER_TIMEOUT_SECONDS", 2.0)


class Side:
    """A broker's outbound and inbound links, with a record of messages and session changes."""

    def __init__(self, address: str = "") -> None:
        self.received: list[bytes] = []
        self.bodies: list[bytes] = []
        self.ups = 0
        self.downs: list[tuple[float, str, bool]] = []
        self.inbound_downs: list[tuple[float, str]] = []
        self.keys: list[bytes] = []
        self.peer = Peer("peer", (address,))
        self.links = Links(
            (),
            lambda key: self.peer if isinstance(key, int) else Peer("", (key,)),
            lambda: [b"hello", b""],
            lambda _, frames, host: self._record(frames),
            lambda _: self._up(),
            lambda down: self.downs.append((monotonic(), down.reason, down.reached)),
        )
        self.inbound = InboundLinks(self._on_inbound_message, self._down)

    def send(self, text: str, body: Any = b"") -> None:
        self.links.send(2, Kind.REQUEST, [text.encode(), body])

    def reply(self, text: str) -> None:
        self.inbound.send(self.keys[-1], Kind.REPLY, [text.encode(), b""])

    def die(self) -> None:
        """Stop like a killed process, without ending the sessions."""
        if self.inbound._timer:
            self.inbound._timer.cancel()
        self.inbound._connections.clear()
        self.inbound.close()

    def close(self) -> None:
        self.links.close()
        self.inbound.close()

    def _record(self, frames: list[bytes]) -> None:
        self.received.append(frames[0])
        self.bodies.append(frames[1])

    def _on_inbound_message(self, key: bytes, frames: list[bytes], sender: Any) -> None:
        assert not sender.key
        if key not in self.keys:
            self.keys.append(key)
        self._record(frames)

    def _up(self) -> None:
        self.ups += 1

    def _down(self, key: bytes, reason: str) -> None:
        if key in self.keys:
            self.keys.remove(key)
        self.inbound_downs.append((monotonic(), reason))


@asynccontextmanager
async def linked_sides() -> AsyncIterator[tuple[Side, Side, Proxy]]:
    """Yield two sides, of which the first connects to the second through a proxy."""
    port = free_port()
    second = Side()
    second.inbound.listen([f"{HOST}:{port}"])
    async with Proxy(HOST, (HOST, port)) as proxy:
        first = Side(f"{HOST}:{proxy.port}")
        try:
            yield first, second, proxy
        finally:
            first.close()
            second.close()
            await asyncio.sleep(0)


def names(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number}".encode() for number in range(count)]


@pytest.mark.slow
async def test_repeated_disconnects_lose_and_duplicate_nothing() -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        received_count = 0
        for number in range(1, 3000):
            first.send(f"a{number}", b"x" * (number % 5000))
            second.reply(f"b{number}")
            if number % 500 == 250:
                await wait_until(lambda: len(first.received) > received_count)  # noqa: B023
                received_count = len(first.received)
                proxy.cut()
            if number % 20 == 0:
                await asyncio.sleep(0.001)
        await wait_until(lambda: len(second.received) >= 3001 and len(first.received) >= 2999)
        await asyncio.sleep(0.1)
        assert second.received == [b"hello", *names("a", 3000)]
        assert [len(body) for body in second.bodies[1:]] == [0, *(number % 5000 for number in range(1, 3000))]
        assert first.received == names("b", 3000)[1:]
        assert (first.ups, first.downs, second.inbound_downs) == (1, [], [])
        assert proxy.connections > 2
        (state,) = first.links.state()
        assert 1 <= state.resumed < proxy.connections and state.up


@pytest.mark.slow
@pytest.mark.usefixtures("_short_peer_timeout")
async def test_a_stalled_slow_link_fails_when_vouching_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session, "TIMEOUT_AFTER_SUSPICION_SECONDS", 0.3)

    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys and not first.links.state()[0].waiting)
        first.links.set_slow_nodes({2})
        (state,) = first.links.state()
        await wait_until(lambda: first.links.state()[0].rtt != state.rtt)  # The peer has received the slow ping.
        proxy.stall("up", "down")
        assert first.links.state()[0].calm and not first.downs
        first.links.set_slow_nodes(())
        await wait_until(lambda: first.downs)
        assert "no response" in first.downs[0][1]


@pytest.mark.slow
@pytest.mark.usefixtures("_short_peer_timeout")
@pytest.mark.parametrize("directions", [("up", "down"), ("up",), ("down",)])
async def test_a_stall_is_reported_on_both_sides_and_traffic_resumes(directions: tuple[str, ...]) -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        second.reply("b0")
        await wait_until(lambda: first.received)
        proxy.stall(*directions)
        for number in range(1, 50):
            first.send(f"a{number}")
            second.reply(f"b{number}")
        await wait_until(lambda: first.downs and second.inbound_downs)
        assert first.downs[0][2], "the messages may have arrived"
        proxy.heal()
        first.send("again")
        await wait_until(lambda: b"again" in second.received)
        second.reply("yes")
        await wait_until(lambda: b"yes" in first.received)
        for received in (first.received, second.received):
            only = [text for text in received if text != b"hello"]
            assert len(only) == len(set(only)), "nothing is applied twice"
        assert first.ups == 2


async def test_a_refused_connection_is_reported_at_once_as_not_reached() -> None:
    async with linked_sides() as (first, second, proxy):
        proxy.refuse()
        first.send("a0")
        await wait_until(lambda: first.downs)
        _, reason, reached = first.downs[0]
        assert "connection refused" in reason and not reached
        await proxy.listen()
        first.send("a1")
        await wait_until(lambda: second.received == [b"hello", b"a1"])


async def test_a_dead_peer_is_reported_and_its_successor_is_reached() -> None:
    port = free_port()
    first, second = Side(f"{HOST}:{port}"), Side()
    second.inbound.listen([f"{HOST}:{port}"])
    first.send("a0")
    await wait_until(lambda: second.keys)
    second.die()
    await wait_until(lambda: first.downs)
    assert "refused" in first.downs[0][1] and first.downs[0][2]
    third = Side()
    third.inbound.listen([f"{HOST}:{port}"])
    first.send("a1")
    await wait_until(lambda: third.received == [b"hello", b"a1"])
    for side in (first, second, third):
        side.close()


async def test_a_peer_restart_during_a_disconnect_is_detected() -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        proxy.cut()
        second.inbound._acceptor.sessions.clear()
        second.inbound._acceptor._connections.clear()
        second.inbound._acceptor._ack_deadlines.clear()
        await wait_until(lambda: first.downs)
        assert "restarted" in first.downs[0][1]
        first.send("a1")
        await wait_until(lambda: second.received[-2:] == [b"hello", b"a1"])


async def test_a_graceful_close_is_reported_at_once_on_either_side() -> None:
    async with linked_sides() as (first, second, _):
        first.send("a0")
        await wait_until(lambda: second.keys)
        first.links.close()
        await wait_until(lambda: second.inbound_downs)
        assert second.inbound_downs[0][1] == "the peer shut down"
        first.send("a1")
        await wait_until(lambda: second.keys)
        second.inbound.close()
        await wait_until(lambda: first.downs)
        assert first.downs[0][1] == "the peer shut down"
        with pytest.raises(Unreachable):
            second.inbound.send(b"\0" * 8, Kind.REPLY, [b"", b""])


@pytest.mark.slow
async def test_large_bodies_are_sent_again_whole() -> None:
    async with linked_sides() as (first, second, proxy):
        blob = os.urandom(3_000_000)
        first.send("a0")
        await wait_until(lambda: second.keys)
        for number in range(1, 7):
            first.send(f"a{number}", memoryview(blob) if number % 2 else blob)
            if number == 3:
                await asyncio.sleep(0.005)
                proxy.cut()
        await wait_until(lambda: len(second.received) == 8)
        assert second.received[1:] == names("a", 7)
        assert all(body == blob for body in second.bodies[2:])


async def test_an_idle_link_closes_gracefully_unless_it_is_kept_open() -> None:
    async with linked_sides() as (first, second, _):
        first.links.keep_open({2})
        await wait_until(lambda: second.keys)
        link = first.links.links[2]
        await wait_until(lambda: not link.dialer.session or not link.dialer.session.unacknowledged)
        link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
        first.links.sweep(set())
        assert first.links.is_up(2)
        first.links.keep_open(set())
        link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
        first.links.sweep(set())
        assert not first.links.is_up(2)
        await wait_until(lambda: not second.inbound.state())
        assert not first.downs and not second.inbound_downs


async def test_a_kept_link_reconnects_without_a_message() -> None:
    async with linked_sides() as (first, _, proxy):
        first.links.keep_open({2})
        await wait_until(lambda: first.ups == 1)
        proxy.refuse()
        await wait_until(lambda: first.downs)
        await proxy.listen()
        await wait_until(lambda: first.ups == 2)


async def test_a_changed_or_revoked_key_ends_the_session() -> None:
    async with linked_sides() as (first, second, _):
        first.send("a0")
        await wait_until(lambda: second.keys)
        first.links.retain({2: first.peer})
        assert first.links.is_up(2)
        first.links.retain({2: Peer("peer", first.peer.addresses, key="00" * 32)})
        assert "key changed" in first.downs[0][1]
        await wait_until(lambda: second.inbound_downs)
        first.send("a1")
        await wait_until(lambda: second.keys)
        second.inbound.end(second.keys[0], "revoked")
        await wait_until(lambda: len(first.downs) == 2)
        assert "no longer accepts this node" in first.downs[1][1]


@pytest.mark.slow
async def test_a_link_that_cannot_queue_the_hello_is_ended() -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        first.links.repeat_hello()
        await wait_until(lambda: second.received == [b"hello", b"a0", b"hello"])
        proxy.stall("up", "down")
        for _ in range(2 * WINDOW_MESSAGES - first.links.links[2].dialer.session.unacknowledged):  # type: ignore[union-attr]
            first.links.send(2, Kind.ERROR, [b"", b""])
        first.links.repeat_hello()
        assert first.downs[0][1] == "the peer is not reading"


async def test_links_by_address_are_bounded_and_forgotten() -> None:
    async with linked_sides() as (first, _, proxy):
        for number in range(MAX_ADDRESS_LINKS + 1):
            first.links.send(f"127.9.0.{number + 1}:{proxy.port}", Kind.REQUEST, [b"", b""])
        assert len(first.links.links) == MAX_ADDRESS_LINKS
        assert first.downs[0][1] == f"more than {MAX_ADDRESS_LINKS} addresses are in use at once"
        await wait_until(lambda: len(first.downs) == MAX_ADDRESS_LINKS + 1)
        for link in first.links.links.values():
            link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
        first.links.sweep(set())
        assert not first.links.links


async def test_invalid_frames_from_others_are_counted_and_do_not_disturb_the_session() -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        (number,) = second.inbound._acceptor.sessions
        counters = second.inbound._acceptor.counters
        for round_number, options in enumerate(({}, {"ROUTING_ID": b"bob"}), 1):
            raw = RawPeer(f"{HOST}:{proxy._target[1]}", **options)
            for frames in (
                [b""],
                [b"junk", b"junk"],
                [b""] * 4,
                [os.urandom(34)],
                [session.encode_frame(session.DATA, number, 3), b"h", b"b"],
                [session.encode_frame(session.END, number)],
                [session.encode_frame(session.OPEN, number, 1)],
            ):
                raw.send(frames)
            await wait_until(lambda: counters["malformed"] >= 4 * round_number)  # noqa: B023
            await wait_until(lambda: counters["sessions_late"] >= 3 * round_number)  # noqa: B023
            raw.close()
        first.send("a1")
        await wait_until(lambda: second.received == [b"hello", b"a0", b"a1"])
        assert (counters["malformed"], counters["sessions_late"]) == (8, 6)
        assert not second.inbound_downs


async def test_an_unusable_listen_address_raises() -> None:
    async with linked_sides() as (_, second, proxy):
        with pytest.raises(CoveyError, match="cannot listen"):
            second.inbound.listen([f"{HOST}:{proxy.port}"])
        with pytest.raises(CoveyError, match="Cannot assign") as caught:
            second.inbound.listen(["203.0.113.77:7400"])
        assert "no such address" in caught.value.hint


@pytest.mark.parametrize(
    ("source", "reason"), [("", "connection refused"), ("203.0.113.77", "cannot send from 203.0.113.77")]
)
async def test_a_failed_connect_reports_its_reason(source: str, reason: str) -> None:
    with socket.socket() as not_listening:
        not_listening.bind((HOST, 0))
        first = Side(f"{HOST}:{not_listening.getsockname()[1]}")
        first.links.source_for = lambda *_: source  # type: ignore[method-assign]
        first.send("a0")
        await wait_until(lambda: first.downs)
        assert reason in first.downs[0][1] and not first.downs[0][2]
        first.close()


async def test_open_mode_connects_only_to_loopback_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without keys, messages would go unencrypted to whoever listens at the address."""
    attempts: list[object] = []
    monkeypatch.setattr(TcpConnection, "connect", lambda *arguments: attempts.append(arguments))
    first = Side("203.0.113.1:1")
    first.send("a0")
    await wait_until(lambda: first.downs)
    assert "mode open allows only loopback addresses" in first.downs[0][1] and not first.downs[0][2]
    assert not attempts
    first.close()


async def test_a_peer_without_a_known_key_is_not_connected() -> None:
    async with linked_sides() as (first, second, _):
        first.links._keys = Keys.make()
        first.send("a0")
        await wait_until(lambda: first.downs)
        assert "no key of peer is known" in first.downs[0][1]
        assert not second.received


@pytest.mark.slow
@pytest.mark.usefixtures("_short_peer_timeout")
@pytest.mark.parametrize("dials", [True, False])
async def test_a_slow_transfer_of_a_large_message_is_not_a_timeout(dials: bool) -> None:
    """A timeout would restart the transfer, which could then never finish."""

    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        proxy.rate = 2e6
        body = os.urandom(6_000_000)
        if dials:
            first.send("large", body)
        else:
            second.inbound.send(second.keys[-1], Kind.REPLY, [b"large", body])
        await wait_until(lambda: (second if dials else first).received[-1:] == [b"large"])
        assert (second if dials else first).bodies[-1] == body
        assert (first.ups, first.downs, second.inbound_downs) == (1, [], []) and proxy.connections == 1


async def test_a_path_is_known_to_work_only_while_the_peers_host_acknowledges() -> None:
    async with linked_sides() as (first, second, proxy):
        first.send("a0")
        await wait_until(lambda: second.keys)
        link = first.links.links[2]
        await wait_until(link._path_works)
        first.links.traffic.cut((HOST,), ())
        assert not link._path_works(), "a simulated partition counts too"
        first.links.traffic.cut((), ())
        proxy.stall("up", "down")
        link._connection.dealer.send([bytes(8_000_000)])  # The link's own pacing would not fill the proxy's buffer.
        await wait_until(lambda: not link._path_works())
        assert not first.downs


async def test_a_listening_socket_alone_does_not_show_that_the_peer_is_busy() -> None:
    """The kernel accepts connections for a stopped process too."""
    with socket.create_server((HOST, 0)) as listener:
        side = Side(f"{HOST}:{listener.getsockname()[1]}")
        try:
            side.send("a0")
            link = side.links.links[2]
            await wait_until(lambda: link._connection.dealer.descriptor)
            assert not link._path_works()
        finally:
            side.close()
