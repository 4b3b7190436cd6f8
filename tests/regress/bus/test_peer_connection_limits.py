"""What one end of a connection between nodes, or of a tap, could do to the other: found by attacking it."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable

import pytest
import zmq.asyncio
from covey.bus.capture.record import CapturedMessage
from covey.bus.capture.tap import TapOptions, Taps
from covey.bus.messages import Header, Kind, Peer
from covey.bus.peers import inbound
from covey.bus.peers.inbound import LIMITS, AccessPolicy, InboundLinks
from covey.bus.peers.outbound import Links
from covey.bus.peers.session import ACCEPT, DATA, OPEN, RESEND, encode_frame, parse_frame
from covey.bus.transport.keys import Keys
from support.bus.zeromq_peer import Foreign

HOST = "127.0.0.1"


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not holds():  # noqa: ASYNC110  # what is waited for is nobody's event
            await asyncio.sleep(0.002)


def test_who_shakes_hands_and_says_nothing_does_not_keep_others_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silent strangers held all places of the join port, and each newcomer was cut off."""
    monkeypatch.setattr(inbound, "OPEN_TIMEOUT_SECONDS", 1.0)

    async def story() -> None:
        keys, refused = Keys.make(), Counter[str]()
        heard: list[bytes] = []
        shaken: list[str] = []
        port = InboundLinks(
            lambda _, frames, user: heard.append(frames[0]),
            lambda *_: None,
            policy=AccessPolicy(
                keys, lambda key, _: shaken.append(key) or "", lambda reason, *_: refused.update([reason])
            ),
            limits=LIMITS._replace(connections=10),
        )
        (place,) = port.listen([f"{HOST}:0"])
        silent = [Foreign(place, Keys.make(), keys.public, RECONNECT_IVL=-1) for _ in range(10)]
        newcomer = None
        try:
            await until(lambda: port.open == len(shaken) == 10)
            newcomer = Foreign(place, Keys.make(), keys.public)
            newcomer.send([encode_frame(OPEN, 7, 1)])
            newcomer.send([encode_frame(DATA, 7, 1), b"let me in", b""])
            await until(lambda: heard)
            assert refused == {"join_full": 1}
            await until(lambda: port.open == 1)  # whoever does not begin to talk goes
        finally:
            for each in (*silent, *([newcomer] if newcomer else [])):
                each.close()
            port.close()

    asyncio.run(story())


def test_what_waits_for_a_peer_that_reads_nothing_is_bounded() -> None:
    """It asked for the same messages again and again, after another one each time, and was sent them without end."""

    async def story() -> None:
        keys, context = Keys.make(), zmq.asyncio.Context()
        peer = context.socket(zmq.ROUTER)
        peer.curve_server, peer.curve_secretkey, peer.rcvhwm = 1, bytes.fromhex(keys.secret), 1
        port = peer.bind_to_random_port(f"tcp://{HOST}")
        downs: list[str] = []
        links = Links(
            [],
            lambda _: Peer("it", (f"{HOST}:{port}",), keys.public),
            lambda: [b"hello", b""],
            lambda *_: None,
            lambda _: None,
            lambda _, reason, reached: downs.append(reason),
            keys=Keys.make(),
        )
        links.send(2, Kind.REQUEST, [b"first", b""])
        route, opening = await peer.recv_multipart()
        _, number, attempt, *_ = parse_frame(opening, 1)
        await peer.send_multipart([route, encode_frame(ACCEPT, number, attempt)])
        await until(lambda: links.is_up(2))
        dealer = links.links[2]._connection._dealer
        for _ in range(18):
            links.send(2, Kind.REQUEST, [b"x", os.urandom(1_000_000)])
        for ack in range(1, 15):
            await peer.send_multipart([route, encode_frame(RESEND, number, 0, ack)])
        await until(lambda: dealer.socket.closed)
        assert "not reading" in links.links[2].dialer._reasons[0]
        links.close()
        context.destroy(0)

    asyncio.run(story())


@pytest.mark.parametrize("count", [0, -1])
def test_a_message_that_says_it_is_empty_breaks_no_tap(count: int) -> None:
    taps = Taps()
    found = taps.get(taps.attach(TapOptions(payload=True), 0.0))
    for each in (1, count, 1):
        body = b"\x90" if each != 1 else b"\x01"
        taps.offer(CapturedMessage(0.0, 1, "out", Header(Kind.EVENT, topic="x", count=each), "a@1", body))
    assert [record.body for record in found.take_now(10)] == [b"\x01", b"\x90", b"\x01"]
    counters = found.counters()
    assert counters["matched"] == counters["fetched"] == 3
