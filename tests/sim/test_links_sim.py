"""Over a faulty network, sessions deliver each message once and in order, or report its loss in time."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.bus.links_scenarios import SCENARIOS
from support.bus.links_world import run_random_faults
from support.seeds import random_seeds

pytestmark = pytest.mark.slow

RARE = (0, 12, 17, 24)
"""Seeds that together reach the rare code paths. One test runs them all."""


@pytest.mark.parametrize("seed", [seed for seed in random_seeds(5) if seed not in RARE])
def test_random_faults_violate_no_invariant(seed: int) -> None:
    run_random_faults(seed, 15.0)


def test_the_same_seed_gives_the_same_trace() -> None:
    code = (
        "import sys; sys.path.insert(0, sys.argv[1]); from support.bus.links_world import run_random_faults; "
        "print(run_random_faults(5, 6.0).digest())"
    )
    tests = str(Path(__file__).parent.parent)
    environment = {"PYTHONHASHSEED": "0"}
    result = subprocess.run(
        [sys.executable, "-c", code, tests], env=environment, capture_output=True, text=True, check=True
    )
    assert result.stdout.strip() == run_random_faults(5, 6.0).digest()


def test_random_faults_reach_the_rare_paths() -> None:
    worlds = [run_random_faults(seed, 25.0) for seed in RARE]
    counters = [world.a.counters for world in worlds]
    assert sum(counted.resumed for counted in counters) > 5
    assert sum(counted.resent for counted in counters) > 20
    assert sum(counted.duplicates for counted in counters) > 0
    assert sum(counted.gaps for counted in counters) > 5
    assert sum(counted.lost for counted in counters) > 0
    assert any(world.closed for world in worlds)
    assert any("restarted" in down.reason for world in worlds for _, _, down in world.downs)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda script: script.__name__)
def test_scenario_passes(scenario: Callable[[], None]) -> None:
    scenario()
