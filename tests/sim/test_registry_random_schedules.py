"""Random schedules of single messages, timers and syncs."""

from collections import Counter

import pytest
from support.registry.random_schedules import RandomSchedule
from support.seeds import random_seeds

SEEDS_PER_TEST = 20


@pytest.mark.slow
@pytest.mark.parametrize("first", random_seeds(SEEDS_PER_TEST)[::SEEDS_PER_TEST])
def test_invariants_hold_under_random_schedules(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        try:
            counts.update(RandomSchedule(seed).run().checker.counts)
        except AssertionError as failure:
            raise AssertionError(f"seed {seed}: {failure}") from failure
    assert counts["changes of primary"] and counts["appends rejected"] and counts["replicas rebuilt"], counts
