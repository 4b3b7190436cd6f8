"""Direct links on real sockets with real keys: who gets through, and who must not."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
from covey.bus import codec
from covey.bus.messages import HELLO, Envelope, Hello, Kind, NodeInfo, Peer
from covey.bus.peers import direct_links
from covey.bus.peers.direct_links import DirectLinks
from covey.bus.peers.session import DATA, OPEN, encode_frame
from covey.bus.transport.keys import Keys
from covey.errors import Unreachable
from support.bus.zeromq_peer import RawPeer
from support.waiting import wait_until

HELLO_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO))
REQUEST_ENVELOPE = codec.encode_envelope(Envelope(Kind.REQUEST, topic="word"))


class Component:
    """One node's component with its direct links."""

    def __init__(self, number: int, keys: Keys | None, cluster: str = "c1", host: int = 0) -> None:
        self.number, self.keys = number, keys
        self.received: list[tuple[int, bytes]] = []
        self.changes: list[tuple[int, bool]] = []
        self.refused: list[str] = []
        self.counted: Counter[str] = Counter()
        self.host = f"127.1.0.{host or number}"
        node_info = NodeInfo(number, f"n{number}", f"id{number}", cluster)
        self.direct = DirectLinks(
            "registry",
            node_info,
            [f"{self.host}/16"],
            keys,
            lambda node, envelope, body: self.received.append((node, bytes(body))),
            lambda node, up, reason: self.changes.append((node, up)),
            lambda refusal: self.refused.append(refusal.reason),
            self.counted.update,
        )

    @property
    def peer(self) -> Peer:
        """The node as the cluster defines it, with its broker's port."""
        return Peer(f"n{self.number}", (f"{self.host}:7400",), self.keys.public if self.keys else "")

    def set_peers(self, *others: Component) -> None:
        self.direct.configure({other.number: other.peer for other in others}, [other.number for other in others])

    def send_text(self, to: int, text: str) -> None:
        self.direct.send(to, [REQUEST_ENVELOPE, text.encode()])


@asynccontextmanager
async def closing_all(*components: Component) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for component in components:
            component.direct.close()


def pair(curve: bool) -> tuple[Component, Component]:
    first, second = (Component(number, Keys.make() if curve else None) for number in (1, 2))
    first.set_peers(second)
    second.set_peers(first)
    return first, second


async def link(first: Component, second: Component) -> None:
    """Give node 1 the endpoints of node 2, and wait until both can send."""
    first.direct.reach(2, second.direct.endpoints)
    await wait_until(lambda: first.direct.ready(2) and second.direct.ready(1))


@pytest.mark.parametrize("curve", [True, False])
async def test_two_nodes_share_one_session_once_the_endpoint_is_announced(curve: bool) -> None:
    first, second = pair(curve)
    async with closing_all(first, second):
        second.direct.reach(1, first.direct.endpoints)  # The node with the higher number does not connect.
        assert not first.direct.ready(2) and not second.direct.ready(1)
        with pytest.raises(Unreachable):
            second.send_text(1, "nothing stands yet")
        await link(first, second)
        for number in range(100):
            first.send_text(2, f"a{number}")
            second.send_text(1, f"b{number}")
        await wait_until(lambda: len(first.received) == len(second.received) == 100)
        assert second.received == [(1, f"a{number}".encode()) for number in range(100)]
        assert first.received == [(2, f"b{number}".encode()) for number in range(100)]
        assert (first.changes, second.changes) == ([(2, True)], [(1, True)])
        assert first.direct.state(2)["messages_out"] == second.direct.state(1)["messages_in"] == 101
        assert first.direct.state(7) == {}
    assert second.changes in ([(1, True)], [(1, True), (1, False)])


