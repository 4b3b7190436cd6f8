"""Failover on real daemons. Node 1 is the only registry server, so nodes 2 and 3 can be lost."""

from __future__ import annotations

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import covey
import pytest
from covey.cli.lab.processes import daemon_processes
from support.failover.flags import failover, findings, handed, has_guard, kill_guard, run_on_second
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def test_adoption_moves_pause_and_node_offline_keep_one_owner(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    (flags.folder / "on" / "n2.a").touch()  # already half running on the second choice, so it is adopted there
    settings = {"nodes": ["n1", "n2"], "lease": "600s"}
    assert failover(first, "define", flags.file(**settings))[0]["change"] == "created"
    flags.wait(first, "running", "n2")
    flags.wait_standby(first, "n1")
    assert flags.journal() == ["start n2.b"]
    assert "where it stays although n1 comes first" in failover(first, "why", "web")["explanation"][0]
    assert failover(second, "define", flags.file(**settings, restarts=3))[0]["change"] == "unchanged"
    assert findings(first) <= {"doctor.failover_unprotected"}, "what was adopted cannot be killed"

    assert failover(second, "move", "web", "--to", "1")["node"] == "n1"
    flags.wait_standby(first, "n2")
    assert failover(first, "move", "web", "--to", "n2")["state"] == "running"
    assert flags.journal() == handed("n2", "n1") + handed("n1", "n2")
    assert first.covey("failover", "move", "web", "--to", "n9").code == 4

    assert failover(first, "pause")[0]["state"] == "paused"
    assert "doctor.failover_paused" in findings(first)
    assert second.stop() == 0
    block_until(lambda: not has_guard(second.state), "the guard to exit")
    failover(first, "resume", "--no-wait")
    flags.wait_for_row(first, lambda row: "left running on n2 during a pause" in row["reason"])
    second.start()
    flags.wait(first, "running", "n2")
    assert (flags.journal(), flags.active) == ([], ["n2.a", "n2.b"])

    assert second.covey("node", "offline", "--wait").code == 0
    assert not [flag for flag in flags.active if flag.startswith("n2")]
    flags.wait(first, "running", "n1")
    assert flags.journal() == handed("n2", "n1")

    dumped = first.covey("cluster", "dump", "-o", "json").data
    assert dumped["failover"] == json.loads(Path(flags.file(**settings)).read_text())["failover"]
    assert failover(first, "undefine", "web", "--yes") == {"name": "web", "stopped": True}
    assert (flags.active, failover(first, "ls")) == ([], [])
    block_until(lambda: not has_guard(first.state), "the guard to exit")
    block_until(lambda: not first.call("registry", "ls", prefix="/failover/")["items"], "the keys to be deleted")


def test_a_killed_node_stops_and_is_fenced_before_the_takeover(start_flags, tmp_path: Path) -> None:
    device = tmp_path / "watchdog"
    device.touch()
    flags = start_flags(2, "process", {2: {"watchdog": str(device)}})
    first, second = flags.cluster
    fence = ["sh", "-c", f"cd {flags.folder} && test -e power && echo fence $1 >>journal", "sh", "{node}"]
    failover(first, "define", flags.file(nodes=["n2", "n1"], lease="15s", fence=fence))
    token = flags.wait(first, "running", "n2")["token"]
    flags.journal()

    kill_guard(second.state)  # a new guard adopts the service
    log = second.state / "failover" / "guard.log"
    block_until(lambda: log.read_text().count("web: running") == 2, "a new guard")
    assert flags.journal() == [] and set(device.read_text()) == {"."}

    second.kill()
    flags.wait_for_row(first, lambda row: "fencing n2 failed: sh exited with code 1" in row["reason"])
    assert flags.active == [] and device.read_text().endswith(".V")
    (flags.folder / "power").touch()
    assert flags.wait(first, "running", "n1")["token"] > token
    assert flags.journal() == ["stop n2.b", "stop n2.a", "fence n2", "start n1.a", "start n1.b"]
    block_until(lambda: not has_guard(second.state), "the guard to exit")


def test_a_hung_daemon_loses_its_service_in_time(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    run_on_second(flags, "15s")
    family = daemon_processes(second.pid)
    for process in family:
        os.kill(process.pid, signal.SIGSTOP)
    try:
        flags.wait(first, "running", "n1")
    finally:
        for process in family:
            os.kill(process.pid, signal.SIGCONT)
    flags.wait_standby(first, "n2")
    assert flags.journal() == handed("n2", "n1")


def test_a_new_guard_that_cannot_load_the_controller_blocks_the_service(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    failover(first, "define", flags.file(nodes=["n2", "n1"], lease="1m"))
    flags.wait(first, "running", "n2")
    flags.wait_standby(first, "n1")
    (flags.folder / "flag.yaml").unlink()  # the first node's guard has already read it
    kill_guard(second.state)
    row = flags.wait_for_row(first, lambda row: row["state"] == "blocked" or row["node"] == "n1")
    assert (row["state"], row["node"], flags.active) == ("blocked", "n2", ["n2.a", "n2.b"])


def test_changed_definitions_do_not_promise_more_than_the_held_lock(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    failover(first, "define", flags.file(nodes=["n2", "n1"], lease="1m"))
    flags.wait(first, "running", "n2")
    flags.wait_standby(first, "n1")
    flags.journal()
    note = "web keeps its lease of 60 s and its stop time of 4 s until it moves"
    file = Path(flags.file(nodes=["n2", "n1"], stop_timeout="1m"))
    assert note in first.covey("failover", "define", str(file)).err
    assert note in first.covey("failover", "why", "web").out
    assert findings(first) == {"doctor.failover_degraded"}
    failover(first, "pause")
    failover(first, "resume")
    assert "the lease of 120 s" in flags.wait(first, "running", "n2")["explanation"][-1]
    assert 120 in [one["ttl"] for one in first.covey("lease", "ls", "-o", "json").data]
    assert flags.journal() == []

    second.kill()
    assert flags.wait(first, "unknown", "n2")["explanation"][1].startswith("The lease of n2 expires in ")
    file.write_text(file.read_text().replace('"web"', '"www"'))
    refused = first.covey("cluster", "apply", str(file), "--prune", "--yes")
    assert refused.code and "Flag a may still be active as part of the service web" in refused.err


def test_node_move_stops_the_service_before_the_node_leaves(start_flags) -> None:
    flags = start_flags(3, "process", up=False)
    first, second, third = flags.cluster
    for node in flags.cluster:
        node.start()
    for node, name in ((first, "A"), (third, "B")):
        node.wait_up()
        node.call("dcm", "cluster_define", name=name)
        node.wait_online()
        second.wait_up()
        node.define(second, name="n2")
        second.wait_online()
    for node in (first, second):
        node.wait_ready()
    run_on_second(flags, "1m")  # if the host is too busy for a hand-over, the lease must expire

    assert second.covey("node", "move", "--to", "B").code == 0
    assert "n2.a" not in flags.active
    assert second.wait_online()["name"] == "B"
    flags.wait(first, "running", "n1")
    assert flags.journal() == handed("n2", "n1")
    assert failover(second, "ls") == []

    assert second.covey("node", "move", "--to", "A").code == 0
    flags.wait_standby(first, "n2")
    assert flags.journal() == []


@pytest.mark.extended
def test_a_leaving_node_keeps_its_lease_until_a_slow_stop_ends(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    run_on_second(flags, "15s")
    delay = flags.folder / "delay-stop.n2.b"
    delay.touch()
    with ThreadPoolExecutor() as pool:
        offline = pool.submit(second.covey, "node", "offline", "--wait")
        flags.wait(first, "stopping", "n2")
        lease_end = covey.lease_clock() + 16  # This is also beyond the component's own stop_timeout.
        flags.wait_for_row(first, lambda row: row["state"] != "stopping" or covey.lease_clock() > lease_end)
        assert (flags.active, offline.done()) == (["n2.a", "n2.b"], False)
        delay.unlink()
        assert offline.result().code == 0
    flags.wait(first, "running", "n1")
    assert flags.journal() == handed("n2", "n1")
    assert "took over" not in [event["event"] for event in failover(first, "history", "web")]


@pytest.mark.extended
def test_force_works_while_a_candidate_is_fencing(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    script = f"while test -d {flags.folder}; do sleep 0.1; done; exit 1"
    run_on_second(flags, "15s", fence=["sh", "-c", script], fence_timeout="10m")
    flags.power_off(second)
    flags.wait_for_row(first, lambda row: row["reason"] == "n1 is fencing n2")
    failover(first, "clear", "web", "--force")
    flags.wait(first, "running", "n1")


def test_only_force_lifts_the_block_of_an_absent_node(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    run_on_second(flags, "1m")
    (flags.folder / "refuse-stop.n2.b").touch()
    assert first.covey("failover", "move", "web", "--to", "n1").code == 1
    flags.power_off(second)
    flags.wait_absent(first, "n2")
    refused = first.covey("failover", "clear", "web")
    assert refused.code == 5 and "may still be running on n2" in refused.err
    failover(first, "clear", "web", "--force")
    flags.wait(first, "running", "n1")


@pytest.mark.parametrize("returns", [True, False])
def test_an_undefined_service_keeps_its_resources_until_its_stop_is_known(start_flags, returns: bool) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    run_on_second(flags)
    failover(first, "pause")
    assert second.stop() == 0
    block_until(lambda: not has_guard(second.state), "the guard to exit")
    assert failover(first, "undefine", "web", "--yes") == {"name": "web", "stopped": False}
    assert [(row["name"], row["state"], row["node"]) for row in failover(first, "ls")] == [("web", "unknown", "n2")]
    assert "covey failover clear web --force" in first.covey("failover", "why", "web").out
    assert findings(first) == {"doctor.failover_degraded"}
    assert first.covey("failover", "pause", "web").code == 5
    assert "use --force" in first.covey("failover", "clear", "web").err
    failover(first, "clear")
    refused = first.covey("failover", "define", flags.file("www"))
    assert refused.code and "Flag a may still be active as part of the service web" in refused.err
    assert flags.active == ["n2.a", "n2.b"]

    if returns:
        second.start()
        first.wait("the stop", lambda rows: not rows, 90, ask=("failover", "ls"))
        assert (flags.journal(), flags.active) == (["stop n2.b", "stop n2.a"], [])
    else:
        flags.power_off(second)
        assert [row["reason"] for row in failover(first, "clear", "web", "--force")] == ["it was undefined"]
    assert [row["name"] for row in failover(first, "define", flags.file("www"))] == ["www"]
    flags.wait(first, "running", "n1", "www")


def test_a_renamed_service_waits_for_the_stop_under_its_old_name(start_flags) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    run_on_second(flags, stop_timeout="5m")
    (flags.folder / "delay-stop.n2.b").touch()
    assert first.covey("cluster", "apply", flags.file("www", nodes=["n1"]), "--prune", "--yes").code == 0
    second.kill()  # its guard goes on stopping
    flags.wait_absent(first, "n2")
    reason = "its resources may still be active as part of the service web"
    row = flags.wait_for_row(first, lambda row: row["reason"] == reason, "www")
    assert (row["state"], row["node"], flags.active) == ("waiting", None, ["n2.a", "n2.b"])

    (flags.folder / "delay-stop.n2.b").unlink()
    second.start()
    flags.wait(first, "running", "n1", "www")
    assert flags.active == ["n1.a", "n1.b"]


def test_no_manual_start_runs_on_a_node_that_cannot_reach_the_registry(start_flags) -> None:
    flags = start_flags(2)
    server, standby = flags.cluster
    failover(server, "define", flags.file(nodes=["n1", "n2"], lease="1m"))
    flags.wait(server, "running", "n1")
    server.kill()
    start = ("resource", "run", "Flag", "a", "Start", "--node", "n2", "--timeout", "20s", "-o", "json")
    block_until(lambda: standby.covey(*start).code == 6, "the loss of quorum")
    assert "n2.a" not in flags.active
