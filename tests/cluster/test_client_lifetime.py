"""How the clients of an application end, and the fixtures that test an application."""

import asyncio
import gc
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import covey
import psutil
import pytest
from covey import testing
from support.waiting import block_until, wait_until

pytestmark = pytest.mark.xdist_group("client-lifetime")

clock, cluster, node, live_node = testing.clock, testing.cluster, testing.node, testing.live_node

WORKER = """
import asyncio, os, signal, sys
import covey

async def run():
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.gather(asyncio.sleep(0.2))
    return "done"

async def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    async with covey.connect(sys.argv[1]) as bus, bus.serve("resize", {"run": run}, shared="cluster"):
        await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def daemon() -> Iterator[testing.Node]:
    with testing.running_cluster() as nodes:
        yield nodes[1]


def count_threads() -> int:
    return sum(thread.name == "covey-bus" for thread in threading.enumerate())


def test_sigterm_lets_an_asyncio_worker_finish_its_requests(daemon: testing.Node) -> None:
    command = [sys.executable, "-P", "-c", WORKER, str(daemon.state)]
    with covey.connect_sync(daemon.state) as bus, subprocess.Popen(command, stderr=subprocess.PIPE) as worker:
        try:
            bus.wait_for_service("resize")
            assert bus.call("resize", "run") == "done"
            assert (worker.communicate(timeout=30)[1], worker.returncode) == (b"", 3)
        finally:
            worker.kill()


READER = """
import os, sys
import covey

with covey.connect_sync(sys.argv[1], read_only=True) as bus:
    child = os.fork()
    try:
        bus.registry.put("/app/a", 1)
    except covey.Denied:
        print("denied", flush=True)
    os.waitpid(child, 0) if child else os._exit(0)
"""


def test_a_blocking_connection_stays_read_only_in_a_forked_child(daemon: testing.Node) -> None:
    command = [sys.executable, "-P", "-c", READER, str(daemon.state)]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.split() == ["denied"] * 2


HOLDER = """
import os, sys
import covey

with covey.connect_sync(sys.argv[1]) as bus, bus.lock("forked") as lock:
    if os.fork() == 0:
        try:
            lock.check()
        except covey.LockLost:
            print(lock.held, flush=True)
        os._exit(0)
    os.wait()
    print(lock.held)
"""


def test_a_forked_child_does_not_hold_the_lock_of_its_parent(daemon: testing.Node) -> None:
    command = [sys.executable, "-P", "-c", HOLDER, str(daemon.state)]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.split() == ["False", "True"]


def test_a_blocking_wait_without_time_returns_the_events_that_have_arrived(
    daemon: testing.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("covey.components.client.blocking.loop_thread.LOOP_TURN_SECONDS", 30)  # The host may be busy.
    with covey.connect_sync(daemon.state) as bus, bus.subscribe("tick") as events:
        for number in range(5):
            bus.publish("tick", number)
        block_until(lambda: events.backlog == 5)
        assert [events.get(timeout=0).body for _ in range(5)] == list(range(5))
        with pytest.raises(covey.Timeout):
            events.get(timeout=0)


def test_a_blocking_lock_can_be_held_outside_a_block(daemon: testing.Node) -> None:
    with covey.connect_sync(daemon.state) as bus:
        lock = bus.lock("export")
        lock.acquire()
        assert bus.lock_holder("export").token == lock.token
        lock.release()
        lock.lost()
        assert (bus.lock_holder("export"), lock.held, lock.was_lost) == (None, False, False)


def test_a_dropped_connection_delivers_its_messages_and_closes(daemon: testing.Node) -> None:
    with covey.connect_sync(daemon.state) as bus, bus.subscribe("job.*") as events:
        threads, descriptors = count_threads(), psutil.Process().num_fds()
        for number in range(5):
            covey.connect_sync(daemon.state).publish("job.done", number)
        assert {events.get(timeout=30).body for _ in range(5)} == set(range(5))
        block_until(lambda: count_threads() <= threads and psutil.Process().num_fds() <= descriptors + 2)


def test_what_a_connection_has_returned_keeps_it_open(daemon: testing.Node) -> None:
    threads = count_threads()
    with covey.connect_sync(daemon.state) as bus, ExitStack() as stack:
        events = stack.enter_context(covey.connect_sync(daemon.state).subscribe("kept"))
        registry = covey.connect_sync(daemon.state).registry
        watch = covey.connect_sync(daemon.state).registry.watch("/app/kept")
        stack.enter_context(covey.connect_sync(daemon.state).serve("kept", {"get": lambda: 1}))
        lock = stack.enter_context(covey.connect_sync(daemon.state).lock("kept"))
        gc.collect()
        bus.publish("kept", 2)
        assert (bus.call("kept", "get"), events.get(timeout=30).body) == (1, 2)
        registry.put("/app/kept", 1)
        assert watch.get(timeout=30).key == "/app/kept"
        lock.check()
    del events, registry, watch, lock

    def have_closed() -> bool:
        gc.collect()
        return count_threads() <= threads

    block_until(have_closed)


def test_a_held_lock_keeps_a_dropped_connection_open(daemon: testing.Node) -> None:
    script = """
import gc, sys, time, covey
covey.connect_sync(sys.argv[1]).lock("single", ttl=2, interrupt=False).__enter__()
gc.collect()
time.sleep(2.5)
assert covey.connect_sync(sys.argv[1]).lock_holder("single")
covey.connect_sync(sys.argv[1]).send("registry", "put", key="/app/last", value=1)
"""
    subprocess.run([sys.executable, "-P", "-c", script, str(daemon.state)], check=True, timeout=60)
    with covey.connect_sync(daemon.state) as bus, bus.registry.watch("/app/last") as watch:
        assert watch.get(timeout=30).key == "/app/last", "a dropped connection delivers its messages at exit"


async def test_an_async_connection_closes_when_its_context_is_dropped(daemon: testing.Node) -> None:
    context = covey.connect(daemon.state)
    bus = await context.__aenter__()
    await bus.call("bus", "ping")
    del context
    await wait_until(lambda: bus.closed)


def test_connecting_to_a_hosted_node_points_to_the_live_one(node: testing.HostedNode) -> None:
    async def connect() -> None:
        async with covey.connect(node.state):
            pass

    with pytest.raises(covey.UsageError, match="live_node"):
        covey.connect_sync(node.state)
    with pytest.raises(covey.UsageError, match="live_node"):
        asyncio.run(connect())


def test_an_application_finds_the_live_node(live_node: testing.Node) -> None:
    with covey.connect_sync() as bus:
        bus.registry.put("/app/limit", 5)
    assert live_node.call("registry", "get", key="/app/limit")["value"] == 5
