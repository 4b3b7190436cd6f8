"""Links and callers on real sockets: a way that is cut, stalled, refused; a peer that is started anew; strangers."""

from __future__ import annotations

import asyncio
import ipaddress
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any

import pytest
from covey.bus.messages import Kind, Peer
from covey.bus.peers import dialer, session
from covey.bus.peers.dialer import IDLE_TIMEOUT_SECONDS
from covey.bus.peers.inbound import InboundLinks
from covey.bus.peers.outbound import MAX_ADDRESS_LINKS, Links
from covey.bus.transport.flow_control import WINDOW_MESSAGES
from covey.bus.transport.keys import Keys
from covey.errors import CoveyError, Unreachable
from support.bus.zeromq_peer import Foreign
from support.faults.tcp_proxy import Proxy
from support.nodes.with_fake_dcm import free_port

HOST = "127.1.0.1"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorter than the real times."""
    monkeypatch.setattr(session, "HEARTBEAT_SECONDS", 0.4)
    monkeypatch.setattr(session, "PEER_TIMEOUT_SECONDS", 2.0)
    monkeypatch.setattr(dialer, "PEER_TIMEOUT_SECONDS", 2.0)
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT_SECONDS", 0.5)


class End:
    """A broker's outer half: what it heard, and what it was told of its connections."""

    def __init__(self, address: str = "") -> None:
        self.heard: list[bytes] = []
        self.bodies: list[bytes] = []
        self.ups = 0
        self.downs: list[tuple[float, str, bool]] = []
        self.gone: list[tuple[float, str]] = []
        self.keys: list[bytes] = []
        self.peer = Peer("peer", (address,))
        self.links = Links(
            (),
            lambda key: self.peer if isinstance(key, int) else Peer("", (key,)),
            lambda: [b"hello", b""],
            lambda _, frames: self._got(frames),
            lambda _: self._up(),
            lambda _, reason, reached: self.downs.append((monotonic(), reason, reached)),
        )
        self.callers = InboundLinks(self._called, self._down)

    def send(self, text: str, body: Any = b"") -> None:
        self.links.send(2, Kind.REQUEST, [text.encode(), body])

    def answer(self, text: str) -> None:
        self.callers.send(self.keys[-1], Kind.REPLY, [text.encode(), b""])

    def die(self) -> None:
        """End as a killed process does: without a goodbye."""
        if self.callers._timer:
            self.callers._timer.cancel()
        self.callers._connections.clear()
        self.callers.close()

    def close(self) -> None:
        self.links.close()
        self.callers.close()

    def _got(self, frames: list[bytes]) -> None:
        self.heard.append(frames[0])
        self.bodies.append(frames[1])

    def _called(self, key: bytes, frames: list[bytes], user: str | None) -> None:
        assert user is None
        if key not in self.keys:
            self.keys.append(key)
        self._got(frames)

    def _up(self) -> None:
        self.ups += 1

    def _down(self, key: bytes, reason: str) -> None:
        if key in self.keys:
            self.keys.remove(key)
        self.gone.append((monotonic(), reason))


@asynccontextmanager
async def ends() -> AsyncIterator[tuple[End, End, Proxy]]:
    """One end that dials another through a proxy."""
    port = free_port()
    two = End()
    two.callers.listen([f"{HOST}:{port}"])
    async with Proxy(HOST, (HOST, port)) as proxy:
        one = End(f"{HOST}:{proxy.port}")
        try:
            yield one, two, proxy
        finally:
            one.close()
            two.close()
            await asyncio.sleep(0)


async def until(holds: Callable[[], object]) -> None:
    while True:
        if holds():
            return
        await asyncio.sleep(0.002)


