"""The payload, measurement loops and control protocol that benchmark workers share.

A worker is a child process. It prints `ready`, answers each JSON line on standard input with one line, and exits at end
of input. Subscribers throttle publishers through shared memory, so the measured system carries no flow control.
"""

import asyncio
import itertools
import json
import mmap
import os
import random
import string
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

PAYLOAD_SIZE_VARIABLE = "COVEY_BENCH_PAYLOAD"
"""The environment variable with the payload's size in bytes. The default is 256."""

PAYLOAD = "".join(random.Random(1).choices(string.ascii_letters, k=int(os.environ.get(PAYLOAD_SIZE_VARIABLE, "256"))))
"""Random letters, so that compression gains little. covey and the other brokers carry them as one field of a small map
that msgspec encodes and decodes.
"""

WINDOW_EVENTS = min(10_000, max(8_000_000 // len(PAYLOAD), 8))
"""How far a publisher may be ahead of its subscriber: far enough to keep both busy, but not so far that events are
dropped.
"""

WINDOW_HANDLED_EVENTS = min(1000, WINDOW_EVENTS)
"""The same for the handlers of apps and of FastStream, which would leave much of the larger window unhandled."""

WINDOW_SENDS = 1000
"""How many one-way requests a client sends before it waits for the service."""

BURST_EVENTS = min(100, WINDOW_EVENTS // 4)
"""A publisher yields to its event loop and checks the window after this many events."""

WARM_UP_FRACTION = 0.25
"""The length of the warm-up, relative to the measurement that follows it."""

clock = time.perf_counter
pack = msgspec.msgpack.Encoder().encode
unpack = msgspec.msgpack.Decoder().decode


def respond(**fields: Any) -> None:
    """Send one JSON line to the benchmark."""
    print(json.dumps(fields), flush=True)


async def read_commands() -> AsyncIterator[dict[str, Any]]:
    """Report that this worker is ready, then yield the benchmark's commands until end of input."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    respond(ready=True)
    while line := await reader.readline():
        yield json.loads(line)


def read_commands_sync() -> Iterator[dict[str, Any]]:
    """The blocking form of `read_commands`."""
    respond(ready=True)
    for line in sys.stdin:
        yield json.loads(line)


def run_worker(roles: dict[str, Callable[[dict[str, Any]], Coroutine[Any, Any, None] | None]]) -> None:
    """Run the role that the command line names, with the JSON options that follow it."""
    role, options = sys.argv[1], json.loads(sys.argv[2])
    coroutine = roles[role](options)
    if coroutine is None:
        return
    if options.get("uvloop"):
        import uvloop

        uvloop.run(coroutine)
    else:
        asyncio.run(coroutine)


class SharedProgress:
    """Shared memory: the positions of up to seven subscribers, and a stop flag."""

    SIZE_BYTES = 64
    STOP_SLOT = 7

    def __init__(self, path: str | Path) -> None:
        with Path(path).open("a+b") as file:
            file.truncate(self.SIZE_BYTES)
            self._map = mmap.mmap(file.fileno(), self.SIZE_BYTES)

    def read(self, slot: int) -> int:
        number: int = struct.unpack_from("q", self._map, slot * 8)[0]
        return number

    def write(self, slot: int, number: int) -> None:
        struct.pack_into("q", self._map, slot * 8, number)

    @property
    def stopped(self) -> bool:
        """Whether the subscriber has finished measuring."""
        return self.read(self.STOP_SLOT) != 0

    async def wait_for_window(self, number: int, window: int = WINDOW_EVENTS, slots: Sequence[int] = (0,)) -> None:
        """Wait until all subscribers are within the window, or the slowest has stalled because it lost events."""
        while not self.stopped:
            slowest = self._slowest_position(slots)
            if number - slowest < window:
                return
            deadline = clock() + 0.5
            while slowest == self._slowest_position(slots) and not self.stopped:
                if clock() > deadline:
                    return
                await asyncio.sleep(0.0005)

    def _slowest_position(self, slots: Sequence[int]) -> int:
        return min(self.read(slot) for slot in slots)

    def wait_for_window_sync(self, number: int) -> None:
        """The blocking form of `wait_for_window`, for one subscriber."""
        deadline = clock() + 0.5
        while number - self.read(0) >= WINDOW_EVENTS and not self.stopped and clock() < deadline:
            time.sleep(0.0005)


class Meter:
    """Counts what a subscriber iterates over, from the end of the warm-up for `seconds`."""

    def __init__(self, shared: SharedProgress, seconds: float) -> None:
        self._shared = shared
        self._seconds = seconds
        self._count = self._next_check = 0
        self._warm_up_end = clock() + seconds * WARM_UP_FRACTION
        self._baseline: tuple[float, int, int] | None = None
        self.result: dict[str, float] = {}

    def record(self, number: int) -> bool:
        """Count an event, and return whether the measurement is complete."""
        self._count += 1
        if self._count < self._next_check:
            return False
        self._next_check = self._count + min(250, WINDOW_EVENTS // 4)
        self._shared.write(0, number)
        now = clock()
        if self._baseline is None:
            if now >= self._warm_up_end:
                self._baseline = now, self._count, number
            return False
        start_time, count, first = self._baseline
        if now - start_time < self._seconds:
            return False
        count = self._count - count
        self.result = {"rate": count / (now - start_time), "lost": number - first - count}
        self._shared.write(SharedProgress.STOP_SLOT, 1)
        return True


class HandlerMeter:
    """A `Meter` for a subscriber whose framework calls a handler for each event."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._meter: Meter | None = None
        self._done = asyncio.Event()

    def record(self, number: int) -> None:
        if self._meter and not self._done.is_set() and self._meter.record(number):
            self._done.set()

    async def run(self) -> None:
        """Run the measurements that the benchmark requests."""
        async for command in read_commands():
            self._done.clear()
            self._meter = Meter(SharedProgress(self._path), command["seconds"])
            await self._done.wait()
            respond(**self._meter.result)


def latency_percentiles(latencies: list[float]) -> dict[str, float]:
    """Return percentiles in microseconds."""
    latencies.sort()
    return {
        "p50": latencies[len(latencies) // 2] * 1e6,
        "p99": latencies[min(len(latencies) - 1, len(latencies) * 99 // 100)] * 1e6,
        "count": len(latencies),
    }


async def measure_round_trips(request: Callable[[], Awaitable[Any]], seconds: float) -> dict[str, float]:
    """Measure the latency of one request at a time. `total` is the number of requests, including the warm-up."""
    warm_up_end, warm_up_count = clock() + seconds * WARM_UP_FRACTION, 0
    while clock() < warm_up_end:
        await request()
        warm_up_count += 1
    latencies: list[float] = []
    end_time = clock() + seconds
    while (start_time := clock()) < end_time or not latencies:
        await request()
        latencies.append(clock() - start_time)
    return {**latency_percentiles(latencies), "total": warm_up_count + len(latencies)}


async def measure_pipelined(request: Callable[[], Awaitable[Any]], seconds: float, in_flight: int) -> dict[str, float]:
    """Measure the request rate with `in_flight` tasks that each send one request at a time."""
    responses = 0
    stopping = False

    async def send_requests() -> None:
        nonlocal responses
        while not stopping:
            await request()
            responses += 1

    tasks = [asyncio.create_task(send_requests()) for _ in range(in_flight)]
    await asyncio.sleep(seconds * WARM_UP_FRACTION)
    before, start_time = responses, clock()
    await asyncio.sleep(seconds)
    if responses == before:  # A busy host can stall for a whole short measurement.
        await request()
        responses += 1
    rate = (responses - before) / (clock() - start_time)
    stopping = True
    await asyncio.gather(*tasks)
    return {"rate": rate, "total": responses}


def header_values(kind: str) -> Iterator[str]:
    """Return a header's value for each request: always the "same" short one, or a "distinct" one of 55 characters."""
    return itertools.repeat("acme") if kind == "same" else map("{:055}".format, itertools.count())


async def run_client(request: Callable[[], Awaitable[Any]]) -> None:
    """Run the measurements that the benchmark requests."""
    async for command in read_commands():
        if command["do"] == "round_trip":
            respond(**await measure_round_trips(request, command["seconds"]))
        else:
            respond(**await measure_pipelined(request, command["seconds"], command["in_flight"]))


async def wait_for_exit() -> None:
    """Report that this worker is ready, and wait for end of input."""
    async for _ in read_commands():
        pass


async def run_publisher(path: str, publish: Callable[[range], Awaitable[None]], window: int = WINDOW_EVENTS) -> None:
    """Call `publish(numbers)` in bursts, staying within the subscriber's window."""
    async for _ in read_commands():
        shared = SharedProgress(path)
        sent = 0
        while not shared.stopped:
            await publish(range(sent + 1, sent + BURST_EVENTS + 1))
            sent += BURST_EVENTS
            await shared.wait_for_window(sent, window)
        respond(published=sent)


def run_client_sync(request: Callable[[], object], send: Callable[[], object] | None = None) -> None:
    """The blocking form of `run_client`. It measures round trips, or the rate of one-way requests with `send`."""

    async def blocking_request() -> None:
        request()

    for command in read_commands_sync():
        if command["do"] == "round_trip":
            respond(**asyncio.run(measure_round_trips(blocking_request, command["seconds"])))
        else:
            assert send
            respond(**measure_sends(send, request, command["seconds"]))


def measure_sends(send: Callable[[], object], request: Callable[[], object], seconds: float) -> dict[str, float]:
    """Measure the rate of one-way requests. A call after each window shows that the service has handled them."""
    sent, start_time = 0, clock()
    while clock() - start_time < seconds:
        for _ in range(WINDOW_SENDS):
            send()
        request()
        sent += WINDOW_SENDS
    return {"rate": sent / (clock() - start_time), "total": sent}


def run_publisher_sync(path: str, publish: Callable[[int], object]) -> None:
    """The blocking form of `run_publisher`. It calls `publish(number)` for each event."""
    for _ in read_commands_sync():
        shared = SharedProgress(path)
        sent = 0
        while not shared.stopped:
            for number in range(sent + 1, sent + BURST_EVENTS + 1):
                publish(number)
            sent += BURST_EVENTS
            shared.wait_for_window_sync(sent)
        respond(published=sent)
