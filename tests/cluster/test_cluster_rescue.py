"""A backup can be restored on another host, and a forced recovery continues from a surviving replica."""

import json
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.waiting import block_until

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]
VALUES: dict[str, Any] = {"/app/text": "012", "/app/list": [1, None, {"ü": 1.5}], "/app/large": "x" * 900_000}


def put(node: Node, key: str, value: Any) -> int:
    """Write through a node; return the exit code."""
    return node.covey("registry", "put", key, json.dumps(value), "--json").code


def read_all(node: Node) -> dict[str, Any]:
    """Return all application keys, from a linearizable read."""
    return {item["key"]: item["value"] for item in node.call("registry", "ls", prefix="/app/")["items"]}


def is_writable(status: Any) -> bool:
    return bool(status["writable"])


def test_a_backup_restores_the_cluster_on_another_host(nodes: ClusterFactory) -> None:
    lab = nodes(3)
    one, two, new = lab
    for node in (one, two):
        node.start()
        node.wait_up()
    one.call("dcm", "cluster_define", name="lab")
    one.wait_online()
    one.define(two, name="n2", number=2)
    two.wait_online()
    written = [one.call("registry", "put", key=key, value=value)["revision"] for key, value in VALUES.items()]
    file = str(lab.folder / "night.backup")
    result = two.covey("registry", "backup", file, "-o", "json").data  # not a registry server
    assert result["cluster"]["name"] == "lab"
    # A node that has just joined may still be storing its resources.
    assert written[-1] <= result["revision"] <= one.call("registry", "status")["revision"]
    assert put(one, "/app/late", 1) == 0
    repeated_backup = two.covey("-o", "json", "registry", "backup", file)
    assert (repeated_backup.code, repeated_backup.error["code"]) == (5, "core.refused")
    for node in (one, two):
        node.kill()
    shutil.rmtree(one.state)

    node_file = str(new.file)
    checked = new.covey("registry", "restore", file, "--node", node_file, "--check", "-o", "json").data
    assert (checked["node"], checked["replaces"], checked["others"]) == ({"number": 1, "name": "n3"}, "n1", [2])
    assert not (new.state / checked["cluster"]["id"]).exists()
    # There is no terminal to confirm on.
    assert new.covey("registry", "restore", file, "--node", node_file).code == 2
    restored = new.covey("registry", "restore", file, "--node", node_file, "--yes", "-o", "json").data
    assert restored["before"] == result["incarnation"]
    assert restored["incarnation"][0] > result["incarnation"][0]
    new.start()
    new.wait_online()
    assert read_all(new) == VALUES
    assert put(new, "/app/after", 1) == 0
    status = new.call("registry", "status")
    assert (status["primary"], status["incarnation"][0]) == (1, restored["incarnation"][0])
    assert new.covey("cluster", "wait-for", "members=1").code == 0  # the backup lists n2 as a member; it was killed
    listed = {node["number"]: (node["name"], node["state"]) for node in new.covey("-o", "json", "node", "ls").data}
    assert listed == {1: ("n3", "online"), 2: ("n2", "offline")}
    refused = new.covey("-o", "json", "registry", "restore", file, "--node", node_file, "--yes")
    assert (refused.code, refused.error["code"]) == (5, "dcm.already_running")
    assert str(new.pid) in refused.error["message"]

    # The other node must be defined again, because it knows only the lost host.
    two.start()
    two.wait_up()
    assert two.covey("node", "offline", "--wait").code == 0
    assert two.covey("node", "forget", "lab", "--yes").code == 0
    new.define(two, name="n2", number=2)
    two.wait_online()
    assert read_all(two) == {**VALUES, "/app/after": 1}
    assert [node["state"] for node in two.covey("-o", "json", "node", "ls").data] == ["online", "online"]


@pytest.mark.extended
def test_surviving_nodes_continue_with_a_restored_registry(cluster: Any) -> None:
    """Their views and node 2's group requests are newer than the backup."""
    lab: Cluster = cluster(3, isolation="inline")
    one, two, three = lab
    two.call("groups", "join", group="app")
    file = str(lab.folder / "night.backup")
    assert one.covey("registry", "backup", file).code == 0
    for subcommand in ("offline", "online", "offline"):
        assert three.covey("node", subcommand, "--wait").code == 0
    for _ in range(2):
        two.call("groups", "join", group="app")
    before = two.call("dcm", "cluster_status")["view"]["id"]
    one.kill()
    three.kill()
    shutil.rmtree(one.state)
    assert one.covey("registry", "restore", file, "--node", str(one.file), "--yes").code == 0
    one.start()
    one.wait_online()

    def matches_reality(status: Any) -> bool:
        return [node["state"] for node in status["nodes"]] == ["online", "online", "offline"]

    views = [
        node.wait("the current members", matches_reality, ask=("dcm", "cluster_status"))["view"] for node in (one, two)
    ]
    assert views[0] == views[1] and views[0]["members"] == [1, 2]
    assert views[0]["id"] > before and views[0]["id"][1] < before[1]
    # Its requests are numbered, and the restored registry knows only the earlier ones.
    two.call("groups", "join", group="app")


