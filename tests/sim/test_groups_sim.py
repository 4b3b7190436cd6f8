"""Groups in the simulator: all members see one sequence of events despite loss, crashes, partitions and elections."""

import pytest
from covey.components.groups.requests import Broadcast, LeaveGroup, Show
from covey.errors import CoordinatorChanged, Frozen, NotFound
from support.groups_world import GROUP, formed_cluster


def test_members_see_one_sequence_of_joins_and_messages() -> None:
    cluster = formed_cluster(1, 3)
    first, *others = cluster.members
    start = first.cursor
    for n in range(10):
        for member in cluster.members:
            member.broadcast(f"{member.name} {n}")
    cluster.converge()
    assert all(member.texts[-30:] == first.texts[-30:] for member in others)
    assert first.cursor > start + 30
    for name in ("p1", "p2", "p3"):  # Each member's own messages keep their order.
        own = [text for text in first.texts if text.startswith(f"{name} ")]
        assert own == [f"{name} {n}" for n in range(10)]
    cluster.check_outcomes()


def test_a_new_members_first_event_is_its_own_join() -> None:
    cluster = formed_cluster(2, 3)
    late = cluster.add_member(2, "late")
    cluster.converge()
    assert [member.member for member in late.join_request.result.members][-1] == "late"
    assert late.events[0].kind == "joined" and late.events[0].who[0].client == "late"
    status = late.ask(Show(GROUP))
    missing = late.ask(Show("none"))
    cluster.world.run(0.1)
    assert [(m.node, m.member) for m in status.result.members][-1] == (2, "late")
    assert isinstance(missing.error, NotFound)


def test_a_leave_is_delivered_to_the_others_and_ends_the_right_to_send() -> None:
    cluster = formed_cluster(3, 3)
    leaver, other = cluster.members[0], cluster.members[1]
    left = leaver.ask(LeaveGroup(GROUP, "p1"))
    refused = leaver.ask(Broadcast(GROUP, "p1", b"after"))
    cluster.world.run(1.0)
    assert left.error is None
    assert refused.error is not None and refused.error.code == "groups.not_member"
    assert other.events[-1].kind == "left" and [m.client for m in other.events[-1].who] == ["p1"]


def test_simultaneous_membership_changes_share_one_view_and_precede_messages() -> None:
    cluster = formed_cluster(4, 3)
    cluster.log.max_latency = 0.5  # Later proposals queue up behind the first message.
    sender = cluster.members[0]
    view = cluster.world.machine(1, "groups").replica.get(GROUP).view
    for n in range(3):
        sender.broadcast(f"m{n}")
    cluster.world.run(0.02)
    for name in ("x", "y", "z"):
        cluster.add_member(2, name)
    cluster.kill(cluster.members[2])
    cluster.world.run(8)
    events = cluster.members[1].events[-5:]
    assert [event.kind for event in events] == ["message", "failed", "joined", "message", "message"]
    assert sorted(member.client for member in events[2].who) == ["x", "y", "z"]
    assert [event.view for event in events] == [view, view + 1, view + 1, view + 1, view + 1]


def test_a_disconnected_client_fails_at_every_member() -> None:
    """INV-26."""
    cluster = formed_cluster(5, 3)
    cluster.kill(cluster.members[2])
    for other in cluster.members[:2]:
        cluster.world.eventually(lambda o=other: o.kinds()[-1] == "failed", 0.5, "the failure is seen")
        assert [member.client for member in other.events[-1].who] == ["p3"]


def test_a_node_failure_removes_its_members_in_one_event_per_group() -> None:
    cluster = formed_cluster(6, 4)
    for name in ("q1", "q2"):
        cluster.add_member(4, name)
    for number in (1, 2, 4):
        cluster.add_member(number, f"other{number}", "other")
    cluster.converge()
    cluster.crash_node(4)
    cluster.install_view(1, 2, 3)
    watcher = cluster.members[0]
    cluster.world.eventually(lambda: watcher.kinds()[-1] == "failed", 1.0, "the failure is seen")
    assert {member.client for member in watcher.events[-1].who} == {"p4", "q1", "q2"}
    cluster.converge()
    assert [m.node for m in cluster.world.machine(1, "groups").replica.get("other").members.values()] == [1, 2]


def test_a_new_coordinator_recovers_all_decisions_of_a_failed_one() -> None:
    cluster = formed_cluster(7, 5)
    for n in range(5):
        cluster.members[3].broadcast(f"before {n}")
    cluster.crash_node(1)
    cluster.world.run(0.2)
    cluster.elect(2)
    cluster.install_view(2, 3, 4, 5)
    cluster.converge()
    cluster.check_outcomes()
    assert all(op.error is None for _, op in cluster.members[3].broadcasts)


