"""A running database is adopted as a replicated service, and loses its primary. Long suite `ha` runs this."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from support.ha.checker import SILENT_OUTAGE, TWO_PRIMARIES
from support.ha.replicated import REPLICATED, UNIT_NAME, ReplicatedCluster
from support.ha.replicated_faults import ReplicatedRound

pytestmark = pytest.mark.long


def test_running_database_is_adopted_and_cloned_and_its_lost_primary_is_rewound(clusters, tmp_path: Path) -> None:
    clusters.discard()  # A process can have only one cluster.
    with closing(ReplicatedCluster(REPLICATED)) as cluster:
        try:
            cluster.start()
            assert cluster.hosts["n1"].run(f"systemctl is-active {UNIT_NAME}") == "active\n"
            ReplicatedRound(cluster, "n2").lose_diverged_primary()
            cluster.check_data()
            cluster.checker.assert_no_violations()
        finally:
            cluster.save_logs(tmp_path)
            print(*cluster.events, f"The logs are in {tmp_path}.", sep="\n")

    # The checker must notice if the old primary acknowledges a later write.
    writes = cluster.client.writes
    writes.append(replace(writes[0], sent=writes[-1].time + 1))
    cluster.checker.check_primaries()
    assert TWO_PRIMARIES in cluster.checker.violations

    # It must also notice a minute without a commit, unless an alert explains it.
    writes.append(replace(writes[0], time=writes[0].time - 60))
    cluster.checker.check_alerted(lambda: "commits wait")
    assert SILENT_OUTAGE not in cluster.checker.violations
    cluster.checker.check_alerted(lambda: "")
    assert SILENT_OUTAGE in cluster.checker.violations
