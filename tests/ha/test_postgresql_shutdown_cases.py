"""Long suite `ha`: the manual's planned power cut, with a replicated PostgreSQL database and fence devices."""

import os
import signal

import pytest
import yaml
from support.failover.site import NAMES
from support.ha.cases import Case, Cases
from support.manual import read_blocks

pytestmark = pytest.mark.long

SLOW_UNIT = """\
cat > /etc/systemd/system/slow.service <<END
[Unit]
DefaultDependencies=no
[Service]
ExecStart=/bin/sleep infinity
ExecStop=/bin/sh -c 'sleep 15 && touch /run/stopped-in-order'
END
systemctl daemon-reload
"""
"""A unit whose stop takes longer than the service's lease."""


def append_slow_unit(db: Case) -> None:
    for name in NAMES:
        db.hosts[name].run(SLOW_UNIT)
    content = yaml.safe_load(db.cluster.cluster_file.read_text())
    content["failover"]["db"]["resources"].append({"class": "Service", "key": "slow"})
    content["failover"]["db"]["fence"] = "none"
    db.cluster.cluster_file.with_name("slow.yaml").write_text(yaml.safe_dump(content))
    db.cluster.run_covey("n1", "cluster apply /etc/covey/slow.yaml")
    db.wait(lambda: db.hosts[db.owner].run("systemctl is-active slow || true").strip() == "active", "the unit")
    db.cluster.wait_until_settled()


def count_in_logs(db: Case, text: str) -> int:
    return sum(db.cluster.read_log(name).count(text) for name in NAMES)


def power_off_in_order(db: Case) -> None:
    for name in NAMES:
        # This signal is what `systemctl poweroff` amounts to, but it cannot reach any other systemd than the host's.
        os.kill(db.hosts[name].pid, signal.SIGRTMIN + 4)
    db.wait(lambda: not any(db.hosts[name].running for name in NAMES), "the hosts to halt")
    db.hosts.power_off(*NAMES)


def boot(db: Case, *names: str) -> None:
    for name in names:
        db.cluster.switches.power_on(name)
    db.wait(lambda: all(db.cluster.call(name, "dcm", "cluster_status") for name in names), "the daemons")


@pytest.mark.parametrize(("given_on", "late"), [("owner", "owner"), ("standby", "owner"), ("third", "standby")])
def test_a_planned_power_cut_with_a_slow_stop_and_a_late_host(case: Cases, given_on: str, late: str) -> None:
    going_down, coming_up = read_blocks("nodes.md", "Prepare for a power cut")
    with case(fencing=True) as db, db.planned_outage():
        append_slow_unit(db)
        late_host = getattr(db, late)
        early_hosts = [name for name in NAMES if name != late_host]
        promotions, recoveries = count_in_logs(db, "selected new timeline"), count_in_logs(db, "was interrupted")

        db.cluster.log(db.hosts[getattr(db, given_on)].run(f"exec 2>&1\n{going_down}"))
        db.hosts[db.owner].run("test -e /run/stopped-in-order")
        assert not [name for name in NAMES if db.hosts.database_processes(name) or db.hosts.has_address(name)]
        assert count_in_logs(db, "selected new timeline") == promotions
        power_off_in_order(db)

        boot(db, *early_hosts)
        db.hosts[early_hosts[0]].run(f"{coming_up.strip()} || test $? = 1")  # The late host cannot be reached.
        db.wait_for_commits()
        assert db.cluster.owner in ([db.owner] if db.owner != late_host else early_hosts)
        boot(db, late_host)
        db.hosts[late_host].run(coming_up)
        db.cluster.wait_until_settled()

        assert count_in_logs(db, "was interrupted") == recoveries, "an instance was not shut down cleanly"
        assert [db.cluster.switches.count_fencings(name) for name in NAMES] == [0, 0, 0]
        assert "killed" not in [event["event"] for event in db.cluster.call(db.third, "failover", "history")]