@pytest.mark.parametrize("step", ["before the log", "in the log", "answered"])
def test_a_message_is_delivered_once_if_the_coordinator_dies_before_announcing_it(step: str) -> None:
    """INV-24: the next coordinator announces a decision that is in the log, and any other is proposed again."""
    cluster = formed_cluster(8, 3)
    before = len(cluster.log.decisions)
    if step == "before the log":
        cluster.log.max_latency = 5.0
    sender = cluster.members[1]
    operation = sender.broadcast("in the balance")
    if step == "before the log":
        cluster.world.run(0.02)
        assert len(cluster.log.decisions) == before
    else:
        cluster.world.eventually(lambda: len(cluster.log.decisions) > before, 1.0, "it is in the log")
    if step == "answered":
        for other in (2, 3):  # The announcements are lost with their sender.
            cluster.world.cut(1, other, one_way=True)
        cluster.world.run(0.01)
    cluster.restart_groups(1)
    cluster.log.max_latency = 0.003
    cluster.world.heal()
    cluster.world.eventually(lambda: operation.done, 5.0, "the speaker knows")
    cluster.converge()
    assert operation.error is None
    assert cluster.members[0].texts.count("in the balance") == 1
    cluster.world.run(6.0)  # The failed coordinator's append now commits, and is void.
    cluster.restart_groups(1)
    cluster.converge()
    cluster.check_outcomes()


def test_a_minority_gets_one_frozen_and_one_thawed_event() -> None:
    """INV-27: groups on the minority side freeze and commit nothing."""
    cluster = formed_cluster(10, 3)
    isolated = cluster.members[2]
    cluster.isolate(3)
    cluster.world.run(0.1)
    request = isolated.broadcast("anybody?")
    cluster.world.run(7.0)
    assert isinstance(request.error, Frozen)
    refused = isolated.broadcast("still?")
    cluster.world.run(0.1)
    assert isinstance(refused.error, Frozen)
    assert isolated.kinds().count("frozen") == 1
    count = isolated.cursor
    cluster.members[0].broadcast("we go on")
    cluster.world.run(2.0)
    assert cluster.members[0].texts[-1] == "we go on"
    assert isolated.cursor == count
    cluster.rejoin()
    cluster.converge()
    assert isolated.kinds().count("thawed") == 1
    after = isolated.events[isolated.kinds().index("frozen") + 1 :]
    assert next(e.body for e in after if e.kind == "message") == b"we go on", (
        "missed events are delivered after thawing"
    )
    assert "anybody?" not in cluster.members[0].texts
    cluster.check_outcomes()


def test_clients_of_a_removed_node_rejoin_only_as_new_members() -> None:
    cluster = formed_cluster(11, 3)
    isolated = cluster.members[2]
    cluster.isolate(3)
    cluster.install_view(1, 2)
    cluster.world.run(7.0)
    watcher = cluster.members[0]
    assert watcher.kinds()[-1] == "failed"
    isolated.alive = False
    cluster.return_node(3)
    again = cluster.add_member(3, "p3")
    cluster.converge()
    assert again.joined is not None and again.joined > watcher.events[-1].sequence - 10
    members = cluster.world.machine(1, "groups").replica.get(GROUP).members
    assert [key for key in members if key[0] == 3] == [(3, "n3.2", "p3")]


def test_a_proposal_whose_commit_is_not_confirmed_fails_with_an_unknown_outcome() -> None:
    cluster = formed_cluster(12, 3)
    cluster.log.response_loss = 1.0  # The log commits but never responds.
    operation = cluster.members[1].broadcast("who knows")
    cluster.world.run(12.0)
    assert operation.error is not None and operation.error.code in ("core.timeout", "groups.frozen")
    cluster.log.response_loss = 0.0
    cluster.converge()
    cluster.check_outcomes()


def test_a_withdrawn_proposal_has_no_effect() -> None:
    cluster = formed_cluster(13, 3)
    cluster.world.cut(2, 1, one_way=True)  # Heartbeats arrive, but proposals do not.
    operation = cluster.members[1].broadcast("unheard")
    cluster.world.run(6.5)
    cluster.world.heal()
    cluster.world.eventually(lambda: operation.done, 2.0)
    assert isinstance(operation.error, CoordinatorChanged)
    cluster.converge()
    cluster.check_outcomes()


def test_members_that_died_during_a_restart_of_the_groups_process_fail() -> None:
    cluster = formed_cluster(14, 3)
    dead = cluster.members[2]
    dead.alive = False
    cluster.restart_groups(3)
    watcher = cluster.members[0]
    cluster.world.eventually(lambda: watcher.kinds()[-1] == "failed", 3.0, "the failure is seen")
    assert [member.client for member in watcher.events[-1].who] == ["p3"]


def test_a_restarted_cluster_reads_its_groups_back_from_the_log() -> None:
    cluster = formed_cluster(15, 3)
    sequence = cluster.members[0].cursor
    for number in (1, 2, 3):
        cluster.crash_node(number)
    for number in (1, 2, 3):
        cluster.world.start(number)
    cluster.elect(2)
    cluster.install_view(1, 2, 3)
    fresh = cluster.add_member(1, "fresh")
    cluster.converge()
    assert fresh.joined is not None and fresh.joined > sequence
    assert [m.member for m in fresh.join_request.result.members] == ["fresh"]
    cluster.check_outcomes()
