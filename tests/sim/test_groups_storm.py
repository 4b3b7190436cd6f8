"""Groups under random faults: members join, send and fail while coordinators change and messages are lost."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.groups_world import storm
from support.seeds import random_seeds


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(5))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    """INV-23 to INV-25, INV-27 and INV-31."""
    storm(seed)


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    """INV-34."""
    tests = Path(__file__).parent.parent
    code = "from support import groups_world; print(groups_world.storm(3, seconds=5.0).world.digest())"
    environment = {**os.environ, "PYTHONHASHSEED": "77", "PYTHONPATH": str(tests)}
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment)
    assert result.stdout.strip() == storm(3, seconds=5.0).world.digest()
