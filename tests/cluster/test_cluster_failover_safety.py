"""Stops that hang, fail or have no effect, and changed settings, on real daemons."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import psutil
import pytest
from covey.config.host.cgroups import delegated_cgroup
from support.failover.flags import Flags, events, failover, findings, has_guard, kill_guard, run_on_second
from support.waiting import block_until

pytestmark = pytest.mark.cluster

DAEMON = """\
covey: 1
controller: exec
classes:
  Daemon:
    version: 1
    summary: A process that ignores SIGTERM. The file `stop` has the script that stops it.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Running: {type: bool, kind: dynamic, summary: Whether it exists.}
    actions:
      Start: {summary: Start it.}
      Stop: {summary: Stop it., deadline: 10m}
    exec:
      resources: [{Name: db}]
      timeout: 60s
      command: [sh, -c, 'kill -0 $(cat $COVEY_NODE_NAME.pid) && echo Running=1 || echo Running=0']
      actions:
        Start:
          - sh
          - -c
          - |
            for pid in $(cat *.pid); do kill -0 $pid && echo "two owners" >>journal; done
            trap '' TERM; setsid sleep 100000 >/dev/null 2>&1 & echo $! >$COVEY_NODE_NAME.pid
        Stop: [sh, stop]
"""

DB = [{"class": "Flag", "key": "a"}, {"class": "Daemon", "key": "db"}]


def start_daemon_service(start_flags, stop_script, **settings):
    """Run a service with a real process on n2, and return that process."""
    flags: Flags = start_flags(2, up=False)
    (flags.folder / "daemon.yaml").write_text(DAEMON)
    (flags.folder / "stop").write_text(stop_script)
    for node in flags.cluster:
        node.file.write_text(node.file.read_text().replace('"flag.yaml"', '"flag.yaml", "daemon.yaml"'))
    flags.cluster.up()
    run_on_second(flags, resources=DB, **settings)
    return flags, psutil.Process(int((flags.folder / "n2.pid").read_text()))


needs_cgroups = pytest.mark.skipif(delegated_cgroup() is None, reason="needs a cgroup that this user can divide")


@needs_cgroups
@pytest.mark.parametrize("stop_script", ["exit 1", "exit 0"], ids=["fails", "has no effect"])
def test_a_move_kills_what_the_stop_action_leaves_running(start_flags, stop_script):
    flags, process = start_daemon_service(start_flags, stop_script, stop_timeout="1s")
    assert "doctor.failover_unprotected" not in findings(flags.cluster[1])
    assert failover(flags.cluster[1], "move", "web", "--to", "n1")["state"] == "running"
    assert (flags.journal(), process.is_running()) == (["stop n2.a", "start n1.a"], False)
    block_until(lambda: ("n2", "killed") in events(flags))


@needs_cgroups
@pytest.mark.parametrize(
    "complication", [pytest.param("a new guard", marks=pytest.mark.extended), "it has left its cgroup"]
)
def test_a_hanging_stop_is_killed_before_another_node_takes_over(start_flags, complication):
    flags, process = start_daemon_service(start_flags, "sleep 1000", lease="20s", stop_timeout="12s")
    first, second = flags.cluster
    if complication == "a new guard":
        kill_guard(second.state)
        block_until(lambda: (second.state / "failover/guard.log").read_text().count("web: running") == 2)
    else:
        (delegated_cgroup() / "cgroup.procs").write_text(str(process.pid))
    second.kill()
    flags.wait(first, "running", "n1")
    assert not process.is_running() and "two owners" not in flags.journal()
    block_until(lambda: not has_guard(second.state))
    assert flags.active == ["n1.a"]


@needs_cgroups
def test_kill_false_is_reported_and_a_failed_stop_then_blocks(start_flags):
    flags, process = start_daemon_service(start_flags, "exit 1", kill=False)
    first, _ = flags.cluster
    warning = "no watchdog, no fence command and no way to kill it, because `kill` is false"
    assert warning in first.covey("failover", "define", flags.file(resources=DB, kill=False, restarts=2)).err
    assert warning in " ".join(failover(first, "why", "web")["explanation"])
    assert "doctor.failover_unprotected" in findings(first)
    assert first.covey("failover", "stop", "web").code == 1
    assert (flags.wait(first, "blocked", "n2")["enabled"], process.is_running()) == (False, True)


@needs_cgroups
def test_a_service_that_is_restarted_by_hand_during_a_pause_counts_as_unprotected(start_flags):
    flags, process = start_daemon_service(start_flags, "exit 1")
    first, _ = flags.cluster
    failover(first, "pause")
    failover(first, "resume")
    flags.wait(first, "running", "n2")
    assert "doctor.failover_unprotected" not in findings(first)

    failover(first, "pause")
    process.kill()
    block_until(lambda: not process.is_running())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as replacement:
        (flags.folder / "n2.pid").write_text(str(replacement.pid))
        failover(first, "resume")
        assert "was not started by this guard" in " ".join(flags.wait(first, "running", "n2")["explanation"])


def test_a_service_stops_with_the_old_controller_and_starts_with_the_reloaded_one(start_flags):
    flags = start_flags(2)
    first, _ = flags.cluster
    run_on_second(flags, resources=[{"class": "Flag", "key": "a"}])
    described = flags.folder / "flag.yaml"
    described.write_text(described.read_text().replace("flag.sh", "new.sh"))
    (flags.folder / "new.sh").write_text((flags.folder / "flag.sh").read_text().replace('"$1 ', '"new $1 '))
    assert "on restart of the service web" in flags.cluster[2].covey("reload", "--plan").out
    standby, owner = (node.covey("reload") for node in flags.cluster)
    assert (standby.code, "web" in standby.out + standby.err) == (0, False)
    assert (owner.code, "on restart of the service web" in owner.out) == (0, True)
    assert "web needs a restart" in owner.err and "`covey failover restart web`" in owner.err
    flags.wait_for_row(first, lambda row: row["pending_restart"] == ["Flag a"])
    assert "doctor.failover_pending_restart" in findings(first)
    assert failover(first, "move", "web", "--to", "n1")["pending_restart"] == []
    assert flags.journal() == ["stop n2.a", "new start n1.a"]

    (flags.folder / "delay-start.n2.a").touch()
    failover(first, "move", "web", "--to", "n2", "--no-wait")
    row = flags.wait_for_row(first, lambda row: "waiting for the start of Flag a since 20" in row["reason"])
    assert "which times out after 30 s, at 20" in row["explanation"][1]
    (flags.folder / "delay-start.n2.a").unlink()


@pytest.mark.skipif(not Path("/usr/lib/ocf/resource.d/heartbeat").is_dir(), reason="needs the package resource-agents")
def test_a_new_guard_stops_an_agent_with_the_parameters_that_it_was_started_with(start_flags):
    flags = start_flags(2)
    first, second = flags.cluster
    originals = {node.name: node.file.read_text() for node in flags.cluster}

    def configure(file):
        """Return what the second node says about the reload."""
        for node in flags.cluster:
            agent = {"agent": "ocf:heartbeat:Dummy", "parameters": {"state": f"{flags.folder}/on/{node.name}.{file}"}}
            ocf = f'controllers: {{"ocf": {json.dumps({"options": {"agents": {"d": agent}}})}, '
            node.file.write_text(originals[node.name].replace("controllers: {", ocf))
            result = node.covey("reload", "-o", "json")
            assert result.code == 0
        return result.data["changed"]

    configure("old")
    flags.cluster.wait_ready()
    resources = [{"class": "OcfHeartbeatDummy", "key": "d"}]
    difference = "d has other optional settings than on n2 (state)"
    file = flags.file(nodes=["n2", "n1"], resources=resources, lease="1m")
    assert difference in first.covey("failover", "define", file).err
    flags.wait_for_row(first, lambda row: row["state"] == "running" and difference in " ".join(row["explanation"]))
    assert [change["services"] for change in configure("new")] == [["web"]]
    flags.wait_for_row(first, lambda row: row["state"] == "running" and bool(row["pending_restart"]))
    kill_guard(second.state)
    block_until(lambda: (second.state / "failover/guard.log").read_text().count("web: running") == 2)
    assert flags.active == ["n2.old"]
    failover(first, "move", "web", "--to", "n1")
    assert flags.active == ["n1.new"]


def test_a_resource_that_is_restarted_alone_loses_its_leftover_processes(start_flags):
    flags, process = start_daemon_service(start_flags, "exit 0", monitor="200ms")
    (flags.folder / "n2.pid").unlink()  # The daemon counts as stopped, like a database that has left a backend.
    flags.wait_for_row(flags.cluster[1], lambda row: (row["state"], row["failures"]) == ("running", 1))
    assert (process.is_running(), flags.journal(), flags.active) == (False, [], ["n2.a"])
    assert failover(flags.cluster[1], "undefine", "web", "--yes")["stopped"]


@pytest.mark.extended
def test_a_cluster_goes_offline_in_order_just_after_its_primary_has_died_with_a_service(start_flags):
    flags: Flags = start_flags(3)
    first = flags.cluster[1]
    assert first.covey("registry", "define-server", "n2", "n3", "--wait").code == 0
    primary = flags.cluster[first.call("registry", "status")["primary"]]
    survivor = next(node for node in flags.cluster if node is not primary)
    failover(first, "define", flags.file(nodes=[primary.name, survivor.name]))
    flags.wait(survivor, "running", primary.name)
    flags.power_off(primary)

    answer = survivor.covey("cluster", "offline", "--wait", "-o", "json")
    rows = json.loads(answer.out)["data"]
    assert answer.code == 1 and [row["name"] for row in rows if row["state"] != "offline"] == [primary.name]
    assert "not stopped first" not in answer.out and "whether failover services have stopped" not in answer.out
    assert flags.active == []
