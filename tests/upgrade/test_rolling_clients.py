"""`wait_for_ready` and the descriptions of errors work between this checkout and the previous release."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import covey
import pytest
from covey.testing import Node
from upgrade.mixed_cluster import CURRENT, PYTHONS, bootstrap, join, nodes_of
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

PROVIDER = """
import signal, covey

def order():
    print("ran", flush=True)
    raise covey.Overloaded("the handler has run")

with covey.connect_sync() as bus, bus.serve("shop", {"order": order, "echo": lambda number: number}):
    signal.pause()
"""

CALLER = """
import covey

def describe(error):
    print(type(error).__name__, error.code, error.may_have_run)

with covey.connect_sync() as bus:
    for method in ("order", "count"):
        try:
            bus.call("shop", method)
        except covey.CoveyError as error:
            describe(error)
    try:
        bus.queue("orders").job("failed").result(60)
    except covey.JobFailed as error:
        describe(error.__cause__)
"""


@contextmanager
def released_program(node: Node, code: str) -> Iterator[subprocess.Popen[str]]:
    command = [PYTHONS[PREVIOUS], "-Pc", code]
    with subprocess.Popen(command, env=node.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_client_waits_for_a_released_node_and_provider() -> None:
    with nodes_of(PREVIOUS, isolation="inline") as nodes, ThreadPoolExecutor(1) as thread:
        node = nodes[1]
        bootstrap(node)
        with covey.connect_sync(node.state, wait_for_ready=True) as bus:
            node.stop()
            with pytest.raises(covey.ConnectionLost):
                bus.call("shop", "echo", number=0, timeout=0.3)
            call = thread.submit(bus.call, "shop", "echo", number=1, timeout=60)
            node.start()
            node.wait_online()
            assert not call.done()
            with released_program(node, PROVIDER) as provider:
                assert call.result() == 1
                with pytest.raises(covey.Overloaded) as caught:
                    bus.call("shop", "order")
                provider.kill()
                assert (caught.value.may_have_run, provider.stdout.read()) == (True, "ran\n")


def test_a_write_waits_for_a_released_registry_server() -> None:
    with nodes_of(PREVIOUS, CURRENT, isolation="inline") as nodes, ThreadPoolExecutor(1) as thread:
        bootstrap(nodes[1])
        join(nodes[1], nodes[2])
        with covey.connect_sync(nodes[2].state, wait_for_ready=True) as bus:
            nodes[1].stop()
            nodes[2].wait("no primary", lambda status: not status["primary"], ask=("registry", "status"))
            write = thread.submit(bus.registry.put, "/app/a", 1, if_revision=0, timeout=60)
            nodes[1].start()
            assert write.result() == bus.registry.get("/app/a").mod_revision


@pytest.mark.parametrize("version", [PREVIOUS, CURRENT])
def test_a_released_client_reads_the_errors_of_a_current_program(version: str) -> None:
    class OutOfStock(covey.Refused):
        code = "upgrade.out_of_stock"

    def order(body: None = None) -> None:
        raise OutOfStock("none left")

    with nodes_of(version, isolation="inline") as nodes:
        bootstrap(nodes[1])
        with (
            covey.connect_sync(nodes[1].state) as bus,
            bus.serve("shop", {"order": order, "count": lambda: 2**70}),
            bus.queue("orders").work(order),
        ):
            with pytest.raises(covey.JobFailed) as caught:
                bus.queue("orders").put(None, id="failed", attempts=1).result(60)
            assert type(caught.value.__cause__) is OutOfStock
            with released_program(nodes[1], CALLER) as caller:
                assert caller.stdout.read().splitlines() == [
                    "Refused upgrade.out_of_stock True",
                    "UsageError core.usage True",
                    "Refused upgrade.out_of_stock True",
                ]
