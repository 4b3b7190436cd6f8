"""Liveness under random faults: one chain at every step, convergence at the end, and reproducible traces."""

import os
import subprocess
import sys
from collections import Counter
from itertools import batched
from pathlib import Path

import pytest
from support.liveness.storm import count_events, long_storm, storm

SEEDS = [*range(18), *range(24, 30)] if "COVEY_SIM_LONG" in os.environ else [*range(6)]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", list(batched(SEEDS, 6)), ids=lambda seeds: f"{seeds[0]} to {seeds[-1]}")
def test_a_minute_of_faults_ends_in_one_chain_and_a_converged_cluster(seeds: tuple[int, ...]) -> None:
    total: Counter[str] = Counter()
    for seed in seeds:
        total += count_events(storm(seed))
    for rare in ("crash", "pause", "partition", "cut", "node removed", "frozen", "epochs"):
        assert total[rare], f"no storm of {seeds} reached: {rare}"


@pytest.mark.slow
def test_ten_nodes_converge_after_interface_and_process_failures() -> None:
    """`make sim MODEL=hours` does this for hours."""
    counts = count_events(long_storm(3, 10, 40.0))
    assert counts["views"] > 5 and counts["removed"]


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    code = "from support.liveness.storm import storm; print(*[storm(seed).world.digest() for seed in (0, 5)])"
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).parents[1])}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    digests = [storm(seed).world.digest() for seed in (0, 5)]
    assert done.stdout.split() == digests
    assert digests[0] != digests[1]
