"""The define protocol against a simulated registry, with lost, duplicated and delayed messages and with crashes.

The simulation is in `define_world`. `test_dcm_admission.py` covers defines with join tokens.
"""

import heapq
import itertools
import random
from typing import Any

import msgspec
import pytest
from covey.bus.machine import ImpossibleTransition
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import ClusterDefinition, NodeTable, PendingDefine, Replica, ServerList
from covey.components.dcm.membership import define_coordinator as member
from covey.components.dcm.membership import define_participant
from covey.components.dcm.membership.define_validation import DefineRequest, RegistryState
from covey.components.dcm.messages import (
    Abort,
    Aborted,
    Commit,
    Committed,
    Declined,
    Prepare,
    Prepared,
)
from covey.components.dcm.node_transactions import NodeEntry
from covey.components.dcm.settings import DEFINE_PROBE_RETRY_SECONDS, MAX_CACHED_OUTCOMES
from covey.components.interfaces.health import Finding, NodeReport, ProbeResult
from covey.errors import (
    AlreadyDefined,
    CoveyError,
    IdentityClone,
    IdentityConflict,
    Preflight,
    ReadOnly,
    Refused,
    Timeout,
    Unreachable,
    UsageError,
)
from support.dcm.define_world import ADDRESS, CLUSTER, Registry, World, node

# --- success --------------------------------------------------------------------------------------------------


def test_a_define_passes_through_all_its_steps_in_order() -> None:
    world = World()
    world.request()
    world.run()
    assert world.steps == [f"d{step}" for step in range(1, 15)]
    assert world.ended[0].node == world.local == node(2, definition_id=f"{0:0>31}d")
    world.check()


def test_the_requested_number_and_name_are_used() -> None:
    world = World()
    world.request(number=7, name="db", id="machine-2")
    world.run()
    assert world.local is not None
    assert (world.local.number, world.local.name) == (7, "db")
    world.check()


def test_the_commit_carries_the_cluster_servers_and_nodes() -> None:
    machine, now = (
        member.DefineCoordinator(
            DefineRequest(ADDRESS), transaction="t", definition_id="d" * 32, cluster=CLUSTER, resolvers=()
        ),
        0.0,
    )
    machine.step(now, member.Requested())
    machine.step(now, member.BeginRecorded(3))
    machine.step(now, member.ResponseReceived(Prepared("t", "machine-2", "n2", ("127.1.0.2/16",), 7400)))
    registry_state = RegistryState((NodeEntry(node(1), 1),), frozenset({1}), ServerList((1,), 1, 4))
    machine.step(now, registry_state)
    commit = machine.step(now, member.WriteFinished(True, 5))[-1]
    assert isinstance(commit, member.Send)
    assert isinstance(commit.message, Commit)
    replica = commit.message.replica
    assert replica.cluster == CLUSTER
    assert replica.servers == ServerList((1,), 1, 4)
    assert replica.nodes == NodeTable({1: node(1), 2: node(2, definition_id="d" * 32)}, 5)


@pytest.mark.parametrize(
    ("now", "problems", "state"),
    [
        (1.5, ("timeout", "timeout"), "preparing"),
        (1.5, ("timeout", ""), "reading"),
        (DEFINE_PROBE_RETRY_SECONDS, ("timeout", "timeout"), "reading"),
    ],
)
def test_a_new_node_that_reaches_no_member_is_asked_again(now: float, problems: tuple[str, ...], state: str) -> None:
    machine = member.DefineCoordinator(
        DefineRequest(ADDRESS), transaction="t", definition_id="d" * 32, cluster=CLUSTER, resolvers=()
    )
    machine.step(0.0, member.Requested())
    machine.step(0.0, member.BeginRecorded(3))
    report = NodeReport(probes=tuple(ProbeResult(0, "127.1.0.1:7400", problem) for problem in problems))
    machine.step(now, member.ResponseReceived(Prepared("t", "machine-2", "n2", (), 7400, report=report)))
    assert machine.state == state


# --- refusals, which change nothing ---------------------------------------------------------------------------


def expect_refusal(world: World, **options: Any) -> CoveyError:
    before = dict(world.registry.data)
    local = world.local
    number = world.request(**options)
    world.run()
    error = world.ended[number].error
    assert error is not None
    decisions = node_transactions.decision_key("")
    after = {key: value for key, value in world.registry.data.items() if not key.startswith(decisions)}
    assert after == {key: value for key, value in before.items() if not key.startswith(decisions)}
    assert world.local == local
    assert world.disk == {}
    return error


