"""The leader turns alerts, joins and leaves into one committed view at a time."""

import msgspec
import pytest
from covey.bus.machine import Send
from covey.components.interfaces.liveness import ViewReached
from covey.components.liveness.messages import (
    Alert,
    Configured,
    Heartbeat,
    HeartbeatAck,
    Join,
    JoinRefused,
    Leave,
    LeaveRequest,
    PeerDown,
    Removed,
    Suspect,
    ViewsAnnounced,
)
from covey.components.liveness.views import encode_delta, next_view
from covey.components.registry.messages import AppendSystem, ReadSystem, SystemAppended, SystemRead, SystemRefused
from support.liveness.stepper import NodeStepper


def leader(*numbers: int) -> NodeStepper:
    """Return node 1 as the leader of epoch 1, in a view with these other nodes."""
    node = NodeStepper(1)
    node.become_leader(*numbers)
    assert [m.number for m in node.machine.chain.members] == [1, *numbers]
    return node


def proposed_numbers(node: NodeStepper) -> list[int]:
    return [m.number for m in node.proposed().members]


# --- the first view and the log -------------------------------------------------------------------------------------


def test_a_leader_retries_reading_the_log_and_proposes_nothing_before() -> None:
    node = NodeStepper(1)
    node.set_primary(1, 1, "stale")
    assert node.sent(ReadSystem) == []
    node.set_primary(1, 1, "reads")
    node.receive(2, Join("b2", "n2"))
    node.advance(1.2)
    assert node.sent(ReadSystem) == [ReadSystem("views/1/0", "view")] * 3
    assert node.sent(AppendSystem) == []
    node.receive(1, SystemRead("views/1/0", (), 7), "registry")
    node.receive(1, SystemRead("views/9/0", (), 1), "registry")
    assert not node.machine.leading
    node.complete_log_read(1)
    assert node.machine.leading


def test_a_view_is_announced_only_after_its_commit() -> None:
    node = NodeStepper(1)
    node.set_primary(1, 1)
    node.complete_log_read(1)
    node.receive(2, Join("b2", "n2"))
    node.advance(3)
    entry = node.sent(AppendSystem)[0]
    assert set(node.sent(AppendSystem)) == {entry} and len(node.sent(AppendSystem)) >= 5
    assert (entry.id, entry.epoch, entry.kind, entry.slot, entry.keep) == ("view/1/1", 1, "view", "", 256)
    assert node.published() == [] and node.sent(ViewsAnnounced) == []
    node.commit(1)
    assert [v.id for v in node.sent(ViewsAnnounced, to=2)[0].views] == [(1, 1)]
    assert node.machine.phase == "member"


def test_simultaneous_joins_share_one_view() -> None:
    node = leader()
    node.receive(2, Join("b2", "n2"))
    node.advance(0.05)
    node.receive(3, Join("b3", "n3"))
    node.advance(0.06)
    assert proposed_numbers(node) == [1, 2, 3]
    assert [m.state for m in node.proposed().members] == ["pending online"] * 3


def test_the_first_append_is_read_back_and_the_stored_view_wins() -> None:
    """An earlier process in this epoch proposed another view with the same number, and the log accepted that one."""
    node = NodeStepper(1)
    node.set_primary(1, 1)
    node.complete_log_read(1)
    node.receive(2, Join("b2", "n2"))
    node.advance(0.15)
    append = node.sent(AppendSystem)[-1]
    earlier_proposal = next_view(None, 1, [node.proposed().members[0]], 5.0)
    node.log.append(msgspec.msgpack.encode(encode_delta(earlier_proposal, None)))
    node.take_effects()
    node.receive(1, SystemAppended(append.id, 1, 1), "registry")
    assert node.published() == [] and node.machine.chain.last is None
    node.complete_log_read(1)
    assert node.machine.chain.last == earlier_proposal
    node.receive(2, Join("b2", "n2"))
    node.advance(0.15)
    assert node.proposed().previous_hash == earlier_proposal.hash


def test_later_appends_are_not_read_back() -> None:
    node = leader(2)
    node.receive(3, Join("b3", "n3"))
    node.advance_with_acks(0.2, 2)
    node.receive(1, SystemAppended("view/1/2", 2, 1), "registry")
    assert node.sent(ReadSystem) == [] and node.machine.chain.id == (1, 2)


