"""A blocking connection queues bursts of messages, reads events in batches, and makes plain calls without a task."""

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from typing import Any

import covey
import pytest
from covey import testing
from covey.bus import codec
from covey.bus.messages import Kind
from covey.bus.rpc.services.service import current_cause
from covey.components.client.blocking import send_queue
from covey.components.client.blocking.send_queue import BURST_MESSAGES, MAX_QUEUED_BYTES, MAX_QUEUED_MESSAGES
from support.blocking import PATIENCE, held, stopped
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("blocking-bursts")]

_topics = count()


@pytest.fixture(scope="module")
def daemon() -> Iterator[testing.Node]:
    with testing.running_cluster() as nodes:
        yield nodes[1]


@pytest.fixture(autouse=True)
def _endless_bursts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of a busy host from ending a burst."""
    monkeypatch.setattr(send_queue, "BURST_GAP_SECONDS", 3600)


@pytest.fixture
def topic() -> str:
    """A topic without retained events."""
    return f"burst{next(_topics)}"


@pytest.fixture
def bus(daemon: testing.Node) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(daemon.state) as bus:
        yield start_burst(bus)


@pytest.fixture
def peer(daemon: testing.Node) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(daemon.state) as bus:
        yield bus


def start_burst(bus: covey.SyncConnection) -> covey.SyncConnection:
    for _ in range(BURST_MESSAGES):
        bus.publish("warm.up", None)
    return bus


def bodies(events: covey.SyncSubscription, number: int) -> list[Any]:
    return [events.get(PATIENCE).body for _ in range(number)]


def test_requests_keep_their_order_across_services(bus: covey.SyncConnection, peer: covey.SyncConnection) -> None:
    seen: list[int] = []

    async def note(*, number: int) -> None:
        seen.append(number)

    with peer.serve("left", {"note": note}), peer.serve("right", {"note": note}):
        for first in range(0, 300, 30):
            with held(bus):
                for number in range(first, first + 29):
                    bus.send("left" if number % 3 else "right", "note", number=number)
            bus.call("left", "note", number=first + 29)
    assert seen == list(range(300))


def test_events_precede_later_requests(bus: covey.SyncConnection, peer: covey.SyncConnection, topic: str) -> None:
    backlogs: list[int] = []

    async def note() -> None:
        backlogs.append(events.backlog)

    with peer.subscribe(f"{topic}.*") as events, peer.serve("notes", {"note": note}):
        with held(bus):
            for number in range(50):
                bus.publish(f"{topic}.{number % 2}", number)
                bus.send("notes", "note")
        bus.call("notes", "note")
        assert all(backlog > number for number, backlog in enumerate(backlogs[:50]))
        assert bodies(events, 50) == list(range(50))


def test_events_precede_a_later_put(bus: covey.SyncConnection, topic: str) -> None:
    with bus.subscribe(topic) as events:
        with held(bus):
            for number in range(100):
                bus.publish(topic, number)
        bus.registry.put("/app/done", "yes")
        assert events.backlog == 100


def test_events_of_a_handler_precede_its_reply(
    bus: covey.SyncConnection, peer: covey.SyncConnection, topic: str
) -> None:
    def announce() -> None:
        for number in range(100):
            bus.publish(topic, number)

    with peer.subscribe(topic) as events, bus.serve("news", {"announce": announce}):
        peer.call("news", "announce")
        assert events.backlog == 100


def test_each_thread_keeps_its_order(bus: covey.SyncConnection, peer: covey.SyncConnection, topic: str) -> None:
    def publish(thread: int) -> None:
        for number in range(2000):
            bus.publish(topic, [thread, number])

    with peer.subscribe(topic) as events, ThreadPoolExecutor(4) as pool:
        list(pool.map(publish, range(4)))
        received = bodies(events, 8000)
    for thread in range(4):
        assert [number for sender, number in received if sender == thread] == list(range(2000))


def test_a_message_has_the_body_headers_and_cause_of_its_moment(bus: covey.SyncConnection, topic: str) -> None:
    body = [1]
    with bus.subscribe(topic) as events:
        with held(bus):
            with covey.headers({"tenant": "acme"}):
                bus.publish(topic, body, cause="given")
            body.append(2)
            with current_cause.set("inherited"):
                bus.publish(topic, body)
            bus.publish(topic, None)
        received = [(event.body, event.headers, event.cause) for event in (events.get(PATIENCE) for _ in range(3))]
    assert received == [([1], {"tenant": "acme"}, "given"), ([1, 2], {}, "inherited"), (None, {}, "")]


def test_requests_carry_the_headers_of_their_thread(bus: covey.SyncConnection, peer: covey.SyncConnection) -> None:
    seen = []

    def note(request: covey.Request) -> None:
        seen.append((dict(request.headers), request.cause))

    with peer.serve("notes", {"note": note}), covey.headers({"tenant": "acme"}):
        bus.send("notes", "note", cause="first")
        bus.call("notes", "note", cause="second")
    assert seen == [({"tenant": "acme"}, "first"), ({"tenant": "acme"}, "second")]


@pytest.mark.parametrize(
    "mistake",
    [
        lambda bus: bus.publish("news", object()),
        lambda bus: bus.publish("news", bytes(20_000_000)),
        lambda bus: bus.publish("news", "\ud800"),
        lambda bus: bus.publish("\ud800", 1),
        lambda bus: bus.publish("n" * 7000, 1),
        lambda bus: bus.publish("news", 1, cause="c" * 7000),
        lambda bus: bus.send("shop", "buy", item=object()),
        lambda bus: bus.send("shop", "buy", [1]),
        lambda bus: bus.send("shop", "buy", about="a" * 7000),
    ],
)
def test_a_burst_raises_the_same_errors(
    bus: covey.SyncConnection, peer: covey.SyncConnection, mistake: Callable[[covey.SyncConnection], None]
) -> None:
    def describe(connection: covey.SyncConnection) -> tuple[object, ...]:
        with pytest.raises(covey.CoveyError) as raised:
            mistake(connection)
        return raised.type, str(raised.value), raised.value.failed_call, raised.value.may_have_run

    with held(bus):
        assert describe(bus) == describe(peer)


def test_a_topic_can_be_of_a_subclass_of_str(bus: covey.SyncConnection, peer: covey.SyncConnection, topic: str) -> None:
    class Topic(str):
        __slots__ = ()

    with peer.subscribe(topic) as events:
        with held(bus):
            bus.publish(Topic(topic), 1)
        assert events.get(PATIENCE).body == 1


def test_the_connections_thread_cannot_queue(bus: covey.SyncConnection) -> None:
    async def publish(_: covey.Connection) -> None:
        bus.publish("news", 1)

    with pytest.raises(covey.UsageError, match="blocking connection"):
        bus.run_async(publish)


def test_middleware_sees_each_message_of_a_burst(daemon: testing.Node, topic: str) -> None:
    seen = []

    class Recorder(covey.Middleware):
        @contextmanager
        def outgoing(self, message: covey.Message) -> Iterator[None]:
            seen.append(("out", message.body))
            yield

        @contextmanager
        def incoming(self, message: covey.Message) -> Iterator[None]:
            seen.append(("in", message.body))
            yield

    with covey.connect_sync(daemon.state, middleware=[Recorder()]) as bus, bus.subscribe(topic) as events:
        for number in range(50):
            bus.publish(topic, number)
        block_until(lambda: events.backlog == 50)
        assert bodies(events, 2) == [0, 1]
    assert seen == [*(("out", number) for number in range(50)), ("in", 0), ("in", 1)]


@pytest.mark.parametrize(("size", "limit"), [(1, MAX_QUEUED_MESSAGES), (MAX_QUEUED_BYTES // 4, 4)])
def test_a_full_queue_makes_the_sender_wait(bus: covey.SyncConnection, topic: str, size: int, limit: int) -> None:
    def publish() -> None:
        for _ in range(limit + 5):
            bus.publish(topic, bytes(size))

    with bus.subscribe(topic) as events, ThreadPoolExecutor(1) as pool:
        with held(bus):
            publishing = pool.submit(publish)
            block_until(lambda: len(bus._session.queue._messages) >= limit)
            with pytest.raises(TimeoutError):
                publishing.result(0.1)
            assert len(bus._session.queue._messages) == limit
        assert len(bodies(events, limit + 5)) == limit + 5


def test_a_stopped_broker_causes_overloaded_and_no_loss(
    daemon: testing.Node, bus: covey.SyncConnection, peer: covey.SyncConnection
) -> None:
    received: list[int] = []

    async def note(*, number: int, padding: bytes) -> None:
        received.append(number)

    with peer.serve("notes", {"note": note}):
        accepted = 0
        with stopped(daemon), pytest.raises(covey.Overloaded):
            while accepted < 4000:
                bus.send("notes", "note", number=accepted, padding=bytes(10_000))
                accepted += 1
        block_until(lambda: len(received) == accepted)
    assert received == list(range(accepted))


def test_queued_messages_are_sent_although_the_connection_has_filled_up(
    daemon: testing.Node,
    bus: covey.SyncConnection,
    peer: covey.SyncConnection,
    topic: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("covey.bus.rpc.client.DEFAULT_TIMEOUT_SECONDS", 0.05)
    outbox = bus._bus._outbox

    def fill() -> None:
        while not outbox.connection.full:
            outbox.add(Kind.EVENT, "", "filler", codec.encode(bytes(4_000_000)))

    with peer.subscribe(topic) as events:
        with stopped(daemon):
            with held(bus, then=fill):
                bus.publish(topic, "accepted")
            bus.flush()
            with pytest.raises(covey.Overloaded):
                bus.publish(topic, "refused")
        assert bodies(events, 1) == ["accepted"]


def test_closing_delivers_what_any_thread_has_queued(
    bus: covey.SyncConnection, peer: covey.SyncConnection, topic: str
) -> None:
    def publish() -> int:
        for number in range(9000):
            try:
                bus.publish(topic, number)
            except covey.ConnectionLost:
                return number
        return 9000

    with peer.subscribe(topic) as events, ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish)
        assert bodies(events, 1) == [0]
        bus.close()
        accepted = publishing.result()
        assert bodies(events, accepted - 1) == list(range(1, accepted))
    with pytest.raises(covey.ConnectionLost) as raised:
        bus.publish(topic, None)
    assert not raised.value.may_have_run


PROGRAM = """
import atexit, multiprocessing, os, signal, sys, time