@pytest.mark.extended
def test_an_abandoned_registry_generation_never_leads_again(cluster: Any) -> None:
    """Of two forced recoveries from the same replicas, the later one wins.

    An old majority cannot write, even while the recovered server is down, because any member informs each server that
    starts.
    """
    lab: Cluster = cluster(4, isolation="inline", servers=3)
    one, two, three, other = lab

    def force_and_write(node: Node, key: str) -> None:
        assert node.covey("registry", "force", "--yes").code == 0
        node.start()
        assert other.covey("cluster", "wait-for", "writable").code == 0
        assert put(other, key, 1) == 0

    for node in (one, two, three):
        node.kill()
    force_and_write(three, "/app/three")
    three.kill()
    force_and_write(two, "/app/two")
    two.kill()
    # These are an original server and the first recovered one.
    for node in (one, three):
        node.start()
        result = node.wait(
            "the newer generation to be detected", lambda status: status["damaged"], ask=("registry", "status")
        )
        assert "the cluster is at generation" in result["damaged"][0]["reason"]
        assert put(node, "/app/old", 1) == 6
    two.start()
    for node in lab:
        node.wait_online()
        assert set(read_all(node)) == {"/app/two"}


@pytest.mark.extended
def test_the_doctor_recommends_a_forced_recovery_if_most_replicas_are_corrupt(cluster: Any) -> None:
    """With two of three replicas corrupt there is no primary to rebuild them, so waiting or restarting cannot help."""
    lab: Cluster = cluster(4, isolation="inline")
    one, two, three, client = lab
    for number in (2, 3):
        one.call("registry", "define_server", server=number, timeout=30.0)
        lab.wait_voting(1, number)
    assert put(one, "/app/kept", 1) == 0
    for node in (one, two):
        node.kill()
        for log in node.state.glob("*/configuration/registry/log-*"):
            log.unlink()
    for node in (one, two):
        node.start()

    def shows_damage(status: Any) -> bool:
        return [server["state"] for server in status["servers"]] == ["damaged", "damaged", "follower"]

    def hints_of(node: Node) -> list[str]:
        """Return no hints if node 3 was too slow to answer this doctor, which can happen on a busy host."""
        findings = node.covey("doctor", "-o", "json").data
        hints = [finding["hint"] for finding in findings if finding["code"] == "doctor.server"]
        return [] if any("bring back n3" in hint for hint in hints) else hints

    for node in (one, three, client):
        node.wait("the state of each server", shows_damage, ask=("registry", "status"))
        hints = block_until(partial(hints_of, node), "the doctor to reach node 3")
        assert len(hints) == 2 and all("`covey registry force` on n3" in hint for hint in hints), hints
    assert three.stop() == 0
    refused = three.covey("registry", "force", "--yes")
    assert refused.code == 5 and "covey seems to be running on n1, n2," in refused.err, refused.err
    assert three.covey("registry", "force", "--check").code == 0
    forced = three.covey("registry", "force", "--yes", "--force")
    assert forced.code == 0 and "covey seems to be running on n1, n2," in forced.err, forced.err
    three.start()
    for node in (three, client, one, two):
        node.wait("writes", is_writable, ask=("registry", "status"))
    assert read_all(one) == {"/app/kept": 1}


def test_a_forced_recovery_continues_after_a_permanent_loss_of_quorum(cluster: Any) -> None:
    lab: Cluster = cluster(3, isolation="inline")
    one, two, three = lab
    for number in (2, 3):
        one.call("registry", "define_server", server=number, timeout=30.0)

    def all_vote(status: Any) -> bool:
        states = sorted(server["state"] for server in status["servers"])
        return states == ["follower", "follower", "primary"] and status["writable"]

    one.wait("three registry servers", all_vote, ask=("registry", "status"))
    for key, value in VALUES.items():
        one.call("registry", "put", key=key, value=value, timeout=30.0)
    two.kill()
    three.kill()
    assert put(one, "/app/lost", 1) in (6, 7)  # no majority
    running = one.covey("-o", "json", "registry", "force", "--yes")
    assert (running.code, running.error["code"]) == (5, "dcm.already_running")
    assert str(one.pid) in running.error["message"]
    one.kill()

    survey = one.covey("registry", "force", "--check", "-o", "json").data
    assert (survey["best"], sorted(survey["servers"]), sorted(survey["missing"])) == (1, [1, 2, 3], [2, 3])
    # There is no terminal to confirm on.
    assert one.covey("registry", "force").code == 2
    result = one.covey("registry", "force", "--yes")
    assert result.code == 0, result.err
    assert "lost: any entries after" in result.out and "seems to be running" not in result.err
    one.start()
    status = one.wait("writes", is_writable, ask=("registry", "status"))
    generation = status["incarnation"][0]
    assert generation > 0
    assert [server["number"] for server in status["servers"]] == [1]
    stored = read_all(one)
    # That write was never acknowledged, but may have been stored.
    stored.pop("/app/lost", None)
    assert stored == VALUES
    assert put(one, "/app/after", 1) == 0

    # The lost servers return with replicas that would form a majority, but those belong to the old generation.
    two.start()
    three.start()
    for node in (two, three):
        node.wait_online()
        node.wait(
            "the recovered registry",
            lambda status: status["incarnation"][0] == generation and status["primary"] == 1,
            ask=("registry", "status"),
        )
        assert read_all(node) == read_all(one)
        assert [server["number"] for server in node.call("registry", "status")["servers"]] == [1]
    assert one.call("registry", "status")["primary"] == 1
    one.call("registry", "define_server", server=2, timeout=30.0)

    def is_rebuilt(status: Any) -> bool:
        return sorted(server["state"] for server in status["servers"]) == ["follower", "primary"]

    one.wait("the old server to be rebuilt", is_rebuilt, ask=("registry", "status"))
