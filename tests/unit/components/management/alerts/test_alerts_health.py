"""The rows of the health classes, and the alerts that pass from one evaluating node to the next."""

import re
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.bus.machine import Received, Send
from covey.components.interfaces.conditions import Silence
from covey.components.interfaces.failover import Service
from covey.components.interfaces.health import Finding, NodeAssessment
from covey.components.interfaces.registry import RegistrySummary
from covey.components.management.alerts.conditions.payloads import readable_values
from covey.components.management.alerts.definitions import BUILT_IN_CONDITIONS, Condition, Response, Webhook
from covey.components.management.alerts.health.classes import load_descriptions
from covey.components.management.alerts.health.listings import (
    Listing,
    finding_listing,
    node_listing,
    registry_listing,
    service_listing,
)
from covey.components.management.alerts.health.machine import Assigned, HealthMachine, Listed
from covey.components.management.alerts.health.sources import HealthSources
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.management.alerts.models.conditions import load_conditions
from covey.components.management.failover import FINDINGS
from covey.components.resources.messages import ReadStored, StoredItems, Write, Written
from covey.components.resources.model.health_classes import CLUSTER_CLASSES
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import CLUSTER_SCOPE, resource_id
from covey.controllers.schema.selection import field_types
from support.status import registry_summary, server_status, service_status

DEFINITIONS = ConditionsChanged(
    {name: (condition, 0) for name, condition in BUILT_IN_CONDITIONS.items()}
    | {"error": (Condition(cls="Finding", event='Severity == "error"'), 1)}
)


class Evaluating:
    """A node that evaluates for the cluster, against records that several such nodes may share."""

    def __init__(self, records: dict[str, tuple[Any, int]] | None = None, assigned: bool = True) -> None:
        self.records = {} if records is None else records
        self.now = 0.0
        self.machine = HealthMachine(1, "token", Settings(), load_descriptions(), lambda now: "2030-01-01T00:00:00Z")
        if assigned:
            self.feed(Assigned(CLUSTER_CLASSES, DEFINITIONS))

    def feed(self, input: Any) -> None:
        for effect in self.machine.step(self.now, input):
            match effect:
                case Send(to, ReadStored(id)):
                    items = tuple((path, *stored) for path, stored in self.records.items())
                    self.feed(Received(to, StoredItems(id, items)))
                case Send(to, Write(id, _, puts)):
                    revision = max((revision for _, revision in self.records.values()), default=0) + 1
                    self.records |= {path: (value, revision) for path, value in puts}
                    self.feed(Received(to, Written(id, True, revision)))

    def read(self, cls: str, listing: Listing, after: float = 1.0) -> None:
        self.now += after
        self.feed(Listed(cls, self.now, listing))

    def history(self, condition: str, name: str) -> list[str]:
        return [
            transition.get("why") or transition["what"]
            for record, _ in self.records.values()
            if (record["condition"], record["key"]["Name"]) == (condition, name)
            for transition in record["last"]
        ]


def nodes(state: str) -> Listing:
    return node_listing([NodeAssessment(2, "n2", state, "")], {})


def service(state: str, enabled: bool = True) -> Listing:
    return service_listing([msgspec.convert(service_status("web", state, enabled=enabled), Service)], {})


def findings(*found: tuple[str, int | None], unchecked: dict[str, Any] | None = None) -> Listing:
    rows = [Finding(code, "error", node, "m", "h", f"n{node}" if node else msgspec.UNSET) for code, node in found]
    return finding_listing(rows, unchecked or {})