def burst(bus, numbers=range(1234)):
    for number in numbers:
        bus.publish(sys.argv[2], number)

def connect():
    import covey
    return covey.connect_sync(sys.argv[1])
"""
ENDINGS = {
    "exit": "bus = connect(); burst(bus)",
    "dropped": "burst(connect())",
    "late exit hook": """
atexit.register(lambda: burst(bus, range(1200, 1234)))
bus = connect()
burst(bus, range(1200))
""",
    "close": "bus = connect(); burst(bus); bus.close(); os._exit(0)",
    "parent of a daemon": "bus = connect(); burst(bus); os.fork(); os._exit(0)",
    "parent, then child": """
bus = connect()
burst(bus, range(600))
if os.fork() == 0:
    burst(bus, range(600, 1234))
    sys.exit()
os.wait()
""",
    "with block in a child": """
def child():
    with connect() as bus:
        burst(bus)
multiprocessing.get_context("fork").Process(target=child).start()
""",
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_program_delivers_its_burst_once(
    daemon: testing.Node, peer: covey.SyncConnection, topic: str, ending: str
) -> None:
    with peer.subscribe(topic) as events:
        command = [
            sys.executable,
            "-P",
            "-W",
            "ignore:This process",
            "-c",
            PROGRAM + ENDINGS[ending],
            str(daemon.state),
            topic,
        ]
        result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=True)
        peer.publish(topic, "end")
        assert bodies(events, 1235) == [*range(1234), "end"]
    assert not result.stderr


@pytest.mark.parametrize("before_fork", ["bus = connect()", "import covey", ""])
def test_a_child_that_may_never_close_queues_nothing(daemon: testing.Node, topic: str, before_fork: str) -> None:
    program = f"""
{before_fork}
def child():
    connection = globals().get("bus") or connect()
    burst(connection, range(50))
    print(connection._session.queue._turns, flush=True)
