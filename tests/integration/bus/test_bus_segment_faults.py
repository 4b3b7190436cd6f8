"""Large events between real processes that are killed, paused and slow, or belong to another user."""

import asyncio
import itertools
import os
import pwd
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path

import covey
import pytest
from covey.bus.messages import Role
from covey.bus.segments.protocol import SEGMENT_BYTES
from covey.bus.segments.segment import Segment
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from support.bus.frames import is_intact, list_segments, make_frame
from support.waiting import block_until, wait_until

pytestmark = pytest.mark.system

TESTS = Path(__file__).parents[2]
NAMES = ("broker", "publisher-1", "publisher-2", "subscriber-1", "subscriber-2")
FRAMES_BETWEEN_FAULTS = 60


class Pipeline:
    """The programs of `support/bus/frames.py`, by name."""

    def __init__(self, folder: Path) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.seed = 0
        self._folder = folder
        self._logs: dict[str, Path] = {}
        self._numbers = itertools.count()

    def start(self, name: str) -> None:
        seed = f"{self.seed}-{next(self._numbers)}"
        command = [sys.executable, "-m", "support.bus.frames", name.partition("-")[0], str(self._folder), seed]
        self._logs[name] = self._folder / f"{seed}.log"
        self._logs[name].touch()
        self.processes[name] = subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(TESTS)})
        block_until(lambda: self.count(name, "ready"), f"{name} to start")

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        assert process.poll() is None, f"{name} has failed"
        process.kill()
        process.wait()

    def count(self, name: str, word: str) -> int:
        return self._logs[name].read_text().count(word)

    def wait_for(self, word: str, subscriber: str, count: int = FRAMES_BETWEEN_FAULTS) -> None:
        target = self.count(subscriber, word) + count
        block_until(lambda: self.count(subscriber, word) >= target, f"{subscriber} to report '{word}'")

    def findings(self) -> Counter[str]:
        return Counter(word for log in self._folder.glob("*.log") for word in log.read_text().split())


@pytest.fixture
def pipeline(folder: Path) -> Iterator[Pipeline]:
    pipeline = Pipeline(folder)
    yield pipeline
    for process in pipeline.processes.values():
        process.kill()
        process.wait()


def run_with_faults(pipeline: Pipeline, seed: int, rounds: int) -> None:
    """In each round, pause one client, and meanwhile kill some process. The other subscriber must get frames."""
    pipeline.seed = seed
    rng = random.Random(seed)
    for name in NAMES:
        pipeline.start(name)
    victims = itertools.cycle(["broker", *rng.sample(("publisher-2", "subscriber-2"), 2)])
    for victim in itertools.islice(victims, rounds):
        paused = rng.choice(("subscriber-1", "subscriber-1", "publisher-1"))
        pipeline.wait_for("reference", "subscriber-1", 5)
        pipeline.processes[paused].send_signal(signal.SIGSTOP)
        pipeline.wait_for("intact", "subscriber-2")
        pipeline.kill(victim)
        pipeline.start(victim)
        pipeline.wait_for("intact", "subscriber-2")
        pipeline.processes[paused].send_signal(signal.SIGCONT)
        pipeline.wait_for("intact", "subscriber-1")
        for segment in list_segments(pipeline.processes["publisher-1"].pid):
            assert segment.stat().st_blocks * 512 <= SEGMENT_BYTES
    pipeline.kill("publisher-1")
    pipeline.kill("publisher-2")
    for name, process in pipeline.processes.items():
        maps = Path(f"/proc/{process.pid}/maps")
        block_until(lambda pid=process.pid: not list_segments(pid), f"{name} to close the segments")
        block_until(lambda maps=maps: "memfd:covey" not in maps.read_text(), f"{name} to unmap the segments")
        assert process.poll() is None, f"{name} has failed"
    assert not pipeline.findings()["damaged"]


def test_frames_stay_intact_under_kills_pauses_and_slow_readers(pipeline: Pipeline) -> None:
    run_with_faults(pipeline, seed=0, rounds=2)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(1, 3))
def test_frames_stay_intact_under_many_faults(pipeline: Pipeline, seed: int) -> None:
    run_with_faults(pipeline, seed, rounds=12)


