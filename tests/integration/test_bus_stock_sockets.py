"""Plain REQ, PUB and SUB sockets on a real broker."""

import asyncio
import json

import pytest
import zmq
from covey.bus.messages import Role
from covey.bus.rpc.service import Request
from covey.bus.server import json_gateway, publisher
from msgspec import msgpack
from support.bus.local_broker import until, with_broker


async def call(req, *frames):
    await req.send_multipart(frames)
    status, reply = await req.recv_multipart()
    return status.decode(), json.loads(reply)


def echo(value=None):
    return value


@pytest.mark.parametrize("options", [{}, {"req_correlate": 1, "req_relaxed": 1}, {"routing_id": b"mine"}])
@with_broker
async def test_req_calls_a_service(node, options):
    def request_id(request: Request):
        return request.request_id

    req = node.socket(zmq.REQ, "bus", **options)
    async with node.bus.serve("my.shop", {"echo": echo, "raw": lambda: b"\xff", "id": request_id}):
        assert await call(req, b"my.shop.echo", '{"value": ["é", 1.5]}'.encode()) == ("ok", ["é", 1.5])
        assert await call(req, b"my.shop.echo@any") == ("ok", None)
        assert await call(req, b"my.shop.raw", b"{}") == ("ok", "/w==")
        assert await call(req, b"my.shop.id", b"{}", b'{"request_id": "r1"}') == ("ok", "r1")


@with_broker
async def test_req_gets_an_error_for_bad_input_and_stays_usable(node):
    req = node.socket(zmq.REQ, "bus")
    many = b'{"a": [' + b"0," * json_gateway.MAX_VALUES + b"0]}"
    for frames, text in [
        ([b""], "first frame"),
        ([b"\xff.x", b"{}"], "UTF-8"),
        ([b"x" * 100_000, b"{}"], "255"),
        ([b"ping", b"{}"], "SERVICE.VERB"),
        ([b"bus.ping@", b"{}"], "SERVICE.VERB"),
        ([b"bus.ping", b"{"], "invalid JSON"),
        ([b"bus.ping", b"[" * 100_000], "invalid JSON"),
        ([b"bus.ping", b"[]"], "JSON object"),
        ([b"bus.ping", b'{"a": 1' + b"0" * 30 + b"}"], "out of range"),
        ([b"bus.ping", many], "commas"),
        ([b"bus.ping", b"{}", b'{"timeout": -1}'], "timeout"),
        ([b"bus.ping", b"{}", b"{}", b"{}"], "at most 3 frames"),
        ([b"nobody.ping", b"{}"], "nobody"),
        ([b"bus.nothing", b"{}"], "nothing"),
    ]:
        status, error = await call(req, *frames)
        assert status == "error" and text in error["message"] and "." in error["code"], error
    assert await call(req, b"bus.ping", b"{}") == ("ok", {"service": "bus"})


@with_broker
async def test_req_times_out_and_ignores_the_late_reply(node):
    release = asyncio.Event()
    req = node.socket(zmq.REQ, "bus")
    async with node.bus.serve("slow", {"wait": release.wait, "echo": echo}):
        status, error = await call(req, b"slow.wait", b"{}", b'{"timeout": 0.05}')
        assert status == "error" and error["code"].endswith("timeout")
        release.set()
        assert await call(req, b"slow.echo", b'{"value": 2}') == ("ok", 2)


@with_broker
async def test_req_receives_more_than_one_window_of_replies(node):
    req = node.socket(zmq.REQ, "bus")
    async with node.bus.serve("big", {"get": lambda: "x" * 4_000_000}):
        for _ in range(30):
            assert (await call(req, b"big.get"))[0] == "ok"


