"""What failover says about settings that differ or change, and about resources that it cannot kill."""

import pytest
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.running.hazards import collect_hazards, inspect_host
from covey.components.management.failover.component.shared_state.history import describe_change
from covey.components.management.failover.model.messages import Member, SlowStart, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.resources import narrow_source, only_adds_files
from covey.components.management.failover.model.settings import depends_on, digest_settings
from covey.components.records.failover import Definition, ResourceRef, State
from covey.controllers.builtin.ocf.metadata import class_name
from msgspec.structs import replace

ADDRESS = ResourceRef("OcfHeartbeatIPaddr2", "vip")
WEB = Definition((ADDRESS,))
DESCRIPTION = {
    "attributes": [
        {"name": "ip", "kind": "persistent", "required": True},
        {"name": "nic", "kind": "persistent"},
        {"name": "password", "kind": "persistent", "required": True, "sensitive": True},
    ]
}
VALUES = {"ip": "192.0.2.1", "password": "one"}


def status_with(phase, values):
    return Status(phase, WEB.fingerprint, digests={str(ADDRESS): digest_settings(ADDRESS, DESCRIPTION, values)})


def reports(owner, standby):
    """Return the text of `why` and the messages of `doctor`."""
    members = {node: Member({"web": status}) for node, status in (("n1", owner), ("n2", standby))}
    situation = Situation("web", WEB, State("n1", 1, WEB.fingerprint, active=True), members, "n1")
    return " ".join(explain.sentences(situation, ["n1", "n2"], ())), [
        each.message for each in explain.findings(situation, ())
    ]


def test_a_required_setting_that_differs_is_named_without_its_value():
    why, (finding,) = reports(status_with("running", VALUES), status_with("stopped", VALUES | {"ip": "192.0.2.2"}))
    assert "n2 may be unable to take it over: OcfHeartbeatIPaddr2 vip has other settings than on n1 (ip)." in why
    assert finding.endswith("has other settings than on n1 (ip)") and "192.0.2" not in why + finding


def test_an_optional_setting_that_differs_is_named_by_why_but_is_no_finding():
    why, findings = reports(status_with("running", VALUES), status_with("stopped", VALUES | {"nic": "eth1"}))
    assert "n2 can take it over. On n2, OcfHeartbeatIPaddr2 vip has other optional settings than on n1 (nic)" in why
    assert findings == []


def test_nothing_that_is_published_depends_on_a_secret():
    assert status_with("running", VALUES) == status_with("running", VALUES | {"password": "two"})


@pytest.mark.parametrize(
    ("timeout", "end"),
    [(90.0, "which times out after 90 s, at 1970-01-01 00:02:30 UTC."), (None, "whose deadline is unknown.")],
)
def test_a_slow_start_is_shown_with_its_resource_and_times(timeout, end):
    starting = replace(status_with("starting", VALUES), slow_start=SlowStart(str(ADDRESS), 60.0, timeout))
    why, _ = reports(starting, status_with("stopped", VALUES))
    assert f"It has been waiting for the start of {ADDRESS} since 1970-01-01 00:01:00 UTC, {end}" in why


@pytest.mark.parametrize(
    ("controller", "setting", "expected"),
    [
        ("ocf", "ocf.options.agents.vip.parameters.ip", True),
        ("ocf", "ocf.options.agents.vip2.parameters.ip", False),
        ("ocf", "ocf.options.root", True),
        ("ocf", "ocf.poll", False),
        ("ocf", "exec.options.files", False),
        ("exec", "exec.options.files (flag.yaml)", True),
        ("exec", "exec.options.classes.Report", False),
        ("exec", "exec.options.classes.OcfHeartbeatIPaddr2.exec.timeout", True),
        ("service", "service.options.units", False),
    ],
)
def test_a_resource_depends_only_on_its_own_options(controller, setting, expected):
    assert depends_on(ADDRESS, controller, f"controllers.{setting}") == expected


@pytest.mark.parametrize("agent", ["docker", "docker-compose", "podman", "VirtualDomain", "lxc", "Xen"])
def test_an_agent_that_starts_its_processes_through_a_daemon_needs_another_protection(agent):
    ref = ResourceRef(class_name("heartbeat", agent), "guest")
    host = inspect_host(Definition((ref,)), None)
    (hazard,) = collect_hazards(host, Status())
    assert hazard.kind == "unprotected" and f"{ref} runs outside the service's cgroup" in hazard.message
    assert collect_hazards(inspect_host(Definition((ref,), fence=("true",)), None), Status()) == ()