def test_threads_of_a_blocking_client_may_reuse_their_buffers(pipeline: Pipeline, folder: Path) -> None:
    import numpy

    def publish(topic: str) -> None:
        buffer = numpy.empty(100_000, numpy.uint8)
        for number in range(1, 41):
            buffer.fill(number + ord(topic[-1]))
            bus.publish(topic, buffer)

    pipeline.start("broker")
    topics = ("frames.a", "frames.k", "frames.z")
    with covey.connect_sync(folder) as bus, bus.subscribe("frames.*") as events, ThreadPoolExecutor() as threads:
        list(threads.map(publish, topics))
        for _ in range(40 * len(topics)):
            event = events.get(timeout=30)
            assert not event.missed
            assert (event.body == event.sequence + ord(event.topic[-1])).all()
        assert list_segments()[0].stat().st_blocks


AS_NOBODY = """
import asyncio, os, sys
from pathlib import Path
import covey, ctypes
from covey.bus.segments import protocol
from covey.bus.rpc.client import connect
from support.bus.frames import *

folder, uid, role, *arguments = sys.argv[1:]
os.setgroups([])
os.setgid(int(uid))
os.setuid(int(uid))

async def subscribe(bus):
    async with bus.subscribe("frames.*") as events:
        print("ready", flush=True)
        intact = [is_intact((await anext(events)).body) for _ in range(10)]
    try:
        Path(arguments[0]).open("rb")
    except PermissionError:
        print(sum(intact), "intact;", len(list_segments()), "segments; denied", flush=True)

async def publish(bus):
    for number in range(10):
        await bus.publish("frames.nobody", make_frame(random.Random(number), 100_000))
        await bus.flush()
    print(list_segments()[0].stat().st_blocks > 0, flush=True)

async def offer_foreign_segment(bus):
    descriptor = int(arguments[0])
    token = bytes.fromhex(os.readlink(f"/proc/self/fd/{descriptor}").split("-")[1].split()[0])
    bus._send_control(protocol.OFFER, covey.bus.codec.encode(protocol.Offer(token, descriptor)))
    bus.flush()
    reference = protocol.Reference(token, 0, 24, 100_000, covey.bus.codec.encode_envelope(
        covey.bus.messages.Envelope(covey.bus.messages.Kind.EVENT, topic="frames.stolen")))
    bus._outbox.connection.put(protocol.SHARED_EVENT_ENVELOPE, reference.encode())
    await bus.call("bus", "ping")
    print("sent", flush=True)

async def run():
    async with connect(folder) as bus:
        await globals()[role](bus)

asyncio.run(run())
"""


@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
async def test_another_user_gets_bytes_and_can_neither_open_nor_offer_a_foreign_segment(folder: Path) -> None:
    nobody = pwd.getpwnam("nobody").pw_uid
    folder.chmod(0o755)
    rng = random.Random(0)

    async def start(*arguments: str, inherited: tuple[int, ...] = ()) -> asyncio.StreamReader:
        command = (sys.executable, "-c", AS_NOBODY, str(folder), str(nobody), *arguments)
        environment = {**os.environ, "PYTHONPATH": str(TESTS)}
        process = await asyncio.create_subprocess_exec(
            *command, env=environment, stdout=subprocess.PIPE, pass_fds=inherited
        )
        stack.push_async_callback(process.wait)
        stack.callback(lambda: process.returncode is None and process.kill())
        assert process.stdout
        return process.stdout

    async with AsyncExitStack() as stack:
        settings = BrokerSettings(f"{folder}/run", roles={nobody: Role.OPERATOR})
        broker, _ = await stack.enter_async_context(run_broker(settings))
        bus = await stack.enter_async_context(covey.connect(folder))
        for _ in range(4):
            await bus.publish("warm-up", make_frame(rng, 100_000))
            await bus.flush()
        segments = list_segments()
        assert len(segments) == 2  # The publisher's descriptor, and the broker's.

        output = await start("subscribe", f"/proc/{os.getpid()}/fd/{segments[0].name}")
        assert await output.readline() == b"ready\n"
        for _ in range(10):
            await bus.publish("frames.root", make_frame(rng, 100_000))
            await bus.flush()
        assert await output.readline() == b"10 intact; 0 segments; denied\n"

        async with bus.subscribe("frames.nobody") as events:
            output = await start("publish")
            assert [is_intact((await anext(events)).body) for _ in range(10)] == [True] * 10
            assert await output.readline() == b"True\n"  # The broker, which is root, has read from its segment.
        await wait_until(lambda: len(list_segments()) == 2)

        # The process can name root's segment, but not read it. No broker has opened this one yet.
        segment = Segment.create()
        located = os.open(f"/proc/self/fd/{segment.file.fileno()}", os.O_PATH)
        stack.callback(os.close, located)
        output = await start("offer_foreign_segment", str(located), inherited=(located,))
        assert await output.readline() == b"sent\n"
        assert broker.router.counters["malformed"] == 1
        assert not segment.is_held(0)
