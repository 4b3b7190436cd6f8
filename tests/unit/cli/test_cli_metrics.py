"""`covey metrics` exports Prometheus metrics, even if the node does not respond."""

import asyncio
import gzip
import os
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from covey.cli.metrics.series import CLUSTER_METRICS, NODE_METRICS
from covey.cli.metrics.server import MAX_CONCURRENT_SCRAPES, MetricsServer, Role
from covey.controllers.schema.classes import Attribute, ClassDescription, to_wire
from covey.errors import NoService, Timeout
from support.bus.samples import broker_status, congested_link
from support.metrics import assert_promtool_accepts, http_status, parse_samples
from support.queue_samples import queue_stats, stats
from support.status import (
    cluster_status,
    node_status,
    plugin_row,
    registry_keys,
    registry_summary,
    server_status,
    service_status,
)

SERVERS = [server_status(1, "primary", lag=0), server_status(2, lag=7, write_seconds=0.2), server_status(3, "offline")]
STATUS = cluster_status(
    [node_status(1), node_status(2), node_status(3, "offline", health="down")],
    registry=registry_summary(writable=False, servers=SERVERS, tolerates=1, size_bytes=5, quota_bytes=9),
)
SINCE = "2026-01-01T00:00:00Z"


def describe(cls: str, here: bool) -> dict[str, Any]:
    attributes = (
        Attribute(name="Name", type="string", kind="persistent"),
        Attribute(name="Up", type="bool", kind="dynamic"),
    )
    return to_wire(ClassDescription(name=cls, version=1, controller="disks", key=("Name",), attributes=attributes))


@pytest.fixture
def node(bus: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, covey: Any) -> Any:
    monkeypatch.setenv("COVEY_STATE", str(tmp_path))
    row = {"network": "fast", "service": "bulk", "messages_out": 1, "messages_in": 2, "bytes_out": 30, "bytes_in": 40}
    resource = {"class": "Disk", "id": "1-a", "key": {"Name": "a"}, "node": 1, "attributes": {"Up": True}, "age_s": 1}
    controller = {"name": "disks", "state": "running", "reason": "", "classes": ["Disk", "Tape"], "resources": 2}
    alert = {"node": 1, "key": {}, "since": SINCE}
    failing = {"response": "chat", "node": 1, "alerts": 2, "since": SINCE, "reason": "refused"}
    condition = {"name": "hot", "class": "Disk", "fired": [alert] * 2, "gone": [], "evaluable": True}
    writers = [{"number": 1, "name": "n1", "error": "full"}, {"number": 2, "name": "n2", "responded": False}]
    schedule = {"name": "nightly", "directory": "/backups", "every_seconds": 60.0, "keep": 1, "nodes": writers}
    replica = {"node": "n1", "role": "replica", "in_sync": True, "can_take_over": True, "lag_bytes": 8, "note": ""}
    silent = replica | {"node": "n3", "role": "unknown", "in_sync": None, "can_take_over": None, "lag_bytes": None}
    health = {"synchronous": True, "max_lag_bytes": None, "degraded": True, "commits_wait": False}
    replicated = {"instances": [replica, silent], "replication": health}
    bus.responses |= {
        ("dcm", "cluster_status"): STATUS,
        ("dcm", "node_assess"): [{"number": 3, "name": "n3", "state": "down", "reason": ""}],
        ("bus", "links"): [congested_link(1, 2)],
        ("bus", "status"): broker_status(losses={"no_target": 3}),
        ("bus", "latencies"): {"app.get": {"errors": 1, "unanswered": 2, "steps": [(40, 5)]}},
        ("dcm", "network_traffic"): [row],
        ("dcm", "plugins"): [plugin_row("disks", "failed"), plugin_row("disks", "shadowed")],
        ("resources", "controllers"): [controller],
        ("resources", "class"): describe,
        ("resources", "select_local"): {"items": [resource], "reasons": []},
        ("resources", "condition_ls"): [
            condition | {"responses": ["chat", "mail"], "pending": 3, "failing": [failing]}
        ],
        ("failover", "ls"): [service_status("db", "blocked", node="n2", enabled=True) | replicated],
        ("resources", "rollout_status"): {"state": "halted", "id": "1", "started": None, "revision": 1}
        | {"declarations": [], "nodes": [], "message": "", "hint": ""},
        ("covey-queue", "stats"): stats(
            queue_stats("idle", ready=0, completed_total=0, failed_total=0), queue_stats("mail")
        ),
        ("backups", "ls"): [schedule | {"age_seconds": 90.0, "overdue": False, "copies": 1}],
    }
    return bus


