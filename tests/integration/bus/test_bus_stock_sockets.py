"""Plain REQ, PUB and SUB sockets on a real broker."""

import asyncio
import json
from dataclasses import dataclass
from datetime import UTC, datetime

import covey
import pytest
import zmq
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.bus.server.local import json_gateway, publisher
from msgspec import msgpack
from support.bus.local_broker import local
from support.waiting import wait_until

__all__ = ["local"]  # A fixture.


async def call(req, *frames):
    await req.send_multipart(frames)
    status, reply = await req.recv_multipart()
    return status.decode(), json.loads(reply)


def echo(value=None):
    return value


@pytest.mark.parametrize("options", [{}, {"req_correlate": 1, "req_relaxed": 1}, {"routing_id": b"mine"}])
async def test_req_calls_a_service(local, options):
    def request_id(request: Request):
        return request.request_id

    req = local.socket(zmq.REQ, "bus", **options)
    async with local.bus.serve("my.shop", {"echo": echo, "raw": lambda: b"\xff", "id": request_id}):
        assert await call(req, b"my.shop.echo", '{"value": ["é", 1.5]}'.encode()) == ("ok", ["é", 1.5])
        assert await call(req, b"my.shop.echo@any") == ("ok", None)
        assert await call(req, b"my.shop.raw", b"{}") == ("ok", "/w==")
        assert await call(req, b"my.shop.id", b"{}", b'{"request_id": "r1"}') == ("ok", "r1")


@dataclass
class Reading:
    data: bytes
    counts: dict[int, float]
    taken: datetime


async def test_req_can_send_back_what_it_got(local):
    reading = Reading(b"\xff\x00", {1: 2.0}, datetime(2026, 1, 31, tzinfo=UTC))

    def is_same(value: Reading):
        return value == reading

    req = local.socket(zmq.REQ, "bus")
    async with local.bus.serve("meter", {"get": lambda: reading, "is_same": is_same}):
        _, received = await call(req, b"meter.get")
        assert await call(req, b"meter.is_same", json.dumps({"value": received}).encode()) == ("ok", True)
        assert await local.bus.call("meter", "is_same", value=received | {"data": reading.data})
        with pytest.raises(covey.BadArguments, match="Expected `bytes`"):  # Only JSON has bytes as text.
            await local.bus.call("meter", "is_same", value=dict(reversed(received.items())))


async def test_req_gets_an_error_for_bad_input_and_stays_usable(local):
    req = local.socket(zmq.REQ, "bus")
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
        ([b"bus.ping", b"{}", b'{"headers": {"a": 1}}'], "$.headers"),
        ([b"bus.ping", b"{}", b'{"headers": {"a": "%s"}}' % (b"x" * 20_000)], "at most 4096"),
        ([b"nobody.ping", b"{}"], "nobody"),
        ([b"bus.nothing", b"{}"], "nothing"),
    ]:
        status, error = await call(req, *frames)
        assert status == "error" and text in error["message"] and "." in error["code"], error
    assert await call(req, b"bus.ping", b"{}") == ("ok", {"service": "bus"})


async def test_req_times_out_and_ignores_the_late_reply(local):
    release = asyncio.Event()
    req = local.socket(zmq.REQ, "bus")
    async with local.bus.serve("slow", {"wait": release.wait, "echo": echo}):
        status, error = await call(req, b"slow.wait", b"{}", b'{"timeout": 0.05}')
        assert status == "error" and error["code"].endswith("timeout")
        release.set()
        assert await call(req, b"slow.echo", b'{"value": 2}') == ("ok", 2)


@pytest.mark.slow
async def test_req_receives_more_than_one_window_of_replies(local):
    req = local.socket(zmq.REQ, "bus")
    async with local.bus.serve("big", {"get": lambda: "x" * 4_000_000}):
        for _ in range(30):
            assert (await call(req, b"big.get"))[0] == "ok"


async def test_plain_sockets_send_and_read_headers(local):
    def tenant(request: Request):
        return request.headers["tenant"]

    options = b'{"headers": {"tenant": "a"}}'
    async with local.bus.serve("shop", {"tenant": tenant}):
        assert await call(local.socket(zmq.REQ, "bus"), b"shop.tenant", b"", options) == ("ok", "a")

    pub = await local.publisher()
    sub = await local.subscriber("app.")
    for frame in (b'{"tenant": "a"}', b'{"headers": {"a": "%s"}}' % (b"x" * 20_000), options):
        await pub.send_multipart([b"app.x", b"1", frame])
    _, metadata, _ = await sub.recv_multipart()
    assert msgpack.decode(metadata)["headers"] == [{"tenant": "a"}]
    assert local.counters["malformed"] == 2
    (last,) = await local.bus.call("bus", "retained", topic="app.x")
    assert last["headers"] == {"tenant": "a"}