def run(story: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(30):
            await story()

    asyncio.run(limited())


def names(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number}".encode() for number in range(count)]


def test_a_way_that_is_cut_again_and_again_loses_and_doubles_nothing() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            heard = 0
            for number in range(1, 3000):
                one.send(f"a{number}", b"x" * (number % 5000))
                two.answer(f"b{number}")
                if number % 500 == 250:
                    await until(lambda: len(one.handle_frame) > heard)  # noqa: B023  5 s without any way of use end a link
                    heard = len(one.handle_frame)
                    proxy.cut()
                if number % 20 == 0:
                    await asyncio.sleep(0.001)
            await until(lambda: len(two.heard) >= 3001 and len(one.handle_frame) >= 2999)
            await asyncio.sleep(0.1)
            assert two.heard == [b"hello", *names("a", 3000)]
            assert [len(body) for body in two.bodies[1:]] == [0, *(number % 5000 for number in range(1, 3000))]
            assert one.handle_frame == names("b", 3000)[1:]
            assert (one.ups, one.downs, two.gone) == (1, [], [])
            assert proxy.connections > 2
            (state,) = one.links.state()
            assert 1 <= state["resumed"] < proxy.connections and state["up"]

    run(story)


def test_a_link_that_stalls_while_its_node_is_vouched_for_ends_when_it_is_not_any_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session, "TIMEOUT_AFTER_SUSPICION_SECONDS", 0.3)

    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys and not one.links.state()[0]["waiting"])
            one.links.set_slow_nodes({2})
            (state,) = one.links.state()
            await until(lambda: one.links.state()[0]["rtt"] != state["rtt"])  # the other side knows
            proxy.stall("up", "down")
            assert one.links.state()[0]["calm"] and not one.downs
            one.links.set_slow_nodes(())
            await until(lambda: one.downs)
            assert "no response" in one.downs[0][1]

    run(story)


@pytest.mark.parametrize("ways", [("up", "down"), ("up",), ("down",)])
def test_a_stalled_way_is_told_on_both_sides_and_traffic_resumes(ways: tuple[str, ...]) -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            two.answer("b0")
            await until(lambda: one.handle_frame)
            proxy.stall(*ways)
            for number in range(1, 50):
                one.send(f"a{number}")
                two.answer(f"b{number}")
            await until(lambda: one.downs and two.gone)
            assert one.downs[0][2], "it may have happened"
            proxy.heal()
            one.send("again")
            await until(lambda: b"again" in two.heard)
            two.answer("yes")
            await until(lambda: b"yes" in one.handle_frame)
            for heard in (one.handle_frame, two.heard):
                only = [text for text in heard if text != b"hello"]
                assert len(only) == len(set(only)), "nothing is applied twice"
            assert one.ups == 2

    run(story)


def test_a_refusal_is_told_at_once_and_nothing_happened() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            proxy.refuse()
            one.send("a0")
            await until(lambda: one.downs)
            _, reason, reached = one.downs[0]
            assert "connection refused" in reason and not reached
            await proxy.listen()
            one.send("a1")
            await until(lambda: two.heard == [b"hello", b"a1"])

    run(story)


def test_a_peer_that_died_is_told_at_once_and_found_again() -> None:
    async def story() -> None:
        port = free_port()
        one, two = End(f"{HOST}:{port}"), End()
        two.callers.listen([f"{HOST}:{port}"])
        one.send("a0")
        await until(lambda: two.keys)
        two.die()
        await until(lambda: one.downs)
        assert "refused" in one.downs[0][1] and one.downs[0][2]
        three = End()
        three.callers.listen([f"{HOST}:{port}"])
        one.send("a1")
        await until(lambda: three.heard == [b"hello", b"a1"])
        for each in (one, two, three):
            each.close()

    run(story)


def test_a_peer_that_was_started_anew_while_the_way_was_cut_says_so() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            proxy.cut()
            two.callers._acceptor.sessions.clear()
            two.callers._acceptor._connections.clear()
            await until(lambda: one.downs)
            assert "restarted" in one.downs[0][1]
            one.send("a1")
            await until(lambda: two.heard[-2:] == [b"hello", b"a1"])

    run(story)


