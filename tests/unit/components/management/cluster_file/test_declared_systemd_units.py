"""A declared unit may neither contradict a failover service nor stop covey."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.management.cluster_file import declared_units
from covey.components.management.declared.model.declaration import Declaration, Trigger
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.reporting.controller_view import ControllerView
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.store.unit_record import UnitRecord
from covey.components.records.failover import State
from covey.components.resources.messages import ChangeRequest
from covey.components.resources.rpc.failover_rules import ManagedResource, needs_check
from covey.components.sections.plan import ClusterFile, Plan
from covey.controllers.builtin.service import Service
from covey.controllers.runtime.binding import bind
from covey.errors import ResourceManaged

FILE = ClusterFile("covey: 1\nresources: {web: {}}\nfailover: {shop: {}}\n", "c.yaml")


def declaration(per_node: Any = None, **values: Any) -> dict[str, Any]:
    return {"/declared/web": {"class": "Service", "values": values, "per_node": per_node or {}}}


def service(key: str) -> dict[str, Any]:
    return {"/failover/services/shop": {"resources": [{"class": "Service", "key": key}]}}


async def errors(monkeypatch: pytest.MonkeyPatch, stored: dict[str, Any], plan: Plan) -> list[str]:
    async def read_stored(_: Any, prefix: str) -> Any:
        return SimpleNamespace(values={key.removeprefix(prefix): stored[key] for key in stored if prefix in key})

    monkeypatch.setattr(declared_units, "read_stored", read_stored)
    monkeypatch.setattr(declared_units, "revision_of", AsyncMock(return_value=7))
    return [finding.message for finding in await declared_units.check_declared_units(Mock(), FILE, plan)]


@pytest.mark.parametrize(
    ("declared", "defined"),
    [
        (declaration(Name="nginx", ShouldRun=False), service("nginx.service")),
        (declaration(Name="nginx.service", StartAtBoot=True), service("nginx")),
        (declaration({"n2": {"Name": "nginx"}}, Name="other", ShouldRun=True), service("nginx")),
    ],
)
async def test_a_contradiction_is_refused_in_any_order(
    monkeypatch: pytest.MonkeyPatch, declared: dict[str, Any], defined: dict[str, Any]
) -> None:
    for stored, put in ((declared, defined), (defined, declared), ({}, declared | defined)):
        plan = Plan(put=put)
        (message,) = await errors(monkeypatch, stored, plan)
        assert message == "the failover service shop starts and stops nginx.service, and so does resources/web"
        assert plan.compare == {"/guards/failover": 7, "/guards/resources": 7}
    assert not await errors(monkeypatch, declared, Plan(put=defined, delete=list(declared)))


async def test_a_unit_of_a_failover_service_can_be_declared_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not await errors(monkeypatch, service("nginx"), Plan(put=declaration(Name="nginx", StartAtBoot=False)))


@pytest.mark.parametrize("name", ["covey", "cluster.service"])
async def test_the_unit_of_covey_cannot_be_declared_stopped(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(declared_units, "_own_unit", lambda: "cluster.service")
    (message,) = await errors(monkeypatch, {}, Plan(put=declaration(Name=name, ShouldRun=False)))
    assert "runs covey itself" in message
    assert not await errors(monkeypatch, {}, Plan(put=declaration(Name=name, ShouldRun=True)))


@pytest.mark.parametrize("key", ["covey", "Name=covey.service", "cluster"])
@pytest.mark.parametrize(("action", "count"), [("Restart", 1), ("Stop", 1), ("Reload", 0)])
async def test_on_change_cannot_end_the_unit_of_covey(
    monkeypatch: pytest.MonkeyPatch, key: str, action: str, count: int
) -> None:
    monkeypatch.setattr(declared_units, "_own_unit", lambda: "cluster.service")
    entry = {"class": "File", "values": {}, "on_change": [{"class": "Service", "key": key, "action": action}]}
    messages = await errors(monkeypatch, {}, Plan(put={"/declared/web": entry}))
    assert ["runs covey itself" in message for message in messages] == [True] * count


def test_a_manual_set_that_starts_or_stops_a_managed_unit_is_refused_on_the_owner_too() -> None:
    change = ChangeRequest("set", "Service", "id", {"ShouldRun": "false"})
    assert needs_check(change)
    assert not needs_check(ChangeRequest("set", "Service", "id", {"StartAtBoot": "false"}))
    with pytest.raises(ResourceManaged, match="belongs to the failover service shop"):
        ManagedResource("shop", "nginx", "Start", "Stop", State("n1", active=True)).check(change, "n1")


@pytest.mark.parametrize(("values", "action"), [({"ShouldRun": True}, ""), ({"StartAtBoot": False}, "set")])
def test_a_node_only_disables_a_managed_unit_that_is_declared_by_an_alias(values: dict[str, Any], action: str) -> None:
    (description,) = bind("service", Service).classes
    planner = DeclaredClass(1, "n1", float)
    planner.declare(
        0.0, {"db": Declaration(cls="Service", values={"Name": "mysql", **values}, approval="required")}, {}
    )
    planner.describe(description)
    actual = {"ShouldRun": False, "StartAtBoot": True, "Aliases": ["mariadb.service"]}
    managed = [ManagedResource("shop", "mariadb", "Start", "Stop", State("n2", active=True))]
    assert (
        assess(planner, planner.entries["db"], Observation(description, "", 1, lambda _: actual, {}, managed)).action
        == action
    )


@pytest.mark.parametrize(("approval", "units"), [("", []), ("given", ["ssh.service"])])
async def test_only_an_admin_can_list_a_unit_through_on_change(approval: str, units: list[str]) -> None:
    (description,) = bind("service", Service).classes
    view, trigger = ControllerView(Mock(), UnitRecord(Mock(), Mock())), Trigger(cls="Service", key="ssh", action="Stop")
    view.update({"note": Declaration(cls="Note", values={}, on_change=(trigger,), approval=approval)})
    assert [item.key["Name"] for item in (await view.listing(description, "")).items] == units
