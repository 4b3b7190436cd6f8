"""Streams on real brokers: order, failures, closing, workers, middleware and what the tools show."""

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import covey
import pytest
from covey import errors
from covey.bus.messages import Envelope, Kind
from covey.bus.peers.flows import flow_of
from covey.bus.rpc.streams import outflow, provider, reader
from covey.bus.rpc.typed.interface_check import check_interface
from covey.bus.server.grants import Grant
from covey.bus.streams import PULL, RENEW
from covey.bus.transport.priorities import Priority
from support.bus.brokers import Brokers, cluster
from support.bus.other_users import AS_USER, UID, other_users
from support.bus.threads import serve_blocking
from support.waiting import wait_until


@dataclass
class Point:
    x: int


class Numbers:
    """Generators of both kinds. `open` counts those whose `finally` has not run."""

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.open = 0
        self.produced = 0
        self.gate = threading.Event()

    @covey.verb()
    def plain(self, count: int | None = None, size: int = 0, then: str = "") -> Iterator[Any]:
        self.open += 1
        try:
            for number in itertools.islice(itertools.count(), count):
                self.produced += 1
                yield bytes(size) if size else number
            if then == "refuse":
                raise errors.NotFound("no more")
            if then == "crash":
                raise TimeoutError("a bug")
            if then == "unsendable":
                yield object()
        finally:
            self.open -= 1

    @covey.verb()
    async def awaiting(self, count: int | None = None, size: int = 0, then: str = "") -> AsyncIterator[Any]:
        self.open += 1
        try:
            for item in self.plain(count, size, then):
                yield item
        finally:
            await asyncio.sleep(0.001)
            self.open -= 1

    @covey.verb()
    async def gated(self) -> AsyncIterator[str]:
        self.open += 1
        try:
            yield self.name
            await wait_until(self.gate.is_set)
            yield self.name
        finally:
            self.open -= 1

    @covey.verb()
    async def points(self, count: int) -> AsyncIterator[Point]:
        for x in range(count):
            yield Point(x)

    @covey.verb()
    async def single(self) -> str:
        self.produced += 1
        return self.name


@asynccontextmanager
async def serve(state: Path, name: str = "", blocking: bool = False, **options: Any) -> AsyncIterator[Numbers]:
    numbers = Numbers(name)
    if blocking:
        async with serve_blocking(state, "numbers", lambda _: numbers, **options):
            yield numbers
    else:
        async with covey.connect(state) as bus, bus.serve("numbers", numbers, **options):
            yield numbers


async def read(bus: covey.Connection, method: str, into: list[Any] | None = None, **keywords: Any) -> list[Any]:
    items = [] if into is None else into
    async with bus.stream("numbers", method, **keywords) as stream:
        async for item in stream:
            items.append(item)
    return items


@pytest.fixture
def short_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outflow, "SILENCE_SECONDS", 1.5)
    monkeypatch.setattr(outflow, "POLL_SECONDS", 0.2)
    monkeypatch.setattr(provider, "SWEEP_SECONDS", 0.05)
    monkeypatch.setattr(reader, "RENEW_SECONDS", 0.1)


kinds = pytest.mark.parametrize(("method", "blocking"), [("awaiting", False), ("plain", False), ("plain", True)])


@kinds
@pytest.mark.parametrize("node", [None, "n2", "any"])
async def test_items_arrive_in_order(folder: Path, method: str, blocking: bool, node: str | None) -> None:
    async with cluster(folder) as buses, serve(folder / ("2" if node else "1"), blocking=blocking) as numbers:
        for count in (0, 1, 20_000):
            assert await read(buses[0], method, count=count, node=node) == list(range(count))
        assert await read(buses[0], method, count=3, size=9_000_000, node=node) == [bytes(9_000_000)] * 3
        assert numbers.open == 0
        assert [(await bus.call("bus", "status"))["losses"] for bus in buses] == [{}, {}, {}]


@kinds
@pytest.mark.parametrize(
    ("then", "message"), [("refuse", "no more"), ("crash", "a bug"), ("unsendable", "cannot be sent")]
)
async def test_an_error_follows_the_items(folder: Path, method: str, blocking: bool, then: str, message: str) -> None:
    async with cluster(folder, 1) as (bus,), serve(folder / "1", blocking=blocking) as numbers:
        items: list[int] = []
        with pytest.raises(errors.CoveyError, match=message) as raised:
            await read(bus, method, items, count=9000, then=then)
        assert items == list(range(9000))
        assert raised.value.may_have_run
        assert numbers.open == 0


