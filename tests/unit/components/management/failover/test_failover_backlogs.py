"""Where a service goes while some nodes have yet to apply its declarations."""

import dataclasses

import pytest
from covey.components.management.declared.model.declaration import GUARD_KEY
from covey.components.management.failover.component.explanations.backlogs import exempting, move_obstacle
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.catch_up import DECLARATIONS_GUARD_KEY, Backlog
from covey.components.records.failover import Definition, ResourceRef, State
from covey.components.records.label_states import LabelState
from msgspec.structs import replace

WEB = Definition((ResourceRef("A", "a"),), failback=True)
ON_N3 = State("n3", 1, WEB.fingerprint, active=True)
CURRENT = Backlog(9, {"web": []})
BEHIND = Backlog(9, {"web": ["site"]})
OUTDATED = Backlog(8, {"web": []})


def situation(*backlogs, state=ON_N3):
    labels = {f"n{number}": LabelState(backlog=each) for number, each in enumerate(backlogs, 1)}
    members = dict.fromkeys(labels, Member({"web": Status("stopped", WEB.fingerprint)}))
    holder = state.owner if state.active else ""
    return Situation("web", WEB, state, members, holder, labels=labels, declarations_revision=9)


def test_failover_watches_the_key_that_an_apply_rewrites():
    assert DECLARATIONS_GUARD_KEY == GUARD_KEY


@pytest.mark.parametrize(
    ("backlogs", "successor"),
    [
        ((CURRENT, CURRENT, BEHIND), "n1"),
        ((BEHIND, CURRENT, CURRENT), "n2"),
        ((OUTDATED, Backlog(), CURRENT), ""),
        ((BEHIND, BEHIND, BEHIND), ""),
    ],
)
def test_a_failback_needs_a_current_report_without_a_backlog(backlogs, successor):
    assert situation(*backlogs).successor("n3") == successor


def test_a_node_that_is_behind_takes_over_only_if_no_other_can():
    assert situation(BEHIND, CURRENT, state=ON_N3.ended()).choice == "n2"
    assert situation(BEHIND, state=ON_N3.ended()).choice == "n1"


def test_the_target_of_an_earlier_move_is_not_exempt():
    returned = situation(BEHIND, BEHIND, CURRENT, state=replace(ON_N3, target="n1"))
    assert returned.successor("n3") == ""
    assert exempting(returned, "n1").successor("n3") == "n1"


def test_a_move_is_refused_only_for_what_the_owner_may_have():
    assert move_obstacle(situation(BEHIND, CURRENT, CURRENT), "n1")
    assert move_obstacle(situation(OUTDATED, CURRENT, CURRENT), "n1")
    assert not move_obstacle(situation(BEHIND, CURRENT, BEHIND), "n1")


def test_an_exemption_lifts_no_other_obstacle():
    forced = exempting(situation(BEHIND, state=ON_N3.ended()), "n1")
    assert dataclasses.replace(forced, held=True).obstacle("n1")
    assert dataclasses.replace(forced, standby=frozenset(["n1"])).unfit("n1")
    database = Definition((ResourceRef("A", "a", replicated=True),))
    assert dataclasses.replace(forced, definition=database).unfit("n1")