def test_a_new_leader_continues_the_chain_in_the_log() -> None:
    node = leader(2)
    second = NodeStepper(1, "c1", now=50.0)
    second.log = node.log
    second.set_primary(4, 1)
    second.complete_log_read(4)
    second.receive_heartbeat(2)
    second.advance(0.15)
    view = second.proposed()
    assert view.id == (4, 2) and view.previous == (1, 1)
    assert [(m.number, m.boot_id) for m in view.members] == [(1, "c1"), (2, "b2")]


def test_a_refusal_with_a_newer_epoch_ends_leadership() -> None:
    node = leader(2)
    node.receive(3, Join("b3", "n3"))
    node.advance_with_acks(0.2, 2)
    assert node.sent(AppendSystem) != []
    node.receive(1, SystemRefused("view/1/2", 0, "no quorum just now"), "registry")
    node.take_effects()
    node.advance_with_acks(0.6, 2)
    assert node.sent(AppendSystem) != [] and node.machine.leading
    node.receive(1, SystemRefused("view/1/2", 3, "epoch 3 has begun"), "registry")
    node.take_effects()
    node.advance_with_acks(3, 2)
    assert node.sent(AppendSystem) == [] and not node.machine.leading
    node.receive(1, SystemAppended("view/1/2", 2, 1), "registry")
    assert node.machine.chain.id == (1, 1)


def test_a_leader_that_resumes_its_epoch_repeats_the_same_proposal() -> None:
    node = leader(2)
    node.receive(3, Join("b3", "n3"))
    node.advance_with_acks(0.2, 2)
    entry = node.sent(AppendSystem)[-1]
    node.set_primary(0, 0, "stale")
    node.take_effects()
    node.advance_with_acks(1, 2)
    assert node.sent(AppendSystem) == [] and not node.machine.leading
    node.set_primary(1, 1)
    assert node.sent(AppendSystem) == [entry] and node.sent(ReadSystem) == []


# --- removals -------------------------------------------------------------------------------------------------------


def send_alert(node: NodeStepper, observer: int, *suspects: int) -> None:
    node.receive(
        observer, Alert(f"b{observer}", node.machine.chain.id, tuple(Suspect(suspect) for suspect in suspects))
    )


def test_a_member_is_removed_when_all_four_observers_suspect_it() -> None:
    node = leader(2, 3, 4, 5)
    node.feed(PeerDown(5))
    node.advance_with_acks(1.2, 2, 3, 4)
    send_alert(node, 2, 5)
    send_alert(node, 3, 5)
    node.advance_with_acks(1.2, 2, 3, 4)
    assert node.sent(AppendSystem) == []
    send_alert(node, 4, 5)
    node.advance_with_acks(0.2, 2, 3, 4)
    assert proposed_numbers(node) == [1, 2, 3, 4]
    node.commit(1)
    assert node.sent(Removed, to=5) == [Removed("b5", (1, 2))]
    assert [len(node.sent(ViewsAnnounced, to=n)) for n in (2, 3, 4, 5)] == [1, 1, 1, 0]


def test_duplicate_stale_and_non_member_alerts_do_not_count() -> None:
    node = leader(2, 3, 4, 5)
    for _ in range(5):
        send_alert(node, 2, 5)
        node.receive(7, Alert("b7", node.machine.chain.id, (Suspect(5),)))
        node.receive(3, Alert("former", node.machine.chain.id, (Suspect(5),)))
        node.receive(4, Alert("b4", (1, 0), (Suspect(5),)))
    node.advance_with_acks(1.5, 2, 3, 4, 5)
    assert node.sent(AppendSystem) == []


def test_a_withdrawn_or_expired_alert_does_not_count() -> None:
    node = leader(2, 3, 4, 5)
    node.advance_with_acks(0.2, 2, 3, 4, 5)
    send_alert(node, 2, 5)
    send_alert(node, 2)
    send_alert(node, 3, 5)
    send_alert(node, 4, 5)
    node.advance_with_acks(1.5, 2, 3, 4, 5)
    assert node.sent(AppendSystem) == []
    node.advance_with_acks(3, 2, 3, 4, 5)
    send_alert(node, 2, 5)
    node.advance_with_acks(1.5, 2, 3, 4, 5)
    assert node.sent(AppendSystem) == []


