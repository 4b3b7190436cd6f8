"""Stops that hang, fail or have no effect, and changed settings, on real daemons."""

import json
import subprocess
from pathlib import Path

import psutil
import pytest
from covey.controllers.host.cgroups import delegated_cgroup
from support.failover.flags import (
    CLASS,
    Flags,
    events,
    failover,
    findings,
    has_guard,
    kill_guard,
    return_to_second,
    run_on_second,
)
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
SLOW_STOP = {"lease": "20s", "stop_timeout": "12s"}


def start_daemon_service(start_flags, **settings) -> Flags:
    """Run a service with a real process on n2. Its stop action has no effect."""
    flags: Flags = start_flags(2, up=False)
    (flags.folder / "daemon.yaml").write_text(DAEMON)
    (flags.folder / "stop").write_text("exit 0")
    for node in flags.cluster:
        node.file.write_text(node.file.read_text().replace('"flag.yaml"', '"flag.yaml", "daemon.yaml"'))
    flags.cluster.up()
    run_on_second(flags, resources=DB, **settings)
    return flags


def process_on(flags: Flags, node: str) -> psutil.Process:
    return psutil.Process(int((flags.folder / f"{node}.pid").read_text()))


needs_cgroups = pytest.mark.skipif(delegated_cgroup() is None, reason="needs a cgroup that this user can divide")


def wait_for_restart(flags: Flags, failures: int) -> None:
    flags.wait_for_row(flags.cluster[1], lambda row: (row["state"], row["failures"]) == ("running", failures))


def resource_that_is_restarted_alone_loses_its_leftover_processes(flags: Flags) -> None:
    process = process_on(flags, "n2")
    (flags.folder / "n2.pid").unlink()  # The daemon counts as stopped, like a database that has left a backend.
    wait_for_restart(flags, 1)
    assert (process.is_running(), flags.journal(), flags.active) == (False, [], ["n2.a"])


def service_that_is_restarted_by_hand_during_a_pause_counts_as_unprotected(flags: Flags) -> None:
    first, process = flags.cluster[1], process_on(flags, "n2")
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
        row = flags.wait(first, "running", "n2")
        assert "was not started by this guard" in " ".join(row["explanation"])
    wait_for_restart(flags, row["failures"] + 1)


def move_kills_what_the_stop_action_leaves_running(flags: Flags, source: str, target: str, stop_script: str) -> None:
    first, process = flags.cluster[1], process_on(flags, source)
    (flags.folder / "stop").write_text(stop_script)
    flags.wait_standby(first, target)
    flags.journal()
    kills = events(flags).count((source, "killed"))
    assert failover(first, "move", "web", "--to", target)["state"] == "running"
    assert (flags.journal(), process.is_running()) == ([f"stop {source}.a", f"start {target}.a"], False)
    block_until(lambda: events(flags).count((source, "killed")) > kills)


def hanging_stop_is_killed_before_another_node_takes_over(flags: Flags) -> None:
    first, second = flags.cluster
    process = process_on(flags, "n2")
    (flags.folder / "stop").write_text("sleep 1000")
    second.kill()
    flags.wait(first, "running", "n1")
    assert not process.is_running() and "two owners" not in flags.journal()
    block_until(lambda: not has_guard(second.state))
    assert flags.active == ["n1.a"]


def kill_false_is_reported_and_a_failed_stop_then_blocks(flags: Flags) -> None:
    first = flags.cluster[1]
    (flags.folder / "stop").write_text("exit 1")
    first.call("failover", "stop", name="web", timeout=90)  # After the next start, the guard has the new definition.
    warning = "no watchdog, no fence command and no way to kill it, because `kill` is false"
    assert warning in first.covey("failover", "define", flags.file(resources=DB, kill=False, **SLOW_STOP)).err
    first.call("failover", "start", name="web", timeout=90)
    process = process_on(flags, "n1")
    assert warning in " ".join(failover(first, "why", "web")["explanation"])
    assert "doctor.failover_unprotected" in findings(first)
    assert first.covey("failover", "stop", "web").code == 1
    assert (flags.wait(first, "blocked", "n1")["enabled"], process.is_running()) == (False, True)