async def test_a_restarted_component_is_reached_at_its_new_port() -> None:
    first, second = pair(True)
    async with closing_all(first):
        first.direct.reach(2, second.direct.endpoints)
        await wait_until(lambda: first.direct.ready(2))
        second.direct.close()
        await wait_until(lambda: not first.direct.ready(2))
        again = Component(2, second.keys)
        async with closing_all(again):
            again.set_peers(first)
            first.direct.reach(2, again.direct.endpoints)
            await wait_until(lambda: first.direct.ready(2) and again.direct.ready(1))
            first.send_text(2, "there you are")
            await wait_until(lambda: again.received)
        assert first.changes[:3] == [(2, True), (2, False), (2, True)]


async def test_revoking_a_key_closes_the_link_on_both_sides() -> None:
    for revoker in (0, 1):
        first, second = both = pair(True)
        async with closing_all(*both):
            await link(first, second)
            both[revoker].set_peers()
            assert not both[revoker].direct.ready(2 - revoker)
            await wait_until(lambda: len(first.changes) == len(second.changes) == 2)  # noqa: B023
            assert not first.direct.ready(2) and not second.direct.ready(1)
            first.direct.reach(2, second.direct.endpoints)
            if revoker:
                await wait_until(lambda: "revoked" in second.refused)  # noqa: B023
            assert not first.direct.ready(2) and not second.direct.ready(1)
            assert not second.received and not first.received


async def test_a_link_that_is_no_longer_wanted_is_closed() -> None:
    for revoker in (0, 1):
        first, second = both = pair(True)
        async with closing_all(*both):
            await link(first, second)
            both[revoker].direct.configure({2 - revoker: both[1 - revoker].peer}, [])
            await wait_until(lambda: not first.direct.ready(2) and not second.direct.ready(1))  # noqa: B023


async def test_an_unknown_key_is_refused() -> None:
    first, second = pair(True)
    visitor = Component(1, Keys.make())
    visitor.set_peers(second)
    async with closing_all(first, second, visitor):
        visitor.direct.reach(2, second.direct.endpoints)
        await wait_until(lambda: "unknown_key" in second.refused)
        assert not second.changes and not second.received and not visitor.direct.ready(2)
        assert second.direct.counters["refused_unknown_key"] >= 1


async def test_the_key_of_one_node_cannot_act_for_another() -> None:
    second, third = Component(2, Keys.make()), Component(3, Keys.make())
    first = Component(1, Keys.make())
    liar = Component(1, second.keys, host=2)  # Node 2 claims to be node 1.
    for item, others in ((third, (first, second)), (liar, (third,))):
        item.set_peers(*others)
    async with closing_all(first, second, third, liar):
        liar.direct.reach(3, third.direct.endpoints)
        await wait_until(lambda: "wrong_node" in third.refused)
        assert not third.changes and not third.direct.ready(1) and not third.direct.ready(2)


async def test_a_listener_with_the_wrong_key_is_not_accepted() -> None:
    first, second = pair(True)
    other = Component(2, Keys.make())  # Another process now listens at node 2's address.
    other.set_peers(first)
    async with closing_all(first, second, other):
        first.direct.reach(2, other.direct.endpoints)
        await wait_until(lambda: other.direct.counters["refused_wrong_key"])
        assert not first.changes and not other.changes


@pytest.mark.parametrize("number, cluster", [(2, "c2"), (3, "c1")])
async def test_in_mode_open_number_and_cluster_must_be_right_on_both_sides(number: int, cluster: str) -> None:
    first, second = Component(1, None), Component(2, None)
    other = Component(number, None, cluster, host=2)
    first.set_peers(second)
    other.set_peers(first)
    async with closing_all(first, second, other):
        first.direct.reach(2, other.direct.endpoints)
        await wait_until(lambda: first.direct.counters["refused_stranger"] + other.direct.counters["refused_stranger"])
        assert not first.direct.ready(2) and not first.changes


