"""Which nodes count for a service with a selector, given the values in the registry."""

import pytest
from covey.components.management.declared.rollouts.services import read_services
from covey.components.management.failover.model.messages import Member
from covey.components.management.failover.model.placement import Situation
from covey.components.records.catch_up import CAUGHT_UP_PREFIX
from covey.components.records.failover import MEMBERS, SERVICES, Definition, ResourceRef
from covey.components.records.label_states import read_label_states
from covey.config.labels import NO_NODE
from msgspec import to_builtins

WEB = {"role": "web"}
SERVICE = Definition((ResourceRef("Pump", "main"),), nodes=(NO_NODE,), selector=WEB)


@pytest.mark.parametrize(
    ("labels", "caught_up", "is_candidate"),
    [
        (WEB, {"definition_id": "new", "labels": WEB}, True),
        (WEB, {"definition_id": "new", "labels": {"role": "db"}}, False),
        (WEB, {"definition_id": "replaced", "labels": WEB}, False),
        (WEB, None, False),
        ({}, {"definition_id": "new", "labels": WEB}, False),
    ],
)
def test_failover_and_rollouts_count_only_a_node_that_matches_and_has_caught_up(labels, caught_up, is_candidate):
    entries = {
        "/nodes/1": {"number": 1, "name": "n1", "definition_id": "new", "labels": labels},
        CAUGHT_UP_PREFIX + "1": caught_up,
        SERVICES + "web": to_builtins(SERVICE),
        MEMBERS + "n1": {},
    }
    situation = Situation("web", SERVICE, members={"n1": Member()}, labels=read_label_states(entries))
    assert bool(situation.choice) == is_candidate
    assert read_services(entries)[0].state == ("vacant" if is_candidate else "stopped")
