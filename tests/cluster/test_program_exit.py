"""The order in which a program's workers and services stop, and the end of a child that a handler has forked."""

import asyncio
import re
import signal
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import covey
import pytest
from covey import testing

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("program-exit")]

# Each argument after the second is a block, from the outermost: `work`, `serve`, or `connect` for another connection.
# The block at index 1 has the queue or service PREFIX1. Handlers wait until the test creates a key under /app/PREFIX/.
NESTED = """
import asyncio, logging, os, signal, sys, time
from contextlib import AsyncExitStack, ExitStack
import covey

kind, prefix, *blocks = sys.argv[1:]
other = covey.connect_sync()

def say(text):
    os.write(1, f"{text}\\n".encode())

def handle(services):
    say("started")
    while not (other.registry.ls(f"/app/{prefix}/") or covey.cancelled()):
        time.sleep(0.02)
    return [other.call(name, "echo") for name in services]

async def handle_async(services):
    return await asyncio.to_thread(handle, services)

def make_block(bus, block, name):
    if block == "work":
        return bus.queue(name).work(handle, concurrency=2, drain=600)
    return bus.serve(name, {"echo": lambda: name, "handle": handle_async}, drain=600)

async def main():
    async with AsyncExitStack() as stack:
        for index, block in enumerate(blocks):
            if block == "connect":
                bus = await stack.enter_async_context(covey.connect())
            else:
                await stack.enter_async_context(make_block(bus, block, f"{prefix}{index}"))
        say("ready")
        while True:
            await asyncio.sleep(0.05)

async def main_with_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(main())

logging.basicConfig(level="INFO")
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
try:
    if kind != "blocking":
        asyncio.run(main() if kind == "async" else main_with_task_group())
    with ExitStack() as stack:
        for index, block in enumerate(blocks):
            if block == "connect":
                bus = stack.enter_context(covey.connect_sync())
            else:
                stack.enter_context(make_block(bus, block, f"{prefix}{index}"))
        say("ready")
        while True:
            time.sleep(0.05)
except KeyboardInterrupt:
    sys.exit(3)
"""

EXITS = [
    ("blocking", signal.SIGTERM),
    ("blocking", signal.SIGINT),
    ("async", signal.SIGTERM),
    ("async", signal.SIGINT),
    ("task group", signal.SIGINT),
]


@pytest.fixture(scope="module")
def node() -> Iterator[testing.Node]:
    with testing.running_cluster() as nodes:
        yield nodes[1]


@pytest.fixture
def bus(node: testing.Node) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(node.state) as connection:
        yield connection


@pytest.fixture
def prefix() -> str:
    return f"p{uuid.uuid4().hex[:8]}-"


