"""A thousand members in one group, and a thousand groups."""

from typing import Any

import pytest
from covey.bus.machine import Effect, Send
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.messages import VoteRules
from covey.components.groups.requests import Broadcast, JoinGroup, ListGroups, ProposeVote
from covey.components.registry.messages import AppendSystem
from support.groups_world import GROUP, Cluster

MANY = 1000


class UncheckedMachine(GroupsMachine):
    """Skips the invariant checks, which would be slow over this many steps. The storms run them."""

    def check_invariants(self) -> None:
        pass


@pytest.mark.slow
def test_a_group_of_a_thousand_members_works_within_the_entry_size_limit() -> None:
    cluster = Cluster(61, 3, machine_class=UncheckedMachine)
    largest = 0

    def record_append_size(node: int, service: str, input: Any, effects: list[Effect]) -> None:
        nonlocal largest
        appends = [e.message for e in effects if isinstance(e, Send) and isinstance(e.message, AppendSystem)]
        largest = max([largest, *(len(append.body) for append in appends)])

    cluster.world.on_step.append(record_append_size)
    cluster.world.run(0.1)
    joins = [cluster.world.ask(n % 3 + 1, "groups", JoinGroup(GROUP, f"m{n}")) for n in range(MANY)]
    cluster.world.eventually(lambda: all(join.done for join in joins), 10.0, "all have joined")
    assert all(join.error is None for join in joins)
    broadcast = cluster.world.ask(2, "groups", Broadcast(GROUP, "m1", b"hello"))
    vote = cluster.world.ask(2, "groups", ProposeVote(GROUP, "m1", b"x", VoteRules(1, "approve", 5.0)))
    cluster.world.eventually(lambda: broadcast.done and vote.done, 3.0)
    assert broadcast.error is None and vote.error is None
    group = cluster.world.machine(3, "groups").replica.get(GROUP)
    assert len(group.members) == MANY and len(group.tallies[0].rounds[0]) == MANY
    assert group.version < 30, "simultaneous joins share one batch"
    cluster.crash_node(3)
    cluster.install_view(1, 2)
    cluster.world.eventually(lambda: len(cluster.world.machine(2, "groups").replica.get(GROUP).members) == 667, 1.0)
    assert largest < 512 * 1024, "an entry of the log takes 1 MiB"


@pytest.mark.slow
def test_a_thousand_groups_survive_a_coordinator_change() -> None:
    cluster = Cluster(62, 3, machine_class=UncheckedMachine)
    cluster.world.run(0.1)
    joins = [cluster.world.ask(n % 3 + 1, "groups", JoinGroup(f"g{n}", "me")) for n in range(MANY)]
    cluster.world.eventually(lambda: all(join.done for join in joins), 10.0, "all have joined")
    cluster.elect(2)
    after = cluster.world.ask(2, "groups", Broadcast("g1", "me", b"again"))
    cluster.world.eventually(lambda: after.done, 3.0, "it goes on under another coordinator")
    last = cluster.world.machine(3, "groups")
    cluster.world.eventually(lambda: len(last.replica.groups) == MANY, 3.0, "the third node has them all")
    listed = cluster.world.ask(3, "groups", ListGroups())
    cluster.world.run(0.1)
    assert after.error is None and len(listed.result) == MANY
