"""A program with `wait_for_ready` keeps calling while the processes that it depends on restart."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

import covey
import pytest
from covey import testing
from support.waiting import block_until

PROVIDER = """
import signal, sys
import covey

def record(number: int) -> None:
    print(number, file=records, flush=True)

with open(sys.argv[2], "a") as records, covey.connect_sync(sys.argv[1], wait_for_ready=True) as bus:
    with bus.serve("ledger", {"record": record}):
        signal.pause()
"""


@contextmanager
def provider(node: testing.Node, records: Path) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-P", "-c", PROVIDER, str(node.state), str(records)]) as process:
        try:
            yield
        finally:
            process.kill()


class Caller(threading.Thread):
    """Makes one numbered call after another, so that at most one is in flight."""

    def __init__(self, bus: covey.SyncConnection, node: str) -> None:
        super().__init__()
        self._bus = bus
        self._node = node
        self.succeeded: list[int] = []
        self.errors: list[covey.CoveyError] = []

    def run(self) -> None:
        while not self._bus.closed:
            number = len(self.succeeded) + len(self.errors)
            try:
                self._bus.call("ledger", "record", number=number, node=self._node, timeout=60)
            except covey.CoveyError as error:
                self.errors.append(error)
            else:
                self.succeeded.append(number)

    def wait_for_successes(self) -> None:
        wanted = len(self.succeeded) + 50
        block_until(lambda: len(self.succeeded) >= wanted)


@pytest.mark.parametrize(("destination", "stop"), [("n2", testing.Node.stop), ("any", testing.Node.kill)])
def test_only_calls_in_flight_fail_and_none_runs_twice(tmp_path: Path, destination: str, stop) -> None:
    records = tmp_path / "records"
    with testing.running_cluster(2) as nodes, ExitStack() as stack:
        first_provider = stack.enter_context(ExitStack())
        first_provider.enter_context(provider(nodes[2], records))
        bus = covey.connect_sync(nodes[1].state, wait_for_ready=True)
        caller = Caller(bus, destination)
        caller.start()
        stack.callback(caller.join)
        stack.callback(bus.close)
        caller.wait_for_successes()

        for restarts, node in enumerate(nodes, 1):
            stop(node)
            node.start()
            caller.wait_for_successes()
            assert len(caller.errors) <= restarts, caller.errors
            nodes.wait_online()

        earlier = len(caller.errors)
        first_provider.close()
        stack.enter_context(provider(nodes[2], records))
        caller.wait_for_successes()
        assert len(caller.errors) <= earlier + 1, caller.errors
        assert all(error.may_have_run and error.is_transient for error in caller.errors), caller.errors

    handled = list(map(int, records.read_text().split()))
    assert len(handled) == len(set(handled))
    assert set(caller.succeeded) <= set(handled)


def test_registry_operations_wait_while_the_only_server_restarts() -> None:
    """One client is on the server's node, and the other's node forwards its requests."""
    variants = [{}, {"ttl": 600}]
    with testing.running_cluster(2) as nodes, ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(6))
        buses = [stack.enter_context(covey.connect_sync(node.state, wait_for_ready=True)) for node in nodes]
        nodes[1].stop()
        block_until(lambda: not buses[1].call("registry", "status")["primary"])
        for options in variants:
            with pytest.raises(covey.NoQuorum) as caught:
                buses[1].registry.put("/app/refused", 1, timeout=3, **options)
            assert not caught.value.may_have_run

        reads = [threads.submit(bus.registry.get, "/app/refused", timeout=60) for bus in buses]
        writes = [
            threads.submit(bus.registry.put, f"/app/{index}", 1, if_revision=0, timeout=60, **options)
            for index, (bus, options) in enumerate(product(buses, variants))
        ]
        nodes[1].start()
        assert [write.exception() for write in writes] == [None] * 4  # A second run would raise CompareFailed.
        assert [type(read.exception()) for read in reads] == [covey.KeyNotFound] * 2