@pytest.mark.slow
@kinds
async def test_a_slow_reader_pauses_the_generator_and_leaving_closes_it(
    folder: Path, method: str, blocking: bool, short_silence: None
) -> None:
    async with cluster(folder, 1) as (bus,), serve(folder / "1", blocking=blocking) as numbers:
        async with bus.stream("numbers", method, size=100_000, timeout=1.5) as stream:
            await anext(stream)
            await asyncio.sleep(2)  # This outlasts both the timeout and the permitted silence.
            assert numbers.open
            assert numbers.produced < 80
            for _ in range(100):
                await anext(stream)
        await wait_until(lambda: numbers.open == 0)
        with pytest.raises(errors.Cancelled):
            await anext(stream)


async def test_leaving_closes_an_idle_generator_before_the_block_ends(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), serve(folder / "1", "a") as numbers:
        async with bus.stream("numbers", "gated") as stream:
            assert await anext(stream) == "a"
        assert numbers.open == 0


@pytest.mark.slow
async def test_leaving_interrupts_a_blocking_generator_that_waits_on_the_bus(folder: Path) -> None:
    closed = threading.Event()

    def make_handlers(bus: covey.SyncConnection) -> dict[str, Any]:
        def follow() -> Iterator[str]:
            try:
                with bus.subscribe("quiet") as events:
                    yield "subscribed"
                    yield next(events).body
            finally:
                closed.set()

        return {"follow": follow}

    async with cluster(folder, 1) as (bus,), serve_blocking(folder / "1", "numbers", make_handlers):
        async with bus.stream("numbers", "follow") as stream:
            assert await anext(stream) == "subscribed"
        await wait_until(closed.is_set)


@pytest.mark.slow
@kinds
async def test_a_silent_reader_loses_its_stream(folder: Path, method: str, blocking: bool, short_silence: None) -> None:
    async with cluster(folder, 1) as (bus,), serve(folder / "1", blocking=blocking) as numbers:
        started = await bus.call("numbers", f"{method}/stream")
        await wait_until(lambda: numbers.open)
        await wait_until(lambda: not numbers.open)
        with pytest.raises(errors.Cancelled, match="no longer has"):
            await bus.call(started["service"], "next_part", token=started["token"])


async def test_a_pull_needs_the_token_and_the_right_position(folder: Path) -> None:
    async with (
        cluster(folder, 1) as (bus,),
        covey.connect(folder / "1", read_only=True) as other,
        bus.serve("numbers", {"plain": lambda: (yield 7)}),
    ):
        with pytest.raises(errors.Denied):
            await read(other, "plain")
        started = await bus.call("numbers", "plain/stream")
        with pytest.raises(errors.Cancelled):
            await other.call(started["service"], "next_part", token="0" * 32)
        assert (await other.call(started["service"], "next_part", token=started["token"]))["items"] == [7]
        with pytest.raises(errors.UsageError, match="0 items"):
            await other.call(started["service"], "next_part", token=started["token"])


async def test_a_grant_is_checked_only_at_the_start(folder: Path) -> None:
    brokers = Brokers(folder)
    for number, grant in ((1, Grant(calls=("numbers",))), (2, Grant(services=("numbers",)))):
        await brokers.start(number)
        brokers.running[number][0].router.grants.by_uid = {UID: grant}
    with other_users():
        async with (
            covey.connect(folder / "1", name=AS_USER) as bus,
            covey.connect(folder / "2", name=AS_USER) as server,
            server.serve("numbers", {"plain": lambda: (yield from range(20_000))}),
        ):
            async with bus.stream("numbers", "plain", node="n2") as stream:
                brokers.running[1][0].router.grants.by_uid = {}
                assert [item async for item in stream] == list(range(20_000))
            with pytest.raises(errors.Denied):
                await read(bus, "plain", node="n2")
    await brokers.stop(1)
    await brokers.stop(2)


