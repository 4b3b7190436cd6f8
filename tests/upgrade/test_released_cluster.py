"""Three nodes start from the files of a stopped cluster of 0.7.0, the first release with jobs, and lose nothing.

stopped_cluster.py has recorded the files. test_stopped_upgrade.py does the same with the daemons of every release.
"""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress

import pytest
from support.waiting import block_until
from upgrade.mixed_cluster import CURRENT
from upgrade.releases import FIXTURES, V0_7
from upgrade.stopped_cluster import ARCHIVE_NAME, start_and_check, three_nodes

pytestmark = [pytest.mark.cluster, pytest.mark.system]


@pytest.fixture
def recorded_addresses() -> Iterator[None]:
    """The nodes find each other at their recorded loopback addresses, so the test runs on a host take turns."""
    with socket.socket(socket.AF_UNIX) as lock:

        def acquire() -> bool:
            with suppress(OSError):
                lock.bind("\0covey-tests-stopped-cluster")
            return bool(lock.getsockname())

        block_until(acquire, "another run of this test to end", 600)
        yield


@pytest.mark.usefixtures("recorded_addresses")
def test_a_recorded_cluster_keeps_its_keys_jobs_rollout_and_services() -> None:
    with three_nodes(CURRENT, V0_7) as flags:
        subprocess.run(["tar", "-xpf", FIXTURES / V0_7 / ARCHIVE_NAME], check=True)
        start_and_check(V0_7, flags, roll_back=False)