def test_an_unexpected_id_is_refused() -> None:
    assert isinstance(expect_refusal(World(), id="machine-9"), IdentityConflict)


@pytest.mark.parametrize("options", [{"number": 1}, {"name": "n1"}])
def test_a_number_or_name_in_use_is_refused(options: dict[str, Any]) -> None:
    assert isinstance(expect_refusal(World(), **options), AlreadyDefined)


def test_an_address_in_use_is_refused() -> None:
    world = World()
    world.registry = Registry(node(1), node(3, addresses=("127.1.0.2/8",)))
    error = expect_refusal(world)
    assert isinstance(error, AlreadyDefined)
    assert "127.1.0.2 belongs to n3" in error.message


def test_an_invalid_name_is_refused() -> None:
    assert isinstance(expect_refusal(World(), name="42"), UsageError)


def test_a_node_that_is_already_defined_is_refused() -> None:
    world = World()
    world.registry = Registry(node(1), node(2))
    world.local = node(2)
    assert isinstance(expect_refusal(world), AlreadyDefined)


def test_a_clone_must_not_erase_its_original() -> None:
    world = World()
    world.registry = Registry(node(1), node(3, id="machine-2"))
    world.online = frozenset({1, 3})
    error = expect_refusal(world)
    assert isinstance(error, IdentityClone)
    assert "127.1.0.3:7400" in error.message


def test_a_registry_server_is_not_erased() -> None:
    world = World()
    world.registry = Registry(node(1), node(3, id="machine-2"))
    world.servers = ServerList((1, 3), 1)
    assert isinstance(expect_refusal(world), Refused)


def test_an_unreachable_new_node_fails_the_define() -> None:
    world = World()
    world.newcomer = None
    number = world.request()
    run_until_state(world, "preparing")
    world.to_member(number, member.PeerFailed(Unreachable("no answer")))
    world.run()
    assert isinstance(world.ended[number].error, Unreachable)


def test_a_registry_without_quorum_makes_the_define_time_out() -> None:
    world = World()
    world.registry_up = False
    number = world.request()
    world.run(60)
    assert isinstance(world.ended[number].error, Timeout)
    world.registry_up = True
    world.run()
    world.check()


# --- older definitions ----------------------------------------------------------------------------------------


def test_an_older_definition_in_the_registry_is_replaced() -> None:
    world = World()
    world.registry = Registry(node(1), node(3, id="machine-2", name="old", addresses=("127.1.0.9/16",)))
    world.request()
    world.run()
    assert [entry.definition.name for entry in world.registry.nodes()] == ["n1", "n2"]
    world.check()


def test_an_older_definition_with_the_same_number_name_and_address_is_replaced() -> None:
    world = World()
    world.registry = Registry(node(1), node(2))
    world.request(number=2)
    world.run()
    assert world.local == node(2, definition_id=f"{0:0>31}d")
    world.check()


def test_a_stale_local_definition_is_replaced() -> None:
    world = World()
    world.local = node(9, definition_id="9" * 32, id="machine-2")
    world.request()
    world.run()
    assert world.local is not None
    assert world.local.number == 2
    world.check()


# --- concurrent defines ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"number": 5}, {"name": "db"}])
def test_only_one_of_two_concurrent_defines_of_a_node_succeeds(options: dict[str, Any]) -> None:
    world = World()
    world.request(**options)
    world.request(**options)
    world.run()
    assert sorted(end.node is not None for end in world.ended.values()) == [False, True]
    world.check()


@pytest.mark.parametrize("field", ["number", "name", "id", "addresses"])
def test_only_one_of_two_conflicting_definitions_is_written(field: str) -> None:
    registry = Registry(node(1))
    first, second = node(2), node(3)
    second = msgspec.structs.replace(second, **{field: getattr(first, field)})
    assert [registry.txn(node_transactions.define(definition))[0] for definition in (first, second)] == [True, False]
    registry.check()


def test_another_number_is_chosen_if_the_first_is_taken_concurrently() -> None:
    world = World()
    number = world.request()
    machine = world.members[number]
    assert machine is not None
    while machine.state != "writing":
        world.now, _, action = heapq.heappop(world.agenda)
        action()
    world.registry.txn(node_transactions.define(node(2, id="other", name="quick", addresses=("127.1.0.8/16",))))
    world.run()
    assert world.local is not None
    assert world.local.number == 3
    world.check()


