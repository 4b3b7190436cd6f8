"""Publishers and subscribers for frames.py, on covey's two clients and on pyzmq without a broker.

A subscriber reads every cache line of a frame, and then writes one byte to its named pipe. Those receipts limit the
frames in flight, so the measured system carries no flow control. Subscribers run until they are killed.
"""

import asyncio
import os
import select
from collections.abc import Iterator
from functools import cache
from typing import Any

import numpy
import zmq
from covey import connect, connect_sync
from lib.bus_common import WARM_UP_FRACTION, clock, read_commands, read_commands_sync, respond, run_worker

CACHE_LINE_BYTES = 64
RECEIPT_TIMEOUT_SECONDS = 20.0


@cache
def make_frame(size: int) -> numpy.ndarray:
    return numpy.random.default_rng(size).integers(0, 256, size, numpy.uint8)


def make_body(command: dict[str, Any]) -> Any:
    frame = make_frame(command["size"])
    return frame if command["body"] == "array" else frame.tobytes()


def sum_cache_lines(body: Any) -> int:
    return int(numpy.frombuffer(body, numpy.uint8)[::CACHE_LINE_BYTES].sum())


@cache
def expected_sum(size: int) -> int:
    return sum_cache_lines(make_frame(size))


class Reader:
    """Checks the frames of one subscriber, and confirms them."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._pipe = os.open(options["pipes"][options["index"]], os.O_RDWR)

    def read(self, body: Any) -> None:
        assert sum_cache_lines(body) == expected_sum(len(body)), "a frame has changed"
        os.write(self._pipe, b".")


class Round:
    """One measurement of a publisher. Its topic ends with the number of subscribers that are to get the frames."""

    def __init__(self, options: dict[str, Any], command: dict[str, Any]) -> None:
        self.topic = f"{options['prefix']}{command['subscribers']}"
        self.body = make_body(command)
        self._seconds = command["seconds"]
        self._window = command["window"]
        self._receipts = {os.open(pipe, os.O_RDWR): 0 for pipe in options["pipes"][: command["subscribers"]]}
        self._sent = 0

    def steps(self) -> Iterator[int | None]:
        """Yield None to have a frame sent, or a pipe to wait until it is readable. Finally report the result."""
        yield from self._send_for(self._seconds * WARM_UP_FRACTION)
        warm_up_count = self._sent
        start_time = clock()
        yield from self._send_for(self._seconds)
        rate = (self._sent - warm_up_count) / (clock() - start_time)
        for pipe in self._receipts:
            os.close(pipe)
        respond(rate=rate, total=self._sent)

    def _send_for(self, seconds: float) -> Iterator[int | None]:
        end_time = clock() + seconds
        while clock() < end_time:
            yield from self._wait_for_receipts(self._sent - self._window + 1)
            yield None
            self._sent += 1
        yield from self._wait_for_receipts(self._sent)

    def _wait_for_receipts(self, count: int) -> Iterator[int]:
        for pipe in self._receipts:
            while self._receipts[pipe] < count:
                yield pipe
                self._receipts[pipe] += len(os.read(pipe, self._window))


def block_until_readable(pipe: int) -> None:
    readable, _, _ = select.select([pipe], [], [], RECEIPT_TIMEOUT_SECONDS)
    if not readable:
        raise TimeoutError("a frame was lost")


async def wait_until_readable(pipe: int) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(pipe, readable.set)
    async with asyncio.timeout(RECEIPT_TIMEOUT_SECONDS):
        await readable.wait()
    loop.remove_reader(pipe)


def subscribed_prefix(options: dict[str, Any]) -> str:
    """The first subscriber gets every frame, and the others only those that are for all."""
    return options["prefix"] if options["index"] == 0 else f"{options['prefix']}{len(options['pipes'])}"


def subscribed_pattern(options: dict[str, Any]) -> str:
    prefix = subscribed_prefix(options)
    return f"{prefix}*" if options["index"] == 0 else prefix


async def asyncio_publisher(options: dict[str, Any]) -> None:
    async with connect(options["state"]) as bus:
        async for command in read_commands():
            measurement = Round(options, command)
            for pipe in measurement.steps():
                if pipe is None:
                    await bus.publish(measurement.topic, measurement.body)
                else:
                    await wait_until_readable(pipe)


async def asyncio_subscriber(options: dict[str, Any]) -> None:
    reader = Reader(options)
    async with (
        connect(options["state"]) as bus,
        bus.subscribe(subscribed_pattern(options), node=options.get("node")) as events,
    ):
        respond(ready=True)
        async for event in events:
            reader.read(event.body)


def blocking_publisher(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus:
        for command in read_commands_sync():
            measurement = Round(options, command)
            for pipe in measurement.steps():
                if pipe is None:
                    bus.publish(measurement.topic, measurement.body)
                else:
                    block_until_readable(pipe)


def blocking_subscriber(options: dict[str, Any]) -> None:
    reader = Reader(options)
    with (
        connect_sync(options["state"]) as bus,
        bus.subscribe(subscribed_pattern(options), node=options.get("node")) as events,
    ):
        respond(ready=True)
        for event in events:
            reader.read(event.body)


def pyzmq_publisher(options: dict[str, Any]) -> None:
    with zmq.Context() as context, context.socket(zmq.XPUB) as socket:
        socket.setsockopt(zmq.XPUB_VERBOSE, 1)
        socket.bind(options["endpoint"])
        for _ in options["pipes"]:
            socket.recv()  # A subscription.
        for command in read_commands_sync():
            measurement = Round(options, command)
            for pipe in measurement.steps():
                if pipe is None:
                    socket.send_multipart([measurement.topic.encode(), measurement.body], copy=False)
                else:
                    block_until_readable(pipe)


def pyzmq_subscriber(options: dict[str, Any]) -> None:
    reader = Reader(options)
    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        socket.subscribe(subscribed_prefix(options))
        socket.connect(options["endpoint"])
        respond(ready=True)
        while True:
            _topic, frame = socket.recv_multipart(copy=False)
            reader.read(frame.buffer)


if __name__ == "__main__":
    run_worker(
        {
            "asyncio_publisher": asyncio_publisher,
            "asyncio_subscriber": asyncio_subscriber,
            "blocking_publisher": blocking_publisher,
            "blocking_subscriber": blocking_subscriber,
            "pyzmq_publisher": pyzmq_publisher,
            "pyzmq_subscriber": pyzmq_subscriber,
        }
    )
