"""What an apply learns about a service that does not simply start."""

import pytest
from covey.components.management.failover.component.commands.outcomes import assess_start
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Restore, Situation
from covey.components.records.failover import Definition, ResourceRef, State

WEB = Definition((ResourceRef("A", "web"),))
TRIED = State("n1", 7, WEB.fingerprint)
FIT = Status("stopped", WEB.fingerprint)
FAILED = Status("stopped", WEB.fingerprint, failed="it crashed")
RETRYING = Status("starting", WEB.fingerprint, retry=True, problem="it crashed")
MISSING = Status("stopped", WEB.fingerprint, missing="no such class")


def situation(state: State, *statuses: Status, **fields) -> Situation:
    """n3 is online too, but never reports."""
    members = {f"n{number}": Member({"web": status}) for number, status in enumerate(statuses, 1)}
    return Situation("web", WEB, state, members, awaited=("n1", "n2", "n3"), **fields)


@pytest.mark.parametrize(
    ("given", "outcome"),
    [
        (situation(TRIED, FAILED, FIT), "starting"),
        (situation(TRIED, FAILED, FAILED), "failed"),
        (situation(TRIED, FAILED, RETRYING, holder="n2"), "failed"),
        (situation(TRIED, FAILED, MISSING), "failed"),
        (situation(TRIED, FAILED, FIT, standby=frozenset({"n2"})), "failed"),
        (situation(TRIED, MISSING, MISSING), "unplaced"),
        (situation(State(), MISSING, MISSING), "unreported"),
        (situation(TRIED, FIT, FIT, restore=Restore(9, age=1)), "starting"),
        (situation(TRIED, FIT, FIT, held=True), "other"),
        (situation(State(paused=True), FAILED, FAILED), "other"),
        (situation(State("n3", 7, WEB.fingerprint, active=True, unguarded=True), FIT, FIT), "other"),
    ],
)
def test_a_start_has_failed_only_if_it_has_on_every_candidate(given: Situation, outcome: str) -> None:
    assert assess_start(given).outcome == outcome


@pytest.mark.parametrize(
    ("fault", "outcome"), [({}, "running"), ({"unstarted": "it crashed"}, "failed"), ({"failing": "slow"}, "other")]
)
def test_an_addition_that_has_never_worked_counts_as_failed(fault, outcome) -> None:
    state = State("n1", 7, WEB.fingerprint, active=True)
    running = situation(state, Status("running", WEB.fingerprint, **fault), FIT, holder="n1")
    assert assess_start(running).outcome == outcome


@pytest.mark.parametrize(("blocked", "outcome"), [({}, "starting"), ({"n1": "it is stuck"}, "other")])
def test_a_renamed_service_is_awaited_unless_the_former_one_is_stuck(blocked: dict[str, str], outcome: str) -> None:
    former = Situation("old", Definition(()), State("n1", active=True, blocked=blocked), {"n1": Member()})
    assert assess_start(situation(TRIED, FIT, FIT, formers=("old",)), [former]).outcome == outcome
