"""Built-in conditions need only the settings to change, and definitions that would notify nobody are pointed out."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import yaml
from covey.components.management.alerts.conditions.condition_sections import written_form
from covey.components.management.alerts.definitions import BUILT_IN_CONDITIONS
from covey.errors import InvalidFile
from covey.testing import HostedCluster, HostedNode, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

NODE_DOWN = {"class": "ClusterNode", "event": 'State == "down"'}
CHAT = {"responses": ["chat"]}


@pytest.fixture
def node(cluster: Callable[..., HostedCluster]) -> HostedNode:
    return cluster(controllers={"app": {}, "host": {}})[1]


@pytest.fixture(params=["condition define", "cluster apply"])
def define(request: pytest.FixtureRequest, node: HostedNode) -> Callable[..., str]:
    """Define conditions and the response `chat`, and return the warnings."""
    method = ("resources", "condition_define") if request.param == "condition define" else ("dcm", "cluster_apply")

    def call(conditions: dict[str, Any], body: str = "{message}") -> str:
        chat = {"webhook": {"url": "http://127.0.0.1:9/", "body": {"text": body}}}
        text = yaml.safe_dump({"covey": 1, "conditions": conditions, "responses": {"chat": chat}})
        return "\n".join(node.call(*method, text=text).get("warnings", ()))

    return call


def stored(node: HostedNode, name: str) -> Any:
    return node.call("registry", "get", key=f"/conditions/{name}")["value"]


def test_omitted_settings_come_from_the_built_in_condition(node: HostedNode, define: Callable[..., str]) -> None:
    assert define(dict.fromkeys(BUILT_IN_CONDITIONS, CHAT)) == ""
    for name, built_in in BUILT_IN_CONDITIONS.items():
        assert stored(node, name) == msgspec.to_builtins(built_in) | CHAT

    define({"node-down": NODE_DOWN, "state-disk-full": {"event": "StateFree < 1GiB"}})
    assert stored(node, "node-down")["severity"] == "critical" and "rearm" not in stored(node, "state-disk-full")

    define({"node-down": {"severity": "warning"}})
    define({"node-down": written_form(stored(node, "node-down"))})
    assert "severity" not in stored(node, "node-down")


def test_alerts_that_notify_nobody_are_pointed_out(node: HostedNode, define: Callable[..., str]) -> None:
    with pytest.raises(InvalidFile, match="did you mean node-down"):
        define({"node_down": CHAT})
    assert "did you mean node-down?" in define({"node_down": NODE_DOWN | CHAT})
    assert define({"disk-full": NODE_DOWN}) == ""
    silent = "service-down, service-blocked, app-crashing, backup-overdue, cluster-held, queues-down, queues-full"
    silent += ", registry-full"
    assert f"notify nobody: {silent};" in define({"node-down": CHAT})
    users = node.call("resources", "response_show", name="chat")["conditions"]
    assert users == ["etcd-full", "node-down", "node_down", "quorum-lost", "state-disk-full"]


def test_placeholders_are_checked_against_the_conditions(define: Callable[..., str]) -> None:
    with pytest.raises(InvalidFile, match=r"did you mean .?values\.State"):
        define({"node-down": CHAT}, "{values.Stat}")
    with pytest.raises(InvalidFile, match=r"key\.Nmae"):
        define({"node-down": CHAT}, "{key.Nmae}")
    assert "no value for etcd-full, quorum-lost, state-disk-full" in define(
        {"node-down": CHAT}, "{key.Name} {values.State}"
    )