def test_in_a_cluster_of_two_the_leaders_suspicion_is_enough() -> None:
    node = leader(2)
    node.feed(PeerDown(2))
    node.advance(1.2)
    assert proposed_numbers(node) == [1]


def test_nearly_simultaneous_failures_share_one_view() -> None:
    node = leader(2, 3, 4)
    node.advance_with_acks(0.2, 2, 3, 4)
    node.feed(PeerDown(3))
    node.advance_with_acks(0.5, 2)
    node.feed(PeerDown(4))
    node.advance_with_acks(0.8, 2)
    send_alert(node, 2, 3)
    node.advance_with_acks(0.3, 2)
    assert node.sent(AppendSystem) == []
    send_alert(node, 2, 3, 4)
    node.advance_with_acks(0.5, 2)
    assert proposed_numbers(node) == [1, 2]


def test_a_long_standing_suspicion_does_not_delay_other_removals() -> None:
    node = leader(2, 3, 4, 5)
    for _ in range(5):
        send_alert(node, 2, 3)
        node.advance_with_acks(1, 2, 3, 4, 5)
    node.feed(PeerDown(5))
    for _ in range(2):
        send_alert(node, 2, 3)
        node.advance_with_acks(0.6, 2, 3, 4)
    node.take_effects()
    for observer in (2, 4, 3):
        send_alert(node, observer, *([3, 5] if observer == 2 else [5]))
    node.advance_with_acks(0.21, 2, 3, 4)
    assert proposed_numbers(node) == [1, 2, 3, 4]


def test_a_leader_removes_nobody_right_after_a_pause() -> None:
    node = leader(2)
    node.pause(30)
    node.advance(0.5)
    assert node.sent(AppendSystem) == []


# --- lagging and former members -------------------------------------------------------------------------------------


def test_a_lagging_member_is_caught_up_without_duplicates_in_flight() -> None:
    node = leader(2, 3)
    for number in (4, 5):
        node.receive(number, Join(f"b{number}", f"n{number}"))
        node.advance_with_acks(0.2, 2, 3, 4)
        node.commit(1)
    node.take_effects()
    node.receive_heartbeat(3, view=(1, 1))
    node.receive_heartbeat(3, view=(1, 1))
    (sent,) = node.sent(ViewsAnnounced, to=3)
    assert [v.id for v in sent.views] == [(1, 2), (1, 3)] and not sent.whole
    node.advance_with_acks(0.4, 2)
    node.receive_heartbeat(3, view=(1, 1))
    assert len(node.sent(ViewsAnnounced, to=3)) == 2


def test_a_joiner_gets_the_whole_history() -> None:
    node = leader(2)
    node.receive(3, Join("b3", "n3"))
    node.advance_with_acks(0.2, 2)
    node.commit(1)
    (sent,) = node.sent(ViewsAnnounced, to=3)
    assert [v.id for v in sent.views] == [(1, 1), (1, 2)]


def test_a_removed_node_that_acts_as_a_member_is_notified() -> None:
    node = leader(2, 3)
    node.receive(3, Leave("b3"))
    node.advance_with_acks(0.2, 2)
    node.commit(1)
    node.take_effects()
    node.receive_heartbeat(3, view=(1, 1))
    assert node.sent(Removed, to=3) == [Removed("b3", (1, 2))]
    for message in (Join("b3", "n3"), Leave("b3"), Configured("b3")):
        node.take_effects()
        node.receive(3, message)
        assert node.sent(Removed, to=3) == [Removed("b3", (1, 2))], message
    node.advance_with_acks(0.3, 2)
    assert node.sent(AppendSystem) == []


def test_only_members_get_the_leaders_epoch_in_acknowledgements() -> None:
    node = leader(2)
    node.receive_heartbeat(2)
    assert node.sent(HeartbeatAck, to=2)[-1].leader_epoch == 1
    node.receive_heartbeat(2, boot_id="former")
    assert node.sent(HeartbeatAck, to=2)[-1].leader_epoch == 0


