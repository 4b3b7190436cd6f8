"""Runs the targets of `make fuzz` on fixed inputs, without atheris."""

from pathlib import Path

import pytest
from fuzz import harness


@pytest.mark.parametrize("name", harness.TARGETS)
def test_every_seed_is_accepted(name: str, tmp_path: Path) -> None:
    """A target whose seeds are refused no longer reaches the code behind a checksum or a signature."""
    target = harness.load_target(name)
    seeds = list(target.seeds())
    assert seeds
    for seed in seeds:
        assert target.parse(seed, tmp_path), seed[:200]


@pytest.mark.parametrize("name", harness.TARGETS)
def test_garbage_is_not_accepted(name: str, tmp_path: Path) -> None:
    assert not harness.is_accepted(harness.load_target(name), b"\xc1\xff garbage\n", tmp_path)


@pytest.mark.parametrize(
    "path",
    [path for name in harness.TARGETS for path in harness.past_failures(name)],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def test_an_input_that_once_failed_is_parsed_or_refused(path: Path, tmp_path: Path) -> None:
    """Any exception other than a covey error fails this test."""
    harness.is_accepted(harness.load_target(path.parent.name), path.read_bytes(), tmp_path)
