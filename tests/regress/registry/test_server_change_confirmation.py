"""A membership change without effect is confirmed only by a current leader, and only once it is committed."""

from covey.errors import Busy, NotFound, NotPrimary
from support.registry.stepper import Stepper


def test_an_uncommitted_change_is_not_confirmed() -> None:
    sim = Stepper(3, 1)
    sim.establish_leader(1)
    first = sim.change_servers(1, 4)
    retry = sim.change_servers(1, 4)
    assert isinstance(sim.error_of(retry), Busy)
    sim.deliver_all()
    assert sim.result_of(first)["learners"] == [4]
    sim.heal_and_settle()


def test_a_deposed_primary_confirms_nothing() -> None:
    sim = Stepper(3, 1)
    sim.establish_leader(1)
    sim.drop()
    sim.elect(2, 3)
    sim.drop(2, 1)
    sim.deliver_all(2, 3)
    change_request = sim.change_servers(2, 4)
    sim.deliver_all(2, 3)
    assert sim.result_of(change_request)["learners"] == [4]
    # It still considers itself the leader, and does not know that node 4 is a server.
    submitted = sim.change_servers(1, 4, "undefine")
    assert submitted not in sim.responses
    sim.heal_and_settle()
    assert isinstance(sim.error_of(submitted), NotPrimary)


def test_a_change_without_effect_is_confirmed_by_a_majority() -> None:
    sim = Stepper(3)
    sim.establish_leader(1)
    submitted = sim.change_servers(1, 3)
    assert submitted not in sim.responses
    sim.deliver_all()
    assert sim.result_of(submitted)["servers"] == [1, 2, 3]


def test_removing_an_unknown_node_fails() -> None:
    sim = Stepper(3)
    sim.establish_leader(1)
    for change in ("undefine", "define", "start", "stop"):
        assert isinstance(sim.error_of(sim.change_servers(1, 99, change)), NotFound)