def failed_collectors(samples: dict[Any, float]) -> set[str]:
    return {key[1] for key, value in samples.items() if key[0] == "covey_collector_success" and not value}


def test_once_prints_the_metrics_of_the_node(node: Any, covey: Any) -> None:
    result = covey("metrics", "--once")
    assert result.exit_code == 0, result.output
    samples = parse_samples(result.stdout)
    assert samples["covey_up",] == samples["covey_online",] == samples["covey_quorate",] == 1
    assert samples["covey_registry_writable",] == 0
    assert [samples["covey_nodes", state] for state in ("online", "offline")] == [2, 1]
    assert samples["covey_registry_write_seconds", "n2"] == 0.2
    assert samples["covey_nodes_down",] == 1
    assert samples["covey_requests_total", "app.get"] == 5 and samples["covey_request_seconds", "0.99", "app.get"] > 0
    assert samples["covey_bus_lost_total", "no_target"] == 3
    assert samples["covey_network_bytes_total", "bulk", "fast", "in"] == 40


def test_the_histogram_shows_a_few_slow_calls_among_many(node: Any, covey: Any) -> None:
    steps = [(40, 10_000), (270, 20)]  # They took 49 microseconds, and about a second.
    node.responses["bus", "latencies"] = {"app.get": {"errors": 0, "unanswered": 0, "steps": steps}}
    samples = parse_samples(covey("metrics", "--once").stdout)
    name = "covey_request_duration_seconds"
    counts = [samples[f"{name}_bucket", bound, "app.get"] for bound in ("0.001", "0.5", "2.5", "+Inf")]
    assert counts == [10_000, 10_000, 10_020, 10_020]
    assert samples[f"{name}_count", "app.get"] == 10_020
    assert samples[f"{name}_sum", "app.get"] == pytest.approx(20.5, rel=0.03)


def test_the_cluster_is_exported(node: Any, covey: Any) -> None:
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert [samples["covey_node_online", name] for name in ("n1", "n3")] == [1, 0]
    assert samples["covey_node_down", "n3"] == samples["covey_registry_primary", "n1"] == 1
    assert samples["covey_registry_failures_tolerated",] == 0
    assert samples["covey_registry_replica_lag_entries", "n2"] == 7
    assert ("covey_registry_replica_lag_entries", "n3") not in samples
    assert [samples["covey_failover_service_state", *key] for key in (("blocked", "db"), ("db", "running"))] == [1, 0]
    assert (
        samples["covey_backup_age_seconds", "nightly"] == 90 and samples["covey_backup_failing", "n1", "nightly"] == 1
    )
    assert ("covey_backup_failing", "n2", "nightly") not in samples
    assert samples["covey_alerts", "fired", "hot", "warning"] == 2
    assert [samples["covey_notifications_failing", *key] for key in (("chat", "hot"), ("hot", "mail"))] == [2, 0]
    assert samples["covey_plugin_state", "covey.controllers", "disks", "failed"] == 1


def test_only_what_is_known_about_an_instance_is_exported(node: Any, covey: Any) -> None:
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert samples["covey_failover_instance_lag_bytes", "db", "n1"] == 8
    assert samples["covey_failover_instance_role", "db", "n3", "unknown"] == 1
    about_n3 = {key[0] for key in samples if key[0].startswith("covey_failover_instance") and "n3" in key}
    assert about_n3 == {"covey_failover_instance_role"}


def test_every_listed_metric_is_exported_and_promtool_accepts_it(node: Any, covey: Any) -> None:
    visitor = node_status(4, "offline", other_cluster="night")
    node.responses["dcm", "cluster_status"] = STATUS | {"nodes": [*STATUS["nodes"], visitor]}
    printed = covey("metrics", "--once").stdout
    assert 'covey_request_seconds{quantile="0.5",verb="app.get"}' in printed
    names = {key[0].removesuffix("_bucket") for key in parse_samples(printed)}
    assert names >= {each.exposed_name for each in NODE_METRICS + CLUSTER_METRICS}
    assert_promtool_accepts(printed)