# --- faults ---------------------------------------------------------------------------------------------------


def count_work_units() -> int:
    world = World()
    world.request()
    world.run()
    return world.count


WORK_UNITS = count_work_units()


@pytest.mark.parametrize("victim", ["member", "newcomer"])
@pytest.mark.parametrize("crash_point", range(1, WORK_UNITS + 1))
def test_a_crash_of_either_side_at_any_step_leaves_all_or_none(victim: str, crash_point: int) -> None:
    world = World()
    world.crash_at = {crash_point: victim}
    world.request()
    world.run()
    world.check()
    if victim == "newcomer":
        assert (world.ended[0].node is not None) == (world.local is not None)


@pytest.mark.parametrize("crash_points", list(itertools.combinations(range(1, WORK_UNITS + 4), 2)))
def test_two_crashes_leave_all_or_none(crash_points: tuple[int, int]) -> None:
    for victims in itertools.product(["member", "newcomer"], repeat=2):
        world = World()
        world.crash_at = dict(zip(crash_points, victims, strict=True))
        world.request()
        world.run()
        world.check()


def count_messages() -> int:
    world = World()
    world.request()
    world.run()
    return world.messages


@pytest.mark.parametrize("fault", ["lose", "twice"])
def test_a_define_succeeds_if_any_one_message_is_lost_or_duplicated(fault: str) -> None:
    for number in range(1, count_messages() + 1):
        world = World()
        getattr(world, fault).add(number)
        world.request()
        world.run()
        world.check()
        assert world.ended[0].node == world.local is not None, number


@pytest.mark.parametrize("step", [f"d{step}" for step in range(1, 15)])
def test_a_partition_at_any_step_leaves_all_or_none(step: str) -> None:
    for seconds in (2.0, 20.0, 45.0):
        world = World()
        world.on_step[step] = lambda world=world, seconds=seconds: setattr(world, "cut_until", world.now + seconds)
        world.request()
        world.run()
        world.check()
        if seconds == 2.0:
            assert world.ended[0].node is not None


@pytest.mark.parametrize("step", [f"d{step}" for step in range(1, 15)])
@pytest.mark.parametrize("partition_seconds", [0.0, 8.0])
def test_a_registry_outage_at_any_step_leaves_all_or_none(step: str, partition_seconds: float) -> None:
    """The outage outlasts the rollback, but the partition does not, so the member's last message arrives."""
    world = World()

    def start_faults() -> None:
        world.registry_up = False
        world.cut_until = world.now + partition_seconds
        world.after(60.0, lambda: setattr(world, "registry_up", True))

    world.on_step[step] = start_faults
    world.request()
    world.run()
    world.check()


def test_a_preflight_error_refuses_the_define_and_a_warning_is_returned() -> None:
    world = World()
    world.findings = (Finding("doctor.unreachable", "error", None, "no way", "open it"),)
    before = dict(world.registry.data)
    world.request()
    world.run()
    error = world.ended[0].error
    assert isinstance(error, Preflight)
    assert "[doctor.unreachable] no way" in error.message
    assert (world.local, world.disk, world.registry.data) == (None, {}, before)
    world.findings = (Finding("doctor.version", "warning", None, "older"),)
    world.request()
    world.run()
    assert world.ended[1].findings == world.findings
    world.check()


def test_the_crash_points_cover_both_outcomes() -> None:
    outcomes = set()
    for crash_point in range(1, WORK_UNITS + 1):
        world = World()
        world.crash_at = {crash_point: "member"}
        world.request()
        world.run()
        outcomes.add(world.local is not None)
    assert outcomes == {True, False}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(300))
def test_message_faults_and_crashes_leave_all_or_none(seed: int) -> None:
    world = World(seed, loss=0.25, double=0.3, late=3.0)
    rng = random.Random(seed)
    world.crash_at = {rng.randrange(1, 40): rng.choice(["member", "newcomer"]) for _ in range(seed % 4)}
    world.request()
    if seed % 3 == 0:
        world.after(rng.random() * 5, lambda: world.request() and None)
    world.run(600)
    world.loss = 0.0
    world.run(2000)
    world.check()
    for number, end in world.ended.items():
        if end.node is not None and len(world.members) == 1:
            assert world.local == end.node, f"request {number}"


