"""Fencing with Debian's fence-agents and real daemons. Node 1 is the only registry server."""

import json
import shutil
from pathlib import Path

import pytest
from support.failover.flags import failover, remove_cgroups, run_on_second

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("fence_dummy", path="/usr/sbin"), reason="needs the package fence-agents"),
]

ONE_SESSION = """\
#!/bin/sh
[ $# = 0 ] || exec /usr/sbin/fence_dummy "$@"
input=$(cat)
case $input in *action=off*) echo off >>"$0.calls" ;; esac
echo "$input" | flock -n "$0" /usr/sbin/fence_dummy
"""


def test_a_lost_host_is_turned_off_once_and_its_leases_end_at_once(start_flags, tmp_path: Path) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    agent, power = tmp_path / "fence_bmc", tmp_path / "power"
    agent.write_text(ONE_SESSION)
    agent.chmod(0o755)
    power.write_text("on")
    device = {"nodes": ["n2"], "agent": str(agent), "parameters": {"status_file": str(power)}, "after": "0s"}
    keys = ("a", "b", "link", "query")
    services = {
        key: {"resources": [{"class": "Flag", "key": key}], "nodes": ["n2", "n1"], "lease": "1h", "fence": "none"}
        for key in keys
    }
    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps({"covey": 1, "fencing": {"bmc": device}, "failover": services}))
    applied = first.covey("cluster", "apply", str(file), "--yes")
    assert applied.code == 0, applied.err
    for key in keys:
        flags.wait(first, "running", "n2", key)
    assert failover(first, "fence", "n2", "--test")["devices"][0]["status"] == "on"

    flags.power_off(second)
    for key in keys:
        flags.wait(first, "running", "n1", key)
    assert (power.read_text(), agent.with_suffix(".calls").read_text()) == ("off", "off\n")
    assert "n2, turned off by bmc" in [event["detail"] for event in failover(first, "history", "b")]
    assert failover(first, "fence", "n2", "--test")["devices"][0]["status"] == "off"


@pytest.mark.extended
def test_fencing_a_node_does_not_end_the_lease_of_an_earlier_node_of_its_name(start_flags, tmp_path: Path) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    power = tmp_path / "power"
    power.write_text("on")
    device = {"nodes": ["n2"], "agent": "fence_dummy", "parameters": {"status_file": str(power)}}
    file = tmp_path / "fencing.yaml"
    file.write_text(json.dumps({"covey": 1, "fencing": {"bmc": device}}))
    applied = first.covey("cluster", "apply", str(file), "--yes")
    assert applied.code == 0, applied.err
    run_on_second(flags)
    flags.power_off(second)
    first.wait("n2 to be removed", lambda status: status["view"]["members"] == [1])
    removed = first.covey("node", "undefine", "n2", "--yes", "--allow-outage")
    assert removed.code == 0, removed.err
    remove_cgroups(second.state)
    shutil.rmtree(second.state)
    second.start()
    second.wait_up()
    first.define(second)
    flags.wait_for_row(first, lambda row: "an earlier node named n2" in row["reason"])

    (lock,) = first.call("registry", "ls", prefix="/app/locks/failover.web/")["items"]
    flags.power_off(second)
    failover(first, "fence", "n2", "--yes")
    assert power.read_text() == "off"
    assert first.call("registry", "ls", prefix="/app/locks/failover.web/")["items"] == [lock]
    assert "fenced" not in [event["event"] for event in failover(first, "history", "web")]
