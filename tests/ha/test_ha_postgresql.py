"""The short version of `make long-test SUITE=ha`, and the proof that each of the checker's checks can fail."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.failover.site import ADDRESS, NAMES
from support.ha.checker import FALSE_HEALTH, LOST_ROWS, NEEDLESS_FENCING, NEEDLESS_RESTART, TWO_OWNERS
from support.ha.cluster import AGENT, SERVICE, UNIT, DatabaseCluster
from support.ha.faults import Round, run_round
from support.ha.hosts import SERVICE_INTERFACE, unavailable
from support.waiting import block_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DatabaseCluster]:
    if reason := unavailable():
        pytest.skip(reason)
    with closing(DatabaseCluster(AGENT)) as cluster:
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.save_logs(tmp_path)
            print(*cluster.events, f"The logs are in {tmp_path}.", sep="\n")


@pytest.mark.extended
def test_database_that_does_not_stop_is_killed_before_the_takeover(cluster: DatabaseCluster) -> None:
    """Afterwards, the checker that has found nothing must report planted violations."""
    run_round(cluster, Round.stuck_stop_and_partition, "short")

    cluster.run_covey("n1", f"failover undefine {SERVICE} --yes")
    cluster.wait(lambda: cluster.call("n1", "failover", "ls") == [], "the service to be removed")
    cluster.define_service(UNIT)
    run_round(cluster, Round.ineffective_stop_and_move, "short")

    check_planted_violations(cluster)


def check_planted_violations(cluster: DatabaseCluster) -> None:
    """Violate each of the checker's rules. This leaves the cluster unusable."""
    checker, violations = cluster.checker, cluster.checker.violations
    cluster.run_covey("n1", f"failover pause {SERVICE}")  # covey must not repair what is planted.
    standby = cluster.hosts[next(name for name in NAMES if name != cluster.owner)]
    assert checker.check_rows()
    checker.assert_no_violations()

    checker.check_undisturbed(first_write=0)  # The rounds have moved the database.
    assert "served by" in violations.pop(NEEDLESS_RESTART)
    for fencings in ({"n1": 2}, {"n2": 1}):
        checker.check_fencings(fencings, lost="n1")
        assert "was fenced" in violations.pop(NEEDLESS_FENCING)

    cluster.client.query(f"DELETE FROM writes WHERE id = {cluster.client.writes[0].row}")
    assert checker.check_rows()
    assert ", 1 of " in violations.pop(LOST_ROWS)

    standby.run(f"ip addr add {ADDRESS}/32 dev lo")
    block_until(lambda: f"{standby.name} had the address" in violations.get(TWO_OWNERS, ""), "a second address")
    standby.run(f"ip addr del {ADDRESS}/32 dev lo")

    # This needs no second postmaster, which would damage the data: the checker goes by the name of a process.
    cluster.run_covey("n1", f"failover resume {SERVICE}")
    standby.run("cp /bin/sleep /run/postgres; systemd-run --unit=impostor /run/postgres 1000")
    block_until(lambda: f"{standby.name} had PostgreSQL" in violations.pop(TWO_OWNERS, ""), "a second database")
    standby.run("systemctl stop impostor")

    # covey cannot notice a switch port that drops everything but keeps its carrier.
    assert FALSE_HEALTH not in violations
    checker.max_hidden_outage = 2
    cluster.hosts.network.connect(cluster.owner, False, SERVICE_INTERFACE)
    block_until(lambda: FALSE_HEALTH in violations, "a hidden outage")