def test_an_orderly_end_is_told_at_once_on_either_side() -> None:
    async def story() -> None:
        async with ends() as (one, two, _):
            one.send("a0")
            await until(lambda: two.keys)
            one.links.close()
            await until(lambda: two.gone)
            assert two.gone[0][1] == "the peer shut down"
            one.send("a1")
            await until(lambda: two.keys)
            two.callers.close()
            await until(lambda: one.downs)
            assert one.downs[0][1] == "the peer shut down"
            with pytest.raises(Unreachable):
                two.callers.send(b"\0" * 8, Kind.REPLY, [b"", b""])

    run(story)


def test_large_bodies_are_sent_again_whole() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            blob = os.urandom(3_000_000)
            one.send("a0")
            await until(lambda: two.keys)
            for number in range(1, 7):
                one.send(f"a{number}", memoryview(blob) if number % 2 else blob)
                if number == 3:
                    await asyncio.sleep(0.005)
                    proxy.cut()
            await until(lambda: len(two.heard) == 8)
            assert two.heard[1:] == names("a", 7)
            assert all(body == blob for body in two.bodies[2:])

    run(story)


def test_an_idle_link_is_closed_with_a_goodbye_and_a_kept_one_is_not() -> None:
    async def story() -> None:
        async with ends() as (one, two, _):
            one.links.keep_open({2})
            await until(lambda: two.keys)
            link = one.links.links[2]
            await until(lambda: not link.dialer.session or not link.dialer.session.unacknowledged)
            link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
            one.links.sweep(set())
            assert one.links.is_up(2)
            one.links.keep_open(set())
            link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
            one.links.sweep(set())
            assert not one.links.is_up(2)
            await until(lambda: not two.callers.state())
            assert not one.downs and not two.gone

    run(story)


def test_a_kept_link_is_dialled_again_without_a_message() -> None:
    async def story() -> None:
        async with ends() as (one, _, proxy):
            one.links.keep_open({2})
            await until(lambda: one.ups == 1)
            proxy.refuse()
            await until(lambda: one.downs)
            await proxy.listen()
            await until(lambda: one.ups == 2)

    run(story)


def test_a_peer_that_is_no_peer_any_more_is_cut_off() -> None:
    async def story() -> None:
        async with ends() as (one, two, _):
            one.send("a0")
            await until(lambda: two.keys)
            one.links.retain({2: one.peer})
            assert one.links.is_up(2)
            one.links.retain({2: Peer("peer", one.peer.addresses, key="00" * 32)})
            assert "key changed" in one.downs[0][1]
            await until(lambda: two.gone)
            one.send("a1")
            await until(lambda: two.keys)
            two.callers.end(two.keys[0], "revoked")
            await until(lambda: len(one.downs) == 2)
            assert "no longer accepts this node" in one.downs[1][1]

    run(story)


def test_who_takes_no_greeting_is_hung_up() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            one.links.repeat_hello()
            await until(lambda: two.heard == [b"hello", b"a0", b"hello"])
            proxy.stall("up", "down")
            for _ in range(2 * WINDOW_MESSAGES - one.links.links[2].dialer.session.unacknowledged):  # type: ignore[union-attr]
                one.links.send(2, Kind.ERROR, [b"", b""])
            one.links.repeat_hello()
            assert one.downs[0][1] == "the peer is not reading"

    run(story)


def test_links_by_address_are_bounded_and_forgotten() -> None:
    async def story() -> None:
        async with ends() as (one, _, proxy):
            for number in range(MAX_ADDRESS_LINKS + 1):
                one.links.send(f"127.9.0.{number + 1}:{proxy.port}", Kind.REQUEST, [b"", b""])
            assert len(one.links.links) == MAX_ADDRESS_LINKS
            assert one.downs[0][1] == f"more than {MAX_ADDRESS_LINKS} addresses are in use at once"
            await until(lambda: len(one.downs) == MAX_ADDRESS_LINKS + 1)
            for link in one.links.links.values():
                link.dialer.last_used_at -= IDLE_TIMEOUT_SECONDS
            one.links.sweep(set())
            assert not one.links.links

    run(story)