@needs_cgroups
@pytest.mark.extended
def test_processes_that_outlast_their_stop_are_killed_unless_that_is_forbidden(start_flags) -> None:
    """Each scenario continues from the one before it."""
    flags = start_daemon_service(start_flags, stop_timeout="1s", monitor="500ms")
    first, _ = flags.cluster
    resource_that_is_restarted_alone_loses_its_leftover_processes(flags)
    service_that_is_restarted_by_hand_during_a_pause_counts_as_unprotected(flags)
    move_kills_what_the_stop_action_leaves_running(flags, "n2", "n1", "exit 0")
    failover(first, "define", flags.file(resources=DB, nodes=["n2", "n1"], **SLOW_STOP))
    move_kills_what_the_stop_action_leaves_running(flags, "n1", "n2", "exit 1")
    flags.wait_standby(first, "n1")
    (delegated_cgroup() / "cgroup.procs").write_text(str(process_on(flags, "n2").pid))  # It leaves its cgroup.
    hanging_stop_is_killed_before_another_node_takes_over(flags)
    kill_false_is_reported_and_a_failed_stop_then_blocks(flags)


@needs_cgroups
@pytest.mark.extended
def test_a_new_guard_kills_a_hanging_stop_before_another_node_takes_over(start_flags) -> None:
    flags = start_daemon_service(start_flags, **SLOW_STOP)
    second = flags.cluster[2]
    kill_guard(second.state)
    block_until(lambda: (second.state / "failover/guard.log").read_text().count("web: running") == 2)
    hanging_stop_is_killed_before_another_node_takes_over(flags)


def new_guard_stops_an_agent_with_the_parameters_that_it_was_started_with(flags: Flags) -> None:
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


def service_stops_with_the_old_controller_and_starts_with_the_reloaded_one(flags: Flags) -> None:
    first, _ = flags.cluster
    return_to_second(flags, lease="1m", resources=[{"class": "Flag", "key": "a"}])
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
    flags.wait(first, "running", "n2")


def new_guard_that_cannot_load_the_controller_blocks_the_service(flags: Flags) -> None:
    first, second = flags.cluster
    flags.wait_standby(first, "n1")
    (flags.folder / "flag.yaml").unlink()  # The first node's guard has already read it.
    kill_guard(second.state)
    row = flags.wait_for_row(first, lambda row: row["state"] == "blocked" or row["node"] == "n1")
    assert (row["state"], row["node"], flags.active) == ("blocked", "n2", ["n2.a"])


def only_force_lifts_the_block_of_an_absent_node(flags: Flags) -> None:
    first, second = flags.cluster
    flags.power_off(second)
    (flags.folder / "flag.yaml").write_text(CLASS.replace("flag.sh", "new.sh"))
    flags.wait_absent(first, "n2")
    refused = first.covey("failover", "clear", "web")
    assert refused.code == 5 and "may still be running on n2" in refused.err
    failover(first, "clear", "web", "--force")
    flags.wait(first, "running", "n1")


@pytest.mark.skipif(not Path("/usr/lib/ocf/resource.d/heartbeat").is_dir(), reason="needs the package resource-agents")
@pytest.mark.extended
def test_a_changed_controller_waits_for_the_next_start_and_a_missing_one_blocks(start_flags) -> None:
    """Each scenario continues from the one before it."""
    flags = start_flags(2)
    new_guard_stops_an_agent_with_the_parameters_that_it_was_started_with(flags)
    service_stops_with_the_old_controller_and_starts_with_the_reloaded_one(flags)
    new_guard_that_cannot_load_the_controller_blocks_the_service(flags)
    only_force_lifts_the_block_of_an_absent_node(flags)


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
