"""Whether a planned hand-over records a failure, which is what raises `service-moved`."""

import pytest
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.model.messages import FOUND_ACTIVE, NO_RENEWAL, ORDERED, Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State

WEB = Definition((ResourceRef("Pump", "main"),))
TOKEN = 7
OWNED = State("n1", TOKEN, WEB.fingerprint, active=True, resources=WEB.resources)
IN_STANDBY = Situation("web", WEB, OWNED, {"n1": Member(), "n2": Member()}, "n1", standby=frozenset({"n1"}))


def failure_after_hand_over(machine, stop_cause):
    assert machine.decide(1, IN_STANDBY, None, TOKEN).mode == "stop"
    ended = machine.decide(2, IN_STANDBY, Status("stopped", WEB.fingerprint, stop_cause=stop_cause), TOKEN).state
    assert not ended.active
    return ended.failure


@pytest.mark.parametrize(
    ("stop_cause", "failure"), [("", "n1 was restarted"), (NO_RENEWAL, NO_RENEWAL), (ORDERED, ""), (FOUND_ACTIVE, "")]
)
def test_a_restarted_node_reports_a_service_that_was_down_before_its_hand_over(stop_cause, failure):
    machine = ServiceMachine("n1")
    assert machine.decide(0, IN_STANDBY, None, None).action == "adopt"
    assert failure_after_hand_over(machine, stop_cause) == failure


def test_a_hand_over_between_the_claim_and_the_start_is_no_failure():
    assert failure_after_hand_over(ServiceMachine("n1"), "") == ""
