"""Fast messages in the simulator: one order within a view, and the same set for all who pass to the next."""

from itertools import count, takewhile
from typing import Any

import pytest
from covey.bus.machine import Effect
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.messages import Fast
from covey.components.groups.requests import Broadcast, LeaveGroup
from covey.components.groups.settings import Settings
from covey.errors import Frozen, NotMember, Overloaded, Timeout, UsageError
from support.groups_world import GROUP, Cluster, formed_cluster


def cluster_with_fast_messages(seed: int, size: int = 3) -> Cluster:
    """Return a cluster whose members have sent one fast message each."""
    cluster = formed_cluster(seed, size)
    sends = [member.send_fast(f"{member.name} first") for member in cluster.members]
    cluster.world.eventually(lambda: all(operation.done and operation.error is None for operation in sends), 2.0)
    cluster.world.run(0.1)
    return cluster


def received_streams(cluster: Cluster, view: int) -> list[list[str]]:
    return [member.streams.get(view, []) for member in cluster.members if member.alive]


def current_view(cluster: Cluster) -> int:
    return int(cluster.world.machine(2, "groups").replica.get(GROUP).view)


def test_fast_messages_have_one_order_that_matches_the_responses() -> None:
    cluster = cluster_with_fast_messages(41)
    sends = [(member.name, n, member.send_fast(f"{member.name} {n}")) for n in range(10) for member in cluster.members]
    cluster.world.eventually(lambda: all(operation.done for *_, operation in sends), 1.0)
    cluster.world.run(0.1)
    first, *others = received_streams(cluster, current_view(cluster))
    assert len(first) == 33 and others == [first, first]
    for name, n, operation in sends:
        assert first[operation.result.sequence - 1] == f"{name} {n}"
    decided = len(cluster.log.decisions)
    cluster.members[0].send_fast("past the log")
    cluster.world.run(0.1)
    assert len(cluster.log.decisions) == decided


def test_a_node_delivers_the_next_view_only_after_all_fast_messages() -> None:
    """INV-25, on a node that missed the last messages of the view."""
    cluster = cluster_with_fast_messages(42)
    view = current_view(cluster)
    cluster.world.cut(1, 3, one_way=True)
    for n in range(5):
        cluster.members[0].send_fast(f"m{n}")
    cluster.world.run(0.05)
    cluster.add_member(2, "fresh")
    cluster.world.run(0.2)
    behind = cluster.members[2]
    assert current_view(cluster) == view + 1 and len(behind.streams[view]) == 3 and behind.view == view
    cluster.world.heal()
    cluster.world.eventually(lambda: behind.view == view + 1, 3.0, "the gap is fetched")
    assert len(behind.streams[view]) == 8, "INV-25 virtual synchrony"
    assert cluster.members[3].streams == {}, "a new member gets no earlier fast messages"


def run_with_fault_at(at: int, fault: str) -> bool:
    """Send fast messages and add a member, with a coordinator fault at step `at`. Return whether it occurred."""
    cluster = cluster_with_fast_messages(43, 4)
    steps_left, injected = at, False

    def inject_fault() -> None:
        if fault == "restart":
            cluster.restart_groups(1)
        elif fault == "another":
            cluster.elect(3)
        else:
            cluster.crash_node(1)
            cluster.connected.discard(1)
            cluster.elect(2)
            cluster.remove_node(1)

    def step(node: int, service: str, input: Any, effects: list[Effect]) -> None:
        nonlocal steps_left, injected
        steps_left -= service == "groups" and type(getattr(input, "message", None)).__name__ in COUNTED_MESSAGES
        if steps_left < 0 and not injected:
            injected = True
            cluster.world.after(0, inject_fault)

    cluster.world.on_step.append(step)
    sends = [cluster.members[n % 3 + 1].send_fast(f"m{n}") for n in range(6)]
    fresh = cluster.add_member(3, "fresh")
    sends += [cluster.members[2].send_fast("then")]
    cluster.world.run(0.5)
    cluster.world.on_step.remove(step)
    cluster.converge()  # Virtual synchrony is checked at each view change.
    cluster.add_member(2, "last")
    cluster.converge()
    assert all(operation.done and isinstance(operation.error, Timeout | None) for operation in sends), f"step {at}"
    for member in cluster.members:
        if member.alive and not member.views_with_losses:
            received = [text for stream in member.streams.values() for text in stream]
            assert len(received) == len(set(received)), f"step {at}: {member.name} had one twice: {received}"
    assert fresh.joined is not None
    return injected


COUNTED_MESSAGES = {"Fast", "FastSend", "Announce"}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["restart", "another", "node"])
def test_a_coordinator_fault_at_any_step_preserves_virtual_synchrony(fault: str) -> None:
    """INV-25 holds no matter which nodes received the failed coordinator's last messages."""
    assert len(list(takewhile(bool, (run_with_fault_at(at, fault) for at in count())))) > 12


def test_a_new_coordinator_waits_for_all_reports_and_recovers_missing_messages() -> None:
    cluster = cluster_with_fast_messages(44)
    view = current_view(cluster)
    cluster.world.cut(1, 2, one_way=True)
    cluster.members[0].send_fast("only at 1 and 3")
    cluster.world.run(0.05)
    cluster.crash_node(1)
    cluster.connected.discard(1)
    cluster.elect(2)
    request = cluster.members[1].send_fast("next")
    late = cluster.add_member(2, "late")
    cluster.world.run(2.0)
    assert not request.done and late.joined is None, "node 1 is in the view and may have had more"
    cluster.remove_node(1)
    cluster.world.eventually(lambda: request.done and late.joined is not None, 1.0)
    cluster.converge()
    assert received_streams(cluster, view)[0][3:] == ["only at 1 and 3", "next"]
    assert received_streams(cluster, view)[0] == received_streams(cluster, view)[1]