def run_until_state(world: World, state: str) -> None:
    """Run until the first request's state machine is in this state."""
    machine = world.members[0]
    assert machine is not None
    while machine.state != state:
        world.now, _, action = heapq.heappop(world.agenda)
        action()


def test_a_define_is_rolled_back_if_the_new_node_stops_responding_after_the_write() -> None:
    world = World()
    number = world.request()
    run_until_state(world, "committing")
    assert len(world.registry.nodes()) == 2
    world.newcomer = None
    world.run(world.now + 15)
    assert isinstance(world.ended[number].error, Timeout)
    assert len(world.registry.nodes()) == 1
    world.restart()
    world.run()
    world.check()


def test_a_write_that_may_have_happened_is_rolled_back() -> None:
    world = World()
    number = world.request()
    run_until_state(world, "writing")
    machine = world.members[number]
    assert machine is not None
    written = node_transactions.define(
        node(2, definition_id=machine.definition_id), begin_revision=machine._begin_revision
    )
    world.registry.txn(written, "t0-1")
    world.agenda.clear()
    world.to_member(number, member.RegistryFailed(Timeout("the answer was lost")))
    world.to_member(number, member.RegistryFailed(ReadOnly("writes are closed"), definite=True))
    world.run()
    assert isinstance(world.ended[number].error, ReadOnly)
    world.check()
    assert len(world.registry.nodes()) == 1


@pytest.mark.parametrize("responses", [(), (member.WriteFinished(False),)], ids=["no response", "a stale conflict"])
def test_a_write_that_cannot_be_rolled_back_defines_the_node_on_both_sides(responses: tuple[Any, ...]) -> None:
    world = World()
    number = world.request()
    run_until_state(world, "writing")
    while len(world.registry.nodes()) < 2:
        world.now, _, action = heapq.heappop(world.agenda)
        action()
    world.agenda.clear()
    world.feed_newcomer(None)  # This sets the new node's timer again.
    world.registry_up = False
    for response in (member.RegistryFailed(Timeout("the response was lost")), *responses):
        world.to_member(number, response)
    world.run(world.now + 20)
    assert "may still become defined" in str(world.ended[number].error)
    world.registry_up = True
    world.run()
    world.check()
    assert world.local is not None


def test_a_slow_rollback_keeps_the_reason_for_the_refusal() -> None:
    world = World()
    number = world.request(name="n1")
    run_until_state(world, "rolling_back")
    world.to_member(number, member.RegistryFailed(Timeout("the response was lost")))
    world.run()
    assert isinstance(world.ended[number].error, AlreadyDefined)


def test_a_definitely_refused_write_needs_no_rollback() -> None:
    world = World()
    number = world.request()
    run_until_state(world, "writing")
    world.agenda.clear()
    world.to_member(number, member.RegistryFailed(ReadOnly("writes are closed"), definite=True))
    assert isinstance(world.ended[number].error, ReadOnly)


def test_most_defines_succeed_on_a_bad_network() -> None:
    good = 0
    for seed in range(50):
        world = World(seed, loss=0.2, double=0.2, late=0.2)
        world.request()
        world.run()
        good += world.ended[0].node is not None
    assert good >= 45


# --- each state machine alone ---------------------------------------------------------------------------------


def deliver(machine: define_participant.DefineParticipant, message: Any, **changes: Any) -> list[Any]:
    facts = define_participant.NodeFacts("machine-2", "n2", ("127.1.0.2/16",), 7400)
    return machine.step(0.0, define_participant.MessageReceived(1, message, msgspec.structs.replace(facts, **changes)))


PREPARE = Prepare("t", CLUSTER, "d" * 32, ("127.1.0.1:7400",))
REPLICA = Replica(CLUSTER, node(2, definition_id="d" * 32), ServerList((1,), 1), NodeTable({}))


def responses(effects: list[Any]) -> list[Any]:
    return [effect.message for effect in effects if isinstance(effect, define_participant.Respond)]


