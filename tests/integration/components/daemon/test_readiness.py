"""What keeps in-process nodes from being ready, and what works as soon as they are."""

import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from covey.components.client.cluster_readiness import Obstacle, find_obstacles, wait_until_ready
from covey.components.interfaces.dcm import call_dcm
from covey.errors import Timeout
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.failover.pumps import SERVICE, pumps
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = pytest.mark.slow

Start = Callable[..., HostedCluster]

GATES = """\
import asyncio
import covey
from pydantic import BaseModel

closed, broken = set(), set()
deadline = 60

class Options(BaseModel):
    name: str = "first"

class Gates(covey.Controller):
    options: Options

    def describe(self):
        attributes = {"Name": {"type": "string", "kind": "persistent"}}
        return {"Gate": {"version": 1, "key": ["Name"], "attributes": attributes}}

    @covey.discovery_deadline
    def deadline(self):
        return deadline

    async def discover(self):
        while self.node.name in closed:
            await asyncio.sleep(0.1)
        if self.node.name in broken:
            raise covey.Failed("the hinge is broken")
        return [covey.Found("Gate", key={"Name": self.options.name})]
"""

UNDISCOVERED = Obstacle("n2", "controller gates has not stored its first discovery")


@pytest.fixture
def gates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A controller whose discovery hangs on the nodes in `closed`, and fails on those in `broken`."""
    put_package(tmp_path, "covey-gates", {"covey_gates/__init__.py": GATES}, {"gates": "covey_gates:Gates"})
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("covey_gates")
    del sys.modules["covey_gates"]


def obstacles(node: HostedNode, numbers: list[int] | None = None) -> list[Obstacle]:
    status = node.run(call_dcm(node.bus).cluster_status())
    return node.run(find_obstacles(node.bus, status, numbers))


def wait(node: HostedNode, seconds: float = 60.0, **options: Any) -> None:
    node.run(wait_until_ready(node.bus, seconds, **options))


def listed_gates(node: HostedNode) -> list[tuple[int, str]]:
    return sorted((row["node"], row["key"]["Name"]) for row in node.call("resources", "ls", cls="Gate")["items"])


def rejoin(node: HostedNode) -> None:
    """Return as soon as the node is online again."""
    for method, state in (("node_offline", "offline"), ("node_online", "online")):
        node.call("dcm", method)
        while node.call("dcm", "cluster_status")["node_state"] != state:
            node.clock.advance(0.05)


def test_a_slow_discovery_is_named_and_waited_for(gates: Any, cluster: Start) -> None:
    first, second = cluster(2)
    gates.closed.add("n2")
    rejoin(second)
    with pytest.raises(Timeout, match=r"ready: n2: controller gates (has not stored|is discovering)"):
        wait(first, 1.0)
    assert obstacles(first, [1]) == []

    gates.closed.clear()
    wait(first)
    assert listed_gates(first) == listed_gates(second) == [(1, "first"), (2, "first")]


def test_a_failed_controller_is_an_obstacle_until_it_is_blocked(gates: Any, cluster: Start) -> None:
    gates.broken.add("n2")
    first, second = cluster(2)
    wait(first, allow_failed=True)
    with pytest.raises(Timeout, match=r"ready: n2: \w+ gates failed: .*the hinge is broken"):
        wait(first, 0.0)

    second.call("dcm", "plugin_block", name="gates", reason="it is broken")
    wait(first)


def test_a_discovery_that_hangs_is_reported_as_a_failure(gates: Any, cluster: Start) -> None:
    gates.closed.add("n1")
    gates.deadline = 0.5
    node = cluster()[1]
    wait(node, allow_failed=True)
    (obstacle,) = obstacles(node)
    assert obstacle.failed
    assert obstacle.reason.startswith("controller gates failed: discover")


def test_new_settings_from_the_cluster_file_need_a_new_discovery(gates: Any, cluster: Start) -> None:
    first, second = cluster(2)
    wait(first)
    gates.closed.add("n2")
    first.call("dcm", "cluster_apply", text="covey: 1\ncontrollers: {gates: {options: {name: next}}}", timeout=60)
    assert obstacles(first, [2]) == [UNDISCOVERED]

    gates.closed.clear()
    wait(first)
    assert listed_gates(second) == [(1, "next"), (2, "next")]


def test_a_new_service_can_be_moved_as_soon_as_the_nodes_are_ready(pumps: Any, cluster: Start) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    wait(node)
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    wait(node)
    for name in ("n1", "n2"):
        report = node.call("registry", "get", key=f"/failover/members/{name}")["value"]
        assert report["services"]["water"].get("phase", "probing") != "probing"
    node.call("failover", "move", name="water", to="n2", timeout=60)
    assert pumps.running == {"n2"}


def test_a_node_that_blocks_failover_need_not_probe(pumps: Any, cluster: Start) -> None:
    first, second = cluster(2, controllers={"pumps": {}})
    wait(first)
    second.call("dcm", "plugin_block", name="failover", reason="it is a witness")
    first.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    wait(first)
    members = first.call("registry", "ls", prefix="/failover/members/")["items"]
    assert [member["key"] for member in members] == ["/failover/members/n1"]


def test_a_new_registry_server_votes_once_its_node_is_ready(cluster: Start) -> None:
    node = cluster(2)[1]
    node.call("dcm", "registry_define_server", number=2)
    wait(node)
    assert [server["state"] for server in node.call("registry", "status")["servers"]] == ["primary", "follower"]


def test_an_offline_node_is_an_obstacle_only_if_it_is_covered(cluster: Start) -> None:
    first, second = cluster(2)
    second.call("dcm", "node_offline")
    first.clock.advance("5s")
    assert obstacles(first) == [Obstacle("n2", "offline")]
    wait(first, numbers=[1])