def test_members_of_a_node_whose_groups_process_hangs_fail() -> None:
    """Only node 3 has the failed coordinator's last message, and it does not report. The others continue without it."""
    cluster = cluster_with_fast_messages(44, 4)
    view = current_view(cluster)
    for node in (2, 4):
        cluster.world.cut(1, node, one_way=True)
    cluster.members[0].send_fast("only at 1 and 3")
    cluster.world.run(0.05)
    assert cluster.members[2].streams[view][-1] == "only at 1 and 3"
    cluster.world.pause(3)
    cluster.crash_node(1)
    cluster.connected.discard(1)
    cluster.elect(2)
    cluster.remove_node(1)
    request = cluster.members[1].send_fast("next")
    late = cluster.add_member(2, "late")
    cluster.world.run(5.0)
    assert not request.done and late.joined is None, "node 3 is in the view and may have had more"
    cluster.world.eventually(lambda: late.joined is not None, 6.0, "a hung node does not block a group")
    again = cluster.members[1].send_fast("again")
    cluster.world.eventually(lambda: again.done and again.error is None, 1.0)
    assert "p3" not in [key[2] for key in cluster.world.machine(2, "groups").replica.get(GROUP).members], (
        "members of a hung node fail"
    )
    assert [member.streams[view] for member in cluster.members[1:4:2]] == [cluster.members[2].streams[view][:4]] * 2, (
        "INV-25 virtual synchrony"
    )
    cluster.world.resume(3)
    hung = cluster.members[2]
    cluster.world.eventually(lambda: "failed" in hung.kinds()[-2:], 3.0, "the hung member learns of its failure")
    assert sorted(m.client for e in hung.events if e.kind == "failed" for m in e.who) == ["p1", "p3"]
    assert hung.streams[view][-1] == "only at 1 and 3" and len(hung.streams[view]) == 5
    hung.alive = False
    back = cluster.add_member(3, "back")
    cluster.world.eventually(lambda: back.joined is not None, 3.0, "its node has members again")
    shout = back.send_fast("here I am")
    cluster.world.eventually(lambda: shout.done, 3.0)
    cluster.converge()
    assert all(member.texts[-1:] for member in (cluster.members[1], back))


def test_a_fast_message_in_a_minority_fails_as_frozen() -> None:
    cluster = cluster_with_fast_messages(45)
    cluster.isolate(3)
    isolated = cluster.members[2].send_fast("anybody?")
    cluster.world.run(7.0)
    assert isinstance(isolated.error, Frozen)
    cluster.rejoin()
    cluster.converge()
    assert received_streams(cluster, current_view(cluster)) == [[f"p{n} first" for n in (1, 2, 3)]] * 3


def test_only_members_can_send_and_the_queue_is_bounded() -> None:
    cluster = formed_cluster(
        46, 3, machine_class=lambda *arguments: GroupsMachine(*arguments, Settings(max_fast_messages=8))
    )
    first = cluster.members[0]
    non_member = first.ask(Broadcast(GROUP, "nobody", b"x", fast=True))
    outside = first.ask(Broadcast(GROUP, "nobody", b"x", outside=True, fast=True))
    cluster.world.run(0.1)
    assert isinstance(non_member.error, NotMember) and isinstance(outside.error, UsageError)
    cluster.world.cut(2, 1)
    sends = [cluster.members[1].send_fast(str(n)) for n in range(9)]
    cluster.world.run(0.1)
    assert isinstance(sends[8].error, Overloaded)
    cluster.world.heal()
    cluster.world.eventually(lambda: all(operation.done for operation in sends), 3.0)
    assert all(operation.error is None for operation in sends[:8])
    leaving = first.ask(LeaveGroup(GROUP, "p1"))
    late = first.send_fast("too late")
    cluster.world.eventually(lambda: leaving.done and late.done, 2.0)
    assert isinstance(late.error, NotMember)


def test_a_poller_that_lags_beyond_the_buffer_is_notified_of_missed_messages() -> None:
    cluster = formed_cluster(
        47, 3, machine_class=lambda *arguments: GroupsMachine(*arguments, Settings(max_fast_messages=8))
    )
    slow = cluster.members[2]
    cluster.world.run(0.1)
    slow.alive = False  # This stops its polling.
    for n in range(20):
        request = cluster.members[0].send_fast(str(n))
        cluster.world.eventually(lambda request=request: request.done, 2.0)
    slow.alive = True
    slow.poll_loop()
    cluster.world.run(0.2)
    assert slow.views_with_losses and slow.streams[current_view(cluster)][-8:] == [str(n) for n in range(12, 20)]
    assert len(slow.streams[current_view(cluster)]) < 15
    cluster.converge()


def test_the_heartbeat_reveals_a_lost_last_message() -> None:
    cluster = cluster_with_fast_messages(48)
    lost: list[int] = []
    cluster.world.on_step.append(
        lambda node, service, input, effects: lost.extend(
            effect.to.node for effect in effects if isinstance(getattr(effect, "message", None), Fast)
        )
    )
    cluster.world.cut(1, 2, one_way=True)
    cluster.members[0].send_fast("last")
    cluster.world.run(0.05)
    cluster.world.heal()
    assert 2 in lost
    cluster.world.eventually(lambda: cluster.members[1].streams[current_view(cluster)][-1] == "last", 2.0)
