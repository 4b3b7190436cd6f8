"""What the tap and `covey bus subscriptions` say about events that go astray, and about errors."""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Protocol

import covey
import msgspec
import pytest
import zmq
import zmq.asyncio
from covey import testing
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import KeyNotFound
from covey.testing import check_interface
from support.bus.brokers import cluster
from support.bus.other_users import AS_OPERATOR, other_users
from support.nodes import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)
from support.waiting import wait_until


async def run(state: Path, *words: str):
    return await asyncio.to_thread(testing.run_covey, words, {**os.environ, "COVEY_STATE": str(state)})


async def tapped(state: Path, *words: str) -> list[dict]:
    return [json.loads(line) for line in (await run(state, "tap", *words, "-o", "json")).out.splitlines()][:-1]


class Shop:
    @covey.verb()
    def price(self, *, count: int) -> int:
        if count < 0:
            raise covey.UsageError("the count is negative")
        if not count:
            raise KeyNotFound("no such key")
        return count * 3

    @covey.verb()
    def echo(self, *, text: str) -> str:
        return text


@pytest.mark.slow
async def test_an_event_says_that_it_reached_nobody_also_in_a_recording(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run", reserved=("dcm",))), covey.connect(folder) as bus:
        async with bus.subscribe("app.heard"):
            for topic in ("app.heard", "app.unheard", "dcm.forged"):
                await bus.publish(topic, 1)
            with pytest.raises(covey.Denied):
                await bus.flush()
        topics = ("--topic", "app.*", "--topic", "dcm.forged")
        lines = await tapped(folder, "--last", "1m", *topics)
        await run(folder, "tap", "snap", str(folder / "a.pcapng"))
    expected = [None, "no subscriber", "refused: publishing 'dcm.forged' needs the role component, you have admin"]
    assert [line.get("undelivered") for line in lines] == expected
    assert [line.get("undelivered") for line in await tapped(folder, "read", f"{folder}/a.pcapng", *topics)] == expected
    text = (await run(folder, "tap", "read", f"{folder}/a.pcapng", "app.unheard", "-o", "table")).out
    assert "app.unheard  1 B  [no subscriber]" in text


async def test_an_error_has_its_reason_and_only_an_admin_sees_the_message(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus, bus.serve("shop", Shop()):
        for count in (-1, 0):
            with pytest.raises(covey.CoveyError):
                await bus.call("shop", "price", count=count)
        fault, miss = await tapped(folder, "--last", "1m", "--kind", "error", "shop.*")
        assert (fault["from"], fault["error"]["message"]) == ("shop@0", "the count is negative")
        assert (fault["expected"], miss["expected"], miss["kind"]) == (False, True, "error")
        errors = 'kind == "error" && topic == "shop.price"'
        with other_users():
            async with covey.connect(folder, name=AS_OPERATOR) as operator:
                tap = await operator.call("bus", "tap_attach", filter=errors, last=60)
                first, _ = (await operator.call("bus", "tap_next", tap=tap["tap"]))["records"]
    assert (first["error"], first["body"]) == ({"code": "core.usage", "message": "", "hint": ""}, None)


@pytest.mark.slow
async def test_a_trace_has_the_fate_of_one_way_requests(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), covey.connect(folder) as bus:
        async with bus.serve("shop", Shop()):
            await bus.send("shop", "price", count=-1, cause="t1")
            await bus.send("nobody", "price", count=1, cause="t1")
            await wait_until(lambda: broker.router.counters["error core.usage"])
        await run(folder, "tap", "snap", f"{folder}/a.pcapng", "--last", "1m")
    steps = await tapped(folder, "read", f"{folder}/a.pcapng", "--trace", "t1")
    assert [step["error"]["message"] for step in steps if "error" in step] == ["the count is negative"]
    assert [step["topic"] for step in steps if step.get("undelivered", "").startswith("dropped")] == ["nobody.price"]


@pytest.mark.slow
async def test_a_broker_lists_the_scope_and_backlog_of_each_subscription(folder: Path) -> None:
    async with cluster(folder, running=2) as (first, second), second.subscribe("app.*"):
        everywhere = second.subscribe("app.order", node="all")
        await everywhere.ready()
        for number in range(3):
            await first.publish("app.order", number)
        await wait_until(lambda: everywhere.backlog == 3)
        listed = await second.call("bus", "subscriptions", topic="app.order")
        fields = ("pattern", "nodes", "all_nodes", "unreachable", "backlog")
        assert [tuple(row[name] for name in fields) for row in listed["subscriptions"]] == [
            ("app.*", [2], False, [], 0),
            ("app.order", [1, 2, 3], True, [3], 3),
        ]
        assert (listed["is_published"], (await first.call("bus", "subscriptions", topic="app.order"))) == (
            False,
            {"subscriptions": [], "is_published": True, "plain_subscribers": 0},
        )


@pytest.mark.parametrize("declines", [False, True])
async def test_a_plain_client_can_decline_compression(folder: Path, declines: bool) -> None:
    text = "x" * 100_000
    async with cluster(folder, running=2) as (first, _), first.serve("shop", Shop()):
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.connect(f"ipc://{folder}/2/run/bus.sock")

            async def exchange(envelope: Envelope, body: object) -> tuple[Envelope, bytes]:
                await socket.send_multipart([codec.encode_envelope(envelope), msgspec.msgpack.encode(body)])
                frame, response = await socket.recv_multipart()
                return codec.decode_envelope(frame), response

            await exchange(Envelope(Kind.CONTROL, topic="hello"), {"services": ["plain"], "uncompressed": declines})
            reply, body = await exchange(Envelope(Kind.REQUEST, (1,), "", "shop@1", "shop.echo"), {"text": text})
            assert (reply.compressed, codec.decode_body(body, reply.compressed)) == (not declines, text)
            await first.send("plain", "take", node=2, text=text)
            frame, body = await socket.recv_multipart()
            assert codec.decode_envelope(frame).compressed is not declines
            assert codec.decode_body(body, not declines) == {"text": text}


class BlockingShop(Protocol):
    def price(self, *, count: int) -> int: ...


class AsyncShop(Protocol):
    async def price(self, *, count: int) -> int: ...


async def test_an_interface_works_on_a_blocking_connection(folder: Path) -> None:
    call_blocking, call_async = covey.Interface("shop", BlockingShop), covey.Interface("shop", AsyncShop)
    check_interface(call_blocking, Shop)

    def program() -> list[int]:
        with covey.connect_sync(folder) as bus:

            async def awaited() -> int:
                return await call_async(bus).price(count=3)

            with pytest.raises(covey.UsageError, match="negative"):
                call_blocking(bus).price(count=-1)
            return [
                call_blocking(bus, timeout=30).price(count=1),
                call_async(bus).price(count=2),
                asyncio.run(awaited()),
            ]

    async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus, bus.serve("shop", Shop()):
        assert await asyncio.to_thread(program) == [3, 6, 9]


class Log:
    def __init__(self, message: str) -> None:
        self.line = {"at": "2026-01-01T00:00:00.000Z", "component": "dcm", "level": "info", "message": message}
        self.line["logger"] = "covey"

    @covey.verb()
    def log_show(self, *, select: str, level: str, last: int, after: str) -> dict:
        return {"lines": [] if after == self.line["message"] else [self.line], "next": self.line["message"]}


@pytest.mark.slow
async def test_subscribe_into_a_slow_pipe_warns_of_its_losses(folder: Path) -> None:
    command = [sys.executable, "-m", "covey.cli", "--state", str(folder), "subscribe", "app.x"]
    pipe, count = asyncio.subprocess.PIPE, 400
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), covey.connect(folder) as bus:
        process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, limit=200_000)
        try:
            await wait_until(lambda: broker.router.fanout.subscribers(0, "app.x"))
            for number in range(count):
                await bus.publish("app.x", [number, "x" * 100_000])
                await bus.flush()
            received = 1
            while json.loads(await process.stdout.readline())["body"][0] < count - 1:
                received += 1
            assert received < count
            while await process.stderr.readline() != f"warning: events missed so far: {count - received}\n".encode():
                assert process.returncode is None
        finally:
            process.kill()
            await process.communicate()


@pytest.mark.slow
async def test_a_followed_log_continues_after_a_restart(folder: Path) -> None:
    command = [sys.executable, "-m", "covey.cli", "--state", str(folder), "log", "show", "-f"]
    process, pipe = None, asyncio.subprocess.PIPE
    try:
        for message in ("before", "after"):
            async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus:
                async with bus.serve("dcm", Log(message)):
                    process = process or await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
                    assert json.loads(await process.stdout.readline())["message"] == message
                assert b"reconnecting" in await process.stderr.readline()
    finally:
        if process:
            process.kill()
            await process.communicate()
