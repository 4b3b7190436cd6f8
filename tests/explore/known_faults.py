"""`make explore-known`: each known fault is a strict expected failure."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from explore.known import REPRODUCTIONS
from explore.run import run_isolated
from explore.steps import parse_steps


@cache
def violations_of(name: str, directory: Path) -> dict[str, str]:
    steps, faults, site = REPRODUCTIONS[name]
    return {each.kind: each.detail for each in run_isolated(site, parse_steps(steps), directory / name, set(faults))}


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        pytest.param(
            name,
            kind,
            marks=[pytest.mark.xfail(strict=True, raises=AssertionError, reason=text), pytest.mark.xdist_group(name)],
        )
        for name, reproduction in REPRODUCTIONS.items()
        for kind, text in reproduction.faults.items()
    ],
)
def test_the_promise_holds(name: str, kind: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    assert kind not in violations_of(name, tmp_path_factory.getbasetemp())
