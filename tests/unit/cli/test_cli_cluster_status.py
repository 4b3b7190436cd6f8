"""`covey cluster status` shows services, alerts and failed plugins, and says what it could not check."""

import json

import pytest
from covey.errors import NoService, Timeout

NODES = [
    {"number": 1, "name": "n1", "state": "online"},
    {"number": 2, "name": "n2", "state": "online"},
    {"number": 3, "name": "n3", "state": "offline"},
]
REGISTRY = {"writable": True, "phase": "writes", "incarnation": [1, 1], "revision": 9, "primary": 1, "servers": []}
STATUS = {"quorate": True, "nodes": NODES, "registry": REGISTRY, "view": None, "node_state": "online"}
SINCE = "2026-01-01T00:00:00Z"


def condition(name, severity, count):
    fired = [{"node": 2, "key": {"Name": f"disk\n{index}"}, "since": SINCE} for index in range(count)]
    return {"name": name, "severity": severity, "evaluable": True, "fired": fired}


@pytest.fixture(autouse=True)
def healthy(bus):
    bus.responses["dcm", "cluster_status"] = STATUS
    bus.responses["dcm", "plugins"] = [{"name": "host", "state": "running", "reason": ""}]
    bus.responses["failover", "ls"] = NoService("no service failover")
    bus.responses["registry", "ls"] = bus.responses["resources", "ls"] = {"items": []}
    bus.responses["resources", "condition_ls"] = []


def test_a_healthy_cluster_takes_one_line_per_part(covey):
    assert covey("cluster", "status").stdout.endswith(
        "failover services: none\n\nalerts: none\n\nfailed plugins: none\n"
    )


def test_services_alerts_and_plugins_are_listed(covey, bus):
    bus.responses["failover", "ls"] = [{"name": "db", "state": "blocked", "node": None, "reason": "stop failed"}]
    bus.responses["resources", "condition_ls"] = [condition("a-low", "info", 25), condition("full", "critical", 1)]
    bus.responses["dcm", "plugins"] = [{"name": "gpu", "state": "failed", "reason": "no driver"}]
    rows = [line.split() for line in covey("cluster", "status").stdout.splitlines()]
    assert ["db", "blocked", "-", "stop", "failed"] in rows
    alerts = [row for row in rows if SINCE in row]
    assert (alerts[0], len(alerts)) == (["full", "critical", "n2", "Name=disk\\n0", SINCE], 20)
    assert ["and", "6", "more;", "see", "`covey", "condition", "ls`"] in rows
    assert [row[0] for row in rows if "gpu" in row] == ["n1", "n2"]
    assert len(json.loads(covey("cluster", "status", "-o", "json").stdout)["data"]["alerts"]) == 26


def test_parts_that_cannot_be_read_are_unknown(covey, bus):
    bus.responses["registry", "ls"] = {"items": [{"key": "/failover/services/db"}]}
    bus.responses["resources", "condition_ls"] = bus.responses["dcm", "plugins"] = Timeout("too slow")
    result = covey("cluster", "status")
    assert result.exit_code == 0
    assert "failover services: unknown (the failover component is not running on this node)" in result.stdout
    assert "alerts: unknown (too slow)" in result.stdout
    assert "failed plugins: none found (no response from n1, n2)" in result.stdout


def test_without_quorum_only_this_node_is_asked(covey, bus):
    bus.responses["dcm", "cluster_status"] = STATUS | {"quorate": False}
    result = covey("cluster", "status", "-o", "json")
    data = json.loads(result.stdout)["data"]
    assert (result.exit_code, data["services"], data["alerts"]) == (3, None, None)
    assert data["unchecked"].keys() == {"services", "alerts", "failed_plugins"}
    assert [options["node"] for options in bus.options] == [None, None]


def test_a_condition_that_is_not_evaluated_is_mentioned(covey, bus):
    bus.responses["resources", "condition_ls"] = [condition("full", "info", 0) | {"evaluable": False}]
    assert "alerts: none found (not evaluated everywhere: full)" in covey("cluster", "status").stdout


def states(result):
    return [line.split()[2] for line in result.stdout.splitlines() if line.split()[1:2] in (["n1"], ["n2"], ["n3"])]


def test_without_quorum_other_nodes_are_unknown(covey, bus):
    bus.responses["dcm", "cluster_status"] = STATUS | {"quorate": False}
    result = covey("cluster", "status")
    assert states(result) == ["online", "unknown", "unknown"] and "1 of 3 online, 2 unknown" in result.stdout
    nodes = json.loads(covey("cluster", "status", "-o", "json").stdout)["data"]["nodes"]
    assert [node["state"] for node in nodes] == ["online", "online", "offline"]


@pytest.mark.parametrize("state", ["down", "offline"])
def test_a_node_that_is_down_is_told_from_one_that_is_offline(covey, bus, state):
    bus.responses["resources", "ls"] = {"items": [{"key": {"Name": "n3"}, "attributes": {"State": state}}]}
    assert states(covey("cluster", "status")) == ["online", "online", state]


def test_a_failing_response_is_shown_after_its_alert_has_resolved(covey, bus):
    failing = [{"response": "chat", "node": 2, "alerts": 1, "since": SINCE, "reason": "refused"}]
    bus.responses["resources", "condition_ls"] = [condition("full", "info", 0) | {"failing": failing}]
    rows = [line.split() for line in covey("cluster", "status").stdout.splitlines()]
    assert ["chat", "full", "n2", SINCE, "refused"] in rows
