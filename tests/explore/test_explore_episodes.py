"""A short exploration, and a planted violation that shows that the checks can fail."""

from pathlib import Path

import pytest

from explore.known import KNOWN_FAULTS
from explore.run import Episode, describe, run_isolated
from explore.steps import draw_steps, parse_steps

STEPS = 6


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("seed", [505])  # Its steps are cheap.
def test_a_short_exploration_finds_nothing_new(seed: int, tmp_path: Path) -> None:
    episode = Episode(f"seed-{seed}", "inline", draw_steps(seed, "inline", STEPS))
    violations = run_isolated(episode.site, episode.steps, tmp_path / "logs")
    reports = [describe(episode, each, episode.steps) for each in violations if each.kind not in KNOWN_FAULTS]
    assert not reports, "\n".join([*reports, f"logs: {tmp_path / 'logs'}"])


@pytest.mark.extended
@pytest.mark.slow
def test_a_second_owner_is_noticed(tmp_path: Path) -> None:
    violations = run_isolated("inline", parse_steps("start_everywhere unit=db"), tmp_path / "logs", {"two-owners"})
    assert "two-owners" in [violation.kind for violation in violations]