def test_classes_can_be_chosen(node: Any, covey: Any) -> None:
    def listed(*words: str) -> dict[str, float]:
        samples = parse_samples(covey("metrics", "--once", *words).stdout)
        classes = {key[1]: value for key, value in samples.items() if key[0] == "covey_class_listed"}
        assert (("covey_resource_tape_up", "a") in samples) == ("Tape" in classes)
        return classes

    assert listed() == {"Disk": 1, "Tape": 1}
    assert listed("--exclude-class", "Tape") == {"Disk": 1}
    assert listed("--class", "Disk", "--class", "Dsik") == {"Disk": 1, "Dsik": 0}


@pytest.mark.parametrize(("words", "quorate", "failed"), [(["--node-only"], True, 0), ([], False, 8)])
def test_the_cluster_is_not_queried_without_quorum_or_on_request(
    node: Any, covey: Any, words: list[str], quorate: bool, failed: int
) -> None:
    node.responses["dcm", "cluster_status"] = STATUS | {"quorate": quorate}
    samples = parse_samples(covey("metrics", "--once", *words).stdout)
    assert not {key[0] for key in samples} & {metric.name for metric in CLUSTER_METRICS}
    assert not {method for _, method, _ in node.calls} & {"ls", "condition_ls", "node_assess"}
    assert len(failed_collectors(samples)) == failed and samples["covey_resource_disk_up", "a"] == 1