@pytest.mark.parametrize(
    ("tolerates", "states", "fires"),
    [
        (0, ["primary"], False),
        (0, ["primary", "follower"], False),
        (1, ["primary", "follower", "follower"], False),
        (1, ["primary", "follower", "offline"], True),
        (1, ["primary", "follower", "full"], True),
        (2, ["primary", "follower", "follower", "follower", "damaged"], False),
    ],
)
def test_the_registry_is_at_risk_only_after_a_failure(tolerates: int, states: list[str], fires: bool) -> None:
    servers = [{"state": "follower", "disk_full": "full"} if state == "full" else {"state": state} for state in states]
    node = Evaluating()
    numbered = [server_status(number, **server) for number, server in enumerate(servers, 1)]
    registry = msgspec.convert(registry_summary(servers=numbered, tolerates=tolerates), RegistrySummary)
    for _ in range(2):
        node.read("ClusterRegistry", registry_listing(registry, {}), 31)
    assert node.history("registry-at-risk", "registry") == (["fired"] if fires else [])


def test_a_slow_move_and_a_stop_by_an_operator_raise_no_alert() -> None:
    node = Evaluating()
    for state, after in [("running", 1), ("stopping", 1), ("waiting", 100), ("starting", 1), ("starting", 100)]:
        node.read("FailoverService", service(state), after)
    for listing in (service("running"), service("stopped", False), service("stopped", False)):
        node.read("FailoverService", listing, 100)
    assert not node.records


@pytest.mark.parametrize(
    ("holder", "paused", "fires"),
    [(None, False, False), ("online", False, False), ("down", False, True), ("online", True, True)],
)
def test_a_service_is_not_down_while_its_holder_rejoins(holder: str | None, paused: bool, fires: bool) -> None:
    row = msgspec.convert(service_status("web", "unknown") | {"node": "n2", "paused": paused}, Service)
    node = Evaluating()
    for state, after in [("down", 1), (holder, 20), (holder, 20)]:
        node.read("FailoverService", service_listing([row], {}, [NodeAssessment(2, "n2", state, "")]), after)
    assert node.history("service-down", "web") == (["fired"] if fires else [])


async def test_a_node_that_begins_to_rejoin_during_its_probes_has_not_lost_quorum(monkeypatch) -> None:
    async def explain() -> tuple[str, str]:
        sources.is_leaving = True
        return "a reason", "a hint"

    sources = HealthSources(Mock(local=Mock(settings={}), run_blocking=AsyncMock(side_effect=OSError)), Mock())
    sources.quorate = False
    monkeypatch.setattr(sources, "_explain_lost_quorum", explain)
    (row,) = (await sources.read("NodeHealth", brief=False)).rows
    assert (row.values["Quorate"], row.values["Reason"]) == (None, "")


def test_a_service_that_keeps_failing_to_start_is_down_until_it_runs() -> None:
    node = Evaluating()
    for state in ["waiting", "starting"] * 4 + ["blocked"]:
        node.read("FailoverService", service(state), 10)
    assert node.history("service-down", "web") == node.history("service-blocked", "web") == ["fired"]
    node.read("FailoverService", service("running"))
    assert node.history("service-down", "web") == node.history("service-blocked", "web") == ["fired", "rearmed"]


def test_a_lack_of_copies_fires_after_a_minute_and_outlasts_a_failover() -> None:
    def read(degraded: bool | None, after: float) -> list[str]:
        replication = {"synchronous": True, "max_lag_bytes": None, "degraded": degraded, "commits_wait": False}
        row = msgspec.convert(service_status("db", "running") | {"replication": replication}, Service)
        node.read("FailoverService", service_listing([row], {}), after)
        return node.history("service-degraded", "db")

    node = Evaluating()
    assert read(None, 1) == read(None, 100) == read(True, 1) == read(True, 30) == read(False, 1) == []
    assert read(True, 1) == [] and read(True, 61) == read(None, 10) == ["fired"]
    assert read(False, 10) == ["fired", "rearmed"]


