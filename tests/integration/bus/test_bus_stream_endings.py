"""How streams end early: the generator's clean-up, and the error that the reader gets."""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Protocol

import covey
import pytest
from covey import errors
from covey.bus.rpc.streams import outflow, producer
from support.bus.brokers import cluster
from support.bus.threads import serve_blocking
from support.waiting import wait_until


class Tails:
    """Generators that are quiet after their first item, and whose clean-up takes a while."""

    def __init__(self) -> None:
        self.steps: list[str] = []

    @covey.verb()
    async def awaiting(self) -> AsyncIterator[str]:
        try:
            yield "first"
            await asyncio.Future()
        finally:
            self.steps.append("cleaning")
            await asyncio.sleep(0.1)
            self.steps.append("clean")

    @covey.verb()
    def plain(self) -> Iterator[str]:
        try:
            yield "first"
            covey.cancelled(wait=600)
        finally:
            self.steps.append("cleaning")
            time.sleep(0.1)
            self.steps.append("clean")


@asynccontextmanager
async def serve(state: Path, method: str, tails: Tails) -> AsyncIterator[None]:
    if method == "plain":
        async with serve_blocking(state, "logs", lambda _: tails):
            yield
    else:
        async with covey.connect(state) as bus, bus.serve("logs", tails):
            yield


kinds = pytest.mark.parametrize("method", ["awaiting", "plain"])


@kinds
async def test_the_end_of_serve_waits_for_the_clean_up(folder: Path, method: str) -> None:
    tails = Tails()
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as reading:
        async with serve(folder / "1", method, tails):
            stream = await reading.enter_async_context(bus.stream("logs", method))
            await anext(stream)
        assert tails.steps == ["cleaning", "clean"]
        with pytest.raises(errors.ServiceDied):
            await anext(stream)


@kinds
async def test_the_end_of_serve_does_not_interrupt_a_clean_up_that_has_begun(folder: Path, method: str) -> None:
    tails = Tails()
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as reading:
        async with serve(folder / "1", method, tails):
            await anext(await reading.enter_async_context(bus.stream("logs", method)))
            leaving = asyncio.create_task(reading.aclose())
            await wait_until(lambda: tails.steps)
        assert tails.steps == ["cleaning", "clean"]
        await leaving


EXITING_PROVIDER = """
import asyncio, signal, sys, covey

async def tail():
    try:
        yield "first"
        await asyncio.Future()
    finally:
        await asyncio.sleep(0.1)
        print("clean")

async def main():
    async with covey.connect(sys.argv[1]) as bus, bus.serve("logs", {"tail": tail}):
        print("ready", flush=True)
        await asyncio.Future()

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
asyncio.run(main())
"""


