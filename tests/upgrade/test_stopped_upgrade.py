"""A cluster of any release is stopped, upgraded and started, and loses nothing. Part of long suite `upgrade`."""

import subprocess
from pathlib import Path

import pytest
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import RELEASES, V0_4, V0_6, V0_8
from upgrade.stopped_cluster import fill_and_stop, start_and_check, three_nodes

pytestmark = [pytest.mark.long, pytest.mark.cluster]

ROLLED_BACK = (V0_4, V0_6, V0_8)
"""The releases whose halted rollout is rolled back. That of the others is resumed."""


@pytest.mark.parametrize("release", RELEASES)
def test_a_release_does_not_import_this_checkout(release: str) -> None:
    path = subprocess.check_output([PYTHONS[release], "-Pc", "import covey; print(covey.__file__)"], text=True)
    assert Path(path.strip()).is_relative_to(Path(PYTHONS[release]).parents[1])


@pytest.mark.parametrize("release", RELEASES)
def test_a_stopped_cluster_keeps_its_keys_jobs_rollout_and_services(release: str) -> None:
    with three_nodes(release, release) as flags:
        fill_and_stop(release, flags)
        start_and_check(release, flags, roll_back=release in ROLLED_BACK)
