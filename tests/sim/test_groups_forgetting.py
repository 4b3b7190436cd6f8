"""Empty groups are forgotten, and their names can be used again."""

from functools import partial
from random import Random
from typing import Any

import pytest
from covey import errors
from covey.bus.machine import Address, Asked, Received, Send
from covey.bus.sim.simulation import Link, Operation
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.messages import ClientGone
from covey.components.groups.requests import AwaitVote, Broadcast, JoinGroup, LeaveGroup, Poll
from covey.components.groups.settings import Settings
from support.groups_world import Cluster

NODES = (1, 2, 3)
EAGER = {"max_empty_groups": 0, "min_empty_duration": 0.0, "forget_interval": 0.2}


def start(seed: int = 1, **settings: Any) -> Cluster:
    cluster = Cluster(seed, machine_class=partial(GroupsMachine, settings=Settings(**settings)))
    cluster.world.run(0.5)
    return cluster


def call(cluster: Cluster, request: Any, node: int = 2) -> Any:
    operation = cluster.world.ask(node, "groups", request)
    cluster.world.eventually(lambda: operation.done, 3.0)
    if operation.error:
        raise operation.error
    return operation.result


def use(cluster: Cluster, name: str, body: bytes = b"x") -> Any:
    """Join a group, use all that keeps state for it, and return the position of the leave."""
    call(cluster, JoinGroup(name, "p"))
    call(cluster, AwaitVote(name, "p", 0.0))
    call(cluster, Broadcast(name, "p", body))
    call(cluster, Broadcast(name, "p", b"f", fast=True))
    return call(cluster, LeaveGroup(name, "p"))


def kept_groups(cluster: Cluster) -> set[str]:
    """Return the groups in the log, which every node must have too."""
    names = {slot for slot in cluster.log.slots if not slot.startswith("/")}
    for node in NODES:
        assert cluster.world.machine(node, "groups").replica.groups.keys() == names
    return names


def tables_with(part: object, name: str, seen: set[int]) -> list[str]:
    """Return the tables in a state machine and its parts that have a key with this name."""
    seen.add(id(part))
    tables = []
    for attribute, value in getattr(part, "__dict__", {}).items():
        if isinstance(value, dict | set) and name in repr(list(value)):
            tables.append(f"{type(part).__name__}.{attribute}")
        elif id(value) not in seen:
            tables += tables_with(value, name, seen)
    return tables


def test_the_oldest_empty_groups_leave_no_trace() -> None:
    cluster = start(max_empty_groups=2)
    call(cluster, JoinGroup("live", "p"))
    for name in ("b", "used-once", "a", "b"):
        use(cluster, name)
    cluster.world.run(25.0)
    assert "used-once" in kept_groups(cluster)
    cluster.world.run(20.0)
    assert kept_groups(cluster) == {"live", "a", "b"}
    for node in NODES:
        assert not tables_with(cluster.world.machine(node, "groups"), "used-once", set())


def test_the_messages_of_empty_groups_are_bounded_also_after_a_takeover() -> None:
    cluster = start(max_empty_bytes=25_000)
    for name in ("c", "b", "a"):
        use(cluster, name, b"\xc5\x1f\x40" + bytes(8000))
    cluster.elect(3)
    cluster.world.run(45.0)
    assert kept_groups(cluster) == {"a"}


def test_a_full_cluster_makes_room_at_once() -> None:
    cluster = start(max_groups=2)
    use(cluster, "older")
    use(cluster, "newer")
    call(cluster, JoinGroup("a", "p"))
    cluster.world.run(0.1)
    assert kept_groups(cluster) == {"newer", "a"}
    call(cluster, JoinGroup("b", "p"))
    with pytest.raises(errors.Refused, match="limit of 2 groups"):
        call(cluster, JoinGroup("c", "p"))


def test_a_member_that_exits_fails_although_its_leave_is_withdrawn() -> None:
    cluster = start(**EAGER)
    call(cluster, JoinGroup("job", "p"))
    machine = cluster.world.machine(2, "groups")
    # The effects of these steps are lost.
    machine.step(cluster.world.now, Asked(10**6, LeaveGroup("job", "p")))
    machine.step(cluster.world.now, ClientGone("p"))
    machine.proposer.fail_all(errors.Frozen("the coordinator is silent"))
    machine.step(cluster.world.now)
    cluster.world.run(10.0)
    assert not kept_groups(cluster)


def test_a_reused_name_counts_on_after_all_nodes_have_restarted() -> None:
    cluster = start(**EAGER)
    left = use(cluster, "job")
    cluster.world.run(3.0)
    assert not kept_groups(cluster)
    for node in NODES:
        cluster.restart_groups(node)
    assert call(cluster, JoinGroup("job", "p")).view > left.view
    # A watcher of the forgotten group may have missed its end. One that began later has missed nothing.
    for since, missed in ((left.sequence - 1, 1), (0, 0)):
        result = call(cluster, Poll("job", since, 1.0))
        assert ([event.kind for event in result.events], result.missed) == (["joined"], missed)
        assert result.to > left.sequence