async def test_endpoints_outside_a_nodes_own_addresses_are_ignored() -> None:
    first, second = pair(True)
    async with closing_all(first, second):
        elsewhere = [endpoint.replace("127.1.0.2", "127.1.0.9") for endpoint in second.direct.endpoints]
        for addresses in (elsewhere, ["nowhere"], ["127.1.0.2:0"], [], ["127.1.0.2:x", "[::1]:7"]):
            first.direct.reach(2, addresses)
            first.direct.reach(9, second.direct.endpoints)
            assert not first.direct._announced and not first.direct._outbound_links.links
        first.direct.reach(2, [*elsewhere * 40, *second.direct.endpoints])
        assert not first.direct._announced, "endpoints beyond the limit are ignored"
        first.direct.reach(2, [*elsewhere, *second.direct.endpoints])
        await wait_until(lambda: second.direct.ready(1))


@pytest.mark.slow
async def test_messages_before_a_valid_hello_are_dropped() -> None:
    first, second = pair(True)
    assert first.keys and second.keys
    raw = RawPeer(second.direct.endpoints[0], first.keys, second.keys.public)
    async with closing_all(first, second):
        raw.send([encode_frame(OPEN, 5, 1)])
        await wait_until(lambda: raw.received)
        hello = msgspec.msgpack.encode(Hello(node=NodeInfo(1, cluster_id="c1")))
        messages = [
            (REQUEST_ENVELOPE, b"early"),
            (b"\x07junk", b""),
            (HELLO_ENVELOPE, b"\xc1"),
            (HELLO_ENVELOPE, b"x" * 20_000),
        ]
        messages += [
            (codec.encode_envelope(Envelope(Kind.CONTROL, topic="x")), hello),
            (REQUEST_ENVELOPE, b"still nobody"),
        ]
        for number, (envelope_frame, body) in enumerate(messages, 1):
            raw.send([encode_frame(DATA, 5, number), envelope_frame, body])
        await wait_until(lambda: second.direct.counters["malformed"] == 4)
        assert not second.received and not second.changes
        await wait_until(lambda: second.counted == second.direct.refused)
        assert second.counted == {
            "malformed": 4,
            "malformed hello": 3,
            "malformed version": 1,
            "refused_stranger": 2,
        }
        raw.send([encode_frame(DATA, 5, 7), HELLO_ENVELOPE, hello])
        raw.send([encode_frame(DATA, 5, 8), REQUEST_ENVELOPE, b"node 1"])
        await wait_until(lambda: second.received)
        assert second.received == [(1, b"node 1")]
    raw.close()


async def test_ipv4_and_ipv6_endpoints_are_announced_and_reachable() -> None:
    first = Component(1, None)
    dual_stack = DirectLinks(
        "registry", NodeInfo(3, cluster_id="c1"), ["::1/128", "127.1.0.3/16"], None, *[lambda *_: None] * 4
    )  # type: ignore[list-item]
    async with closing_all(first):
        hosts = [endpoint.rpartition(":")[0] for endpoint in dual_stack.endpoints]
        assert hosts == ["[::1]", "127.1.0.3"]
        first.direct.configure({3: Peer("n3", ("[::1]:7400",))}, [3])
        dual_stack.configure({1: first.peer}, [1])
        first.direct.reach(3, dual_stack.endpoints)
        await wait_until(lambda: first.direct.ready(3))
        dual_stack.close()


async def test_an_address_that_cannot_be_bound_raises() -> None:
    with pytest.raises(Exception, match="cannot listen on"):
        DirectLinks("registry", NodeInfo(1), ["192.0.2.1/24"], Keys.make(), *[lambda *_: None] * 4)  # type: ignore[list-item]


async def test_a_link_without_recent_traffic_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = pair(False)
    async with closing_all(first, second):
        first.direct.reach(2, second.direct.endpoints)
        await wait_until(lambda: first.direct.ready(2))
        monkeypatch.setattr(direct_links, "READY_SECONDS", 0.0)
        assert not first.direct.ready(2)
        monkeypatch.setattr(direct_links, "READY_SECONDS", 5.0)
        assert first.direct.ready(2) and first.changes == [(2, True)]
