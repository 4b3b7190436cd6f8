"""A leaving node of 0.8.0 drops the status of each service that it is done with."""

from covey.components.interfaces.failover import Definition, ResourceRef, State
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation

WEB = Definition((ResourceRef("Pump", "main"),))
STOPPED = Member({"web": Status("stopped", WEB.fingerprint)})
DONE_WITH_WEB = Member({"db": Status("stopping")}, leaving=True)


def situation(second, **state):
    return Situation("web", WEB, State(**state), {"n1": STOPPED, "n2": second, "n3": STOPPED})


def test_a_dropped_status_holds_up_a_start_only_without_a_confirmed_stop():
    assert situation(DONE_WITH_WEB, owner="n2").obstacle("n1") == ""
    assert situation(DONE_WITH_WEB, owner="n2", active=True).obstacle("n1") == "n2 has not confirmed the stop yet"


def test_a_node_that_stays_or_has_not_finished_its_probe_is_awaited():
    for second in (Member(), Member({"web": Status()}, leaving=True)):
        assert situation(second).obstacle("n1") == "n2 is still probing it"


def test_a_healthy_service_is_not_stopped_for_a_successor_that_may_wait():
    assert situation(DONE_WITH_WEB, owner="n1", active=True, target="n3").successor("n1") == ""
    assert situation(STOPPED, owner="n1", active=True, target="n3").successor("n1") == "n3"