multiprocessing.get_context("fork").Process(target=child).start()
"""
    command = [sys.executable, "-P", "-c", PROGRAM + program, str(daemon.state), topic]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE) == "0\n"


def test_signals_that_raise_neither_lose_nor_repeat_messages(
    daemon: testing.Node, peer: covey.SyncConnection, topic: str
) -> None:
    program = """
def interrupt(*_):
    global is_armed
    if is_armed:
        is_armed = False
        raise KeyboardInterrupt

bus, accepted, is_armed = connect(), [], False
signal.signal(signal.SIGALRM, interrupt)
signal.setitimer(signal.ITIMER_REAL, 0.0003, 0.0003)
for number in range(5000):
    try:
        is_armed = True
        bus.publish(sys.argv[2], number)
        accepted.append(number)
        if number % 50 == 0:
            bus.call("bus", "ping")
        is_armed = False
    except KeyboardInterrupt:
        pass
signal.setitimer(signal.ITIMER_REAL, 0)
bus.publish(sys.argv[2], "end")
print(*accepted)
"""
    with peer.subscribe(topic) as events:
        command = [sys.executable, "-P", "-c", PROGRAM + program, str(daemon.state), topic]
        accepted = set(map(int, subprocess.check_output(command, timeout=PATIENCE).split()))
        received = list(iter(lambda: events.get(PATIENCE).body, "end"))
    assert 0 < len(accepted) < 5000
    assert accepted <= set(received)
    assert received == sorted(set(received))


def test_ctrl_c_cancels_a_call_in_its_service(bus: covey.SyncConnection, peer: covey.SyncConnection) -> None:
    cancelled, caller = threading.Event(), threading.get_ident()

    async def wait() -> None:
        signal.pthread_kill(caller, signal.SIGUSR1)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with peer.serve("slow", {"wait": wait}):
            with pytest.raises(KeyboardInterrupt):
                bus.call("slow", "wait", timeout=None)
            assert cancelled.wait(PATIENCE)
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("end", [lambda bus: bus.close(), lambda bus: bus._loop.close()], ids=["connection", "loop"])
def test_closing_ends_the_call_of_another_thread(daemon: testing.Node, peer: covey.SyncConnection, end: Any) -> None:
    started = threading.Event()

    async def wait() -> None:
        started.set()
        await asyncio.Event().wait()

    with (
        ThreadPoolExecutor(1) as pool,
        covey.connect_sync(daemon.state) as bus,
        peer.serve("slow", {"wait": wait}),
    ):
        calling = pool.submit(bus.call, "slow", "wait", timeout=None)
        assert started.wait(PATIENCE)
        end(bus)
        assert isinstance(calling.exception(PATIENCE), covey.ConnectionLost)


def test_a_subscription_counts_the_events_that_it_has_read_ahead(bus: covey.SyncConnection, topic: str) -> None:
    events = bus.subscribe(topic)
    events.ready()
    with pytest.raises(covey.Timeout):
        events.get(0)  # The fetch continues, and its event must come first.
    for number in range(2000):
        bus.publish(topic, number)
    bus.call("bus", "ping")
    read_ahead = []
    for number in range(750):
        assert (events.get(PATIENCE).body, events.backlog) == (number, 1999 - number)
        read_ahead.append(len(events._fetcher.arrived))
    assert 0 < max(read_ahead) < 700
    bus.close()
    assert list(events) == []


def test_a_disconnect_is_reported_and_then_refuses_or_waits(caplog: pytest.LogCaptureFixture, topic: str) -> None:
    with (
        testing.running_cluster() as nodes,
        ThreadPoolExecutor(1) as pool,
        covey.connect_sync(nodes[1].state) as plain,
        covey.connect_sync(nodes[1].state, wait_for_ready=True) as patient,
    ):
        start_burst(plain)
        start_burst(patient)
        # The loop learns of the disconnect just before it takes the messages.
        with held(plain, then=plain._bus._on_disconnect):
            for number in range(3):
                plain.publish(f"{topic}.lost", number)
            nodes[1].stop()
        block_until(lambda: "3 messages are lost" in caplog.text)
        with pytest.raises(covey.ConnectionLost):
            plain.publish(topic, None)
        block_until(lambda: patient._bus._disconnected)
        waiting = pool.submit(patient.publish, f"{topic}.waited", "late")
        nodes[1].start()
        waiting.result(PATIENCE)
        with patient.subscribe(f"{topic}.*") as events:
            received = {(event.body, event.sequence) for event in (events.get(PATIENCE), events.get(PATIENCE))}
        assert received == {(2, 3), ("late", 1)}
