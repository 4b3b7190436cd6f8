"""The client in a program that has signals, finalizers, eager tasks, strict warnings or no descriptors left."""

import asyncio
import gc
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import covey
import pytest
from covey import testing
from support.blocking import PATIENCE, held, stopped
from support.waiting import block_until, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("client-in-programs")]


@pytest.fixture(scope="module")
def daemon() -> Iterator[testing.Node]:
    with testing.running_cluster() as nodes:
        yield nodes[1]


@pytest.fixture
def bus(daemon):
    with covey.connect_sync(daemon.state) as bus:
        yield bus


def run_program(daemon, *arguments, **variables):
    """Return the lines that a program prints. It must neither fail nor warn."""
    command = [sys.executable, *arguments]
    environment = {**daemon.environment, **variables}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (result.stderr, result.returncode) == ("", 0)
    return result.stdout.splitlines()


# --- signals ---


@contextmanager
def frequent_signals():
    """Signal this thread about every millisecond. Fail if the block outlasts the signals, which stop after a while."""
    has_ended, receiver = threading.Event(), threading.get_ident()

    def send():
        for _ in range(10_000):
            if has_ended.wait(0.001):
                return
            signal.pthread_kill(receiver, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
        assert sender.is_alive()
    finally:
        has_ended.set()
        sender.join()
        signal.signal(signal.SIGUSR1, previous)


def has_call_socket(bus):
    bus.call("bus", "ping")
    return any(caller.socket.name for caller in bus._session._direct_calls._free)


WAITS = {
    "call": lambda bus: bus.call("bus", "ping", timeout=0.2),
    "call_as": lambda bus: bus.call_as(dict, "bus", "ping", timeout=0.2),
    "call_all": lambda bus: bus.call_all("bus", "ping", timeout=0.2),
    "stream": lambda bus: bus.stream("bus", "ping", timeout=0.2).__enter__(),
    "registry": lambda bus: bus.registry.get("/app/a", timeout=0.2),
    "watch": lambda bus: bus.registry.watch("/app/").get(0.2),
    "wait_for_service": lambda bus: bus.wait_for_service("absent", timeout=0.2),
}


@pytest.mark.parametrize("wait", WAITS)
def test_signals_do_not_extend_a_timeout(daemon, bus, wait):
    block_until(lambda: has_call_socket(bus))
    bus.run_async(lambda _: asyncio.sleep(0))
    with stopped(daemon), frequent_signals(), pytest.raises(covey.Timeout):
        WAITS[wait](bus)


def test_signals_do_not_hide_that_the_connection_was_closed(daemon, bus):
    block_until(lambda: has_call_socket(bus))
    with covey.connect_sync(daemon.state) as peer, peer.serve("frozen", {"work": lambda: None}), held(peer):
        closer = threading.Timer(0.1, bus.close)
        closer.start()
        with frequent_signals(), pytest.raises(covey.ConnectionLost):
            bus.call("frozen", "work", timeout=None)
        closer.join()


# --- finalizers ---


def list_topics(connection):
    return [spec.topic for spec in list(connection._subscriptions._by_spec)]


def test_a_dropped_blocking_subscription_ends(bus):
    unread, waited_for, kept = (bus.subscribe(topic) for topic in ("unread", "waited", "kept"))
    with pytest.raises(covey.Timeout):
        waited_for.get(0)  # The wait goes on in the background.
    del unread, waited_for
    block_until(lambda: list_topics(bus._bus) == ["kept"])
    bus.publish("kept", 1)
    assert kept.get(PATIENCE).body == 1


async def test_a_dropped_subscription_ends_and_frees_its_events(daemon):
    async with covey.connect(daemon.state) as bus:
        await bus.publish("dropped", 1)
        events = bus.subscribe("dropped")
        await wait_until(lambda: events.backlog)  # noqa: F821
        receiver = weakref.ref(events._receiver)
        del events
        await wait_until(lambda: receiver() is None)
        assert list_topics(bus) == []


async def test_a_subscription_keeps_the_task_that_waits_for_it(daemon):
    bodies = []

    async def listen():
        async for event in bus.subscribe("awaited"):
            bodies.append(event.body)

    async with covey.connect(daemon.state) as bus:
        asyncio.create_task(listen())  # noqa: RUF006
        await asyncio.sleep(0)
        await bus.call("bus", "ping")
        gc.collect()
        await bus.publish("awaited", 1)
        await wait_until(lambda: bodies == [1])


def drop_on_connections_thread(bus, owners):
    """The garbage collector runs on whichever thread allocates."""
    bus._loop.run(owners.clear)


class Owner:
    def __init__(self, resource):
        self.resource = resource

    def __del__(self):
        self.resource.close()


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_finalizer_can_close_on_the_connections_thread(bus):
    events, watch = bus.subscribe("owned"), bus.registry.watch("/app/owned")
    drop_on_connections_thread(bus, [Owner(events), Owner(watch)])
    for closed in (events, watch):
        with pytest.raises(StopIteration):
            closed.get(PATIENCE)
    drop_on_connections_thread(bus, [Owner(bus)])
    block_until(lambda: bus.closed and not bus._loop._thread.is_alive())


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_dropped_generator_can_leave_its_blocks_on_the_connections_thread(bus):
    def generate():
        with bus.lock("generator", interrupt=False), bus.serve("generator", {}), bus.subscribe("generator"):
            yield

    generators = [generate()]
    next(generators[0])
    drop_on_connections_thread(bus, generators)
    block_until(lambda: bus.lock_holder("generator") is None)
    assert list_topics(bus._bus) == []
    with pytest.raises(covey.NoService):
        bus.call("generator", "ping")


# --- eager tasks ---


@pytest.fixture
async def eager_loop():
    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    yield loop
    loop.set_task_factory(None)


def read_budget(request: covey.Request):
    return request.budget


async def test_a_blocking_client_works_on_a_loop_with_eager_tasks(daemon, eager_loop):
    def use():
        with covey.connect_sync(daemon.state, loop=eager_loop) as bus, bus.subscribe("eager") as events:
            for number in range(3):
                bus.publish("eager", number)
                block_until(lambda: events.backlog)
                assert events.get(5).body == number
            with bus.lock("eager"), bus.queue("eager").work(lambda body: body + 1):
                assert bus.queue("eager").put(1).result(PATIENCE) == 2
            methods = {"outer": lambda: bus.call("eager", "inner", timeout=1000), "inner": read_budget}
            with bus.serve("eager", methods, concurrency=2):
                assert bus.call("eager", "outer", timeout=30) <= 30

    await asyncio.to_thread(use)


async def test_the_first_call_of_an_eager_handler_has_its_callers_deadline(daemon, eager_loop):
    async def outer():
        return await bus.call("nested", "inner", timeout=1000)

    async def count():
        yield 1

    methods = {"outer": outer, "inner": read_budget, "count": count}
    async with covey.connect(daemon.state) as bus, bus.serve("nested", methods):
        assert await bus.call("nested", "outer", timeout=30) <= 30
        async with bus.stream("nested", "count") as numbers:
            assert [number async for number in numbers] == [1]


# --- descriptors ---

EXHAUSTED = """
import os, resource
from contextlib import suppress
from covey import ConnectionLost, NoDaemon, connect_sync

def take_all():
    with suppress(OSError):
        while True:
            taken.append(os.dup(1))

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
"""

CONNECTING = """
take_all()
while True:
    try:
        bus = connect_sync()
        break
    except NoDaemon as error:
        print(error.message)
        os.close(taken.pop())
with bus.subscribe("large.*") as events:
    take_all()
    for _ in range(16):
        body = os.urandom(300_000)
        bus.publish("large.body", body)
        assert events.get(60).body == body
        os.close(taken.pop())
"""

LIMIT_MESSAGE = "cannot connect to the broker: this process has reached its limit of 64 open files"


def test_connecting_names_the_limit_of_open_files_and_a_connection_needs_no_more(daemon):
    assert set(run_program(daemon, "-P", "-c", EXHAUSTED + CONNECTING)) == {LIMIT_MESSAGE}


RECONNECTING = """
import time
from covey.bus.transport.dealer import Failure

bus = connect_sync()

def reconnect(connection):
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 64))
    connection._outbox.connection._dealer._fail(Failure.CLOSED)

bus.run_async(reconnect)
while not bus._bus._shortage:
    time.sleep(0.01)
try:
    bus.call("bus", "ping")
except ConnectionLost as error:
    print(error.message)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
bus.wait_for_service("bus")
"""


def test_a_client_that_cannot_reconnect_names_the_limit_and_recovers(daemon):
    assert run_program(daemon, "-P", "-c", EXHAUSTED + RECONNECTING) == [LIMIT_MESSAGE.replace("64", "3")]


# --- warnings ---

ISOLATING = """
import covey

imported = covey.connect_sync()  # Its native threads outlast it.

def handle(body):
    return body + 1

if __name__ == "__main__":
    with imported as bus, bus.queue("strict").work(handle, isolate=True):
        print(bus.queue("strict").put(1, attempts=1).result(60))
"""


@pytest.mark.parametrize("action", ["error", "always"])  # Python 3.14 ignores the error of a fork's warning.
def test_an_isolating_worker_causes_no_warning(daemon, tmp_path, action):
    (tmp_path / "worker.py").write_text(ISOLATING)
    assert run_program(daemon, tmp_path / "worker.py", PYTHONWARNINGS=action) == ["2"]
