"""A blocking call on a call socket keeps the promises of one that passes through the connection's thread."""

import asyncio
import gc
import itertools
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

import covey
import pytest
from covey import testing
from covey.bus.transport.call_socket import ATTACH_ENVELOPE, MAX_SOCKETS, CallSocket
from covey.bus.transport.flow_control import WINDOW_MESSAGES
from pydantic import BaseModel
from support.blocking import PATIENCE, held, stopped
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("direct-calls")]


@pytest.fixture(scope="module")
def daemon():
    with testing.running_cluster() as nodes:
        yield nodes[1]


def attach(bus):
    def has_socket():
        bus.call("bus", "ping")
        return any(caller.socket.name for caller in bus._session._direct_calls._free)

    block_until(has_socket, "a call socket")
    bus.run_async(lambda _: asyncio.sleep(0))
    return bus


@pytest.fixture
def bus(daemon):
    with covey.connect_sync(daemon.state) as bus:
        yield attach(bus)


@pytest.fixture
def peer(daemon):
    with covey.connect_sync(daemon.state) as bus:
        yield bus


@pytest.fixture
def direct_requests(monkeypatch):
    """The ids of the requests that were sent on call sockets."""
    ids, send = [], CallSocket.send
    monkeypatch.setattr(CallSocket, "send", lambda *arguments: (ids.append(arguments[-1]), send(*arguments)))
    return ids


@contextmanager
def hanging(peer):
    """Serve `slow.hang`, and yield the events of its start and of its cancellation."""
    started, cancelled = threading.Event(), threading.Event()

    async def hang():
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    with peer.serve("slow", {"hang": hang}, shared=True, concurrency=100, drain=0):
        yield started, cancelled


class Echo(Protocol):
    def echo(self, *, value: int) -> int: ...


def test_calls_work_while_the_connections_thread_is_busy(bus, peer):
    def whoami(request: covey.Request):
        return request.source, dict(request.headers)

    with peer.serve("echo", {"echo": lambda value: value, "whoami": whoami}):
        is_held, released = threading.Event(), threading.Event()
        bus._loop.schedule(lambda: (is_held.set(), released.wait(PATIENCE)))
        assert is_held.wait(PATIENCE)
        try:
            with covey.headers({"tenant": "acme"}):
                assert bus.call("echo", "whoami") == [f"{bus.name}@1", {"tenant": "acme"}]
            assert bus.call_as(Path, "echo", "echo", value="/etc") == Path("/etc")
            assert covey.Interface("echo", Echo)(bus).echo(value=3) == 3
            assert bus.call("echo", "echo", value=bytes(3_000_000)) == bytes(3_000_000)
            revision = bus.registry.put("/app/direct", 1)
            assert bus.registry.get("/app/direct").mod_revision == revision
            with pytest.raises(covey.NoVerb) as raised:
                bus.call("echo", "missing")
            assert raised.value.failed_call == "echo.missing"
            with pytest.raises(covey.TooLarge) as raised:
                bus.call("echo", "echo", value=1, cause="x" * 10_000)
            assert not raised.value.may_have_run
        finally:
            released.set()


@pytest.mark.parametrize("sends", [1, 30])
def test_a_call_follows_the_threads_earlier_messages(bus, peer, direct_requests, sends):
    """The broker routes a large message later than small ones of other sockets."""
    received = []
    with peer.serve("log", {"add": lambda number, padding=b"": received.append(number)}):
        numbers = itertools.count()
        for _ in range(20):
            for index in range(sends):
                bus.send("log", "add", number=next(numbers), padding=b"" if index else bytes(1_000_000))
            bus.call("log", "add", number=next(numbers))
    assert received == list(range(20 * (sends + 1)))
    assert direct_requests or sends > 1