@pytest.mark.slow
def test_a_hung_component_fails_only_its_collectors(node: Any, covey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    respond = node.call

    async def call(service: str, method: str, /, **arguments: Any) -> Any:
        await (asyncio.Event().wait() if service == "resources" else asyncio.sleep(0))
        return await respond(service, method, **arguments)

    monkeypatch.setattr(node, "call", call)
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert failed_collectors(samples) == {"resources", "alerts", "rollout"}
    assert samples["covey_up",] == samples["covey_node_online", "n1"] == 1


@pytest.mark.parametrize(("defined", "failed"), [([], set()), (["/failover/services/db"], {"failover"})])
def test_failover_may_be_absent_only_without_services(node: Any, covey: Any, defined: Any, failed: set[str]) -> None:
    node.responses |= {
        ("failover", "ls"): NoService("no service failover"),
        ("registry", "ls"): registry_keys(*defined),
    }
    assert failed_collectors(parse_samples(covey("metrics", "--once").stdout)) == failed


def test_the_fullest_queues_are_exported(node: Any, covey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.cli.metrics.queue_samples.MAX_QUEUES", 1)
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert (samples["covey_queue_jobs", "mail", "ready"], samples["covey_queue_jobs", "failed", "mail"]) == (7, 1)
    assert (samples["covey_queue_oldest_age_seconds", "mail"], samples["covey_queue_workers", "mail"]) == (90, 3)
    assert samples["covey_queues_omitted",] == 1 and ("covey_queue_workers", "idle") not in samples


def test_a_queues_totals_are_exported(node: Any, covey: Any) -> None:
    counted = queue_stats("mail", completed_total=9, failed_total=2)
    node.responses["covey-queue", "stats"] = stats(counted)
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert samples["covey_queue_jobs_completed_total", "mail"] == 9
    assert samples["covey_queue_jobs_failed_total", "mail"] == 2


@pytest.mark.parametrize(("stored", "failed"), [([], set()), (["/queues/a"], {"queues"})])
def test_queues_may_be_absent_only_without_jobs(node: Any, covey: Any, stored: Any, failed: set[str]) -> None:
    node.responses |= {("covey-queue", "stats"): NoService("absent"), ("registry", "ls"): registry_keys(*stored)}
    text = covey("metrics", "--once").stdout
    assert failed_collectors(parse_samples(text)) == failed and "covey_queue" not in text


def test_unknown_state_is_not_exported_as_healthy(node: Any, covey: Any) -> None:
    node.responses["dcm", "cluster_status"] = STATUS | {"quorate": False}
    node.responses["dcm", "network_traffic"] = Timeout("liveness did not respond")
    samples = parse_samples(covey("metrics", "--once").stdout)
    assert [samples["covey_nodes", state] for state in ("online", "unknown", "offline")] == [0, 2, 1]
    assert samples["covey_up",] == 1 and not [name for name in samples if name[0].startswith("covey_network")]


def test_bad_listen_address_is_rejected_and_missing_daemon_is_down(covey: Any, tmp_path: Path) -> None:
    assert covey("metrics", "--listen", "9464").exit_code == 2
    assert parse_samples(covey("--state", str(tmp_path), "metrics", "--once").stdout) == {("covey_up",): 0}


@pytest.mark.slow
def test_metrics_are_served_until_interrupted(tmp_path: Path) -> None:
    words = [sys.executable, "-P", "-m", "covey.cli", "--state", str(tmp_path), "metrics", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        address = process.stderr.readline().split()[3].rstrip(";")
        process.send_signal(signal.SIGHUP)
        with urllib.request.urlopen(address, timeout=20) as response:
            assert parse_samples(response.read().decode()) == {("covey_up",): 0}
        request = urllib.request.Request(address, headers={"Accept-Encoding": "gzip"})
        with urllib.request.urlopen(request, timeout=20) as response:
            assert parse_samples(gzip.decompress(response.read()).decode()) == {("covey_up",): 0}
        with pytest.raises(urllib.error.HTTPError) as raised:
            urllib.request.urlopen(address.replace("/metrics", "/failover/db/primary"), timeout=20)
        with raised.value as refusal:
            assert refusal.status == 503
            assert (refusal.headers["Covey-Role"], refusal.headers["Cache-Control"]) == ("unknown", "no-store")
        os.kill(process.pid, signal.SIGINT)
        assert process.wait(20) == 130


@pytest.mark.parametrize(
    ("paths", "statuses"),
    [
        ("/failover/db/primary /failover/db/primary?x=1", [200, 200, 200]),
        ("/failover/db/replica", [503, 503, 503]),
        ("/primary /db/primary /Master/ /replica?lag=1MB /standby-leader /read-only /health /healthz", [404, 404, 404]),
        ("/ /metrics /primary/metrics /metrics?role=primary /postmaster", [200, 501, 501]),
    ],
)
def test_only_a_health_route_passes_a_health_check(paths: str, statuses: list[int]) -> None:
    def request(method: str, path: str) -> int:
        with closing(HTTPConnection("127.0.0.1", server.server_port)) as connection:
            connection.request(method, path)
            with connection.getresponse() as response:
                return response.status

    server = MetricsServer("127.0.0.1", 0, lambda: "covey_up 0\n", lambda _: Role("primary", serves=True))
    with server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever, 0.01)
        try:
            for path in paths.split():
                assert [request(method, path) for method in ("GET", "HEAD", "OPTIONS")] == statuses, path
        finally:
            server.shutdown()


def test_scrapes_beyond_the_limit_are_refused_until_one_ends() -> None:
    started, may_finish = threading.Semaphore(0), threading.Event()

    def render() -> str:
        started.release()
        may_finish.wait()
        return "covey_up 1\n"

    def scrape(path: str = "/metrics") -> int:
        return http_status(f"http://127.0.0.1:{server.server_port}{path}")

    server = MetricsServer("127.0.0.1", 0, render, lambda service: Role("primary", service == "my db"))
    with server, ThreadPoolExecutor(MAX_CONCURRENT_SCRAPES + 1) as pool:
        pool.submit(server.serve_forever, 0.01)
        try:
            running = []
            for _ in range(MAX_CONCURRENT_SCRAPES):
                running.append(pool.submit(scrape))
                assert started.acquire(timeout=60)
            assert scrape() == 503
            assert [scrape(f"/failover/my%20db/{role}") for role in ("primary", "replica", "primry")] == [200, 503, 404]
            may_finish.set()
            assert {each.result() for each in running} == {200} and scrape() == 200
        finally:
            may_finish.set()
            server.shutdown()