def test_strangers_are_counted_and_hurt_nobody() -> None:
    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            (number,) = two.callers._acceptor.sessions
            counters = two.callers._acceptor.counters
            for turn, options in enumerate(({}, {"ROUTING_ID": b"bob"}), 1):
                rough = Foreign(f"{HOST}:{proxy._target[1]}", **options)
                for frames in (
                    [b""],
                    [b"junk", b"junk"],
                    [b""] * 4,
                    [os.urandom(34)],
                    [session.encode_frame(session.DATA, number, 3), b"h", b"b"],
                    [session.encode_frame(session.END, number)],
                    [session.encode_frame(session.OPEN, number, 1)],
                ):
                    rough.send(frames)
                await until(lambda: counters["malformed"] >= 4 * turn and counters["sessions_late"] >= 3 * turn)  # noqa: B023
                rough.close()
            one.send("a1")
            await until(lambda: two.heard == [b"hello", b"a0", b"a1"])
            assert (counters["malformed"], counters["sessions_late"]) == (8, 6)
            assert not two.gone

    run(story)


def test_a_taken_port_is_told() -> None:
    async def story() -> None:
        async with ends() as (_, two, proxy):
            with pytest.raises(CoveyError, match="cannot listen"):
                two.callers.listen([f"{HOST}:{proxy.port}"])
            with pytest.raises(CoveyError, match="Cannot assign") as told:
                two.callers.listen(["203.0.113.77:7400"])
            assert "no such address" in told.value.hint

    run(story)


@pytest.mark.parametrize(
    ("address", "adapters", "reasons"),
    [
        ("127.0.0.1:1", [], ["connection refused"]),
        ("203.0.113.1:1", ["203.0.113.77/24"], ["cannot send from 203.0.113.77"]),
    ],
)
def test_the_reason_why_no_connection_can_be_made(address: str, adapters: list[str], reasons: list[str]) -> None:
    async def story() -> None:
        one = End(address)
        one.links._adapters = [ipaddress.ip_interface(each) for each in adapters]
        one.links.may_dial = lambda address: True  # type: ignore[method-assign]  # this end has no keys
        one.send("a0")
        await until(lambda: one.downs)
        assert any(reason in one.downs[0][1] for reason in reasons), one.downs
        assert not one.downs[0][2]
        one.close()

    run(story)


def test_without_keys_nobody_is_dialled_but_at_loopback_addresses() -> None:
    """What was said went unencrypted to whoever listened there."""

    async def story() -> None:
        one = End("203.0.113.1:1")
        one.send("a0")
        await until(lambda: one.downs)
        assert "mode open allows only loopback addresses" in one.downs[0][1] and not one.downs[0][2]
        one.close()

    run(story)


def test_a_peer_whose_key_is_not_known_is_not_dialled() -> None:
    async def story() -> None:
        async with ends() as (one, two, _):
            one.links._keys = Keys.make()
            one.send("a0")
            await until(lambda: one.downs)
            assert "no key of peer is known" in one.downs[0][1]
            assert not two.heard

    run(story)


@pytest.mark.parametrize("dials", [True, False])
def test_a_large_message_on_a_slow_line_is_no_silence(dials: bool) -> None:
    """It took the link down with it, and the next try would have, too."""

    async def story() -> None:
        async with ends() as (one, two, proxy):
            one.send("a0")
            await until(lambda: two.keys)
            proxy.rate = 2e6
            body = os.urandom(6_000_000)
            if dials:
                one.send("large", body)
            else:
                two.callers.send(two.keys[-1], Kind.REPLY, [b"large", body])
            await until(lambda: (two if dials else one).handle_frame[-1:] == [b"large"])
            assert (two if dials else one).bodies[-1] == body
            assert (one.ups, one.downs, two.gone) == (1, [], []) and proxy.connections == 1

    run(story)
