"""Real daemons take over, and report success, only on evidence. Node 1 is the only server.

A node is *cut off* by killing its daemon. Its guard then runs the service until shortly before the lease ends.
"""

import shutil
from pathlib import Path

import pytest
from covey.components.records.failover import RESTORED_KEY
from covey.testing import Node
from support.failover.flags import Flags, failover, findings, handed, remove_cgroups, return_to_second
from support.registry.etcd import delete_etcd_data
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def list_keys(node: Node, prefix: str) -> list[dict]:
    return node.call("registry", "ls", prefix=prefix)["items"]


def apply_waits_for_its_services_and_fails_if_one_starts_nowhere(flags: Flags) -> None:
    first, _ = flags.cluster
    for node in ("n1", "n2"):
        (flags.folder / f"refuse-start.{node}.b").touch()
    failed = first.covey("cluster", "apply", flags.file(restarts=0), "--wait", "--timeout", "60s")
    assert failed.code == 1 and "web has failed on every node that can run it: n1: " in failed.err
    assert {"start n1.a", "start n2.a"} <= set(flags.journal())
    repeated = first.covey("cluster", "apply", flags.file(restarts=0), "--wait")
    assert repeated.code == 1 and "web has failed on every node" in repeated.err
    (flags.folder / "other.yaml").write_text("covey: 1\n")
    other = first.covey("cluster", "apply", str(flags.folder / "other.yaml"))
    assert other.code == 0 and "web has failed on every node" in other.err

    corrected = flags.file(resources=[{"class": "Flag", "key": key} for key in ("a", "link")], nodes=["n2"])
    assert first.covey("cluster", "apply", corrected, "--wait").code == 0
    assert flags.active == ["n2.a", "n2.link"]

    failover(first, "stop", "web")
    stopped = first.covey("cluster", "apply", flags.file(), "--wait")
    assert stopped.code == 0 and "the service web is stopped: an operator stopped it" in stopped.err
    for refusal in flags.folder.glob("refuse-start.*"):
        refusal.unlink()
    first.call("failover", "clear", name="web")
    first.call("failover", "start", name="web", timeout=90)


def changed_definition_promises_no_more_than_the_held_lock(flags: Flags) -> None:
    first, _ = flags.cluster
    return_to_second(flags, lease="1m")
    note = "web keeps its lease of 60 s and its stop time of 4 s until it moves"
    assert note in first.covey("failover", "define", flags.file(nodes=["n2", "n1"], stop_timeout="5m")).err
    assert note in first.covey("failover", "why", "web").out
    assert findings(first) == {"doctor.failover_degraded"}
    failover(first, "pause")
    failover(first, "resume")
    assert "the lease of 600 s" in flags.wait(first, "running", "n2")["explanation"][-1]
    assert 600 in [one["ttl"] for one in first.covey("lease", "ls", "-o", "json").data]
    assert flags.journal() == []


def owner_that_is_cut_off_keeps_its_resources(flags: Flags) -> None:
    first, second = flags.cluster
    second.kill()
    assert flags.wait(first, "unknown", "n2")["explanation"][1].startswith("The lease of n2 expires in ")
    renamed = flags.file("www", nodes=["n2", "n1"], stop_timeout="5m")
    refused = first.covey("cluster", "apply", renamed, "--prune", "--yes")
    assert refused.code and "Flag a may still be active as part of the service web" in refused.err


