"""When a failed stop is resolved by fencing, and when it is left to an operator."""

from unittest.mock import AsyncMock

import pytest
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.model.fencing import (
    REMOVAL_RETENTION_SECONDS,
    FenceMachine,
    Target,
    released_services,
)
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State
from msgspec.structs import replace
from support.status import cluster_status, node_status, registry_summary, server_status

DB = Definition((ResourceRef("A", "db"),), fence=("off",))
BLOCKED = State("n1", 7, DB.fingerprint, active=True).blocking("n1", "it is stuck", DB.resources, escalate=True)
STOPPED = Status("stopped", DB.fingerprint)


async def mirror_with(state, other=None, offline=()):
    nodes = [node_status(i, "offline" if i in offline else "online") for i in (1, 2, 3)]
    status = cluster_status(nodes, registry=registry_summary(servers=[server_status(i) for i in (1, 2, 3)]))
    mirror = Mirror(AsyncMock(call=AsyncMock(return_value=status)))
    await mirror.load_cluster()
    mirror.definitions["db"], mirror.states = DB, {"db": state, "other": other or State()}
    mirror.members = {"n1": Member({"db": replace(STOPPED, phase="blocked")}), "n2": Member({"db": STOPPED})}
    return mirror


async def test_the_next_node_takes_the_lock_and_fences_the_one_whose_stop_failed():
    situation, machine = (await mirror_with(BLOCKED)).situation("db"), ServiceMachine("n2")
    assert machine.decide(0, situation, STOPPED, None).action == "acquire"
    decision = machine.decide(0, situation, STOPPED, 8)
    assert (decision.mode, decision.action, decision.node) == ("keep", "fence", "n1")
    target = Target("n1", (situation,), {})
    (command,) = FenceMachine("n2").for_service(0, target, "db").methods
    state = dict(released_services(target, target, command))["db"]
    assert (state.active, state.blocked, state.fenced) == (False, {}, "n1")


@pytest.mark.parametrize(
    ("state", "other", "offline", "reason"),
    [
        (BLOCKED, None, (3,), "the registry would lose its majority without n1"),
        (BLOCKED, None, (2, 3), "the state of the registry servers is unknown"),
        (replace(BLOCKED, stopped=True), None, (), "an operator asked only for a stop"),
        (BLOCKED.retired(), None, (), "an operator asked only for a stop"),
        (replace(BLOCKED, paused=True), None, (), "the service is paused"),
        (replace(BLOCKED, fenced="n3"), None, (), "n3 has already been fenced"),
        (BLOCKED.blocking("n3", "it too", (), escalate=True), None, (), "the stop has failed on several nodes"),
        (BLOCKED, State(fenced="n3"), (), "a stop of other has failed on n3 too"),
        (BLOCKED, State("n1", active=True, paused=True), (), "n1 runs the paused service other"),
    ],
)
async def test_a_node_is_not_fenced_when_that_would_do_more_harm(state, other, offline, reason):
    mirror = await mirror_with(state, other, offline)
    situation = mirror.situation("db")
    assert ServiceMachine("n2").decide(0, situation, replace(STOPPED, epoch=state.epoch), None).action == "wait"
    assert f"n1 is not fenced, because {reason}" in " ".join(explain.sentences(situation, [], mirror.essential))


async def test_fencing_is_allowed_again_once_the_service_has_run_for_a_failure_window():
    state = State("n2", 8, DB.fingerprint, active=True, resources=DB.resources, fenced="n1")
    situation, machine = (await mirror_with(state)).situation("db"), ServiceMachine("n2")
    decisions = [machine.decide(now, situation, replace(STOPPED, phase="running"), 8) for now in (1, 600, 601)]
    assert [decision.state for decision in decisions] == [None, None, replace(state, fenced="")]


@pytest.mark.parametrize("owner", ["n1", "n3"])
async def test_fencing_does_not_resolve_a_stop_that_has_failed_on_a_host_that_had_the_name_before(owner):
    state = State(owner, 7, DB.fingerprint, active=True)
    situation = (await mirror_with(state)).situation("db")
    failed = replace(STOPPED, phase="blocked", problem="it is stuck")
    mirror = await mirror_with(ServiceMachine("n1", "old").decide(0, situation, failed, None).state)
    assert mirror.situation("db").fence_target == "n1"
    mirror.members["n1"] = Member({"db": STOPPED}, definition_id="new")
    assert mirror.situation("db").fence_obstacle == "the stop has failed on an earlier node named n1"
    target = mirror.target("n1")
    assert not list(released_services(target, target, target.command(mirror.situation("db"))))


def silent_owner(token=7):
    state = State("n1", token, DB.fingerprint, active=True)
    return Target("n1", (Situation("db", DB, state, {"n2": Member({"db": STOPPED})}, holder="n2"),), {})


@pytest.mark.parametrize("meanwhile", [{"n2": "b"}, {"n1": "a", "n2": "b"}])
def test_a_node_that_has_rejoined_gets_time_to_report_once_for_each_claim(meanwhile):
    machine = FenceMachine("n2")
    machine.observe(0, {"n1": "a", "n2": "b"})
    machine.observe(4, meanwhile)
    assert machine.for_service(5, silent_owner(), "db")
    machine.observe(8, {"n1": "second", "n2": "b"})
    assert not machine.for_service(10, silent_owner(), "db")
    machine.observe(30, {"n1": "third", "n2": "b"})
    assert not machine.for_service(37, silent_owner(), "db")
    assert machine.for_service(38, silent_owner(), "db")
    assert not machine.for_service(38, silent_owner(token=9), "db")
    machine.observe(39, {"n2": "b"})
    assert machine.for_service(39, silent_owner(token=9), "db"), "it has left again"


def test_former_nodes_and_services_are_forgotten_unless_a_claim_remains():
    machine = FenceMachine("n2")
    machine.observe(0, {"n2": "b", "n3": "c"})
    machine.observe(0, {"n1": "a", "n2": "b"})
    assert not machine.for_service(0, silent_owner(), "db")
    machine.observe(0, {"n2": "b"})
    for now, states, remembered in (
        (1, {"db": State()}, {"db", "n1", "n3"}),
        (REMOVAL_RETENTION_SECONDS, {"db": BLOCKED}, {"db", "n1"}),
        (REMOVAL_RETENTION_SECONDS, {}, set()),
    ):
        machine.forget_unused(now, states)
        assert {*machine._removed_at, *machine._first_rejoins} == remembered