def test_a_call_waits_for_messages_that_the_connections_thread_has_yet_to_send(bus, direct_requests):
    with ThreadPoolExecutor(1) as threads, held(bus) as released:
        call = threads.submit(bus.call, "bus", "ping")
        with pytest.raises(TimeoutError):
            call.result(0.2)
        released.set()
    assert call.result() and not direct_requests


def test_the_events_that_precede_a_reply_have_arrived_when_the_call_returns(bus, peer, direct_requests):
    def announce():
        peer.publish("direct.announced", bytes(500_000))

    with peer.serve("news", {"announce": announce}), bus.subscribe("direct.announced") as events:
        for count in range(1, 21):
            bus.call("news", "announce")
            assert events.backlog == count
    assert len(direct_requests) == 20


def test_a_request_that_has_timed_out_does_not_follow_later_ones(daemon, bus, peer, direct_requests):
    received = []
    with peer.serve("log", {"add": lambda number, padding=b"": received.append(number)}):
        with stopped(daemon):
            with pytest.raises(covey.Timeout, match=r"did not respond to 'add' within 0\.05 s"):
                bus.call("log", "add", number=1, padding=bytes(1_000_000), timeout=0.05)
            bus.send("log", "add", number=2)
        attach(bus).call("log", "add", number=3)
    assert received in ([1, 2, 3], [2, 3]) and direct_requests
    assert "malformed" not in bus.call("bus", "status")["counters"]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), TimeoutError(), covey.LockLost("it was lost")])
def test_an_interrupt_cancels_the_call_and_passes_unchanged(bus, peer, direct_requests, error):
    def interrupt(*_):
        raise error

    def signal_when_started():
        assert started.wait(PATIENCE)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with hanging(peer) as (started, cancelled), ThreadPoolExecutor(1) as threads:
            threads.submit(signal_when_started)
            with pytest.raises(type(error)) as raised:
                bus.call("slow", "hang", timeout=None)
            assert raised.value is error and not getattr(error, "failed_call", "")
            assert cancelled.wait(PATIENCE) and direct_requests
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_each_call_gets_its_own_result_wherever_another_was_interrupted(bus, peer):
    """Python runs signal handlers when a function starts, and when a built-in one returns."""
    with peer.serve("echo", {"echo": lambda value: value}):
        for step in itertools.count():
            steps = itertools.count()

            def interrupt(frame, event, argument, step=step, steps=steps):
                if event in ("call", "c_return") and next(steps) == step:
                    raise KeyboardInterrupt

            if len(bus._session._direct_calls._transports) == MAX_SOCKETS:
                gc.collect()
            attach(bus)
            with suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                try:
                    assert bus.call("echo", "echo", value=-step) == -step
                    break
                finally:
                    sys.setprofile(None)
            assert attach(bus).call("echo", "echo", value=step) == step
    assert step > 30


def test_closing_ends_a_call(bus, peer, direct_requests):
    with hanging(peer) as (started, _), ThreadPoolExecutor(1) as threads:
        call = threads.submit(bus.call, "slow", "hang", timeout=None)
        assert started.wait(PATIENCE) and direct_requests
        bus.close()
        with pytest.raises(covey.ConnectionLost, match="this connection was closed"):
            call.result(PATIENCE)


def test_a_brokers_end_fails_the_call_and_its_successor_gets_new_sockets(cluster, direct_requests):
    node = cluster(1)[1]
    with covey.connect_sync(node.state, wait_for_ready=True) as bus, covey.connect_sync(node.state) as peer:
        with hanging(peer) as (started, _), ThreadPoolExecutor(1) as threads:
            call = threads.submit(attach(bus).call, "slow", "hang", timeout=None)
            assert started.wait(PATIENCE) and direct_requests
            node.kill()
            with pytest.raises(covey.ConnectionLost, match="the broker disconnected") as raised:
                call.result(PATIENCE)
            assert raised.value.may_have_run
        node.start()
        bus.registry.put("/app/back", 1, timeout=PATIENCE)
        count = len(direct_requests)
        attach(bus).call("bus", "ping")
        assert len(direct_requests) > count


