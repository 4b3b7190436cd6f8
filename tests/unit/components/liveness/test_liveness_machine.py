"""One node's liveness state machine: joining, views, quorum, suspicion, leaving and removal."""

import msgspec
import pytest
from covey.bus.machine import ImpossibleTransition, Send
from covey.components.interfaces.liveness import ViewLeader, ViewMember, ViewReached
from covey.components.liveness.messages import (
    Alert,
    ClockRead,
    Configured,
    ConfiguredRequest,
    HealthChecked,
    Heartbeat,
    HeartbeatAck,
    Join,
    JoinRefused,
    Leave,
    LeaveRequest,
    PeerDown,
    Removed,
    StatusRequest,
    Suspect,
    ViewChanged,
    ViewsRequest,
)
from covey.components.liveness.views import encode_delta
from covey.components.registry.messages import ReadSystem
from covey.errors import Timeout
from support.liveness.stepper import NodeStepper


def member(*numbers: int) -> NodeStepper:
    """Return node 2 in a view with node 1, which leads epoch 1, and these other nodes."""
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, *numbers))
    node.take_effects()
    return node


# --- joining ------------------------------------------------------------------------------------------------------


def test_a_node_retries_its_join_and_publishes_its_first_view_once() -> None:
    node = NodeStepper(2)
    node.advance(5)
    assert node.take_effects() == []
    node.set_primary(1, 1)
    node.advance(1.2)
    assert node.sent(Join, to=1) == [Join("b2", "n2")] * 3
    node.take_effects()
    view = node.make_view(1, 2)
    node.announce(view)
    assert node.notified() == ["joined"]
    (event,) = node.published()
    assert event == ViewChanged(view.id, view.members, joined=view.members, quorate=True, hash=view.hash)
    assert node.sent(Join) == []
    node.take_effects()
    node.announce(view)
    assert node.published() == [] and node.notified() == []


def test_views_from_before_the_join_are_stored_but_not_published() -> None:
    node = NodeStepper(3)
    node.set_primary(1, 1)
    node.take_effects()
    node.announce(node.make_view(1), node.make_view(1, 2), node.make_view(1, 2, 3), whole=True)
    assert [event.id for event in node.published()] == [(1, 3)]
    assert [m.number for m in node.published()[0].joined] == [1, 2, 3]
    node.request(ViewsRequest(10))
    (views,) = node.replies()
    assert [(v.id, v.joined, v.left) for v in views] == [
        ([1, 1], [1], []),
        ([1, 2], [2], []),
        ([1, 3], [3], []),
    ]
    assert views[-1].names == {"1": "n1", "2": "n2", "3": "n3"}


def test_a_joiner_does_not_start_its_chain_from_a_delta() -> None:
    node = NodeStepper(3)
    node.set_primary(1, 1)
    node.make_view(1)
    node.take_effects()
    node.announce(node.make_view(1, 3))
    assert node.published() == []
    assert node.sent(Join, to=1) == [Join("b3", "n3")]
    node.announce(*node.views, whole=True)
    assert node.notified() == ["joined"]


def test_a_refused_clone_stays_out() -> None:
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.receive(1, JoinRefused("other", "clone"))
    node.receive(1, JoinRefused("b2", "clone"))
    node.take_effects()
    node.advance(5)
    assert node.machine.phase == "refused" and node.sent(Join) == []


# --- views --------------------------------------------------------------------------------------------------------


def test_views_are_applied_once_in_order_and_a_gap_triggers_catch_up() -> None:
    node = member(3)
    second, third = node.make_view(1, 2, 3, 4), node.make_view(1, 2, 4)
    node.announce(third)
    assert node.published() == []
    (heartbeat,) = node.sent(Heartbeat, to=1)
    assert heartbeat.view == (1, 1)
    node.announce(second, third)
    node.announce(second, third)
    events = node.published()
    assert [event.id for event in events] == [(1, 2), (1, 3)]
    assert [[m.number for m in event.joined] for event in events] == [[4], []]
    assert [[m.number for m in event.left] for event in events] == [[], [3]]


def test_a_node_that_missed_too_many_views_restarts_from_a_full_list() -> None:
    node = member(3)
    for _ in range(3):
        node.make_view(1, 2, 3)
    late = node.make_view(1, 2)
    node.announce(late, whole=True)
    assert node.machine.chain.id == late.id and [t.id for t in node.published()] == [late.id]


def test_a_node_adopts_a_lower_view_number_after_a_registry_restore() -> None:
    node = member(3)
    node.announce(node.make_view(1, 2, 3, 4), node.make_view(1, 2, 3))
    node.take_effects()
    del node.views[1:]
    restored = node.make_view(1, 2, 3, 5, epoch=1_000_001)
    assert restored.id < (1_000_001, 3)
    node.announce(restored)
    (heartbeat,) = node.sent(Heartbeat, to=1)
    assert heartbeat.view == (1, 3)
    node.announce(restored, whole=True)
    assert node.machine.chain.id == restored.id
    assert [[m.number for m in t.joined] for t in node.published()] == [[5]]


