"""A new leader gives a silent server time to respond, but does not rely on it for a quorum.

Otherwise a server that has long been dead would count as a follower just after an election, and stopping another one
would be accepted although it costs the quorum.
"""

from covey.components.registry.messages import Status
from covey.components.registry.settings import Settings
from covey.errors import Busy, Refused
from support.registry.stepper import Stepper


def leader_with_one_dead_server() -> Stepper:
    """Node 1 was just elected by node 2; node 3 is dead."""
    sim = Stepper(3)
    sim.crash(3)
    sim.elect(1, 2)
    sim.deliver_all(1, 2)
    return sim


def test_a_membership_change_does_not_rely_on_a_server_that_has_not_responded() -> None:
    sim = leader_with_one_dead_server()
    for change in ("stop", "undefine"):
        assert type(sim.error_of(sim.change_servers(1, 2, change))) is Busy, "node 3 may still respond"
    servers = sim.result_of(sim.submit(1, Status()))["servers"]
    assert [server["state"] for server in servers] == ["primary", "follower", "offline"]
    assert servers[2]["incarnation"] is None
    sim.run(3.0)
    for change in ("stop", "undefine"):
        assert type(sim.error_of(sim.change_servers(1, 2, change))) is Refused
    sim.start(3)
    sim.run(1.0)
    assert sim.change_servers(1, 2, "stop") not in sim.responses, "node 3 responds, so the change is accepted"
    sim.deliver_all()
    assert sim.result_of(len(sim.requests))["stopped"] == [2]


def test_a_new_primary_gives_the_others_time_to_respond() -> None:
    sim = Stepper(3)
    sim.elect(1, 2)
    sim.drop(1)
    sim.send_heartbeat(1)
    assert sim.is_leader(1), "the followers still have time to respond"
    sim.drop(1)
    sim.wait(1, 2 * sim.settings.max_election_seconds)
    assert not sim.is_leader(1)


def stalled_leader(seconds: float) -> Stepper:
    """Node 1 has just woken from a pause, during which its only live follower began a pre-vote."""
    sim = leader_with_one_dead_server()
    sim.wait(2, seconds)
    sim.clock[1] += seconds
    sim.step(1)
    return sim


def test_a_leader_that_stalls_while_a_follower_is_down_keeps_its_term() -> None:
    sim = stalled_leader(3.0)
    term = sim.raft(1).current_term
    sim.run(3.0)
    assert (sim.raft(2).leader, sim.raft(2).current_term) == (1, term)


def test_a_leader_steps_down_after_a_long_pause() -> None:
    assert not stalled_leader(5.0).is_leader(1)


def test_an_isolated_leader_steps_down_although_each_heartbeat_is_late() -> None:
    sim = stalled_leader(3.0)
    for _ in range(12):
        sim.clock[1] += 1.0
        sim.step(1)
    assert not sim.is_leader(1)


def test_a_newly_defined_server_is_reported_as_a_learner_before_it_responds() -> None:
    sim = Stepper(1, 1)
    sim.establish_leader(1)
    sim.change_servers(1, 2)
    assert sim.result_of(sim.submit(1, Status()))["servers"][1]["state"] == "learner"
    sim.crash(2)
    sim.wait(1, sim.settings.max_election_seconds)
    assert sim.result_of(sim.submit(1, Status()))["servers"][1]["state"] == "offline"


def test_a_spare_follower_gets_an_entry_early_only_if_its_commit_stalls() -> None:
    sim = Stepper(3, settings=Settings())
    sim.establish_leader(1)
    (spare,) = (server for server, progress in sim.raft(1).leadership.followers.items() if progress.is_spare)
    sim.put(1, "committed at once")
    sim.deliver_all()
    sim.wait(1, 0.6 * sim.settings.hedge_seconds)
    sim.put(1, "stalled")
    sim.drop(1)
    assert sim.machines[1].deadline == sim.clock[1] + sim.settings.hedge_seconds, "the first write's timer is obsolete"
    sim.wait(1, sim.settings.hedge_seconds)
    assert [item.to for item in sim.in_flight(1)] == [spare]
