"""Groups on the real registry and liveness state machines: the effect of crashes on members elsewhere."""

from typing import Any

import pytest
from covey.bus.machine import Address, Received
from covey.bus.sim.simulation import Birth, Disk, Link
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.requests import Broadcast, JoinGroup, Poll
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from support.groups_world import to_event
from support.liveness.cluster import Cluster


class Stack:
    """A simulated liveness cluster with a groups state machine and one member on every node."""

    def __init__(self, seed: int, n: int, link: Link | None = None) -> None:
        self.cluster = Cluster(seed, n, link=link)
        self.world = self.cluster.world
        self.sessions = 0
        self.cursors: dict[str, int] = {}
        self.events: dict[str, list[Any]] = {}
        for number, node in self.world.nodes.items():
            node.factories["groups"], node.disks["groups"], node.births["groups"] = self.groups, Disk(), 0
            self.world.start_service(number, "groups")
        self.cluster.converge(10)
        self.world.eventually(lambda: all(self.machine(m).synced for m in self.world.nodes), 5, "groups are ready")
        for number in sorted(self.world.nodes):
            self.join(number, f"p{number}")

    def groups(self, birth: Birth) -> GroupsMachine:
        self.sessions += 1
        return GroupsMachine(birth.node, birth.boot_id, self.sessions)

    def machine(self, number: int) -> GroupsMachine:
        machine: GroupsMachine = self.world.machine(number, "groups")
        return machine

    def join(self, number: int, client: str) -> None:
        request = self.world.ask(number, "groups", JoinGroup("db", client))
        self.world.eventually(lambda: request.done, 5, f"{client} has joined")
        assert request.error is None, request.error
        self.cursors[client], self.events[client] = request.result.joined - 1, []

    def broadcast(self, number: int, client: str, text: str) -> Any:
        request = self.world.ask(number, "groups", Broadcast("db", client, text.encode()))
        self.world.eventually(lambda: request.done, 9, f"{client} is answered")
        assert request.error is None, request.error
        return request.result

    def poll(self, number: int, client: str) -> list[Any]:
        """Return the events that a client has not polled yet."""
        request = self.world.ask(number, "groups", Poll("db", self.cursors[client], 0.0))
        self.world.eventually(lambda: request.done, 1)
        assert request.result.missed == 0
        self.cursors[client] = request.result.to
        events = [to_event(event) for event in request.result.events]
        self.events[client] += events
        return events

    def run_until_failed(self, number: int, client: str, dead: str, within: float) -> float:
        def has_failed() -> bool:
            members = self.machine(number).replica.get("db").members.values()
            return dead not in [member.client for member in members]

        elapsed = self.world.eventually(has_failed, within, f"{dead} has failed")
        assert ("failed", [dead]) in [(e.kind, [m.client for m in e.who]) for e in self.poll(number, client)]
        return elapsed


LOSSY_LINK = Link(loss=0.05, duplicate=0.05, reorder=0.05)


@pytest.mark.parametrize("n", [3, 5])
@pytest.mark.parametrize("link", [None, LOSSY_LINK], ids=["reliable", "lossy"])
def test_a_member_on_a_crashed_node_fails_everywhere(n: int, link: Link | None) -> None:
    """INV-26, through a real membership change."""
    for seed in range(3):
        stack = Stack(seed, n, link)
        stack.broadcast(n, f"p{n}", "last words")
        stack.world.crash(n)
        for number in range(1, n):
            stack.run_until_failed(number, f"p{number}", f"p{n}", 6.0)
        histories = [[(e.kind, e.body) for e in stack.events[f"p{m}"]][-2:] for m in range(1, n)]
        assert histories == [[("message", b"last words"), ("failed", b"")]] * (n - 1)


@pytest.mark.parametrize("link", [None, LOSSY_LINK], ids=["reliable", "lossy"])
def test_groups_continue_after_the_coordinators_node_restarts(link: Link | None) -> None:
    for seed in range(3):
        stack = Stack(seed, 3, link)
        before = stack.broadcast(2, "p2", "before")
        stack.world.crash(1)
        stack.world.run(2.0 + seed)
        stack.world.start(1)
        stack.run_until_failed(3, "p3", "p1", 15.0)
        after = stack.broadcast(3, "p3", "after")
        assert after.sequence == before.sequence + 2
        stack.world.run(2.0)
        stack.poll(2, "p2")
        stack.poll(3, "p3")
        assert [(e.kind, e.body) for e in stack.events["p2"]][-3:] == [
            ("message", b"before"),
            ("failed", b""),
            ("message", b"after"),
        ]
        assert stack.events["p2"][-3:] == stack.events["p3"][-3:]


def test_members_stay_and_lose_no_message_when_the_coordinators_process_restarts() -> None:
    for seed in range(3):
        stack = Stack(seed, 3, LOSSY_LINK)
        stack.broadcast(2, "p2", "before")
        request = stack.world.ask(3, "groups", Broadcast("db", "p3", b"in between"))
        stack.world.run(0.001 * seed)
        stack.world.crash_service(1, "groups")
        stack.world.run(0.3)
        stack.world.start_service(1, "groups")
        registry = stack.world.machine(1, "registry")
        assert not isinstance(registry, LeaderDiscovery)
        machine = stack.cluster.machine(1)
        stack.world.feed(1, "groups", Received(Address("registry", 1), registry.leading))
        view = next(o.body for o in reversed(stack.world.published) if o.what == "liveness.view" and o.node == 1)
        assert view.id == machine.chain.id
        stack.world.feed(1, "groups", Received(Address("liveness", 1), view))
        stack.world.eventually(lambda a=request: a.done, 9)  # type: ignore[misc]
        assert request.error is None
        stack.broadcast(1, "p1", "after")
        stack.world.run(2.0)
        texts = []
        for number in (1, 2, 3):
            stack.poll(number, f"p{number}")
            texts.append([e.body for e in stack.events[f"p{number}"] if e.kind == "message"])
        assert texts == [[b"before", b"in between", b"after"]] * 3