def test_an_alert_stays_while_its_source_fails_and_resolves_when_its_row_disappears() -> None:
    node = Evaluating()
    node.read("ClusterNode", nodes("down"))
    node.read("ClusterNode", Listing.failed("no quorum"))
    (row,) = node.machine.tables["ClusterNode"].rows(node.now)
    assert (row.unreadable, row.attributes["State"], row.node) == (True, None, 2)
    assert node.history("node-down", "n2") == ["fired"]
    node.read("ClusterNode", Listing([]))
    assert node.history("node-down", "n2") == ["fired", "rearmed"]


def test_the_next_node_neither_repeats_an_alert_nor_resolves_it_on_an_old_listing() -> None:
    first = Evaluating()
    second = Evaluating(first.records, assigned=False)
    second.read("ClusterNode", nodes("online"))
    first.read("ClusterNode", nodes("down"))
    second.now = 5.0
    second.feed(Assigned(CLUSTER_CLASSES, DEFINITIONS))
    second.feed(Listed("ClusterNode", 4.0, nodes("online")))
    second.read("ClusterNode", nodes("down"))
    assert second.history("node-down", "n2") == ["fired"]
    second.read("ClusterNode", nodes("online"))
    assert second.history("node-down", "n2") == ["fired", "rearmed"]


@pytest.mark.parametrize("handed_over", [False, True])
@pytest.mark.parametrize(
    ("found", "name", "blind"),
    [
        (("doctor.disk", 2), "doctor.disk:n2", findings(("doctor.silent", 2))),
        (("doctor.disk", 2), "doctor.disk:n2", findings(("doctor.no_quorum", None))),
        (("doctor.failover_blocked", None), "doctor.failover_blocked", findings(unchecked={"failover": FINDINGS})),
        (("doctor.gone", 2), "doctor.gone:n2", findings(unchecked={"resources": ()})),
    ],
)
def test_a_finding_resolves_only_once_it_was_checked(found: Any, name: str, blind: Listing, handed_over: bool) -> None:
    node = Evaluating()
    node.read("Finding", findings(found))
    node = Evaluating(node.records) if handed_over else node
    node.read("Finding", blind)
    assert node.history("error", name) == ["fired"]
    node.read("Finding", findings(unchecked={"other": ["doctor.other"]}))
    assert node.history("error", name) == ["fired", "rearmed"]


def test_a_brief_listing_resolves_a_built_in_alert_but_not_a_users() -> None:
    node, name = Evaluating(), "doctor.quota"
    node.read("Finding", findings((name, None)))
    node.read("Finding", findings()._replace(is_brief=True))
    assert (node.history("registry-full", name), node.history("error", name)) == (["fired", "rearmed"], ["fired"])
    node.read("Finding", findings())
    assert node.history("error", name) == ["fired", "rearmed"]


def test_the_manuals_examples_are_valid() -> None:
    page = (Path(__file__).parents[5] / "docs/operate/health.md").read_text()
    attributes = {cls: [field_types(description)] for cls, description in load_descriptions().items()}
    examples = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    routing, _ = (load_conditions(text.encode(), "", attributes) for text in examples)
    assert routing.responses["chat"].built_in_conditions


def test_a_server_that_is_far_behind_counts_as_failed() -> None:
    summary = registry_summary(servers=[server_status(3, far_behind=True)], tolerates=1)
    (row,) = registry_listing(msgspec.convert(summary, RegistrySummary), {3: "n3"}).rows
    assert row.values is not None
    assert (row.values["Reason"], row.values["FailuresTolerated"]) == ("n3 is far behind", 0)


def test_the_registry_names_its_failed_servers() -> None:
    servers = [server_status(2, "offline"), server_status(3, disk_full="no space")]
    registry = msgspec.convert(registry_summary(servers=servers, writable=False), RegistrySummary)
    (row,) = registry_listing(registry, {2: "n2", 3: "n3"}).rows
    assert row.values is not None and row.values["Reason"] == "n2 is offline and n3 is out of disk space"


def degraded(reason: str) -> Listing:
    replication = {"synchronous": True, "max_lag_bytes": None, "degraded": bool(reason), "commits_wait": False}
    status = service_status("db", "running") | {"replication": replication, "reason": reason}
    return service_listing([msgspec.convert(status, Service)], {})


