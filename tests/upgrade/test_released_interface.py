"""Commands, options, Python signatures, error codes, RPC methods and JSON fields of earlier releases still exist."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from upgrade.interface import breaks, current


@pytest.mark.parametrize("release", ["52fbf17", "6645589"])
def test_the_interface_of_a_release_is_kept(release: str) -> None:
    released = yaml.safe_load((Path(__file__).parent / "fixtures" / release / "interface.yaml").read_bytes())
    assert len(released) > 500
    assert list(breaks(released, current())) == []


def test_removals_and_new_requirements_are_breaks_but_additions_are_not() -> None:
    released = {"a": ["--count=1", "!$1"], "b": []}
    assert list(breaks(released, {"a": ["--count=1", "--new"], "b": [], "c": ["!$1"]})) == []
    assert list(breaks(released, {"a": ["--count=2", "!$1", "!$2"]})) == [
        "a: lost --count=1",
        "a: requires $2",
        "b: removed",
    ]