async def test_the_wrong_kind_of_request_does_not_run(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), serve(folder / "1") as numbers:
        with pytest.raises(errors.UsageError, match="returns a stream") as called:
            await bus.call("numbers", "plain")
        with pytest.raises(errors.UsageError, match="does not return a stream") as streamed:
            await read(bus, "single")
        with pytest.raises(errors.NoVerb, match="has no verb 'missing'"):
            await read(bus, "missing")
        with pytest.raises(errors.BadArguments):
            await read(bus, "plain", count="many")
        assert not (called.value.may_have_run or streamed.value.may_have_run or numbers.produced)


@pytest.mark.parametrize("shared", [True, "cluster"])
async def test_a_stream_keeps_its_worker_and_its_slot(folder: Path, shared: Any) -> None:
    async with (
        cluster(folder, 2) as (bus, _),
        serve(folder / "2", "a", shared=shared, concurrency=1) as first,
        serve(folder / "2", "b", shared=shared, concurrency=1) as second,
        bus.stream("numbers", "gated", node="any") as one,
    ):
        name = await anext(one)
        assert name not in {await bus.call("numbers", "single", node="any") for _ in range(6)}
        async with bus.stream("numbers", "gated", node="any") as two:
            other = await anext(two)
            with pytest.raises(errors.Timeout):
                await read(bus, "gated", node="any", timeout=0.2)
            first.gate.set()
            second.gate.set()
            assert [item async for item in one] + [item async for item in two] == [name, other]
        results = await asyncio.gather(*(read(bus, "plain", count=9000, node="any") for _ in range(5)))
        assert results == [list(range(9000))] * 5


@pytest.mark.parametrize("finishes", [True, False])
async def test_a_drain_waits_for_a_stream_or_breaks_it(folder: Path, finishes: bool) -> None:
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as serving:
        numbers = await serving.enter_async_context(
            serve(folder / "1", "a", shared=True, drain=60 if finishes else 0.1)
        )

        async def has_left() -> bool:
            return not (await bus.call("bus", "status"))["pools"]

        async with bus.stream("numbers", "gated") as stream:
            await anext(stream)
            stopping = asyncio.create_task(serving.aclose())
            await wait_until(has_left)
            if finishes:
                numbers.gate.set()
                assert [item async for item in stream] == ["a"]
            else:
                with pytest.raises(errors.ServiceDied):
                    await anext(stream)
            await stopping
        await wait_until(lambda: numbers.open == 0)


@pytest.mark.parametrize("continues", [False, True])
async def test_a_generator_that_suppresses_its_cancellation_does_not_look_finished(
    folder: Path, continues: bool
) -> None:
    closed = asyncio.Event()

    async def stubborn() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
                with suppress(asyncio.CancelledError):
                    await asyncio.Future()
                if not continues:
                    return
        finally:
            closed.set()

    async with cluster(folder, 1) as (bus,), AsyncExitStack() as serving:
        await serving.enter_async_context(bus.serve("numbers", {"stubborn": stubborn}))
        async with bus.stream("numbers", "stubborn") as stream:
            await anext(stream)
            await bus.call("bus", "ping")
            await serving.aclose()
            with pytest.raises(errors.ServiceDied):
                await anext(stream)
            await closed.wait()


def test_batches_have_the_priority_of_bulk_transfers_but_renewals_do_not() -> None:
    def priority(kind: Kind, method: str) -> Priority:
        envelope = Envelope(kind, (1,), "client-1@1", "client-2@2", f"stream/client-1.{method}")
        return flow_of(envelope, 100).priority

    assert priority(Kind.REPLY, PULL) is Priority.STREAM
    assert {priority(Kind.REQUEST, RENEW), priority(Kind.REPLY, RENEW)} == {Priority.CALL}


def test_a_renewal_may_overtake_the_readers_other_requests() -> None:
    renewal = Envelope(Kind.REQUEST, (1,), "client-1@1", "stream/client-2@2", f"stream/client-2.{RENEW}")
    upload = Envelope(Kind.REQUEST, (2,), "client-1@1", "files@2", "files.write")
    assert flow_of(renewal, 100) != flow_of(upload, 10_000_000)


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [1, 2])
async def test_a_broker_that_stops_breaks_the_stream(folder: Path, stopped: int, short_silence: None) -> None:
    brokers = Brokers(folder)
    await brokers.start(1)
    await brokers.start(2)
    async with covey.connect(folder / "1") as bus, serve(folder / "2") as numbers:
        items: list[int] = []
        reading = asyncio.create_task(read(bus, "awaiting", items, node="n2"))
        await wait_until(lambda: items)
        await brokers.stop(stopped)
        with pytest.raises(errors.CoveyError):
            await reading
        assert items == list(range(len(items)))
        await wait_until(lambda: numbers.open == 0)
    await brokers.stop(3 - stopped)