@pytest.mark.parametrize("is_reused", [False, True])
def test_delayed_messages_of_a_forgotten_group_have_no_effect(is_reused: bool) -> None:
    cluster = start(**EAGER)
    sent: list[tuple[int, Any]] = []
    cluster.world.on_step.append(lambda node, service, _, effects: sent.extend((node, each) for each in effects))
    call(cluster, JoinGroup("job", "p"))
    cluster.restart_groups(3)  # This adds a catch-up to the messages.
    cluster.world.run(0.1)
    use(cluster, "job")
    cluster.world.run(3.0)
    delayed = [(node, effect) for node, effect in sent if isinstance(effect, Send) and effect.to.service == "groups"]
    if is_reused:
        call(cluster, JoinGroup("job", "p"))
    index = cluster.log.index
    for node, effect in delayed:
        cluster.world.feed(effect.to.node, "groups", Received(Address("groups", node), effect.message))
    cluster.world.run(1.0)
    assert cluster.log.index == index
    assert kept_groups(cluster) == ({"job"} if is_reused else set())
    assert not cluster.world.machine(3, "groups").streams.report()


def test_a_message_whose_outcome_was_forgotten_is_neither_repeated_nor_refused() -> None:
    cluster = start(**EAGER, heartbeat_interval=0.5)
    cluster.world.cut(1, 2, one_way=True)
    requests = (JoinGroup("job", "p"), Broadcast("job", "p", b"once"), LeaveGroup("job", "p"))
    _, broadcast, _ = [cluster.world.ask(2, "groups", request) for request in requests]
    cluster.world.run(2.0)
    cluster.world.heal()
    cluster.world.run(3.0)
    assert isinstance(broadcast.error, errors.Timeout)
    assert delivered_messages(cluster) == [b"once"]


def test_a_dead_coordinators_late_clearing_spares_the_reused_name() -> None:
    cluster = start(**EAGER)
    use(cluster, "job")
    pending = cluster.world.machine(1, "registry").pending
    cluster.world.eventually(lambda: any(message.keep == 0 for _, _, message in pending), 3.0)
    _, _, late = pending.pop()
    cluster.restart_groups(1)
    call(cluster, JoinGroup("job", "p"))
    cluster.log.append(late)
    cluster.restart_groups(1)
    cluster.world.run(1.0)
    assert kept_groups(cluster) == {"job"}


def delivered_messages(cluster: Cluster) -> list[bytes]:
    events = [event for decision in cluster.announced.values() for event in decision.events]
    return [event.body for event in events if event.kind == "message"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_names_are_reused_through_faults(seed: int) -> None:
    random = Random(seed)
    cluster = start(seed, **EAGER, max_groups=5)
    world = cluster.world
    world.default_link = Link(loss=0.15, duplicate=0.2, reorder=0.3, late=2.0)
    broadcasts: dict[bytes, Operation] = {}
    for step in range(80):
        node, name, body = random.choice(NODES), random.choice("abcdefg"), b"%d" % step
        world.ask(node, "groups", JoinGroup(name, "p"))
        world.run(random.choice([0.0, 0.5]))
        broadcasts[body] = world.ask(node, "groups", Broadcast(name, "p", body))
        world.ask(node, "groups", Broadcast(name, "p", body, fast=True))
        world.ask(node, "groups", LeaveGroup(name, "p"))
        world.run(random.expovariate(2.0))
        if random.random() < 0.15:
            random.choice([cluster.restart_groups, cluster.elect])(random.choice(NODES))
            cluster.log.max_latency = random.choice([0.003, 0.3, 1.0])
            cluster.log.response_loss = random.choice([0.0, 0.3])
    world.default_link = Link()
    cluster.log.max_latency, cluster.log.response_loss = 0.003, 0.0
    for _ in range(3):  # A join that waits for room takes effect only after others have left.
        for node in NODES:
            for name in "abcdefg":
                world.ask(node, "groups", LeaveGroup(name, "p"))
        world.run(6.0)
    assert not kept_groups(cluster)
    assert all(world.machine(node, "groups").proposer.deadline is None for node in NODES)
    delivered = delivered_messages(cluster)
    assert len(delivered) == len(set(delivered))
    for body, operation in broadcasts.items():
        if operation.done and operation.error is None:
            assert body in delivered
        if isinstance(operation.error, errors.NotMember | errors.CoordinatorChanged):
            assert body not in delivered
    positions: dict[str, tuple[int, int]] = {}
    for (name, _), decision in sorted(cluster.announced.items()):
        for event in decision.events:
            view, sequence = positions.get(name, (0, 0))
            assert event.view >= view and event.sequence > sequence
            positions[name] = (event.view, event.sequence)
