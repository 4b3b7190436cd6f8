"""Whether a rollout takes a failover service to have run, so that the earlier values are worth going back to."""

import pytest
from covey.components.interfaces.failover import Definition, ResourceRef, ServiceRecords, State
from covey.components.management.declared.rollouts.services import summarize

WEB = Definition((ResourceRef("Unit", "web"),))


@pytest.mark.parametrize(
    ("state", "has_ever_run"),
    [
        pytest.param(State(stopped=True), False, id="stopped before any start"),
        pytest.param(State("n1", active=True), False, id="in its first start"),
        pytest.param(State("n1", stopped=True, failure="it failed"), False, id="stopped after its start failed"),
        pytest.param(State("n1", active=True, stopped=True), True, id="stopping during its first start"),
        pytest.param(State("n1"), True, id="about to start again"),
        pytest.param(State("n1", proven=("Unit web",), failure="it failed"), True, id="failed after it has worked"),
    ],
)
def test_a_start_counts_unless_it_has_failed_or_goes_on(state, has_ever_run):
    assert summarize(ServiceRecords("web", WEB, state)).has_ever_run == has_ever_run
