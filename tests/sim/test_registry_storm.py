"""The replicated registry under random faults, with every invariant checked at every step.

A failure prints its seed and its trace, and `make sim MODEL=registry FIRST=SEED SEEDS=1` repeats it.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from support.registry.storm import EXPECTED_EVENTS, format_report, run_simulation

SEEDS = 8  # One for each fault profile.
SECONDS = 25.0


@pytest.mark.slow
def test_invariants_and_linearizability_hold_under_random_faults() -> None:
    total: Counter[str] = Counter()
    for seed in range(SEEDS):
        total.update(run_simulation(seed, SECONDS).checker.counts)
    for event_name in (
        "changes of primary",
        "reads redirected",
        "replicas rebuilt",
        "pre-votes refused",
        "transfer elections",
    ):
        assert total[event_name], f"no seed reached: {event_name}\n{format_report(total, SEEDS)}"


@pytest.mark.slow
def test_a_run_counts_the_events_that_the_report_needs() -> None:
    counts = run_simulation(0, 12.0).checker.counts
    for event_name in ("operations checked", "steps checked", "entries committed", "simulated seconds", "faults"):
        assert counts[event_name], event_name
    assert len(set(EXPECTED_EVENTS)) == len(EXPECTED_EVENTS)


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    """INV-34."""
    code = (
        "from support.registry.storm import run_simulation as run; print(*[run(n, 8.0).world.digest() for n in (4, 7)])"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(__file__).parents[1])}
    process = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    digests = [run_simulation(seed, 8.0).world.digest() for seed in (4, 7)]
    assert process.stdout.split() == digests, process.stderr
    assert digests[0] != digests[1]