def test_a_node_that_holds_rolled_back_views_can_become_the_leader() -> None:
    """The log stores most views as deltas, and the base of this one is not the node's last view."""
    node = member(3)
    node.announce(node.make_view(1, 2, 3, 4), node.make_view(1, 2, 3))
    del node.views[1:]
    restored = node.make_view(1, 2, 3, 5, epoch=1_000_001)
    node.log = [
        msgspec.msgpack.encode(step)
        for step in (encode_delta(node.views[0], None), encode_delta(restored, node.views[0]))
    ]
    node.set_primary(1_000_002, 2)
    node.complete_log_read(1_000_002)
    assert node.machine.leading and node.machine.chain.last == restored


def test_a_view_with_a_wrong_hash_is_not_applied() -> None:
    node = member(3)
    bad = msgspec.structs.replace(node.make_view(1, 2), at=77.0)
    node.announce(bad)
    node.announce(bad, whole=True)
    assert node.published() == [] and node.machine.chain.id[1] <= 1


# --- heartbeats and suspicion ---------------------------------------------------------------------------------------


def test_each_peer_is_probed_once_per_interval_and_probes_are_acknowledged() -> None:
    node = member(3)
    node.advance_with_acks(0.1, 1, 3)
    node.take_effects()
    node.advance(1.01)
    assert len(node.sent(Heartbeat, to=1)) == len(node.sent(Heartbeat, to=3)) == 1
    node.take_effects()
    node.receive(3, Heartbeat("b3", (1, 1), 41))
    (ack,) = node.sent(HeartbeatAck, to=3)
    assert msgspec.structs.replace(ack, contact_age=0.0) == HeartbeatAck("b2", (1, 1), 41, contact_epoch=1)


def test_a_silent_peer_is_reported_repeatedly_until_it_responds() -> None:
    node = member(3)
    node.advance_with_acks(2.9, 1, leader_epoch=1)
    node.take_effects()
    node.advance_with_acks(1.05, 1, leader_epoch=1)
    assert node.sent(Alert) == []
    node.advance_with_acks(2.2, 1, leader_epoch=1)
    assert node.sent(Alert, to=1) == [Alert("b2", (1, 1), (Suspect(3),))] * 3
    node.take_effects()
    node.receive_heartbeat(3)
    assert node.sent(Alert, to=1) == [Alert("b2", (1, 1), ())]


def test_a_closed_link_leads_to_an_alert_after_one_second() -> None:
    node = member(3)
    node.advance_with_acks(0.4, 1, 3, leader_epoch=1)
    node.feed(PeerDown(3))
    node.advance_with_acks(1.1, 1, leader_epoch=1)
    assert node.sent(Alert, to=1) == [Alert("b2", (1, 1), (Suspect(3),))]


def test_a_pause_restarts_the_timers_of_the_failure_detector() -> None:
    node = member(3)
    node.pause(60)
    node.advance(3.9)
    assert node.sent(Alert) == []
    node.advance(1)
    assert node.sent(Alert, to=1)[0].suspects == (Suspect(1), Suspect(3))
    assert node.machine.late_steps == 1


def test_alerts_are_resent_for_a_new_view_and_to_a_new_leader() -> None:
    node = member(3, 4)
    node.feed(PeerDown(3))
    node.advance_with_acks(1.5, 1, 4, leader_epoch=1)
    node.take_effects()
    node.announce(node.make_view(1, 2, 3))
    assert node.sent(Alert, to=1) == [Alert("b2", (1, 2), (Suspect(3),))]
    node.take_effects()
    node.set_primary(2, 3)
    assert node.sent(Alert, to=3) == [Alert("b2", (1, 2), (Suspect(3),))]


def test_a_hung_node_sends_no_heartbeats() -> None:
    node = member(3)
    node.feed(HealthChecked())
    node.advance_with_acks(9, 1, 3, leader_epoch=1)
    node.feed(HealthChecked(("dcm",)))
    node.take_effects()
    node.advance(4)
    node.take_effects()
    node.advance(2)
    node.receive_heartbeat(1, leader_epoch=1)
    assert [e for e in node.effects if isinstance(e, Send)] == []
    node.feed(HealthChecked())
    node.advance(1.1)
    assert node.sent(Heartbeat, to=1) != []


# --- quorum ---------------------------------------------------------------------------------------------------------


def test_quorum_is_lost_after_eight_seconds_without_leader_contact() -> None:
    node = member(3)
    node.advance_with_acks(20, 1, 3, leader_epoch=1)
    assert node.published() == []
    node.advance_with_acks(7, 3)
    assert node.machine.quorate
    node.advance_with_acks(1.5, 3)
    (event,) = node.published()
    assert (event.id, event.quorate, event.joined, event.left) == ((1, 1), False, (), ())
    node.take_effects()
    node.advance_with_acks(1.2, 1, 3, leader_epoch=1)
    (event,) = node.published()
    assert event.quorate


