"""Commands, options, Python signatures, error codes, RPC methods and JSON fields of earlier releases still exist."""

from __future__ import annotations

import pytest
import yaml
from upgrade.interface import Interface, breaks, current
from upgrade.releases import FIXTURES, RELEASES

CORRECTED = {
    "covey/registry.force/1.data.copies[].damaged[]: lost position integer",
    "covey/registry.status/1.data.damaged[]: lost position integer",
    "covey/registry.status/1.data.repaired[]: lost position integer",
    *(f"covey.Resources.{name}: lost timeout=30.0" for name in ("set", "define", "undefine")),
}
"""Released schemas that were wrong about the output, and defaults that were too short. The upgrade guide lists each."""

SPELLED_OUT = {f"covey.SyncConnection.{name}: lost **" for name in ("lease", "lock", "wait_for_service")}
"""These passed their keywords on to the async methods, whose parameters they now have."""


@pytest.fixture(scope="module")
def interface() -> Interface:
    return current()


@pytest.mark.parametrize("release", RELEASES)
def test_the_interface_of_a_release_is_kept(release: str, interface: Interface) -> None:
    released = yaml.load((FIXTURES / release / "interface.yaml").read_bytes(), yaml.CSafeLoader)
    assert len(released) > 500
    assert set(breaks(released, interface)) - CORRECTED - SPELLED_OUT == set()


def test_removals_and_new_requirements_are_breaks_but_additions_are_not() -> None:
    released = {"a": ["--count=1", "!$1"], "b": []}
    assert list(breaks(released, {"a": ["--count=1", "--new"], "b": [], "c": ["!$1"]})) == []
    assert list(breaks(released, {"a": ["--count=2", "!$1", "!$2"]})) == [
        "a: lost --count=1",
        "a: requires $2",
        "b: removed",
    ]
