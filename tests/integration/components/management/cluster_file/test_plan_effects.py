"""The effects that a plan names are those that then happen."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from covey.errors import ChangedMeanwhile
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.failover.pumps import pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps"]  # fixtures


def apply(node: HostedNode, water: dict[str, Any] | None, **options: Any) -> Any:
    services = (
        {} if water is None else {"water": {"resources": [{"class": "Pump", "key": "main"}], "fence": "none", **water}}
    )
    text = json.dumps({"covey": 1, "failover": services})
    return node.call("dcm", "cluster_apply", text=text, prune=True, timeout=60, **options)


def effects(result: Any) -> list[tuple[Any, ...]]:
    return [(each["action"], each["node"], each["to"], each["certain"]) for each in result["effects"]]


@pytest.mark.slow
def test_the_effects_on_a_failover_service_come_true(pumps: Any, cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    changed_resource = {"resources": [{"class": "Pump", "key": "main", "running": "Running"}]}
    for water, expected, journal in (
        ({"nodes": ["n1", "n2"]}, "start", ["Start n1"]),
        ({"nodes": ["n2", "n1"], "monitor": "3s"}, [], []),
        ({"nodes": ["n2", "n1"], "failback": True}, [("move", "n1", "n2", True)], ["Stop n1", "Start n2"]),
        ({"nodes": ["n1"]}, [("move", "n2", "n1", True)], ["Stop n2", "Start n1"]),
        (changed_resource, [("restart", "n1", None, True)], ["Stop n1", "Start n1"]),
        (None, [("stop", "n1", None, True)], ["Stop n1"]),
    ):
        pumps.journal.clear()
        result = apply(node, water, ask=["interruption"])
        assert result["plan"] == any(entry.startswith("Stop") for entry in journal)
        if result["plan"]:
            result = apply(node, water, confirmed=result["digest"])
        assert effects(result) == expected or [action for action, *_ in effects(result)] == [expected]
        node.clock.advance("2s")
        if water is not None:
            wait_for_state(node, "running")
        assert pumps.journal == journal


@pytest.mark.slow
def test_a_confirmation_ends_when_the_service_moves(pumps: Any, cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    apply(node, {"nodes": ["n1", "n2"]})
    wait_for_state(node, "running")
    asked = apply(node, None, ask=["interruption"])
    node.call("failover", "move", name="water", to="n2", timeout=60)
    with pytest.raises(ChangedMeanwhile):
        apply(node, None, confirmed=asked["digest"])

    apply(node, None)
    node.clock.advance("5s")
    node.call("dcm", "node_modify", number=2, name="spare")
    warnings = node.call("dcm", "cluster_rollback", version=1, timeout=60)["warnings"]
    assert "n2 is no longer a node, so it is ignored in failover/water" in warnings
    assert node.call("dcm", "cluster_dump", version=1)["failover"]["water"]["nodes"] == ["n1", "n2"]
