"""The replicated registry under random faults, with every invariant checked at every step.

COVEY_SIM_SEEDS sets the number of seeds, as `make sim` does. A failure prints its seed and its trace, and
`PYTHONPATH=tests python -m support.registry.storm SEED SEED+1` repeats it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from support.registry.storm import EXPECTED_EVENTS, format_report, run_simulation

SEEDS = int(os.environ.get("COVEY_SIM_SEEDS", "8"))
FIRST = int(os.environ.get("COVEY_SIM_FIRST", "0"))
SECONDS = 60.0 if SEEDS > 100 else 25.0
SEEDS_PER_TEST = 8  # One test covers all fault profiles.


@pytest.mark.slow
@pytest.mark.parametrize("first", range(FIRST, FIRST + SEEDS, SEEDS_PER_TEST))
def test_invariants_and_linearizability_hold_under_random_faults(first: int) -> None:
    total: Counter[str] = Counter()
    for seed in range(first, min(first + SEEDS_PER_TEST, FIRST + SEEDS)):
        total.update(run_simulation(seed, SECONDS).checker.counts)
    directory = os.environ.get("COVEY_SIM_REPORT")
    if directory:
        Path(directory).mkdir(parents=True, exist_ok=True)
        lines = [f"{count} {event_name}" for event_name, count in sorted(total.items())]
        (Path(directory) / f"storms-{first:06d}").write_text("\n".join(lines))
    for event_name in (
        "changes of primary",
        "reads redirected",
        "replicas rebuilt",
        "pre-votes refused",
        "transfer elections",
    ):
        assert total[event_name], (
            f"no seed from {first} on reached: {event_name}\n{format_report(total, SEEDS_PER_TEST)}"
        )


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
