"""Each kind of traffic that a user can cause, with messages up to the documented limits.

A *load* is a method of `Traffic` that sends one kind from a source node to a sink node until it is cancelled. It offers
a fixed number of bytes per second, whether or not they arrive. Bodies are slices of one random text or byte string,
which is cheap. They start at different offsets, because a link would compress a batch of equal ones.
"""

import asyncio
import itertools
import math
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

import covey
from covey.testing import Node, fork_server_for

from support.waiting import wait_until

from .transfers import random_text

KIB = 2**10
MIB = 2**20

# These leave room for the encoding and the keys.
MAX_BODY_BYTES = 16 * MIB - KIB
MAX_VALUE_BYTES = MIB - KIB
MAX_BROADCAST_BYTES = 63 * KIB

LISTED_VALUES = 80
"""This many values of 100 kB nearly fill one `ls` response."""

CALL_TIMEOUT_SECONDS = 60.0
MAX_OPERATIONS_PER_SECOND = 200
MAX_CATCH_UP_SECONDS = 0.5
"""A load makes up for this much delay, so that it keeps its rate on a busy host."""

OK = "ok"


class Traffic:
    def __init__(self, source: Node, sink: Node, bytes_per_second: float) -> None:
        self.source = source
        self.sink = sink
        self.bytes_per_second = bytes_per_second
        self.outcomes: dict[str, Counter[str]] = defaultdict(Counter)
        """For each operation, how often it ended with `OK` and with each error code."""
        self.error_messages: dict[tuple[str, str], str] = {}
        """The last message of each operation and error code."""
        self._noise = random.randbytes(MAX_BODY_BYTES + MIB)
        self._text = random_text(4 * MIB)
        self._call_numbers = itertools.count()
        self._published = Counter[str]()
        self._last_received = Counter[str]()
        self._received = 0

    def __str__(self) -> str:
        lines = [f"{self.source.name} to {self.sink.name}: {self._describe_events()}"]
        lines += [f"  {name}: {dict(counts)}" for name, counts in self.outcomes.items()]
        lines += [f"  {name}: {code}: {message}" for (name, code), message in self.error_messages.items()]
        return "\n".join(lines)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Run the publisher, the subscriber and the services, which outlast the loads."""
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            self._publisher = await enter(self.source.connect())
            subscriber = await enter(self.sink.connect())
            self._subscription = await enter(subscriber.subscribe("load.*", node=self.source.name))
            giver = await enter(self.source.connect())
            methods = {"give": self._make_body, "pour": self._yield_bodies, "take": self._is_intact}
            await enter(giver.serve("source", methods))
            taker = await enter(self.sink.connect())
            await enter(taker.serve("sink", {"take": self._is_intact}))
            self._reader = asyncio.create_task(self._read_events())
            stack.callback(self._reader.cancel)
            yield

    def _make_body(self, number: int, size: int) -> bytes:
        offset = number * size % MIB
        return self._noise[offset : offset + size]

    async def _yield_bodies(self, size: int) -> AsyncIterator[bytes]:
        for number in itertools.count():
            yield self._make_body(number, size)

    def _is_intact(self, number: int, size: int, data: bytes) -> bool:
        return data == self._make_body(number, size)

    def _make_value(self, size: int) -> str:
        offset = random.randrange(len(self._text) - size)
        return self._text[offset : offset + size]

    # Events

    async def small_events(self) -> None:
        await self._publish("load.small", size=200, batch=100)

    async def large_events(self) -> None:
        await self._publish("load.large", size=50_000, batch=3)

    async def huge_events(self) -> None:
        await self._publish("load.huge", size=MAX_BODY_BYTES, batch=1)

    async def _publish(self, topic: str, size: int, batch: int) -> None:
        async def publish_batch() -> None:
            for _ in range(batch):
                number = self._published[topic] + 1
                await self._publisher.publish(topic, [number, size, self._make_body(number, size)])
                self._published[topic] = number

        await self._repeat(topic, publish_batch, size * batch)

    async def _read_events(self) -> None:
        async for event in self._subscription:
            number, size, data = event.body
            previous = self._last_received[event.topic]
            assert number == previous + event.missed + 1, (
                f"{event.topic} {number} follows {previous}, and reports {event.missed} missed"
            )
            assert self._is_intact(number, size, data), f"{event.topic} {number} is corrupt"
            self._last_received[event.topic] = number
            self._received += 1

    async def check_events(self) -> None:
        """Assert that the last event of each topic arrives, and that exactly the lost ones are counted."""
        published = Counter({topic: count for topic, count in self._published.items() if topic.startswith("load.")})
        await wait_until(lambda: self._reader.done() or self._last_received == published, "each topic's last event")
        if self._reader.done():
            self._reader.result()
        assert self._received + self._subscription.missed == published.total(), self._describe_events()
        assert self._subscription.missed_is_exact

    def _describe_events(self) -> str:
        return f"published {dict(self._published)}, received {self._received}, missed {self._subscription.missed}"

    # Calls

    async def send_request(self, bus: covey.Connection, size: int) -> None:
        number = next(self._call_numbers)
        arguments = {"number": number, "size": size, "data": self._make_body(number, size)}
        assert await bus.call("sink", "take", arguments, node=self.sink.name, timeout=CALL_TIMEOUT_SECONDS)

    async def fetch_reply(self, bus: covey.Connection, size: int) -> None:
        number = next(self._call_numbers)
        arguments = {"number": number, "size": size}
        data = await bus.call("source", "give", arguments, node=self.source.name, timeout=CALL_TIMEOUT_SECONDS)
        assert self._is_intact(number, size, data)

    async def requests(self) -> None:
        await run_until_first_ends(
            self._repeat_on(self.source, "request", partial(self.send_request, size=20_000), 20_000, 200),
            self._repeat_on(self.source, "huge request", partial(self.send_request, size=MAX_BODY_BYTES), 16 * MIB, 2),
        )

    async def replies(self) -> None:
        await run_until_first_ends(
            self._repeat_on(self.sink, "reply", partial(self.fetch_reply, size=20_000), 20_000, 200),
            self._repeat_on(self.sink, "huge reply", partial(self.fetch_reply, size=MAX_BODY_BYTES), 16 * MIB, 2),
        )

    async def small_operations(self) -> None:
        """Make a call, a write and a change of a lock on the sink about once a second, with the default timeouts."""

        async def call(bus: covey.Connection) -> None:
            await bus.call("source", "give", number=0, size=10, node=self.source.name)

        async def write(bus: covey.Connection) -> None:
            await bus.registry.put("/app/small", 1)

        async def lock(bus: covey.Connection) -> None:
            async with bus.lock(f"brief-{self.sink.name}"):
                pass

        await run_until_first_ends(
            self._repeat_on(self.sink, "small call", call, self.bytes_per_second),
            self._repeat_on(self.sink, "small write", write, self.bytes_per_second),
            self._repeat_on(self.sink, "brief lock", lock, self.bytes_per_second),
        )

    # Streams, which take what the line carries

    async def streams(self) -> None:
        async with self.sink.connect() as bus:
            large = self._read_stream(bus, "large item", MIB)
            await run_until_first_ends(large, self._read_stream(bus, "small item", 100))

    async def stream_beside_upload(self) -> None:
        """The reader's own huge requests take longer on a slow line than a stream may be silent."""

        async def upload() -> None:
            arguments = {"number": 0, "size": MAX_BODY_BYTES, "data": self._make_body(0, MAX_BODY_BYTES)}
            assert await bus.call("source", "take", arguments, node=self.source.name, timeout=CALL_TIMEOUT_SECONDS)

        async def upload_once_started() -> None:
            await wait_until(lambda: self.outcomes["small item"][OK])
            await self._repeat("upload", upload, MAX_BODY_BYTES)

        async with self.sink.connect() as bus:
            await run_until_first_ends(self._read_stream(bus, "small item", 100), upload_once_started())

    async def _read_stream(self, bus: covey.Connection, name: str, size: int) -> None:
        numbers = itertools.count()
        async with bus.stream("source", "pour", size=size, node=self.source.name) as items:
            async for item in items:
                assert self._is_intact(next(numbers), size, item)
                self.outcomes[name][OK] += 1
        raise AssertionError("an endless stream has ended")

    # The registry. Its data crosses the line to and from the primary, wherever that is.

    async def values(self) -> None:
        async def put(bus: covey.Connection) -> None:
            await bus.registry.put(f"/app/written/{random.randrange(4)}", self._make_value(MAX_VALUE_BYTES))

        await self._repeat_on(self.source, "put", put, MIB, 8)

    async def transactions(self) -> None:
        def make_puts(prefix: str, count: int, size: int) -> list[dict[str, str]]:
            return [{"op": "put", "key": f"{prefix}{index}", "value": self._make_value(size)} for index in range(count)]

        large = make_puts("/app/written/", 4, MAX_VALUE_BYTES)
        long = make_puts("/app/many/", 4096, 900)

        async def transact(bus: covey.Connection) -> None:
            await bus.registry.txn(then=random.choice([large, long]))

        await self._repeat_on(self.source, "transaction", transact, 4 * MIB, 3)

    async def listings(self) -> None:
        async def list_values(bus: covey.Connection) -> None:
            listed = await bus.call("registry", "ls", prefix="/app/values/", timeout=CALL_TIMEOUT_SECONDS)
            assert len(listed["items"]) == LISTED_VALUES

        await self._repeat_on(self.sink, "listing", list_values, 8 * MIB, 4)

    async def watches(self) -> None:
        """Ten watches multiply the writes, which alone would use a tenth of the rate."""
        key = f"/app/watched/{self.source.name}"

        async def watch(bus: covey.Connection) -> None:
            async with bus.registry.watch(key) as changes:
                await self._count_items("watch", changes)

        async def put(bus: covey.Connection) -> None:
            await bus.registry.put(key, self._make_value(100_000))

        await run_until_first_ends(
            self._repeat_on(self.sink, "watch", watch, MIB, 10),
            self._repeat_on(self.source, "watched put", put, 10 * 100_000),
        )

    async def backups(self) -> None:
        await self._repeat("backup", partial(self._write_file, "registry", "backup"), 16 * MIB, 2)

    # Groups and taps

    async def broadcasts(self) -> None:
        name = f"from-{self.source.name}"
        size = 2 * MAX_BROADCAST_BYTES  # The two kinds of broadcast share the rate.

        async def broadcast(group: covey.Group, fast: bool) -> None:
            await group.broadcast(self._make_value(MAX_BROADCAST_BYTES), fast=fast)

        async def listen(bus: covey.Connection) -> None:
            async with bus.group(name) as group:
                await self._count_items("listener", group)

        async def speak(bus: covey.Connection) -> None:
            async with bus.group(name) as group:
                await run_until_first_ends(
                    self._count_items("speaker", group),
                    self._repeat("broadcast", partial(broadcast, group, fast=False), size, 32),
                    self._repeat("fast broadcast", partial(broadcast, group, fast=True), size, 32),
                )

        await run_until_first_ends(
            self._repeat_on(self.sink, "listener", listen, MIB),
            self._repeat_on(self.source, "speaker", speak, MIB),
        )

    async def taps(self) -> None:
        """Only the tap takes these events across the line, because nobody subscribes to them."""
        record = partial(self._write_file, "tap", "--node", "all", "--for", "30s", "--write")
        await run_until_first_ends(self._publish("local.busy", size=50_000, batch=3), self._repeat("tap", record, MIB))

    async def _write_file(self, *words: str) -> None:
        """Run a command on the sink with a file's name as its last argument, and discard the file."""
        with (
            TemporaryDirectory(dir=self.sink.file.parent) as directory,
            TemporaryFile() as output,
        ):
            command = ["covey", *words, f"{directory}/file.pcapng"]
            process = fork_server_for(words).start(command, self.sink.environment, output, output)
            try:
                await wait_until(lambda: process.poll() is not None, timeout=math.inf)
            finally:
                process.kill()
                process.wait()
            if process.poll():
                output.seek(0)
                raise _parse_error(output.read().decode())

    # Floods of the source's own broker, which ignore the rate

    async def local_calls(self) -> None:
        """Keep more requests for the registry outstanding than its queue in the broker holds."""

        async def flood(method: str, **arguments: Any) -> None:
            async with self.source.connect() as bus:
                call = partial(bus.call, "registry", method, **arguments)
                await run_until_first_ends(*(self._loop(f"local {method}", call, 1.0) for _ in range(4000)))

        await run_until_first_ends(
            flood("put", key="/app/flooded", value=1),
            flood("put", key="/app/flooded", value=self._make_value(10_000)),
            flood("ls", prefix="/app/flooded"),
        )

    async def local_sends(self) -> None:
        async def send_batch(bus: covey.Connection) -> None:
            for _ in range(500):
                await bus.send("registry", "put", key="/app/flooded", value=1)

        await self._repeat_on(self.source, "local sends", send_batch, size=0)

    async def local_events(self) -> None:
        """Events on distinct topics cannot share a batch, so each costs the broker more than the publisher."""

        async def publish_batch(bus: covey.Connection) -> None:
            for number in range(500):
                await bus.publish(f"flood.{number}", number)
            await bus.publish("flood.large", self._make_value(MAX_VALUE_BYTES))

        async with self.source.connect() as bus, bus.subscribe("flood.*"):
            await self._repeat_on(self.source, "local events", publish_batch, size=0)

    # Pacing and counting

    async def _repeat_on(
        self, node: Node, name: str, operation: Callable[[Any], Awaitable[object]], size: float, concurrency: int = 1
    ) -> None:
        """Like `_repeat`, as a program of its own on a node. The operation receives the connection."""
        async with node.connect() as bus:
            await self._repeat(name, partial(operation, bus), size, concurrency)

    async def _repeat(
        self, name: str, operation: Callable[[], Awaitable[object]], size: float, concurrency: int = 1
    ) -> None:
        """Repeat an operation that moves `size` bytes, at the offered rate and in bursts of `concurrency`."""
        interval = concurrency * max(size / self.bytes_per_second, 1 / MAX_OPERATIONS_PER_SECOND)
        await run_until_first_ends(*(self._loop(name, operation, interval) for _ in range(concurrency)))

    async def _loop(self, name: str, operation: Callable[[], Awaitable[object]], interval: float) -> None:
        outcomes = self.outcomes[name]
        task = asyncio.current_task()
        next_at = time.monotonic()
        while not task.cancelling():  # An error of an operation's clean-up replaces the cancellation.
            next_at = max(next_at, time.monotonic() - MAX_CATCH_UP_SECONDS) + interval
            try:
                await operation()
                outcomes[OK] += 1
            except covey.CoveyError as error:
                outcomes[error.code] += 1
                self.error_messages[name, error.code] = error.message
            await asyncio.sleep(next_at - time.monotonic())

    async def _count_items(self, name: str, items: AsyncIterable[object]) -> None:
        async for _ in items:
            self.outcomes[name][OK] += 1


def _parse_error(output: str) -> covey.CoveyError:
    """Return the error that a command has printed."""
    match = re.search(r"error\[(.+?)\]: (.*)", output)
    assert match, output
    error = covey.CoveyError(match[2])
    error.code = match[1]
    return error


async def run_until_first_ends(*jobs: Awaitable[object]) -> None:
    """Run jobs until one returns or raises, and then cancel the others."""
    tasks = [asyncio.ensure_future(job) for job in jobs]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()