@contextmanager
def running(node: testing.Node, source: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-P", "-c", source, *arguments]
    with subprocess.Popen(
        command, env=node.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as program:
        try:
            assert program.stdout.readline() == "ready\n"
            yield program
        finally:
            program.kill()


def expect(program: subprocess.Popen[str], text: str, count: int = 1) -> None:
    for _ in range(count):
        assert any(text in line for line in program.stdout)


def state_of(bus: covey.SyncConnection, job: covey.SyncJob) -> str:
    return bus.call("covey-queue", "job", queue=job.queue, id=job.id)["state"]


ONE_CONNECTION, TWO_CONNECTIONS = "connect serve work work work", "connect work work connect work serve"


@pytest.mark.parametrize(
    ("kind", "number", "layout"),
    [
        ("blocking", signal.SIGTERM, ONE_CONNECTION),
        ("blocking", signal.SIGINT, TWO_CONNECTIONS),
        ("async", signal.SIGTERM, TWO_CONNECTIONS),
        ("async", signal.SIGINT, ONE_CONNECTION),
        ("task group", signal.SIGINT, TWO_CONNECTIONS),
    ],
)
def test_an_exit_stops_all_workers_at_once_and_their_jobs_can_use_the_services(
    node: testing.Node, bus: covey.SyncConnection, prefix: str, kind: str, number: int, layout: str
) -> None:
    blocks = layout.split()
    queues = [bus.queue(f"{prefix}{index}") for index, block in enumerate(blocks) if block == "work"]
    services = [f"{prefix}{blocks.index('serve')}"]
    with running(node, NESTED, kind, prefix, *blocks) as program:
        jobs = [queue.put(services, attempts=1) for queue in queues]
        expect(program, "started", len(jobs))
        program.send_signal(number)
        expect(program, "waiting up to", len(jobs))
        late_jobs = [queue.put([]) for queue in queues]
        bus.registry.put(f"/app/{prefix}/finish", True)
        assert [job.result(timeout=60) for job in jobs] == [services] * len(jobs)
        assert (program.stdout.read(), program.wait(60)) == ("", 3)
        assert {state_of(bus, job) for job in late_jobs} == {"ready"}


@pytest.mark.parametrize(("kind", "number"), EXITS)
def test_a_second_signal_gives_back_the_jobs_of_all_workers(
    node: testing.Node, bus: covey.SyncConnection, prefix: str, kind: str, number: int
) -> None:
    with running(node, NESTED, kind, prefix, "connect", "work", "work", "connect", "work", "serve") as program:
        jobs = [bus.queue(f"{prefix}{index}").put([], attempts=index) for index in (1, 2, 4)]
        expect(program, "started", len(jobs))
        program.send_signal(number)
        expect(program, "waiting up to", len(jobs))
        program.send_signal(number)
        assert program.wait(60) == 3
        assert [state_of(bus, job) for job in jobs] == ["failed", "ready", "ready"]  # The first had only one attempt.
        assert "Traceback" not in program.stdout.read()


@pytest.mark.parametrize(("kind", "number"), EXITS)
async def test_services_drain_innermost_first(node: testing.Node, prefix: str, kind: str, number: int) -> None:
    outer, inner = f"{prefix}1", f"{prefix}2"
    with running(node, NESTED, kind, prefix, "connect", "serve", "serve") as program:
        async with covey.connect(node.state) as bus:
            call = asyncio.create_task(bus.call(inner, "handle", services=[outer], timeout=60))
            await asyncio.to_thread(expect, program, "started")
            program.send_signal(number)
            with pytest.raises(covey.NoService):
                while True:
                    await bus.call(inner, "echo")
            await bus.registry.put(f"/app/{prefix}/finish", True)
            assert await call == [outer]
        assert program.wait(60) == 3


def test_a_block_that_ends_otherwise_affects_only_itself(bus: covey.SyncConnection, prefix: str) -> None:
    outer, inner = bus.queue(f"{prefix}outer"), bus.queue(f"{prefix}inner")

    def exit_thread() -> None:
        with suppress(SystemExit), inner.work(lambda body: body):
            sys.exit()

    async def time_out() -> None:
        async with covey.connect(bus.state_directory) as other:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout, other.queue(inner.name).work(lambda body: body):
                    timeout.reschedule(0)
                    await asyncio.Event().wait()

    with outer.work(lambda body: body):
        with suppress(ValueError), inner.work(lambda body: body):
            raise ValueError
        with ThreadPoolExecutor() as threads:
            threads.submit(exit_thread).result()
        asyncio.run(time_out())
        assert outer.put("still working").result(timeout=60) == "still working"


# Each handler forks a child that ends in the given way, and returns that child's exit status.
FORKING = """
import asyncio, contextlib, os, sys, time, warnings
import covey

warnings.filterwarnings("ignore", ".*use of fork")  # The parent's warning could appear within a line of the child.
kind, name = sys.argv[1:]
parent = os.getpid()

def end_child(ending):
    print("child", ending)
    if ending == "raise":
        raise ValueError("from the child")
    if ending == "interrupt":
        raise KeyboardInterrupt
    if ending != "return":
        sys.exit(ending)

def plain(ending):
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    end_child(ending)

async def coroutine(ending):
    await asyncio.sleep(0)
    if ending != "await":
        return plain(ending)
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print("child", ending)
    await asyncio.sleep(0)

class Middleware:
    @contextlib.contextmanager
    def incoming(self, message):
        try:
            yield
        finally:
            if os.getpid() != parent:
                print("escaped", flush=True)

def make_blocks(bus):
    yield bus.serve(name, {"plain": plain, "coroutine": coroutine})
    yield bus.serve(name + "limited", {"plain": plain, "coroutine": coroutine}, concurrency=2)
    yield bus.queue(name + "plain").work(plain)
    yield bus.queue(name + "coroutine").work(coroutine)

async def main():
    async with covey.connect(**options) as bus, contextlib.AsyncExitStack() as stack:
        for block in make_blocks(bus):
            await stack.enter_async_context(block)
        print("ready", flush=True)
        await asyncio.Event().wait()

options = {"middleware": [Middleware()] if "middleware" in kind else []}
try:
    if "async" in kind:
        asyncio.run(main())
    with covey.connect_sync(**options) as bus, contextlib.ExitStack() as stack:
        for block in make_blocks(bus):
            stack.enter_context(block)
        print("ready", flush=True)
        time.sleep(600)
finally:
    print("escaped", flush=True)
"""

STATUSES = {None: 0, 7: 7, "a message": 1, "raise": 1, "interrupt": 130, "return": 0}


@pytest.mark.parametrize("kind", ["blocking", "async", "blocking with middleware", "async with middleware"])
def test_a_forked_child_ends_when_it_leaves_the_handler(
    node: testing.Node, bus: covey.SyncConnection, prefix: str, kind: str
) -> None:
    cases = [(handler, *case) for handler in ("plain", "coroutine") for case in STATUSES.items()]
    cases.append(("coroutine", "await", 1))
    with running(node, FORKING, kind, prefix) as program:
        for handler, ending, status in cases:
            statuses = [
                bus.queue(prefix + handler).put(ending, attempts=1).result(timeout=20),
                bus.call(prefix, handler, ending=ending),
                bus.call(prefix + "limited", handler, ending=ending),
            ]
            assert statuses == [status] * 3, (handler, ending)
        program.kill()
        output = program.stdout.read()
    assert "escaped" not in output
    assert output.count("ValueError: from the child") == 2 * 3
    assert Counter(re.findall(r"^child (.*)", output, re.MULTILINE)) == Counter(
        str(ending) for _, ending, _ in cases * 3
    )


PUBLISHING = """
import os, sys, time
import covey

def run():
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    for number in range(20):
        bus.publish(sys.argv[1], [number, bytes(500_000)])
    sys.exit()

with covey.connect_sync() as bus, bus.serve(sys.argv[1], {"run": run}):
    print("ready", flush=True)
    time.sleep(600)
"""


def test_a_forked_child_delivers_its_messages(node: testing.Node, bus: covey.SyncConnection, prefix: str) -> None:
    with running(node, PUBLISHING, prefix), bus.subscribe(prefix) as events:
        assert bus.call(prefix, "run") == 0
        assert [events.get(timeout=20).body[0] for _ in range(20)] == list(range(20))