def test_a_degraded_service_is_reported_again_once_for_each_new_cause() -> None:
    def count_after(*reasons: str) -> int:
        for reason in reasons:
            node.read("FailoverService", degraded(reason), 61)
        return node.history("service-degraded", "db").count("fired")

    node, replica = Evaluating(), "no replica keeps up on n2"
    archive = [f"n1: PostgreSQL cannot archive 00000005000000000000000{digit}: see its log" for digit in "9AB"]
    assert count_after(replica, replica) == 1
    assert count_after(f"{replica}; {archive[0]}") == 2
    assert count_after(archive[1], replica, archive[2], f"{replica}; {archive[2]}") == 2
    node = Evaluating(node.records)
    assert count_after(replica, archive[0]) == 2
    assert count_after("no replica keeps up on n3") == 3
    assert count_after("", replica, replica, archive[0]) == 5, "the causes of an earlier alert do not count"


def test_a_new_cause_waits_for_the_end_of_a_silence() -> None:
    node = Evaluating()
    for _ in range(2):
        node.read("FailoverService", degraded("a replica lags"), 61)
    silence = Silence("service-degraded", None, None, "known", "2030-01-01T00:00:00Z", "2031-01-01T00:00:00Z")
    node.feed(Assigned(CLUSTER_CLASSES, msgspec.structs.replace(DEFINITIONS, silences=(silence,))))
    node.read("FailoverService", degraded("the archive fails"))
    assert node.history("service-degraded", "db") == ["fired"]
    node.feed(Assigned(CLUSTER_CLASSES, DEFINITIONS))
    node.read("FailoverService", degraded("the archive fails"))
    assert node.history("service-degraded", "db") == ["fired", "fired"]


def test_a_finding_in_doubt_is_ended_only_for_the_conditions_that_could_match_it() -> None:
    old = [Finding(code, "warning", None, "m", "h") for code in ("doctor.quota", "doctor.no_spare")]
    doubted = frozenset(resource_id(CLUSTER_SCOPE, {"Name": finding.code}) for finding in old)
    conditions = {
        name: (msgspec.structs.replace(condition, responses=("pager",)), revision)
        for name, (condition, revision) in DEFINITIONS.conditions.items()
    }
    responses = {"pager": Response(webhook=Webhook("http://127.0.0.1/"), on="both")}
    definitions = ConditionsChanged(conditions, responses, recovered_at=1, doubted_ids={"Finding": doubted})
    node = Evaluating(assigned=False)
    node.feed(Assigned(CLUSTER_CLASSES, definitions))
    node.read("Finding", finding_listing([*old, Finding("doctor.newer", "warning", None, "m", "h")], {}))
    assert {(record["condition"], record["key"]["Name"], record["state"]) for record, _ in node.records.values()} == {
        ("registry-nearly-full", "doctor.quota", "fired"),
        ("registry-full", "doctor.quota", "rearmed"),
        ("error", "doctor.quota", "rearmed"),
        ("error", "doctor.no_spare", "rearmed"),
    }


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("service-recovered", ["Recovered", "Reason", "State", "Node", "RecoveredAt", "Unprotected"]),
        ("service-moved", ["Moved", "Reason", "State", "Node", "MovedAt", "Unprotected"]),
        ("service-degraded", ["Degraded", "Reason", "State", "Node", "Unprotected"]),
        ("service-unprotected", ["Unprotected", "Reason", "State", "Node"]),
    ],
)
def test_a_message_begins_with_its_own_cause_and_has_no_other_incident(name: str, expected: list[str]) -> None:
    (row,) = degraded("a replica lags").rows
    assert row.values is not None
    shown = readable_values(BUILT_IN_CONDITIONS[name], row.values, load_descriptions()["FailoverService"])
    assert list(shown) == expected