async def test_pub_events_are_numbered_retained_and_validated(local):
    pub = await local.publisher()
    async with local.bus.subscribe("app.*") as events:
        for frames in ([b"app.x", b"1"], [b"app.x"], [b"app.x", b"{"], [b"\xff", b"1"], [b"app.x", b'{"a": 2}']):
            await pub.send_multipart(frames)
        received = [await anext(events) for _ in range(2)]
    assert [(item.body, item.sequence, item.missed) for item in received] == [(1, 1, 0), ({"a": 2}, 2, 0)]
    assert local.counters["malformed"] == 3
    (last,) = await local.bus.call("bus", "retained", topic="app.*")
    assert (last["topic"], last["body"], last["sequence"]) == ("app.x", {"a": 2}, 2)


@pytest.mark.slow
async def test_short_lived_publishers_lose_nothing_and_leave_nothing(local):
    clients = len(local.broker.router.clients)
    async with local.bus.subscribe("app.x") as events:
        for number in range(100):
            pub = await local.publisher()
            await pub.send_multipart([b"app.x", b"%d" % number])
            pub.close(linger=10_000)
        assert sorted([(await anext(events)).body for _ in range(100)]) == list(range(100))
    await wait_until(lambda: len(local.broker.router.clients) == clients)


async def test_roles_apply(local, monkeypatch):
    await (await local.publisher()).send_multipart([b"registry.leader", b"1"])
    await wait_until(lambda: local.counters["publish_refused"] == 1)
    async with local.bus.serve("shop", {"echo": echo}):
        monkeypatch.setattr(local.broker.local, "_role_of", lambda uid: Role.LOOK)
        await (await local.publisher()).send_multipart([b"app.x", b"1"])
        await wait_until(lambda: local.counters["publish_refused"] == 2)
        status, error = await call(local.socket(zmq.REQ, "bus"), b"shop.echo")
        assert status == "error" and error["code"].endswith("denied")


async def test_the_tap_shows_plain_sockets_with_secrets_redacted(local):
    tap = (await local.bus.call("bus", "tap_attach", filter='topic =~ "shop.*"', payload=True))["tap"]
    async with local.bus.serve("shop", {"echo": echo}), local.bus.subscribe("shop.news") as events:
        await call(local.socket(zmq.REQ, "bus"), b"shop.echo", b'{"value": "token-123456789012"}')
        await (await local.publisher()).send_multipart([b"shop.news", b'"token-123456789012"'])
        await anext(events)
    records = (await local.bus.call("bus", "tap_detach", tap=tap))["records"]
    assert [record["topic"] for record in records] == ["shop.echo", "shop.echo", "shop.news"]
    assert all(b"<redacted>" in record["body"] and b"1234" not in record["body"] for record in records)


async def test_sub_receives_matching_topics_as_arrays(local):
    sub = await local.subscriber("job.")
    large = bytes(200_000)
    for topic, body in [("job.a", 1), ("job.a", 2), ("other", 0), ("job.b", large), ("job.a", [3])]:
        await local.bus.publish(topic, body)
    for expected in [(b"job.a", 1, [1, 2]), (b"job.b", 1, [large]), (b"job.a", 3, [[3]])]:
        topic, header, bodies = await sub.recv_multipart()
        metadata = msgpack.decode(header)
        assert (topic, metadata["sequence"], msgpack.decode(bodies)) == expected
        assert (metadata["source"], metadata["count"]) == (f"{local.bus.name}@0", len(expected[2]))


async def test_a_stuck_sub_is_disconnected_and_others_lose_nothing(local, monkeypatch):
    monkeypatch.setattr(publisher, "MAX_LARGE_BYTES", 8_000_000)
    await local.subscriber("big.", rcvhwm=1, reconnect_ivl=-1)
    healthy = await local.subscriber("big.")
    for number in range(1, 21):
        await local.bus.publish("big.x", bytes(1_000_000))
        assert msgpack.decode((await healthy.recv_multipart())[1])["sequence"] == number
    assert (await local.bus.call("bus", "status"))["plain_subscribers"] == 1