def test_a_lab_warns_of_a_services_own_kill_obstacle_but_not_of_missing_cgroups(monkeypatch):
    monkeypatch.setattr("covey.components.management.failover.component.running.hazards.delegated_cgroup", lambda: None)
    resources = (ResourceRef("Flag", "web"),)
    assert "cgroup" in inspect_host(Definition(resources), None).kill_obstacle
    assert not inspect_host(Definition(resources), None, is_lab=True).kill_obstacle
    assert inspect_host(Definition(resources, kill=False), None, is_lab=True).kill_obstacle


def test_an_absent_registry_server_is_named_instead_of_advice_to_add_one():
    members = {
        "n1": Member({"web": status_with("running", VALUES)}),
        "n2": Member({"web": status_with("stopped", VALUES)}),
    }
    situation = Situation("web", WEB, State("n1", 1, WEB.fingerprint, active=True), members, "n1")
    hints = [each.hint for each in explain.findings(situation, ["n1", "n2"], ["n3"]) if "degraded" in each.code]
    assert hints == ["bring back the registry server on n3"]


def test_no_node_is_said_to_take_over_a_blocked_service():
    members = {node: Member({"web": status_with("stopped", VALUES)}) for node in ("n1", "n2")}
    situation = Situation("web", WEB, State("n1", 1, WEB.fingerprint, blocked={"n1": "busy"}), members, "")
    why = " ".join(explain.sentences(situation, ["n1", "n2"], ()))
    assert "n2 can run it once it is no longer blocked." in why and "take" not in why


@pytest.mark.parametrize(
    ("nodes", "state", "severity"),
    [((), State(), "warning"), (("n1",), State(), "error"), ((), State(fingerprint=WEB.fingerprint), "error")],
)
def test_a_new_service_is_no_error_until_its_online_nodes_have_reported(nodes, state, severity):
    definition = replace(WEB, nodes=nodes)
    members = {"n1": Member({"web": Status("stopped", definition.fingerprint, missing="no class")})}
    (finding,) = explain.findings(Situation("web", definition, state, members, awaited=("n1", "n2")), ())
    assert finding.severity == severity and "no class" in finding.message
    assert ("no node can run it" if severity == "error" else "it has not been probed on n2 yet") in finding.message


def test_other_exec_classes_and_files_do_not_outdate_a_resource():
    def source(**options):
        whole = {"controller": "exec", "revision": "r", "options": options}
        return narrow_source(ResourceRef("Job", "a"), whole, supervised=True)

    assert source(classes={"Job": 1}) == source(classes={"Job": 1, "Report": 2}, files=["x"])
    assert source(classes={"Job": 1}) != source(classes={"Job": 2})
    assert only_adds_files(source(files=["job"]), source(files=["job", "x"], classes={"Report": 2}))
    assert not only_adds_files(source(files=["job"]), source(files=["x"]))


@pytest.mark.parametrize(("holder", "step"), [("", "n3 must fence n1 first"), ("n3", "n3 is fencing n1")])
def test_a_failed_fencing_is_neither_a_start_nor_a_failure_of_the_service(holder, step):
    stopped, problem = Status("stopped", WEB.fingerprint), "fencing n1 failed: no route"
    statuses = {"n2": replace(stopped, failed=problem, fence_problem=problem), "n3": stopped}
    members = {node: Member({"web": status}) for node, status in statuses.items()}
    state = State("n1", 1, WEB.fingerprint, active=True)
    situation = Situation("web", WEB, state, members, holder, fenceable=frozenset(["n1"]))
    assert explain.summary(situation) == ("waiting", "", f"{step}; on n2, {problem}")
    assert situation.unfit("n2") == f"it waits to try again, after {problem}"
    assert [each.code for each in explain.findings(situation, ())] == ["doctor.failover_down"]


def test_the_removal_of_a_resource_is_recorded_as_a_change():
    changes = describe_change(Status("stopping", "longer"), Status("running", WEB.fingerprint))
    assert [event for event, _ in changes] == ["changed"]
