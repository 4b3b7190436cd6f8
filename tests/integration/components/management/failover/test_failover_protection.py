"""A service that could be active on two nodes is refused, unless it was stored earlier or accepts that."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from covey.components.management.failover.component.sections.protection import ProtectionCheck
from covey.components.management.failover.model.resources import needs_fencing
from covey.components.records.failover import SERVICES, Definition, ResourceRef
from covey.errors import InvalidFile
from covey.testing import HostedNode, clock, cluster
from support.failover.devices import Devices
from support.failover.pumps import pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps"]  # fixtures

UNFENCED = "there is no fence device and no watchdog"
ADDRESS = ResourceRef("OcfHeartbeatIPaddr2", "address")
DATABASE = ResourceRef("Database", "main", replicated=True)
UNIT = ResourceRef("Service", "app")


def water(**settings: Any) -> dict[str, Any]:
    return {"water": {"resources": [{"class": "Pump", "key": "main"}], **settings}}


def apply(node: HostedNode, *, plan: bool = False, **sections: Any) -> Any:
    text = json.dumps({"covey": 1, **sections})
    return node.call("dcm", "cluster_apply", text=text, prune=True, plan=plan, timeout=60)


def is_reported(node: HostedNode) -> bool:
    node.clock.advance("2s")
    findings = node.call("dcm", "doctor", timeout=60)
    return any(f"the service water on n1: {UNFENCED}" in each["message"] for each in findings)


@pytest.mark.parametrize(
    ("resources", "is_synchronous", "expected"),
    [
        ((ADDRESS,), False, False),
        ((ADDRESS, UNIT), False, True),
        ((DATABASE, ADDRESS), True, False),
        ((DATABASE, ADDRESS), False, True),
        ((DATABASE, UNIT), True, True),
    ],
)
def test_only_addresses_and_synchronous_replicas_need_no_fencing(resources, is_synchronous, expected) -> None:
    assert needs_fencing(Definition(resources), is_synchronous=is_synchronous) == expected


@pytest.mark.slow
def test_no_apply_leaves_a_node_of_a_service_unprotected(pumps, cluster, tmp_path: Path) -> None:
    node, _ = cluster(2, controllers={"pumps": {}})
    fencing = {"bmc": Devices(tmp_path).entry("bmc", ["n1"])}

    def check_refusal(nodes: str, **sections: Any) -> None:
        with pytest.raises(InvalidFile, match=f"water on {nodes}: {UNFENCED}"):
            apply(node, **sections)

    check_refusal("n1, n2", failover=water())
    check_refusal("n1, n2", failover=water(fence=[]))
    check_refusal("n2", failover=water(), fencing=fencing)
    with pytest.raises(InvalidFile, match="must be `none`, or a list"):
        apply(node, failover=water(fence="nothing"))
    assert apply(node, plan=True, failover=water(fence=["true"]))["changed"]

    apply(node, failover=water(nodes=["n1"]), fencing=fencing)
    check_refusal("n2", failover=water(nodes=["n1", "n2"]))
    check_refusal("n1", fencing={})
    check_refusal("n1", failover=water(nodes=["n1"]), fencing={})
    check_refusal("n1", failover=water(nodes=["n1"], restarts=1), fencing={})
    assert apply(node, plan=True, failover={}, fencing={})["changed"]

    apply(node, failover=water(nodes=["n1"], fence="none"), fencing={})
    check_refusal("n1", failover=water(nodes=["n1"]))
    assert node.call("dcm", "cluster_dump")["failover"] == water(nodes=["n1"], fence="none")
    stored = node.call("registry", "get", key=SERVICES + "water")["value"]
    assert stored == water(nodes=["n1"], fence=[])["water"]


@pytest.mark.slow
def test_a_watchdog_protects_a_service(pumps, cluster) -> None:
    """/dev/null stands in for the device."""
    (node,) = cluster(controllers={"pumps": {}}, components={"failover": {"options": {"watchdog": os.devnull}}})
    apply(node, failover=water())
    wait_for_state(node, "running")
    assert not is_reported(node)


@pytest.mark.slow
def test_a_stored_service_keeps_running_and_is_reported(pumps, cluster, monkeypatch) -> None:
    async def accept(*_: object) -> None:
        pass

    (node,) = cluster(controllers={"pumps": {}})
    with monkeypatch.context() as released:
        released.setattr(ProtectionCheck, "check", accept)
        version = apply(node, failover=water())["current_version"]
    wait_for_state(node, "running")
    assert is_reported(node)
    assert not apply(node, failover=water())["changed"]
    assert UNFENCED in str(apply(node, failover=water(restarts=1))["warnings"])

    apply(node, failover=water(fence="none"))
    assert not is_reported(node)
    assert UNFENCED in str(node.call("dcm", "cluster_rollback", version=version, timeout=60)["warnings"])
    assert is_reported(node)
    assert pumps.journal == ["Start n1"]
