"""examples/webapp under uvicorn and `covey run`. tests/netns/test_webapp_units.py runs it under systemd."""

import itertools
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from mailbox import Maildir
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster, Node, running_cluster
from support.http_receiver import http_receiver
from support.otlp import read_spans
from support.programs import Start, fetch, start, terminate
from support.waiting import block_until

__all__ = ["start"]  # fixtures

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "webapp"
APPS = ("shop", "warehouse")
ORDER_INTERVAL_SECONDS = 0.05


class Shop:
    """Starts the example's programs in `directory`, and uses them as a customer does."""

    def __init__(self, start: Start, directory: Path) -> None:
        self._start = start
        self._directory = directory
        self._outbox = Maildir(directory / "outbox")
        self.port = 0

    def start_web(self, node: Node) -> subprocess.Popen[str]:
        node.call("registry", "put", key="/app/shop/prices/apple", value=40)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
            arguments = f"uvicorn --no-access-log --fd {listener.fileno()} web:api".split()
            return self._start(node, EXAMPLE, *arguments, pass_fds=[listener.fileno()])

    def start_app(self, node: Node, name: str) -> subprocess.Popen[str]:
        log = self._directory / f"{name}-{node.name}.log"
        with log.open("w") as errors:
            app = self._start(node, EXAMPLE, "covey.cli", "run", f"{name}:app", cwd=self._directory, stderr=errors)
        block_until(lambda: "is ready" in log.read_text() or app.poll() is not None, f"the app {name}")
        assert app.poll() is None, log.read_text()
        return app

    def order(self, order_id: str, item: str = "apple", email: str = "ada@example.org") -> tuple[int, Any]:
        return fetch(self.port, "/orders", "POST", {"id": order_id, "item": item, "email": email})

    def parcel(self, order_id: str) -> tuple[int, Any]:
        return fetch(self.port, f"/orders/{order_id}")

    def receipts(self) -> list[str]:
        """Return the id of the order in each mail."""
        return [mail["Subject"].removeprefix("Order ") for mail in self._outbox]


@pytest.fixture
def shop(start: Start, tmp_path: Path) -> Shop:
    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    return Shop(start, tmp_path)


@contextmanager
def ordering(shop: Shop) -> Iterator[dict[str, int]]:
    """Place orders in the background, and yield their statuses by id."""
    statuses: dict[str, int] = {}
    stopping = threading.Event()

    def place_orders() -> None:
        while not stopping.wait(ORDER_INTERVAL_SECONDS):
            order_id = str(len(statuses))
            statuses[order_id], _ = shop.order(order_id)

    with ThreadPoolExecutor(1) as threads:
        customer = threads.submit(place_orders)
        try:
            yield statuses
        finally:
            stopping.set()
            customer.result()


def check_inventory(port: int) -> None:
    """Follow one job to its result, and cancel another."""

    def start(shelves: int) -> str:
        return "/inventories/" + fetch(port, f"/inventories?shelves={shelves}", "POST")[1]["id"]

    def read(path: str, field: str) -> Any:
        return fetch(port, path)[1][field]

    short, long = start(1), start(1000)
    assert block_until(lambda: read(short, "result")) == 1
    assert block_until(lambda: read(long, "message")).startswith("counting shelf")
    assert fetch(port, long, "DELETE") == (200, {"cancelled": True})
    block_until(lambda: read(long, "message").startswith("stopped at shelf"), "the handler's last words")
    assert read(long, "state") == "cancelled"
    assert fetch(port, "/inventories/none") == (404, {"error": "not found"})
    assert fetch(port, "/inventories/%C3%A9")[0] == 422


@pytest.mark.cluster
def test_an_order_waits_for_the_warehouse_and_is_one_trace(shop: Shop) -> None:
    with http_receiver() as collector, running_cluster() as (node,):
        node.environment |= {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "50"}
        node.environment["OTEL_SERVICE_NAME"] = "example"
        shop.start_web(node)
        shop.start_app(node, "shop")
        terminate(shop.start_app(node, "warehouse"))

        assert shop.order("a1") == (200, {"price": 40})
        shop.start_app(node, "warehouse")
        expected = {"SERVER shop/place", "PRODUCER send order.placed", "CONSUMER process mail", "CLIENT registry/put"}
        expected |= {"CLIENT shop/place", "CONSUMER process packing"}

        def read_traces() -> dict[str, object]:
            return {str(span).removeprefix("example "): span.trace_id for span in read_spans(collector)}

        block_until(lambda: expected <= read_traces().keys(), "the order's spans")
        assert len({read_traces()[name] for name in expected}) == 1
        assert shop.parcel("a1") == (200, {"packed": "apple"})

        assert shop.order("a1") == (200, {"price": 40})
        assert shop.order("a2", item="pear") == (404, {"error": "not found"})
        assert shop.order("a3", email="ada@example.org\n")[0] == 422
        assert shop.parcel("a2") == shop.parcel("no%20id") == (404, {"error": "not found"})
        assert node.call("covey-queue", "jobs", queue="mail")["total"] == 1
        assert shop.receipts() == ["a1"]
        check_inventory(shop.port)


@pytest.mark.extended
@pytest.mark.cluster
def test_each_accepted_order_is_packed_and_mailed_through_restarts(cluster: Callable[..., Cluster], shop: Shop) -> None:
    nodes = cluster(3)
    shop.start_web(nodes[1])
    apps = {(number, name): shop.start_app(nodes[number], name) for number, name in itertools.product((2, 3), APPS)}

    with ordering(shop) as statuses:

        def wait_for_accepted_orders() -> None:
            target = [*statuses.values()].count(200) + 3
            block_until(lambda: [*statuses.values()].count(200) >= target, "accepted orders")

        wait_for_accepted_orders()
        for (number, name), app in apps.items():
            terminate(app)
            apps[number, name] = shop.start_app(nodes[number], name)
            wait_for_accepted_orders()
        assert {*statuses.values()} == {200}

        for node in nodes:
            assert node.stop() == 0
            node.start()
            node.wait_online()
            wait_for_accepted_orders()

        for name in APPS:
            killed = apps.pop((2, name))
            assert killed.poll() is None, "the app has not survived its node's restart"
            killed.kill()
            wait_for_accepted_orders()

    assert {*statuses.values()} <= {200, 503}
    accepted = {order_id for order_id, status in statuses.items() if status == 200}
    block_until(lambda: accepted <= {*shop.receipts()}, "a receipt for each order")
    block_until(lambda: all(shop.parcel(order_id)[0] == 200 for order_id in accepted), "a parcel for each order")
    for app in apps.values():
        terminate(app)
