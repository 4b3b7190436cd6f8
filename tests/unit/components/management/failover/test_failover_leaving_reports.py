"""A start or a move waits for each node that reports, even one that is leaving."""

from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State

WEB = Definition((ResourceRef("Pump", "main"),))
STOPPED = Member({"web": Status("stopped", WEB.fingerprint)})
UNPROBED = Member({"web": Status()}, leaving=True)


def situation(second, **state):
    return Situation("web", WEB, State(**state), {"n1": STOPPED, "n2": second, "n3": STOPPED})


def test_a_node_that_stays_or_has_not_finished_its_probe_is_awaited():
    for second in (Member(), UNPROBED):
        assert situation(second).obstacle("n1") == "n2 is still probing it"


def test_a_healthy_service_is_not_stopped_for_a_successor_that_must_wait():
    assert situation(UNPROBED, owner="n1", active=True, target="n3").successor("n1") == ""
    assert situation(STOPPED, owner="n1", active=True, target="n3").successor("n1") == "n3"