def test_only_a_current_acknowledgement_of_a_fresh_heartbeat_is_leader_contact() -> None:
    """The leader's own heartbeats do not count, nor do acknowledgements of an older epoch or of an old heartbeat."""
    node = member(3)
    node.set_primary(5, 1)
    node.advance(1.1)
    old = node.sent(Heartbeat, to=1)[-1].sequence
    for _ in range(9):
        node.advance(1)
        node.receive_heartbeat(1, leader_epoch=5)
        node.receive(1, HeartbeatAck("b1", (1, 1), old, 5, contact_epoch=5))
        node.ack_heartbeats(3, leader_epoch=4)
        node.ack_heartbeats(1)
    assert not node.machine.quorate


def test_the_leader_is_learned_from_heartbeats_but_not_from_an_older_epoch() -> None:
    node = member(3)
    node.receive_heartbeat(3, leader_epoch=4)
    assert node.machine.leader == (4, 3)
    node.receive_heartbeat(1, leader_epoch=2)
    node.set_primary(2, 1)
    assert node.machine.leader == (4, 3)
    node.set_primary(0, 0, "offline")
    assert node.machine.leader == (4, 0)
    node.receive_heartbeat(3, leader_epoch=4)
    assert node.machine.leader == (4, 3)


# --- configured, leaving, being removed -----------------------------------------------------------------------------


def test_configured_is_retried_until_the_view_marks_the_node_online() -> None:
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, online=False))
    node.request(ConfiguredRequest())
    node.advance_with_acks(1.2, 1, leader_epoch=1)
    assert len(node.sent(Configured, to=1)) >= 2 and node.replies() == []
    node.take_effects()
    node.announce(node.make_view(1, 2))
    assert node.replies() == [ViewReached([1, 2])]
    node.take_effects()
    node.request(ConfiguredRequest())
    assert node.replies() == [ViewReached([1, 2])]


def test_a_request_times_out_after_ten_seconds() -> None:
    node = NodeStepper(2)
    node.request(ConfiguredRequest())
    node.advance(10.1)
    (response,) = node.replies()
    assert isinstance(response, Timeout)


def test_a_leave_is_retried_until_the_leader_confirms_it() -> None:
    node = member(3)
    node.request(LeaveRequest())
    node.advance_with_acks(0.7, 1, 3, leader_epoch=1)
    assert node.sent(Leave, to=1) == [Leave("b2")] * 2
    node.receive(1, Removed("b2", (1, 2)))
    assert node.replies() == [ViewReached([1, 2])] and node.notified() == ["left"]
    assert node.machine.phase == "left"
    node.take_effects()
    node.advance(3)
    assert node.take_effects() == []


def test_a_node_outside_the_view_leaves_at_once_and_cancels_its_join() -> None:
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.take_effects()
    node.request(LeaveRequest())
    assert node.replies() == [ViewReached([0, 0])] and node.sent(Leave, to=1) == [Leave("b2")]


def test_a_removed_node_reports_it_and_stops_sending() -> None:
    node = member(3)
    node.receive(1, Removed("older", (1, 2)))
    assert node.machine.phase == "member"
    node.receive(1, Removed("b2", (1, 2)))
    assert node.notified() == ["removed"]
    assert [event.quorate for event in node.published()] == [False]
    node.take_effects()
    node.advance(20)
    node.receive_heartbeat(1, leader_epoch=1)
    node.announce(node.make_view(1, 2, 3, 4))
    assert node.take_effects() == []


def test_a_view_without_this_node_removes_it() -> None:
    node = member(3)
    node.announce(node.make_view(1, 3))
    assert node.machine.phase == "removed" and node.notified() == ["removed"]


# --- status and unexpected input ------------------------------------------------------------------------------------


def test_status_reports_the_view_the_leader_and_the_peers() -> None:
    node = member(3)
    node.feed(PeerDown(3))
    node.advance_with_acks(1.5, 1, leader_epoch=1)
    node.take_effects()
    node.feed(ClockRead(0.0))
    node.request(StatusRequest())
    (status,) = node.replies()
    assert status.view.id == [1, 1]
    assert status.view.members[1] == ViewMember(2, "b2", "online", "n2")
    assert (status.quorate, status.frozen, status.suspects) == (True, False, [3])
    assert status.leader == ViewLeader(epoch=1, node=1) and not status.leading
    assert [(p.number, p.state) for p in status.peers] == [(1, "alive"), (3, "suspect")]


def test_foreign_messages_are_ignored_but_unknown_requests_and_events_are_errors() -> None:
    node = member(3)
    node.receive(2, ReadSystem("x", "view"), "registry")
    node.take_effects()
    with pytest.raises(ImpossibleTransition, match="unknown liveness request"):
        node.request("what")
    with pytest.raises(ImpossibleTransition, match="unknown liveness input"):
        node.feed("what")


def test_every_effect_carries_the_cause_of_its_input() -> None:
    node = member(3)
    node.announce(node.make_view(1, 2))
    assert {effect.cause for effect in node.effects} == {"cause"}
