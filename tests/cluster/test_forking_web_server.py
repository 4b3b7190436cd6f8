"""A blocking connection that gunicorn opens before it forks, with workers on two nodes."""

import signal
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from covey.testing import Cluster, Node
from support.http_receiver import http_receiver
from support.nodes.fake_packages import put_package
from support.otlp import read_spans
from support.programs import Start, fetch, start, terminate
from support.waiting import block_until

__all__ = ["start"]  # fixtures

ROOT = Path(__file__).resolve().parents[2]
SHOP = ROOT / "tests" / "support" / "wsgi_shop"
NOTES = ROOT / "examples" / "controller-notes" / "src" / "covey_notes"
LOAD_THREADS = 6


def start_worker(start: Start, node: Node) -> subprocess.Popen[str]:
    worker = start(node, SHOP, "worker")
    assert worker.stdout.readline() == "ready\n"
    return worker


@pytest.mark.extended
@pytest.mark.cluster
def test_a_rolling_restart_under_load_fails_no_request(
    cluster: Callable[..., Cluster], start: Start, tmp_path: Path
) -> None:
    pytest.importorskip("gunicorn")
    nodes = cluster(2)  # The workers start the queue's component, which would stay in a shared cluster.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        nodes[1].call("registry", "put", key="/app/shop/prices/apple", value=40)
        workers = {number: start_worker(start, nodes[number]) for number in (1, 2)}
        port, descriptor, log = listener.getsockname()[1], listener.fileno(), tmp_path / "gunicorn.log"
        options = f"--preload --workers {LOAD_THREADS} --bind fd://{descriptor} --error-logfile {log} app".split()
        web = start(nodes[1], SHOP, "gunicorn", "--no-control-socket", *options, pass_fds=[descriptor])
        assert fetch(port, "/") == (200, {"apple": 40})
        assert fetch(port, "/pear/1") == (404, {"error": "'pear' is not for sale"})

        served: Counter[str] = Counter()
        failures: list[object] = []
        stopping = threading.Event()

        def send_requests() -> None:
            while not stopping.is_set():
                try:
                    status, body = fetch(port, "/apple/3")
                    assert (status, body.get("total")) == (200, 120), body
                    served[body["node"]] += 1
                except Exception as error:
                    failures.append(error)

        def wait_for_requests_on(name: str) -> None:
            target = served[name] + 10
            block_until(lambda: failures or served[name] >= target)
            assert not failures

        with ThreadPoolExecutor(LOAD_THREADS) as threads:
            try:
                for _ in range(LOAD_THREADS):
                    threads.submit(send_requests)
                wait_for_requests_on("n2")  # n1's worker is running too, so this shows balancing.
                for number, other in ((1, "n2"), (2, "n1")):
                    terminate(workers[number])
                    wait_for_requests_on(other)
                    workers[number] = start_worker(start, nodes[number])
                    wait_for_requests_on(f"n{number}")
                replaced = psutil.Process(web.pid).children()
                web.send_signal(signal.SIGHUP)
                block_until(lambda: not any(child.is_running() for child in replaced))
                wait_for_requests_on("n1")
            finally:
                stopping.set()
        assert not failures

        children = psutil.Process(web.pid).children()
        for process in (web, *workers.values()):
            terminate(process)
        assert children and not any(child.is_running() for child in children)
        assert "SIGKILL" not in log.read_text() and "Traceback" not in log.read_text()


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.parametrize("options", ["", "--preload", "-k gevent", "--preload -k gevent"])
def test_a_worker_mirrors_the_registry_through_a_restart_of_its_node(
    cluster: Callable[..., Cluster], start: Start, options: str
) -> None:
    pytest.importorskip("gunicorn")
    pytest.importorskip("gevent")
    (node,) = nodes = cluster(1)
    node.call("registry", "put", key="/app/shop/prices/apple", value=40)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        arguments = f"--no-control-socket {options} --bind fd://{descriptor} app".split()
        web = start(node, SHOP, "gunicorn", *arguments, pass_fds=[descriptor])
        assert fetch(port, "/") == (200, {"apple": 40})
        assert node.stop() == 0
        assert fetch(port, "/") == (200, {"apple": 40})
        node.start()
        nodes.wait_ready()
        node.call("registry", "put", key="/app/shop/prices/apple", value=50)
        block_until(lambda: fetch(port, "/") == (200, {"apple": 50}))
        terminate(web)


@pytest.mark.cluster
def test_an_order_is_one_trace_across_three_nodes(start: Start, tmp_path: Path) -> None:
    pytest.importorskip("gunicorn")
    files = {f"covey_notes/{path.name}": path.read_text() for path in NOTES.iterdir() if path.is_file()}
    put_package(tmp_path / "site", "covey-notes", files, {"notes": "covey_notes:Notes"})
    orders = tmp_path / "orders.txt"
    orders.touch()
    with (
        http_receiver() as collector,
        closing(Cluster(3, isolation="inline")) as nodes,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        for node in nodes:
            node.environment |= {
                "OTEL_EXPORTER_OTLP_ENDPOINT": collector.url,
                "OTEL_SERVICE_NAME": node.name,
                "OTEL_BSP_SCHEDULE_DELAY": "50",
            }
        nodes[3].environment |= {"PYTHONPATH": str(tmp_path / "site"), "COVEY_NOTES": str(tmp_path)}
        nodes[3].file.write_text(nodes[3].file.read_text() + "middleware: [opentelemetry]\n")
        nodes.up()
        nodes[1].call("registry", "put", key="/app/shop/prices/apple", value=40)
        options = f"--no-control-socket --preload --bind fd://{listener.fileno()} app".split()
        web = start(nodes[1], SHOP, "gunicorn", *options, pass_fds=[listener.fileno()])
        worker = start_worker(start, nodes[2])

        response = fetch(listener.getsockname()[1], "/apple/3", "POST")
        assert response == (200, {"item": "apple", "total": 120, "node": "n2"})
        block_until(lambda: "3 apple" in orders.read_text())
        block_until(lambda: {"n1", "n3"} <= {span.service for span in read_spans(collector)})
        block_until(
            lambda: {"n2 SERVER shop/order", "n2 CONSUMER process orders"} <= {*map(str, read_spans(collector))}
        )
        terminate(web)
        terminate(worker)
        assert nodes[3].stop() == 0

    loading_of_prices = "n1 CLIENT registry/ls"  # The web server opens its mirror at its start.
    spans = {span.id: span for span in read_spans(collector) if str(span) != loading_of_prices}
    assert len({span.trace_id for span in spans.values()}) == 1, list(map(str, spans.values()))
    parents = {str(span): str(spans[span.parent_id]) if span.parent_id else None for span in spans.values()}
    assert parents.pop("n1 CLIENT shop/order") is None
    assert parents.pop("n2 SERVER shop/order") == "n1 CLIENT shop/order"
    assert parents.pop("n3 SERVER controller.notes/action") == "n2 CLIENT resources/run"
    assert parents.pop("n2 CLIENT registry/get") == "n2 SERVER shop/order"
    assert parents.pop("n2 PRODUCER send orders") == "n2 SERVER shop/order"
    assert parents.pop("n2 CONSUMER process orders") == "n2 PRODUCER send orders"
    assert "n2 CLIENT resources/run" in parents
    assert set(parents.values()) == {"n2 CONSUMER process orders"}