@with_broker
async def test_pub_events_are_numbered_retained_and_validated(node):
    pub = await node.publisher()
    async with node.bus.subscribe("app.*") as events:
        for frames in ([b"app.x", b"1"], [b"app.x"], [b"app.x", b"{"], [b"\xff", b"1"], [b"app.x", b'{"a": 2}']):
            await pub.send_multipart(frames)
        received = [await anext(events) for _ in range(2)]
    assert [(each.body, each.sequence, each.missed) for each in received] == [(1, 1, 0), ({"a": 2}, 2, 0)]
    assert node.counters["malformed"] == 3
    (last,) = await node.bus.call("bus", "retained", topic="app.*")
    assert (last["topic"], last["body"], last["sequence"]) == ("app.x", {"a": 2}, 2)


@with_broker
async def test_short_lived_publishers_lose_nothing_and_leave_nothing(node):
    parties = len(node.broker.router.clients)
    async with node.bus.subscribe("app.x") as events:
        for number in range(100):
            pub = await node.publisher()
            await pub.send_multipart([b"app.x", b"%d" % number])
            pub.close(linger=10_000)
        assert sorted([(await anext(events)).body for _ in range(100)]) == list(range(100))
    await until(lambda: len(node.broker.router.clients) == parties)


@with_broker
async def test_roles_apply(node, monkeypatch):
    await (await node.publisher()).send_multipart([b"registry.leader", b"1"])
    await until(lambda: node.counters["publish_refused"] == 1)
    async with node.bus.serve("shop", {"echo": echo}):
        monkeypatch.setattr(node.broker, "_role_of", lambda uid: Role.LOOK)
        await (await node.publisher()).send_multipart([b"app.x", b"1"])
        await until(lambda: node.counters["publish_refused"] == 2)
        status, error = await call(node.socket(zmq.REQ, "bus"), b"shop.echo")
        assert status == "error" and error["code"].endswith("denied")


@with_broker
async def test_the_tap_shows_plain_sockets_with_secrets_redacted(node):
    tap = (await node.bus.call("bus", "tap_attach", filter='topic =~ "shop.*"', payload=True))["tap"]
    async with node.bus.serve("shop", {"echo": echo}), node.bus.subscribe("shop.news") as events:
        await call(node.socket(zmq.REQ, "bus"), b"shop.echo", b'{"value": "token-123456789012"}')
        await (await node.publisher()).send_multipart([b"shop.news", b'"token-123456789012"'])
        await anext(events)
    records = (await node.bus.call("bus", "tap_detach", tap=tap))["records"]
    assert [each["topic"] for each in records] == ["shop.echo", "shop.echo", "shop.news"]
    assert all(b"<redacted>" in each["body"] and b"1234" not in each["body"] for each in records)


@with_broker
async def test_sub_receives_matching_topics_as_arrays(node):
    sub = await node.subscriber("job.")
    large = bytes(200_000)
    for topic, body in [("job.a", 1), ("job.a", 2), ("other", 0), ("job.b", large), ("job.a", [3])]:
        await node.bus.publish(topic, body)
    for expected in [(b"job.a", 1, [1, 2]), (b"job.b", 1, [large]), (b"job.a", 3, [[3]])]:
        topic, header, bodies = await sub.recv_multipart()
        about = msgpack.decode(header)
        assert (topic, about["sequence"], msgpack.decode(bodies)) == expected
        assert (about["source"], about["count"]) == (f"{node.bus.name}@0", len(expected[2]))


@with_broker
async def test_a_stuck_sub_is_disconnected_and_others_lose_nothing(node, monkeypatch):
    monkeypatch.setattr(publisher, "MAX_LARGE_BYTES", 8_000_000)
    await node.subscriber("big.", rcvhwm=1, reconnect_ivl=-1)
    healthy = await node.subscriber("big.")
    for number in range(1, 21):
        await node.bus.publish("big.x", bytes(1_000_000))
        assert msgpack.decode((await healthy.recv_multipart())[1])["sequence"] == number
    assert (await node.bus.call("bus", "status"))["plain_subscribers"] == 1