async def test_a_blocking_reader_raises_when_its_connection_closes(folder: Path) -> None:
    def use() -> None:
        with covey.connect_sync(folder / "1") as bus:
            with bus.stream("numbers", "awaiting", count=9000) as stream:
                assert list(stream) == list(range(9000))
            with bus.stream("numbers", "gated") as stream:
                next(stream)
                bus.close()
                with pytest.raises(errors.ConnectionLost):
                    next(stream)

    async with cluster(folder, 1), serve(folder / "1"):
        await asyncio.to_thread(use)


class Recording(covey.Middleware):
    def __init__(self, fails_on_exit: bool = False) -> None:
        self.seen: list[tuple[str, str, str]] = []
        self.fails_on_exit = fails_on_exit

    @contextmanager
    def outgoing(self, message: covey.Message) -> Iterator[None]:
        message.headers.setdefault("user", "ann")
        try:
            yield
        except errors.CoveyError as error:
            self.seen.append((message.topic, message.headers["user"], error.code))
            raise
        self.seen.append((message.topic, message.headers["user"], "ok"))
        if self.fails_on_exit:
            raise errors.Refused("not committed")

    @contextmanager
    def incoming(self, message: covey.Message) -> Iterator[None]:
        assert message.headers == {"user": "ann"}
        with self.outgoing(message):
            yield


async def test_middleware_wraps_a_stream_once_on_each_side(folder: Path) -> None:
    outer, inner = Recording(), Recording()
    async with (
        cluster(folder, 1),
        covey.connect(folder / "1", middleware=[outer]) as bus,
        covey.connect(folder / "1", middleware=[inner]) as server,
        server.serve("numbers", Numbers()),
    ):
        await read(bus, "plain", count=20_000)
        with pytest.raises(errors.NotFound):
            await read(bus, "plain", count=5, then="refuse")
        async with bus.stream("numbers", "plain") as stream:
            await anext(stream)
        assert outer.seen == inner.seen == [("numbers.plain", "ann", code) for code in ("ok", "core.not_found", "ok")]
        inner.fails_on_exit = True
        with pytest.raises(errors.Refused, match="not committed"):
            await read(bus, "plain", count=5)


async def test_a_tap_shows_one_request_and_its_end_but_no_token(folder: Path) -> None:
    async with cluster(folder, 2) as buses, serve(folder / "2"):
        taps = [await bus.call("bus", "tap_attach", payload=True) for bus in buses]
        await read(buses[0], "plain", count=20_000, node="n2")
        for bus, tap in zip(buses, taps, strict=True):
            await buses[0].call("bus", "ping", node="n2")
            page = await bus.call("bus", "tap_next", tap=tap["tap"])
            assert repr(page).count("numbers.plain/stream") == 2
            assert "token" not in repr(page)
            assert "stream/" not in repr(page)
            latencies = repr(await bus.call("bus", "latencies"))
            assert "numbers.plain" in latencies
            assert "stream" not in latencies


class NumbersMethods(Protocol):
    def points(self, count: int) -> covey.Stream[Point]: ...


class WrongMethods(Protocol):
    async def points(self, count: int) -> list[Point]: ...


async def test_an_interface_and_describe_know_the_type_of_the_items(folder: Path) -> None:
    interface = covey.Interface("numbers", NumbersMethods)
    check_interface(interface, Numbers)
    with pytest.raises(AssertionError, match="returns a stream"):
        check_interface(covey.Interface("numbers", WrongMethods), Numbers)
    async with cluster(folder, 1) as (bus,), serve(folder / "1"):
        async with interface(bus).points(2) as points:
            assert [point async for point in points] == [Point(0), Point(1)]
        methods = {method["verb"]: method for method in await bus.call("numbers", "describe")}
        assert methods["points"]["stream"]
        assert methods["points"]["result"]["$ref"] == "#/$defs/Point"
        assert "stream" not in methods["single"]