def test_wait_for_ready_repeats_a_refused_call_within_its_timeout(daemon, peer, direct_requests):
    with covey.connect_sync(daemon.state, wait_for_ready=True) as bus, ThreadPoolExecutor(1) as threads:
        with pytest.raises(covey.NoService):
            attach(bus).call("late", "ping", timeout=0.3)
        count = len(direct_requests)
        call = threads.submit(bus.call, "late", "ping", timeout=PATIENCE)
        block_until(lambda: len(direct_requests) > count, "the first attempt")
        with peer.serve("late", {}):
            assert call.result()["service"] == "late"


def test_a_handlers_call_has_its_deadline(bus, peer, direct_requests):
    errors = []

    def relay():
        for _ in range(2):
            with pytest.raises(covey.Timeout) as raised:
                bus.call("slow", "hang", timeout=None)
            errors.append(raised.value)

    with hanging(peer), bus.serve("relay", {"relay": relay}):
        with pytest.raises(covey.Timeout):
            peer.call("relay", "relay", timeout=1)
        block_until(lambda: len(errors) == 2, "both calls")
    assert [error.may_have_run for error in errors] == [True, False] and direct_requests


def test_threads_that_come_and_go_share_a_few_sockets(bus, peer, direct_requests):
    """The provider answers several threads in one message."""

    async def echo(value):
        await asyncio.sleep(0.001)
        return value

    def call_often(first):
        return [bus.call("echo", "echo", value=value) for value in range(first, first + 10)]

    def count_files():
        return len(list(Path("/proc/self/fd").iterdir()))

    with peer.serve("echo", {"echo": echo}):
        before = count_files()
        for _ in range(10):
            with ThreadPoolExecutor(12) as threads:
                results = threads.map(call_often, range(0, 120, 10))
            assert list(itertools.chain(*results)) == list(range(120))
        assert count_files() - before <= 2 * MAX_SOCKETS and direct_requests
        names = [client["name"] for client in bus.call("bus", "status")["parties"]]
        assert names.count(bus.name) == 1
        bus.close()
        block_until(lambda: count_files() < before, "the sockets to close")


@pytest.mark.slow
@pytest.mark.extended
def test_responses_on_a_call_socket_do_not_fill_the_connections_window(bus, peer):
    with peer.serve("source", {"read": lambda size: b"\0" * size}):
        for size in [1_000_000] * 40 + [1] * WINDOW_MESSAGES:
            bus.call("source", "read", size=size)
        assert bus.run_async(lambda bus: bus.call("source", "read", size=1)) == b"\0"


ATTACH = """
import sys, zmq
dealer = zmq.Context().socket(zmq.DEALER)
dealer.linger = 0
monitor = dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
dealer.connect(sys.argv[1])
dealer.send_multipart(list(map(bytes.fromhex, sys.argv[2:])))
ready, *_ = zmq.select([dealer, monitor], [], [])
print("attached" if dealer in ready else "refused")
"""


def test_another_process_cannot_attach_a_socket_even_with_the_channel(daemon, bus):
    frames = ATTACH_ENVELOPE.hex(), bus._bus._outbox.connection.channel.hex()
    command = [sys.executable, "-c", ATTACH, f"ipc://{daemon.state}/run/bus.sock", *frames]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE) == "refused\n"


def test_a_model_is_returned_on_the_connections_thread_too(daemon, peer, direct_requests):
    class User(BaseModel):
        name: str
        age: int = 0

    def get() -> User:
        return User(name="ann")

    with peer.serve("users", {"get": get}), covey.connect_sync(daemon.state) as bus:
        direct_requests.clear()
        user = bus.call_as(User, "users", "get")  # The first call has no socket yet.
        assert not direct_requests
    assert (user, user.model_fields_set) == (User(name="ann"), {"name"})