@pytest.mark.slow
async def test_an_exit_that_cancels_all_tasks_waits_for_the_clean_up(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as reading:
        command = sys.executable, "-Pc", EXITING_PROVIDER, str(folder / "1")
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        try:
            assert await process.stdout.readline() == b"ready\n"
            await anext(await reading.enter_async_context(bus.stream("logs", "tail")))
        finally:
            process.terminate()
            output, _ = await process.communicate()
        assert output == b"clean\n"


async def test_a_generator_that_does_not_stop_is_given_up_on(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(producer, "CLEANUP_SECONDS", 0.1)
    is_stuck, released = threading.Event(), threading.Event()

    def stuck() -> Iterator[str]:
        yield "first"
        is_stuck.set()
        released.wait()

    async with cluster(folder, 1) as (bus,), AsyncExitStack() as stack:
        stack.callback(released.set)
        async with serve_blocking(folder / "1", "logs", lambda _: {"stuck": stuck}):
            await anext(await stack.enter_async_context(bus.stream("logs", "stuck")))
            await wait_until(is_stuck.is_set)  # At its `yield`, the generator would simply be closed.
        assert "logs.stuck/stream still runs" in caplog.text


@pytest.mark.slow
async def test_the_timeout_of_the_start_does_not_apply_to_a_stream_that_closes(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(producer, "THREAD_GRACE_SECONDS", 0)

    def slow() -> Iterator[str]:
        yield "first"
        time.sleep(1.5)

    async with cluster(folder, 1) as (bus,), serve_blocking(folder / "1", "logs", lambda _: {"slow": slow}):
        async with bus.stream("logs", "slow", timeout=1) as stream:
            await anext(stream)
        assert "did not finish" not in caplog.text


async def test_a_plain_generator_notices_that_its_reader_has_left(folder: Path) -> None:
    tails = Tails()
    async with cluster(folder, 1) as (bus,), serve(folder / "1", "plain", tails):
        for _ in range(2):  # The second stream needs the thread of the first.
            async with bus.stream("logs", "plain") as stream:
                await anext(stream)
        assert tails.steps == ["cleaning", "clean"] * 2


@kinds
@pytest.mark.parametrize("node", ["1", "2"])
async def test_a_reader_that_disconnects_closes_its_generator(
    folder: Path, monkeypatch: pytest.MonkeyPatch, method: str, node: str
) -> None:
    monkeypatch.setattr(outflow, "SILENCE_SECONDS", 3600)
    tails = Tails()
    async with cluster(folder, 2), serve(folder / node, method, tails), covey.connect(folder / "1") as bus:
        async with bus.stream("logs", method, node=f"n{node}") as stream:
            await anext(stream)
            await bus.close()
        await wait_until(lambda: tails.steps == ["cleaning", "clean"])


async def test_a_plain_generator_can_use_the_bus_after_its_reader_has_disconnected(folder: Path) -> None:
    responses, has_resumed = [], threading.Event()

    def make_handlers(worker: covey.SyncConnection) -> dict[str, Any]:
        def tail() -> Iterator[str]:
            yield "first"
            has_resumed.set()
            covey.cancelled(wait=600)
            responses.append(worker.call("bus", "ping"))

        return {"tail": tail}

    async with cluster(folder, 1), serve_blocking(folder / "1", "logs", make_handlers):
        async with covey.connect(folder / "1") as bus, bus.stream("logs", "tail") as stream:
            await anext(stream)
            await wait_until(has_resumed.is_set)  # Until then, the generator would be closed at its `yield`.
            await bus.close()
        await wait_until(lambda: responses)


class Deadline(covey.Middleware):
    @asynccontextmanager
    async def incoming(self, message: covey.Message) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(None) as self.timeout:
                yield
        except TimeoutError:
            raise errors.Denied("time is up") from None


@kinds
async def test_the_reader_gets_the_error_of_a_middleware_that_ends_the_stream(folder: Path, method: str) -> None:
    tails, deadline = Tails(), Deadline()
    threads = covey.HandlerThreads("logs")
    async with (
        cluster(folder, 1) as (bus,),
        covey.connect(folder / "1", middleware=[deadline]) as server,
        server.serve("logs", covey.Offloaded(tails, threads.run)),
        bus.stream("logs", method) as stream,
    ):
        await anext(stream)
        threads.close()
        deadline.timeout.reschedule(0)
        with pytest.raises(errors.Denied, match="time is up"):
            await anext(stream)
        assert tails.steps == ["cleaning", "clean"]


class Numbers(Protocol):
    def numbers(self) -> covey.Stream[int]: ...


class Failures(covey.Middleware):
    def __init__(self) -> None:
        self.seen: list[type] = []

    @contextmanager
    def outgoing(self, message: covey.Message) -> Iterator[None]:
        try:
            yield
        except errors.CoveyError as error:
            self.seen.append(type(error))
            raise


async def test_an_item_of_the_wrong_type_breaks_the_stream(folder: Path) -> None:
    interface: Any = covey.Interface("source", Numbers)
    failures = Failures()

    def read_blocking() -> None:
        with covey.connect_sync(folder / "1", middleware=[failures]) as bus, interface(bus).numbers() as stream:
            assert next(stream) == 1
            for _ in range(2):
                with pytest.raises(errors.Malformed):
                    next(stream)

    async with cluster(folder, 1) as (server,), server.serve("source", {"numbers": lambda: (yield from (1, "x", 3))}):
        await asyncio.to_thread(read_blocking)
        async with covey.connect(folder / "1", middleware=[failures]) as bus, interface(bus).numbers() as stream:
            assert await anext(stream) == 1
            for _ in range(2):
                with pytest.raises(errors.Malformed):
                    await anext(stream)
    assert failures.seen == [errors.Malformed] * 2


async def test_a_stream_that_was_never_entered_has_not_run(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,):
        with pytest.raises(errors.UsageError) as raised:
            await anext(bus.stream("logs", "tail"))
        assert not raised.value.may_have_run
