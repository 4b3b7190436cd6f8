"""The model checker on a small registry, and on mutants that it must catch.

COVEY_EXPLORE=1000000 explores more states than the default. `pytest -s` prints their number.
"""

import os
from collections.abc import Callable

import pytest
from support.mutation import assert_violates
from support.registry import mutants
from support.registry.model_checker import Explorer

MAX_STATES = int(os.environ.get("COVEY_EXPLORE", "0"))


def explore(max_states: int, **bounds: int | bool) -> Explorer:
    explorer = Explorer(max_states, **bounds)  # type: ignore[arg-type]
    explorer.run()
    print(f"\n{len(explorer.seen)} states found, {explorer.expanded} expanded, {explorer.steps} steps, {bounds}")
    return explorer


@pytest.mark.slow
def test_invariants_hold_in_every_state_of_three_terms_without_crashes() -> None:
    """Any message may be lost or delayed, and a response is prompt or lost."""
    explorer = explore(1_000_000, max_term=3, max_index=3, crashes=0, max_in_flight=3, late_responses=False)
    assert explorer.is_complete
    assert len(explorer.seen) > 5_000


@pytest.mark.slow
def test_invariants_hold_in_a_bounded_search_with_a_crash_and_late_responses() -> None:
    explorer = explore(MAX_STATES or 1200, max_term=4, max_index=4, crashes=1, max_in_flight=5)
    assert explorer.is_complete or explorer.depth > 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("apply_mutant", "invariant", "max_states", "bounds"),
    [
        (
            mutants.commit_old_terms_by_counting,
            "INV-4",
            12_000,
            {"crashes": 0, "max_index": 3, "max_in_flight": 3, "late_responses": False},
        ),
        (mutants.forget_the_vote, "INV-1", 2500, {"max_term": 3, "max_in_flight": 3, "late_responses": False}),
        (mutants.vote_for_any_log, "INV-4", 400, {"max_term": 3}),
        (mutants.vote_twice, "INV-1", 1200, {"max_term": 3}),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_a_mutant_violates_its_invariant(
    apply_mutant: Callable[[pytest.MonkeyPatch], None],
    invariant: str,
    max_states: int,
    bounds: dict[str, int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    apply_mutant(monkeypatch)
    assert_violates(lambda: explore(max_states, **bounds), f"{invariant}:")
