"""What `covey reload` and `covey plugin purge` add to the daemon's results."""

import json

import pytest
from covey.errors import Denied, NoService
from support.status import cluster_status, node_status, registry_keys

SETTING = {"setting": "controllers.gpu.options.limit", "at_once": True}
CONTROLLER = {"name": "gpu", "group": "covey.controllers", "change": "updated"}
COMPONENT = CONTROLLER | {"group": "covey.components"}
RELOAD = {"file": "n1.yaml", "applied": True, "changed": [SETTING]}
DEPENDENT = {"name": "db", "settings": [SETTING["setting"]], "controllers": ["gpu"], "hint": "restart it"}


def test_reload_names_the_services_that_keep_a_setting_or_a_controller(covey, bus) -> None:
    bus.responses["dcm", "reload"] = RELOAD | {"plugins": [COMPONENT, CONTROLLER], "actions": [], "warnings": ["slow"]}
    bus.responses["failover", "dependents"] = [DEPENDENT]
    output = json.loads(covey("reload", "-o", "json").stdout)
    marked = {"services": ["db"]}
    assert output["data"] == RELOAD | {
        "changed": [SETTING | marked],
        "plugins": [COMPONENT, CONTROLLER | marked],
        "actions": [],
    }
    assert output["warnings"][0] == "slow"
    assert "the failover service db needs a restart" in output["warnings"][1]
    assert covey("reload").stdout.count("on restart of the service db") == 2


def test_reload_adds_no_fields_if_no_service_needs_a_restart(covey, bus) -> None:
    bus.responses["dcm", "reload"] = RELOAD | {"warnings": []}
    bus.responses["failover", "dependents"] = []
    assert json.loads(covey("reload", "-o", "json").stdout)["data"] == RELOAD


@pytest.mark.parametrize(
    ("owner", "active", "is_unknown"), [("n1", True, True), ("n1", False, False), ("n2", True, False)]
)
def test_reload_without_failover_warns_only_if_the_node_owns_a_service(covey, bus, owner, active, is_unknown) -> None:
    bus.responses["dcm", "reload"] = RELOAD | {"warnings": []}
    bus.responses["failover", "dependents"] = NoService("no service 'failover'")
    bus.responses["registry", "ls"] = registry_keys("/failover/state/db")
    bus.responses["registry", "ls"]["items"][0]["value"] = {"owner": owner, "active": active}
    warning = "it is unknown whether a failover service needs a restart: no service 'failover'"
    assert json.loads(covey("reload", "-o", "json").stdout)["warnings"] == [warning] * is_unknown


@pytest.mark.parametrize(("state", "warnings"), [("offline", 0), ("online", 1)])
def test_reload_without_a_registry_warns_unless_the_node_is_offline(covey, bus, state, warnings) -> None:
    bus.responses["dcm", "cluster_status"] = cluster_status(node_state=state)
    bus.responses["dcm", "reload"] = RELOAD | {"warnings": []}
    bus.responses["failover", "dependents"] = bus.responses["registry", "ls"] = NoService("no such service")
    assert len(json.loads(covey("reload", "-o", "json").stdout)["warnings"]) == warnings


def test_purge_names_the_nodes_that_it_skipped(covey, bus) -> None:
    bus.responses["dcm", "node_ls"] = [node_status(1), node_status(2, "offline", name="web")]
    counts = {"resources": 2, "alerts": 0}
    bus.responses["resources", "purge"] = {
        "name": "gpu",
        "classes": ["Gpu"],
        **counts,
        "skipped": [2],
        "conditions": [],
    }
    assert "unreachable nodes: web" in covey("plugin", "purge", "gpu", "--skip-offline", "--yes").stdout


def test_a_denied_reload_is_requested_and_therefore_audited_once(covey, bus) -> None:
    bus.responses["dcm", "reload"] = Denied("dcm.reload needs the role admin")
    assert covey("reload").exit_code == Denied.exit_code
    assert len(bus.calls) == 1