def test_the_new_node_responds_only_after_the_write_is_durable() -> None:
    machine = define_participant.DefineParticipant()
    assert responses(deliver(machine, PREPARE)) == []
    assert responses(deliver(machine, PREPARE)) == []
    (first, second) = responses(machine.step(0.0, define_participant.PendingStored("t")))
    assert first == second == Prepared("t", "machine-2", "n2", ("127.1.0.2/16",), 7400)
    assert responses(deliver(machine, Commit("t", REPLICA))) == []
    effects = machine.step(0.0, define_participant.CommittedLocal("t"))
    assert responses(effects) == [Committed("t")]
    assert effects[-1] == define_participant.JoinNow(CLUSTER.id)
    assert responses(deliver(machine, Commit("t", REPLICA))) == [Committed("t")]
    assert responses(deliver(machine, Abort("t"))) == [Committed("t")]


def test_a_commit_that_was_not_prepared_is_refused() -> None:
    machine = define_participant.DefineParticipant()
    assert responses(deliver(machine, Commit("t", REPLICA)))[0].code == "dcm.not_defined"
    deliver(machine, PREPARE)
    machine.step(0.0, define_participant.PendingStored("t"))
    other = Commit("t", msgspec.structs.replace(REPLICA, node=node(2, definition_id="e" * 32)))
    assert responses(deliver(machine, other))[0].code == "dcm.not_defined"


def test_a_pending_define_blocks_only_its_own_cluster() -> None:
    machine = define_participant.DefineParticipant()
    deliver(machine, PREPARE)
    machine.step(0.0, define_participant.PendingStored("t"))
    assert responses(deliver(machine, msgspec.structs.replace(PREPARE, transaction="u")))[0].code == "dcm.busy"
    other = msgspec.structs.replace(PREPARE, transaction="v", cluster=ClusterDefinition("other", "e" * 32))
    deliver(machine, other)
    assert len(responses(machine.step(0.0, define_participant.PendingStored("v")))) == 1
    assert sorted(machine.defines) == ["t", "v"]


@pytest.mark.parametrize(
    ("changes", "code"),
    [({"id": None, "id_problem": "no card"}, "identity.unreadable")],
)
def test_a_new_node_with_an_unreadable_id_declines_with_the_reason(changes: dict[str, Any], code: str) -> None:
    (response,) = responses(deliver(define_participant.DefineParticipant(), PREPARE, **changes))
    assert isinstance(response, Declined)
    assert response.code == code
    assert "no card" in response.message


def test_a_commit_is_declined_while_the_node_is_online_in_that_cluster() -> None:
    machine = define_participant.DefineParticipant()
    deliver(machine, PREPARE)
    machine.step(0.0, define_participant.PendingStored("t"))
    assert responses(deliver(machine, Commit("t", REPLICA), online=True))[0].code == "dcm.node_online"


def test_a_disk_error_is_reported_and_leaves_nothing_pending() -> None:
    machine = define_participant.DefineParticipant()
    deliver(machine, PREPARE)
    (response,) = responses(machine.step(0.0, define_participant.LocalFailed("t", "no space left")))
    assert "no space left" in response.message
    assert not machine.defines


def test_an_in_doubt_node_queries_with_back_off_until_it_gets_the_outcome() -> None:
    machine = define_participant.DefineParticipant()
    pending = PendingDefine("t", CLUSTER, "d" * 32, ("127.1.0.1:7400",))
    assert machine.step(0.0, define_participant.Restarted((pending,))) == [define_participant.QueryOutcome(pending)]
    delays, now = [], 0.0
    for _ in range(8):
        machine.step(now, define_participant.OutcomeUnavailable("t"))
        assert machine.deadline is not None
        delays.append(machine.deadline - now)
        now = machine.deadline
        assert machine.step(now) == [define_participant.QueryOutcome(pending)]
    assert delays == [2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0, 60.0]
    assert machine.step(now, define_participant.OutcomeReceived("t", None)) == [
        define_participant.Drop("t", CLUSTER.id)
    ]
    machine.step(now, define_participant.Dropped("t"))
    assert not machine.defines
    assert responses(deliver(machine, PREPARE)) == [Aborted("t")]


def test_a_pending_define_is_dropped_when_its_cluster_is_forgotten() -> None:
    machine = define_participant.DefineParticipant()
    other = PendingDefine("u", ClusterDefinition("other", "e" * 32), "e" * 32)
    machine.step(0.0, define_participant.Restarted((PendingDefine("t", CLUSTER, "d" * 32), other)))
    assert machine.step(1.0, define_participant.Forgotten(CLUSTER.id)) == [define_participant.Drop("t", CLUSTER.id)]
    assert machine.step(1.0, define_participant.OutcomeReceived("t", REPLICA)) == [], "a late outcome is ignored"
    machine.step(1.0, define_participant.Dropped("t"))
    assert sorted(machine.defines) == ["u"]


