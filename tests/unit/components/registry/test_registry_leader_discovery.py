"""Leader discovery in scripted steps: finding the primary, following it and noticing its loss."""

from typing import Any

import pytest
from covey.bus.machine import Address, ImpossibleTransition, Notify, Publish, Received, Send
from covey.components.registry.messages import FindPrimary, Leading, PeerDown, ServersChanged
from covey.components.registry.runtime.leader_discovery import (
    NO_PRIMARY,
    LeaderDiscovery,
    OtherNodesChanged,
    PollNow,
    ReplicaClosed,
    ReplicaOpened,
    ReplicaReported,
)
from covey.components.registry.settings import Settings

SETTINGS = Settings(search_poll_seconds=0.5, max_missed_polls=4, idle_poll_seconds=5.0)


class DiscoveryDriver:
    """Leader discovery on node 9, with servers 1, 2 and 3."""

    def __init__(self) -> None:
        self.machine = LeaderDiscovery(9, (1, 2, 3), SETTINGS)
        self.now = 50.0
        self.published: list[Leading] = []

    def step(self, event: Any = None) -> list[int]:
        """Step the state machine, record what it publishes and return the nodes that it polls."""
        effects = self.machine.step(self.now, event)
        self.machine.check_invariants()
        for effect in effects:
            if isinstance(effect, Publish) and effect.topic == "registry.leading":
                self.published.append(effect.body)
        sends = [effect for effect in effects if isinstance(effect, Send)]
        assert all(send.message == FindPrimary() and send.to.service == "registry" for send in sends)
        return [send.to.node for send in sends]

    def wait(self, seconds: float = 0.5) -> list[int]:
        self.now += seconds
        return self.step()

    def receive_leading(self, source: int, epoch: int, primary: int, phase: Any = "writes") -> list[int]:
        return self.step(Received(Address("registry", source), Leading(epoch, primary, phase, phase == "writes")))


@pytest.fixture
def discovery() -> DiscoveryDriver:
    return DiscoveryDriver()


def test_all_servers_are_polled_until_the_primary_itself_responds(discovery: DiscoveryDriver) -> None:
    assert discovery.machine.deadline == 0.0
    assert discovery.step() == [1, 2, 3] and discovery.published == [NO_PRIMARY]
    assert discovery.machine.deadline == 50.5
    assert discovery.receive_leading(2, 0, 0, "stale") == [], "a server that knows no primary does not end the search"
    assert discovery.wait() == [1, 2, 3]
    assert discovery.receive_leading(1, 4, 1, "reads") == []
    assert discovery.published[1:] == [Leading(4, 1, "reads", False)] and discovery.machine.has_primary
    assert discovery.wait(4.9) == [] and discovery.wait(0.1) == [1], "only the primary is polled, at the idle interval"
    discovery.receive_leading(1, 4, 1)
    assert discovery.published[2:] == [Leading(4, 1, "writes", True)]
    discovery.receive_leading(1, 4, 1)
    assert len(discovery.published) == 3, "a duplicate is not published"


def test_a_primary_named_by_another_server_is_only_a_hint(discovery: DiscoveryDriver) -> None:
    discovery.step()
    assert discovery.receive_leading(2, 4, 7) == [1, 2, 3, 7] and not discovery.machine.has_primary
    assert discovery.receive_leading(3, 4, 7) == [], "a repeated hint causes no extra poll"
    discovery.receive_leading(7, 4, 7)
    assert discovery.machine.leading.primary == 7