def test_a_node_with_a_newer_view_or_another_leader_is_not_sent_removed() -> None:
    node = leader(2)
    node.receive_heartbeat(7, view=(2, 9))
    node.receive_heartbeat(8, leader_epoch=1)
    assert node.sent(Removed) == []


# --- joins under a number in use ------------------------------------------------------------------------------------


def test_a_node_that_restarted_replaces_its_old_boot_id_in_one_view_once_it_responds() -> None:
    node = leader(2, 3)
    node.advance_with_acks(0.2, 2, 3)
    node.receive(3, Join("c3", "n3"))
    (probe,) = node.sent(Heartbeat, to=3)
    node.receive(3, HeartbeatAck("c3", (0, 0), probe.sequence))
    node.advance_with_acks(0.2, 2)
    assert [(m.number, m.boot_id) for m in node.proposed().members] == [(1, "b1"), (2, "b2"), (3, "c3")]
    node.commit(1)
    assert node.sent(Removed, to=3) == [Removed("b3", (1, 2))]
    assert [m.boot_id for m in node.published()[-1].left] == ["b3"]
    assert [m.boot_id for m in node.published()[-1].joined] == ["c3"]


def test_a_clone_is_refused_when_the_old_boot_id_responds() -> None:
    node = leader(2, 3)
    node.advance_with_acks(0.2, 2, 3)
    node.receive(3, Join("clone", "n3"))
    (probe,) = node.sent(Heartbeat, to=3)
    node.receive(3, HeartbeatAck("b3", (1, 1), probe.sequence - 1))
    assert node.sent(JoinRefused) == []
    node.receive(3, HeartbeatAck("b3", (1, 1), probe.sequence))
    assert node.sent(JoinRefused, to=3) == [JoinRefused("clone", "clone")]
    node.advance_with_acks(2, 2, 3)
    assert node.sent(AppendSystem) == []


def test_a_new_boot_id_is_admitted_when_the_old_one_is_silent() -> None:
    node = leader(2, 3)
    node.advance_with_acks(0.2, 2, 3)
    for _ in range(3):
        node.receive(3, Join("c3", "n3"))
        node.advance_with_acks(0.4, 2)
    assert [m.boot_id for m in node.proposed().members] == ["b1", "b2", "c3"]


def test_a_joiner_that_stops_retrying_during_the_clone_check_is_dropped() -> None:
    node = leader(2, 3)
    node.set_primary(0, 0, "stale")
    node.set_primary(1, 1)
    node.receive(3, Join("c3", "n3"))
    node.machine.leader_role.joiners[3].clone_check_until += 10  # type: ignore[union-attr,operator]
    node.advance_with_acks(3, 2, 3)
    assert node.machine.leader_role is not None and node.machine.leader_role.joiners == {}


# --- coming online and leaving --------------------------------------------------------------------------------------


def test_configured_members_become_online() -> None:
    node = leader(2)
    node.receive(2, Configured("b2"))
    node.receive(2, Configured("unknown"))
    node.advance_with_acks(0.2, 2)
    assert [m.state for m in node.proposed().members] == ["pending online", "online"]


def test_a_leave_cancels_a_pending_join() -> None:
    node = leader(2)
    node.receive(3, Join("b3", "n3"))
    node.receive(3, Leave("b3"))
    node.advance_with_acks(0.3, 2)
    assert node.sent(AppendSystem) == [] and node.sent(Removed, to=3) != []


def test_the_leader_keeps_leading_after_it_leaves_the_view() -> None:
    node = leader(2, 3)
    node.request(LeaveRequest())
    node.advance_with_acks(0.2, 2, 3)
    assert proposed_numbers(node) == [2, 3]
    node.commit(1)
    assert node.replies() == [ViewReached([1, 2])] and node.notified() == ["left"]
    assert len(node.sent(ViewsAnnounced, to=2)) == 1
    node.take_effects()
    node.advance(1)
    assert node.sent(Heartbeat, to=2)[-1].leader_epoch == 1


@pytest.mark.parametrize("epoch", [1, 5])
def test_a_leader_handles_messages_to_itself_without_the_bus(epoch: int) -> None:
    node = NodeStepper(1)
    node.become_leader(2, epoch=epoch)
    node.advance_with_acks(5, 2)
    assert all(effect.to.node != 1 for effect in node.effects if isinstance(effect, Send))