def test_a_message_of_an_old_define_changes_nothing_after_a_restart() -> None:
    machine = define_participant.DefineParticipant()
    definition = node(2, definition_id="d" * 32, id="machine-2")
    assert responses(deliver(machine, Commit("t", REPLICA), definition=definition, online=True)) == [Committed("t")]
    (response,) = responses(deliver(machine, PREPARE, definition=definition, online=True))
    assert response.local == definition
    assert not machine.defines


def test_the_cache_of_outcomes_is_bounded() -> None:
    machine = define_participant.DefineParticipant()
    for number in range(3 * MAX_CACHED_OUTCOMES):
        deliver(machine, msgspec.structs.replace(PREPARE, transaction=str(number)))
        machine.step(0.0, define_participant.PendingStored(str(number)))
        deliver(machine, Abort(str(number)))
        machine.step(0.0, define_participant.Dropped(str(number)))
    assert len(machine._outcomes) == MAX_CACHED_OUTCOMES


def test_an_impossible_transition_names_the_state_and_the_input() -> None:
    machine = member.DefineCoordinator(
        DefineRequest(ADDRESS), transaction="t", definition_id="d" * 32, cluster=CLUSTER, resolvers=()
    )
    with pytest.raises(ImpossibleTransition, match=r"new \+ WriteFinished"):
        machine.step(0.0, member.WriteFinished(True))


# --- the transactions -----------------------------------------------------------------------------------------


def test_an_aborted_define_cannot_be_written_later() -> None:
    registry = Registry(node(1))
    done, begun = registry.txn(node_transactions.begin_define(node(2).definition_id, ""))
    assert done
    assert registry.txn(node_transactions.abort_define(node(2).definition_id, begun))[0]
    assert not registry.txn(node_transactions.define(node(2), begin_revision=begun))[0]


def test_a_written_define_cannot_be_aborted() -> None:
    registry = Registry(node(1))
    _, begun = registry.txn(node_transactions.begin_define(node(2).definition_id, ""))
    assert registry.txn(node_transactions.define(node(2), begin_revision=begun))[0]
    assert not registry.txn(node_transactions.abort_define(node(2).definition_id, begun))[0]
    assert registry.definition_state(node(2).definition_id) == "defined"


def test_an_undefine_frees_every_key_except_the_decision() -> None:
    registry = Registry(node(1), node(2))
    (entry,) = [entry for entry in registry.nodes() if entry.definition.number == 2]
    assert registry.txn(node_transactions.undefine(entry))[0]
    registry.check()
    assert not registry.txn(node_transactions.define(node(2)))[0]
    assert registry.txn(node_transactions.define(node(2, definition_id="f" * 32)))[0]
    assert not registry.txn(node_transactions.undefine(entry))[0]


def test_changing_an_id_requires_a_current_entry_and_an_unused_id() -> None:
    registry = Registry(node(1), node(2))
    (entry,) = [entry for entry in registry.nodes() if entry.definition.number == 2]
    assert not registry.txn(node_transactions.modify(entry, id="machine-1"))[0]
    assert registry.txn(node_transactions.modify(entry, id="card-8"))[0]
    registry.check()
    assert not registry.txn(node_transactions.modify(entry, id="card-9"))[0]
    assert registry.txn(node_transactions.define(node(3, id="machine-2")))[0]


@pytest.mark.parametrize("text", ["a/b", "ä" * 128, "a b", "..", "x" * 128, "%2F"])
def test_any_id_gives_a_valid_registry_key(text: str) -> None:
    from covey.components.records.registry_keys import check_key

    for key in node_transactions.index_keys(node(2, id=text)):
        assert check_key(key) == key
        assert key.count("/") == (2 if key.startswith("/addresses/") else 3)


def test_different_ids_give_different_keys() -> None:
    texts = ["a/b", "a%2Fb", "ä" * 128, "ä" * 127 + "ö", "x" * 128, "x" * 127 + "y"]
    assert len({node_transactions.index_keys(node(2, id=text))[1] for text in texts}) == len(texts)