def test_the_primary_is_lost_after_four_unanswered_polls(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    assert discovery.machine.last_poll_answered
    for wait in (5.0, 0.5, 0.5, 0.5):
        assert (
            discovery.wait(wait) == [1] and discovery.machine.has_primary and not discovery.machine.last_poll_answered
        )
    assert discovery.wait() == [1, 2, 3]
    assert (
        discovery.published[-1] == Leading(4, 0, "offline", False)
        and discovery.machine.searching_since == discovery.now
    )
    discovery.receive_leading(1, 4, 1)
    assert discovery.published[-1].primary == 1


def test_a_timely_response_keeps_the_primary(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    for _ in range(20):
        discovery.wait()
        if discovery.machine._missed_polls == 3:
            discovery.receive_leading(1, 4, 1)
    assert discovery.machine.has_primary and len(discovery.published) == 2


def test_only_a_closed_link_to_the_primary_loses_it_at_once(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    assert discovery.step(PeerDown(2)) == [] and discovery.machine.has_primary
    assert discovery.step(PeerDown(1)) == [1, 2, 3]
    assert discovery.published[-1].primary == 0


def test_an_old_epoch_is_never_followed(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    discovery.receive_leading(2, 5, 2)
    assert discovery.machine.leading == Leading(5, 2, "writes", True), "the newer epoch wins without a poll"
    discovery.receive_leading(1, 4, 1)
    assert discovery.machine.leading.primary == 2
    discovery.step(PeerDown(2))
    discovery.receive_leading(1, 4, 1)
    assert not discovery.machine.has_primary, "an old epoch is not followed after the primary is lost"
    assert discovery.receive_leading(3, 4, 1) == [], "an old epoch is not used as a hint"


def test_a_primary_that_reports_stepping_down_is_dropped(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    assert discovery.receive_leading(1, 0, 0, "stale") == [1, 2, 3]
    assert not discovery.machine.has_primary
    discovery.receive_leading(1, 4, 1)
    assert discovery.receive_leading(1, 5, 3) == [1, 2, 3]
    assert discovery.receive_leading(3, 5, 3) == [] and discovery.machine.leading.primary == 3


def test_a_changed_server_list_takes_effect(discovery: DiscoveryDriver) -> None:
    discovery.step()
    assert discovery.step(ServersChanged((4, 5))) == [4, 5]
    discovery.receive_leading(4, 2, 4)
    assert discovery.step(ServersChanged((4, 6))) == [] and discovery.machine.has_primary
    assert discovery.step(ServersChanged((6,))) == [6]
    assert discovery.published[-1].primary == 0


def test_messages_from_the_own_node_are_ignored_and_an_unknown_input_raises_with_a_trace(
    discovery: DiscoveryDriver,
) -> None:
    discovery.step()
    discovery.receive_leading(9, 9, 9)
    discovery.receive_leading(0, 9, 9)
    discovery.step(Received(Address("liveness", 9), FindPrimary()))
    assert discovery.machine.leading == NO_PRIMARY
    with pytest.raises(ImpossibleTransition, match=r"(?s)recent inputs:.*Received"):
        discovery.machine.step(discovery.now, object())


def test_nothing_is_polled_while_the_local_replica_knows_the_primary(discovery: DiscoveryDriver) -> None:
    discovery.step()
    assert discovery.step(ReplicaReported(Leading(4, 2, "writes", True, index=70))) == []
    assert discovery.published[-1] == Leading(4, 2, "writes", True) and discovery.machine.commit_index == 70
    assert discovery.machine.deadline is None and discovery.wait(60) == []
    assert discovery.step(PeerDown(2)) == [] and discovery.machine.has_primary, "the replica handles the link itself"
    assert discovery.step(ReplicaReported(Leading(5, 9, "reads", False))) == []
    assert discovery.published[-1].primary == 9, "only the replica can report that this node leads"
    assert discovery.step(ReplicaReported(Leading(0, 0, "stale", False))) == [1, 2, 3]
    assert discovery.published[-1] == Leading(5, 0, "stale", False)


def test_a_newer_epoch_from_another_node_overrides_the_local_replica(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.step(ReplicaReported(Leading(4, 2, "writes", True)))
    discovery.receive_leading(3, 4, 2)
    assert discovery.machine.deadline is None
    discovery.receive_leading(3, 5, 3)
    assert discovery.machine.leading.primary == 3 and discovery.machine.deadline is not None
    assert (
        discovery.step(ReplicaReported(Leading(4, 2, "writes", True))) == [] and discovery.machine.leading.primary == 3
    )
    assert (
        discovery.step(ReplicaReported(Leading(0, 0, "stale", False))) == [] and discovery.machine.leading.primary == 3
    )
    discovery.step(ReplicaReported(Leading(5, 3, "writes", True)))
    assert discovery.machine.deadline is None


@pytest.mark.parametrize(("primary", "polled"), [(2, [2]), (9, [1, 2, 3])])
def test_a_remote_primary_is_kept_when_the_local_replica_closes(
    discovery: DiscoveryDriver, primary: int, polled: list[int]
) -> None:
    discovery.step()
    discovery.step(ReplicaReported(Leading(4, primary, "writes", True)))
    assert discovery.step(ReplicaClosed()) == polled
    assert discovery.machine.has_primary == (primary == 2)


def test_other_nodes_are_polled_a_few_at_a_time_when_the_servers_are_silent(discovery: DiscoveryDriver) -> None:
    discovery.step(OtherNodesChanged((11, 12, 13, 14, 15, 16, 17)))
    for _ in range(3):
        assert discovery.wait() == [1, 2, 3]
    assert discovery.wait() == [1, 2, 3, 11, 12, 13, 14, 15]
    assert discovery.wait() == [1, 2, 3, 11, 12, 13, 16, 17]
    assert discovery.receive_leading(16, 4, 20) == [1, 2, 3, 11, 14, 15, 16, 17, 20], "any node's response is a hint"
    discovery.receive_leading(20, 4, 20)
    assert discovery.wait(5.0) == [20]


def test_a_slow_request_triggers_an_immediate_poll(discovery: DiscoveryDriver) -> None:
    discovery.step()
    discovery.receive_leading(1, 4, 1)
    discovery.now += 1.0
    assert discovery.step(PollNow()) == [1]
    for _ in range(3):
        assert discovery.wait() == [1]
    assert discovery.wait() == [1, 2, 3], "2 s after the first poll"


def test_a_local_replica_of_an_obsolete_generation_is_notified_and_not_followed(discovery: DiscoveryDriver) -> None:
    discovery.step(OtherNodesChanged((7, 8)))
    assert discovery.step(ReplicaOpened()) == [1, 2, 3, 7, 8]
    discovery.step(ReplicaReported(Leading(4, 9, "writes", True)))
    assert discovery.machine.leading.primary == 9
    message = Received(Address("registry", 7), Leading(70, 2, "writes", True, generation=60))
    assert Notify("outlived", 60) in discovery.machine.step(discovery.now, message)
    discovery.step(ReplicaReported(Leading(0, 0, "offline", False)))
    assert not discovery.machine.has_primary
    discovery.step(ReplicaReported(Leading(80, 9, "writes", True)))
    assert not discovery.machine.has_primary, "an obsolete generation is ignored in any epoch"
    discovery.step(Received(Address("registry", 2), Leading(70, 2, "writes", True, generation=60)))
    assert discovery.machine.leading.primary == 2
    discovery.receive_leading(3, 90, 3)
    assert discovery.machine.leading.primary == 2


def test_a_large_cluster_is_searched_slowly_but_completely(discovery: DiscoveryDriver) -> None:
    discovery.step(OtherNodesChanged(tuple(range(11, 41))))
    rounds = [[node for node in discovery.wait() if node > 10] for _ in range(125)]
    assert [number for number, polled in enumerate(rounds) if polled] == [3, 4, 34, 64, 94, 124]
    assert [node for polled in rounds for node in polled] == list(range(11, 41))


def test_a_large_cluster_that_loses_its_primary_does_not_link_its_nodes_at_once(discovery: DiscoveryDriver) -> None:
    discovery.step(OtherNodesChanged(tuple(range(11, 41))))
    discovery.receive_leading(1, 1, 1)
    discovery.receive_leading(1, 1, 0, "stale")
    rounds = [[node for node in discovery.wait() if node > 10] for _ in range(40)]
    assert [(number, polled) for number, polled in enumerate(rounds) if polled] == [(32, [11, 12, 13, 14, 15])]
