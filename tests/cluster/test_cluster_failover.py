"""Failover on real daemons. Node 1 is the only registry server, so node 2 can be lost.

Two nodes with their guards cost more to start than most scenarios do to run, so a test may run several in a row.
"""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import covey
import pytest
from covey.cli.lab.processes import daemon_processes
from support.failover.flags import (
    Flags,
    failover,
    findings,
    handed,
    has_guard,
    kill_guard,
    return_to_second,
    run_on_second,
)
from support.nodes.isolation import isolate_components
from support.waiting import block_until

pytestmark = pytest.mark.cluster


@pytest.mark.extended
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
    flags = start_flags(2, options={2: {"watchdog": str(device)}}, up=False)
    first, second = flags.cluster
    isolate_components(second)
    flags.cluster.up()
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


def hung_daemon_loses_its_service_in_time(flags: Flags) -> None:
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


def no_manual_start_runs_on_a_node_that_cannot_reach_the_registry(flags: Flags) -> None:
    server, standby = flags.cluster
    server.kill()
    start = ("resource", "run", "Flag", "a", "Start", "--node", "n2", "--timeout", "20s", "-o", "json")
    block_until(lambda: standby.covey(*start).code == 6, "the loss of quorum")
    assert "n2.a" not in flags.active


@pytest.mark.extended
def test_a_node_that_is_out_of_touch_neither_keeps_nor_starts_a_service(start_flags) -> None:
    flags = start_flags(2)
    hung_daemon_loses_its_service_in_time(flags)
    no_manual_start_runs_on_a_node_that_cannot_reach_the_registry(flags)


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


def undefine_while_the_owner_is_away(flags: Flags) -> None:
    first, second = flags.cluster
    failover(first, "pause")
    assert second.stop() == 0
    block_until(lambda: not has_guard(second.state), "the guard to exit")
    assert failover(first, "undefine", "web", "--yes") == {"name": "web", "stopped": False}
    assert [(row["name"], row["state"], row["node"]) for row in failover(first, "ls")] == [("web", "unknown", "n2")]


def undefined_service_is_stopped_when_its_owner_returns(flags: Flags) -> None:
    first, second = flags.cluster
    run_on_second(flags)
    undefine_while_the_owner_is_away(flags)
    assert "covey failover clear web --force" in first.covey("failover", "why", "web").out
    assert findings(first) == {"doctor.failover_degraded"}
    assert first.covey("failover", "pause", "web").code == 5
    assert "use --force" in first.covey("failover", "clear", "web").err
    failover(first, "clear")
    refused = first.covey("failover", "define", flags.file("www"))
    assert refused.code and "Flag a may still be active as part of the service web" in refused.err
    assert flags.active == ["n2.a", "n2.b"]

    second.start()
    first.wait("the stop", lambda rows: not rows, 90, ask=("failover", "ls"))
    assert (flags.journal(), flags.active) == (["stop n2.b", "stop n2.a"], [])
    assert [row["name"] for row in failover(first, "define", flags.file("www"))] == ["www"]
    flags.wait(first, "running", "n1", "www")


def renamed_service_waits_for_the_stop_under_its_old_name(flags: Flags) -> None:
    first, second = flags.cluster
    return_to_second(flags, "www", stop_timeout="5m")
    (flags.folder / "delay-stop.n2.b").touch()
    assert first.covey("cluster", "apply", flags.file("web", nodes=["n1"]), "--prune", "--yes", "--no-wait").code == 0
    second.kill()  # Its guard goes on stopping.
    flags.wait_absent(first, "n2")
    reason = "its resources may still be active as part of the service www"
    row = flags.wait_for_row(first, lambda row: row["reason"] == reason)
    assert (row["state"], row["node"], flags.active) == ("waiting", None, ["n2.a", "n2.b"])

    (flags.folder / "delay-stop.n2.b").unlink()
    second.start()
    flags.wait(first, "running", "n1")
    assert flags.active == ["n1.a", "n1.b"]


def force_frees_the_resources_of_an_undefined_service(flags: Flags) -> None:
    first, second = flags.cluster
    return_to_second(flags)
    undefine_while_the_owner_is_away(flags)
    flags.power_off(second)
    assert [row["reason"] for row in failover(first, "clear", "web", "--force")] == ["it was undefined"]
    assert [row["name"] for row in failover(first, "define", flags.file("www"))] == ["www"]
    flags.wait(first, "running", "n1", "www")


@pytest.mark.extended
def test_an_undefined_or_renamed_service_keeps_its_resources_until_its_stop_is_known(start_flags) -> None:
    flags = start_flags(2)
    undefined_service_is_stopped_when_its_owner_returns(flags)
    renamed_service_waits_for_the_stop_under_its_old_name(flags)
    force_frees_the_resources_of_an_undefined_service(flags)