def new_host_with_the_owners_name_waits_for_the_lease(flags: Flags) -> None:
    first, second = flags.cluster
    flags.wait_absent(first, "n2")
    first.wait("n2 to be removed", lambda status: status["view"]["members"] == [1])
    assert first.covey("node", "undefine", "n2", "--yes", "--allow-outage").code == 0

    # The old host's resources are out of the new one's sight.
    flags.power_off(second)
    remove_cgroups(second.state)
    shutil.rmtree(second.state)
    second.start()
    second.wait_up()
    first.define(second)
    row = flags.wait_for_row(first, lambda row: "an earlier node named n2" in row["reason"])
    assert (row["state"], row["token"] is not None, flags.journal()) == ("unknown", True, [])
    stop = first.covey("failover", "stop", "web", "--timeout", "1s")
    assert "it is unknown whether web has stopped" in stop.err
    failover(first, "start", "web", "--no-wait")

    (lock,) = list_keys(first, "/app/locks/failover.web/")
    first.call("registry", "delete", key=lock["key"])  # This stands in for the end of the long lease.
    flags.wait(first, "running", "n2")
    assert flags.journal() == ["start n2.a", "start n2.b"]


def commands_say_what_is_unknown_while_the_owner_is_cut_off(flags: Flags) -> None:
    first, second = flags.cluster
    return_to_second(flags, lease="8s", stop_timeout="1s")
    second.kill()
    stop = first.covey("failover", "stop", "web")
    assert stop.code == 1 and "it is unknown whether web has stopped on n2" in stop.err
    assert flags.journal() == ["stop n2.b", "stop n2.a"]
    standby = first.covey("failover", "standby", "n2")
    assert standby.code == 1 and "web may still be active there" in standby.err
    pause = first.covey("failover", "pause", "web")
    assert pause.code == 1 and "n2 has not learned that" in pause.err
    assert "n2 has not learned that" in first.covey("failover", "why", "web").out
    removal = first.covey("failover", "undefine", "web", "--yes", "-o", "json")
    assert (removal.code, removal.data) == (1, {"name": "web", "stopped": False})


@pytest.mark.extended
def test_takeovers_and_commands_rest_on_evidence(start_flags) -> None:
    """Each scenario continues from the one before it."""
    flags = start_flags(2)
    apply_waits_for_its_services_and_fails_if_one_starts_nowhere(flags)
    changed_definition_promises_no_more_than_the_held_lock(flags)
    owner_that_is_cut_off_keeps_its_resources(flags)
    new_host_with_the_owners_name_waits_for_the_lease(flags)
    commands_say_what_is_unknown_while_the_owner_is_cut_off(flags)


@pytest.mark.parametrize("recovery", ["restore", pytest.param("force", marks=pytest.mark.extended)])
@pytest.mark.extended
def test_after_a_recovery_a_service_waits_for_the_holder_that_the_registry_has_forgotten(
    start_flags, recovery: str, tmp_path: Path
) -> None:
    flags = start_flags(2)
    first, second = flags.cluster
    failover(first, "define", flags.file(nodes=["n1", "n2"], lease="14s", stop_timeout="1s"))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    failover(first, "stop", "web")
    backup = str(tmp_path / "backup")
    assert first.covey("registry", "backup", backup).code == 0
    shutil.copytree(first.state, tmp_path / "state", ignore=shutil.ignore_patterns("run", "failover"))
    failover(first, "start", "web")
    failover(first, "move", "web", "--to", "n2")
    flags.journal()

    second.kill()
    flags.power_off(first)
    shutil.rmtree(first.state)
    if recovery == "restore":
        delete_etcd_data(first)
        done = first.covey("registry", "restore", backup, "--node", str(first.file), "--yes")
    else:
        shutil.copytree(tmp_path / "state", first.state)
        done = first.covey("registry", "force", str(first.state), "--yes")
    assert done.code == 0, done.err
    first.start()
    first.wait_ready()
    held = first.covey("failover", "start", "web")
    assert held.code == 1 and "is stored, but not carried out yet" in held.err
    first.wait("n1 to report", lambda row: row["state"] == "waiting", ask=("failover", "why"), name="web")
    (step,) = first.covey("cluster", "resume", "--yes", "-o", "json").data["services"]
    assert "n2 may run it until 14 s, its lease, after" in step["note"]
    failover(first, "start", "web")
    assert flags.journal() == handed("n2", "n1")
    block_until(lambda: not list_keys(first, RESTORED_KEY), "the marker to be deleted")
