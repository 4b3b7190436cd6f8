"""A blocking connection in a program that gevent has patched."""

import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import covey
import pytest
from covey.testing import Node, running_cluster
from support.programs import Start, fetch, start, terminate
from support.waiting import TIMEOUT_SECONDS

__all__ = ["start"]  # fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("gevent")]

SITE = Path(__file__).resolve().parents[1] / "support" / "gevent_site"
REQUESTS = 12


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with running_cluster() as cluster:
        yield cluster[1]


class Gate:
    def __init__(self) -> None:
        self._barrier = threading.Barrier(REQUESTS)

    @covey.verb()
    def meet(self) -> int:
        return self._barrier.wait(TIMEOUT_SECONDS)


@pytest.mark.parametrize("options", ["", "--preload", "--preload --env PATCH_FIRST=1"])
def test_django_and_the_bus_work_in_many_greenlets_at_once(node: Node, start: Start, options: str) -> None:
    """One process serves all requests, so they can meet at the gate only if a call lets the other greenlets run."""
    with (
        covey.connect_sync(node.state) as bus,
        bus.serve("gate", Gate(), concurrency=REQUESTS),
        bus.queue("orders").work(lambda number: -number),
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor(REQUESTS) as clients,
    ):
        bus.registry.put("/app/counter", 0)
        events = bus.subscribe("orders")
        arguments = f"--no-control-socket -k gevent {options} --bind fd://{listener.fileno()} site_app".split()
        web = start(node, SITE, "gunicorn", *arguments, pass_fds=[listener.fileno()])
        numbers = range(REQUESTS)
        responses = list(clients.map(partial(fetch, listener.getsockname()[1]), [f"/{each}" for each in numbers]))
        assert [body["result"] for _, body in responses] == [-number for number in numbers]
        assert len({body["connection"] for _, body in responses}) == 1
        assert bus.registry.get("/app/counter").value == REQUESTS
        missing = set(numbers)
        while missing:
            missing.discard(events.get(TIMEOUT_SECONDS).body)
        terminate(web)


SCRIPT = """
from gevent import monkey; monkey.patch_all()
import asyncio, os, time, covey

def is_in_loop(body=None):
    try:
        return bool(asyncio.get_running_loop())
    except RuntimeError:
        return False

class Methods:
    @covey.verb()
    def plain(self):
        return is_in_loop()

    @covey.verb()
    async def pause(self):
        time.sleep(0.05)  # The other connection's loop becomes ready meanwhile.

with covey.connect_sync() as bus, covey.connect_sync() as other:
    with bus.serve("patched", Methods()), bus.queue("patched").work(is_in_loop):
        print(other.call("patched", "plain"), other.queue("patched").put().result(60))
        other.send("patched", "pause")
        time.sleep(0.01)
        other.call("patched", "pause")
        if not (pid := os.fork()):
            os._exit(sum(bus.call("patched", "plain") for _ in range(20)))
        print(os.waitpid(pid, 0)[1])
    try:
        with bus.lock("lost", ttl=3) as lock:
            other.call("registry", "lease_revoke", lease=lock.lease.id)
            lock.sleep(60)
    except covey.LockLost:
        print("lost")
"""


def test_handlers_forks_and_lost_locks_work(node: Node) -> None:
    command = [sys.executable, "-c", SCRIPT]
    output = subprocess.check_output(command, env=node.environment, text=True, timeout=TIMEOUT_SECONDS)
    assert output.split() == ["False", "False", "0", "lost"]
