"""Nodes that arrive together share views and the decisions of system groups. Nothing else waits for them."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from covey.bus.sim.simulation import Disk, Occurrence
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.requests import Broadcast, JoinGroup
from covey.components.liveness.messages import ConfiguredRequest, LeaveRequest
from support.liveness.cluster import Cluster

pytestmark = pytest.mark.slow

GROUP = "sys.resources"
PROMPT_SECONDS = 0.25
"""Enough for a batch window and a commit."""


class JoiningCluster(Cluster):
    """`size` nodes, of which the first `online` run. Each joins a system group and broadcasts before it is configured.

    The nodes in `stuck` stay pending.
    """

    def __init__(self, size: int, online: int) -> None:
        super().__init__(1, size)
        self.stuck: set[int] = set()
        for number, node in self.world.nodes.items():
            node.factories["groups"] = lambda birth: GroupsMachine(birth.node, birth.boot_id, 1)
            node.disks["groups"], node.births["groups"] = Disk(), 0
            self.world.start_service(number, "groups")
            if number > online:
                self.world.crash(number)
        self.wait_until_online(online)
        self.world.run(1.1)

    def configure(self, notification: Occurrence) -> None:
        number = notification.node
        if number not in self.stuck:
            join = JoinGroup(GROUP, "resources", component=True)
            broadcast = Broadcast(GROUP, "resources", b"versions")
            self._ask_in_order(number, [("groups", join), ("groups", broadcast), ("liveness", ConfiguredRequest())])

    def _ask_in_order(self, number: int, steps: list[tuple[str, Any]]) -> None:
        request = self.world.ask(number, *steps[0])

        def continue_when_done() -> None:
            if not request.done:
                self.world.after(0.01, continue_when_done)
                return
            assert request.error is None, request.error
            if steps[1:]:
                self._ask_in_order(number, steps[1:])

        continue_when_done()

    def states(self) -> dict[int, str]:
        return {member.number: member.state for member in self.machine(1).chain.members}

    def wait_until_online(self, count: int) -> None:
        self.world.eventually(lambda: list(self.states().values()).count("online") == count, 10, "all are online")

    def decisions(self) -> int:
        return int(self.world.machine(1, "groups").replica.get(GROUP).version)

    def seconds_until(self, condition: Callable[[], bool]) -> float:
        start = self.world.now
        self.world.eventually(condition, 5)
        return self.world.now - start


def test_nodes_that_arrive_together_share_views_and_decisions() -> None:
    cluster = JoiningCluster(32, online=12)
    views, decisions = len(cluster.views), cluster.decisions()
    for position, number in enumerate(range(13, 33)):
        cluster.world.after(0.1 * position, partial(cluster.world.restart, number))
    cluster.wait_until_online(32)
    assert len(cluster.views) - views <= 15, "without sharing, there are 19"
    assert cluster.decisions() - decisions <= 28, "without sharing, there are 40"
    assert not cluster.departures()


def test_a_lone_join_waits_for_no_other() -> None:
    cluster = JoiningCluster(24, online=23)
    cluster.world.restart(24)
    cluster.world.eventually(lambda: 24 in cluster.states(), 5)
    # The simulated node takes 0.2 s to start its components.
    assert cluster.seconds_until(lambda: cluster.states()[24] == "online") < 0.2 + 0.1


def test_a_leave_and_an_applications_group_do_not_wait_for_joining_nodes() -> None:
    cluster = JoiningCluster(24, online=4)
    cluster.stuck = set(range(5, 25))
    for number in range(5, 24):
        cluster.world.restart(number)
    cluster.world.eventually(lambda: len(cluster.states()) == 23, 5)
    cluster.world.restart(24)
    for operation in (JoinGroup("db", "me"), Broadcast("db", "me", b"1"), Broadcast("db", "me", b"2")):
        request = cluster.world.ask(2, "groups", operation)
        assert cluster.seconds_until(lambda request=request: request.done) < 0.1  # type: ignore[misc]
        assert request.error is None
    cluster.world.run(0.2)
    assert 24 not in cluster.states(), "this join waits for others"
    cluster.world.ask(3, "liveness", LeaveRequest())
    assert cluster.seconds_until(lambda: 3 not in cluster.states()) < PROMPT_SECONDS
