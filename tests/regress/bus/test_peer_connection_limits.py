"""One end of a connection between nodes cannot lock out others or make its peer use unbounded memory."""

import os
from collections import Counter

import pytest
import zmq.asyncio
from covey.bus.capture.record import CapturedMessage
from covey.bus.capture.tap import TapOptions, Taps
from covey.bus.messages import Envelope, Kind, Peer
from covey.bus.peers import inbound
from covey.bus.peers.inbound import LIMITS, AccessPolicy, InboundLinks
from covey.bus.peers.outbound import Links
from covey.bus.peers.session import ACCEPT, DATA, OPEN, RESEND, encode_frame, parse_frame
from covey.bus.transport.keys import Keys
from support.bus.zeromq_peer import RawPeer
from support.waiting import wait_until

HOST = "127.0.0.1"


async def test_silent_authenticated_connections_do_not_lock_out_a_newcomer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbound, "OPEN_TIMEOUT_SECONDS", 0.01)

    keys, refused = Keys.make(), Counter[str]()
    received: list[bytes] = []
    authorized: list[str] = []
    port = InboundLinks(
        lambda _, frames, user: received.append(frames[0]),
        lambda *_: None,
        policy=AccessPolicy(
            keys, lambda key, _: authorized.append(key) or "", lambda reason, *_: refused.update([reason])
        ),
        limits=LIMITS._replace(connections=10),
    )
    expired: list[bytes] = []  # The timeouts take effect only once the newcomer is in.
    time_out = port._on_open_timeout
    monkeypatch.setattr(port, "_on_open_timeout", expired.append)
    (address,) = port.listen([f"{HOST}:0"])
    silent = [RawPeer(address, Keys.make(), keys.public, RECONNECT_IVL=-1) for _ in range(10)]
    newcomer = None
    try:
        await wait_until(lambda: port.connection_count == len(authorized) == 10)
        newcomer = RawPeer(address, Keys.make(), keys.public)
        newcomer.send([encode_frame(OPEN, 7, 1)])
        newcomer.send([encode_frame(DATA, 7, 1), b"let me in", b""])
        await wait_until(lambda: received)
        await wait_until(lambda: refused and len(expired) == 11)
        assert refused == {"join_full": 1}
        for name in expired:
            time_out(name)
        await wait_until(lambda: port.connection_count == 1)  # Connections that open no session are closed.
    finally:
        for item in (*silent, *([newcomer] if newcomer else [])):
            item.close()
        port.close()


@pytest.mark.slow
async def test_output_to_a_peer_that_does_not_read_is_bounded() -> None:
    """Repeated resend requests must not queue the same messages without limit."""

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
        lambda down: downs.append(down.reason),
        keys=Keys.make(),
    )
    links.send(2, Kind.REQUEST, [b"first", b""])
    route, opening = await peer.recv_multipart()
    _, number, attempt, *_ = parse_frame(opening, 1)
    await peer.send_multipart([route, encode_frame(ACCEPT, number, attempt)])
    await wait_until(lambda: links.is_up(2))
    dealer = links.links[2]._connection.dealer
    for _ in range(18):
        links.send(2, Kind.REQUEST, [b"x", os.urandom(1_000_000)])
    for ack in range(1, 15):
        await peer.send_multipart([route, encode_frame(RESEND, number, 0, ack)])
    await wait_until(lambda: dealer.socket.closed)
    assert "not reading" in links.links[2].dialer._reasons[0]
    links.close()
    context.destroy(0)


@pytest.mark.parametrize("count", [0, -1])
def test_a_message_with_an_invalid_count_does_not_break_a_tap(count: int) -> None:
    taps = Taps()
    attached = taps.get(taps.attach(TapOptions(payload=True), 0.0))
    for declared_count in (1, count, 1):
        body = b"\x90" if declared_count != 1 else b"\x01"
        taps.offer(CapturedMessage(0.0, 1, "out", Envelope(Kind.EVENT, topic="x", count=declared_count), "a@1", body))
    assert [record.body for record in attached.take_now(10)] == [b"\x01", b"\x90", b"\x01"]
    counters = attached.counters()
    assert counters.matched == counters.fetched == 3
