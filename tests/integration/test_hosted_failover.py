"""An author's controller under failover, on the virtual clock of the `cluster` fixture."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.testing import Clock, HostedCluster, HostedNode, clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

PUMPS = """\
import covey

running, journal, stuck = set(), [], set()

class Pumps(covey.Controller):
    def describe(self):
        attributes = {"Name": {"type": "string", "kind": "persistent"}, "Running": {"type": "bool", "kind": "dynamic"}}
        actions = {"Start": {"summary": "Start it."}, "Stop": {"summary": "Stop it."}}
        return {"Pump": {"version": 1, "key": ["Name"], "attributes": attributes, "actions": actions}}

    def discover(self):
        yield covey.Found("Pump", key={"Name": "main"})

    def read(self, resource):
        return {"Running": self.node.name in running}

    def run(self, resource, action, arguments):
        if self.node.name in stuck:
            raise covey.Failed("it is stuck")
        (running.add if action == "Start" else running.discard)(self.node.name)
        journal.append(f"{action} {self.node.name}")
"""

SERVICE = "covey: 1\nfailover:\n  water:\n    resources: [{class: Pump, key: main}]\n"


@pytest.fixture
def pumps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-pumps", {"covey_pumps/__init__.py": PUMPS}, {"pumps": "covey_pumps:Pumps"})
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("covey_pumps")
    del sys.modules["covey_pumps"]


def wait_for_state(node: HostedNode, state: str) -> str:
    """Return the service's node."""
    for _ in range(120):
        node.clock.advance("1s")
        if (service := node.call("failover", "why", name="water"))["state"] == state:
            return str(service["node"])
    raise AssertionError(service)


def test_a_service_starts_restarts_and_moves(pumps: Any, cluster: Callable[..., HostedCluster], clock: Clock) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    first = wait_for_state(node, "running")
    assert pumps.journal == [f"Start {first}"]
    assert not [each for each in psutil.process_iter(["cmdline"]) if str(node.state) in str(each.info["cmdline"])]

    pumps.running.clear()
    clock.advance("30s")
    assert wait_for_state(node, "running") == first
    assert pumps.journal[1:] == [f"Stop {first}", f"Start {first}"]

    (second,) = {"n1", "n2"} - {first}
    node.call("failover", "move", name="water", to=second, timeout=60)
    assert pumps.journal[3:] == [f"Stop {first}", f"Start {second}"]
    assert pumps.running == {second}


def test_a_failed_stop_blocks_the_service_and_kills_no_process(
    pumps: Any, cluster: Callable[..., HostedCluster]
) -> None:
    node = cluster(controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    wait_for_state(node, "running")
    pumps.stuck.add("n1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        node.call("failover", "stop", name="water", wait=False)
        wait_for_state(node, "blocked")
        assert bystander.poll() is None
