"""`covey metrics` exports Prometheus metrics, even if the node does not respond."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from covey.errors import Timeout
from prometheus_client.parser import text_string_to_metric_families

STATUS = {
    "node_state": "online",
    "quorate": True,
    "registry": {"writable": False},
    "nodes": [{"state": "online"}, {"state": "online"}, {"state": "offline"}],
}


def parse_metrics(text: str) -> dict[Any, float]:
    """Return the sample values, keyed by metric name and sorted label values."""
    return {
        (sample.name, *sorted(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.fixture
def node(bus: Any) -> Any:
    row = {"network": "fast", "service": "bulk", "messages_out": 1, "messages_in": 2, "bytes_out": 30, "bytes_in": 40}
    bus.responses |= {
        ("dcm", "cluster_status"): STATUS,
        ("bus", "status"): {"losses": {"no_target": 3}},
        ("bus", "latencies"): {"app.get": {"errors": 1, "unanswered": 2, "steps": [(40, 5)]}},
        ("dcm", "network_traffic"): [row],
    }
    return bus


def test_once_prints_the_metrics_of_the_node(node: Any, covey: Any) -> None:
    result = covey("metrics", "--once")
    assert result.exit_code == 0, result.output
    samples = parse_metrics(result.stdout)
    assert samples["covey_up",] == samples["covey_online",] == samples["covey_quorate",] == 1
    assert samples["covey_registry_writable",] == 0
    assert (samples["covey_nodes", "online"], samples["covey_nodes", "offline"]) == (2, 1)
    assert samples["covey_requests_total", "app.get"] == 5 and samples["covey_request_seconds", "0.99", "app.get"] > 0
    assert samples["covey_bus_lost_total", "no_target"] == 3
    assert samples["covey_network_bytes_total", "bulk", "fast", "in"] == 40


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
def test_promtool_accepts_the_output(node: Any, covey: Any) -> None:
    printed = covey("metrics", "--once").stdout
    assert 'covey_request_seconds{quantile="0.5",verb="app.get"}' in printed
    result = subprocess.run(
        ["promtool", "check", "metrics"], input=printed, capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_unknown_state_is_not_exported_as_healthy(node: Any, covey: Any) -> None:
    node.responses["dcm", "cluster_status"] = STATUS | {"quorate": False}
    node.responses["dcm", "network_traffic"] = Timeout("liveness did not respond")
    samples = parse_metrics(covey("metrics", "--once").stdout)
    assert [samples["covey_nodes", state] for state in ("online", "unknown", "offline")] == [0, 2, 1]
    assert samples["covey_up",] == 1 and not [name for name in samples if name[0].startswith("covey_network")]


def test_bad_listen_address_is_rejected_and_missing_daemon_is_down(covey: Any, tmp_path: Path) -> None:
    assert covey("metrics", "--listen", "9464").exit_code == 2
    assert parse_metrics(covey("--state", str(tmp_path), "metrics", "--once").stdout) == {("covey_up",): 0}


def test_metrics_are_served_until_interrupted(tmp_path: Path) -> None:
    words = [sys.executable, "-P", "-m", "covey.cli", "--state", str(tmp_path), "metrics", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        address = process.stderr.readline().split()[3].rstrip(";")
        with urllib.request.urlopen(address, timeout=20) as response:
            assert parse_metrics(response.read().decode()) == {("covey_up",): 0}
        os.kill(process.pid, signal.SIGINT)
        assert process.wait(20) == 130
