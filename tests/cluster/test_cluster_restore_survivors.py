"""A restore while other nodes still have the cluster's data, which is newer than the backup."""

import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from covey.bus.transport.keys import make_keys
from covey.testing import Cluster, Node
from support.dcm.enrolling_nodes import configure, formed, generating_keys, wipe
from support.waiting import block_until

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def back_up(node: Node) -> list[str]:
    """Take a backup, and return the command that restores it on this node."""
    file = str(node.file.with_suffix(".backup"))
    assert node.covey("registry", "backup", file).code == 0
    return ["registry", "restore", file, "--node", str(node.file), "--yes"]


@pytest.mark.extended
def test_a_restore_is_refused_while_a_server_waits_for_a_quorum(nodes: ClusterFactory) -> None:
    """The refusal's advice keeps the writes since the backup, and a restore is possible once that server is stopped."""
    cluster = nodes(2, isolation="inline")
    generating_keys(cluster)
    configure(cluster, servers=2)
    lost, survivor = cluster
    for node in cluster:
        node.start()
    formed(lost, "n1 n2", "n1 n2")
    restore = back_up(lost)
    lost.call("registry", "put", key="/app/newer", value=1)
    survivor.kill()
    wipe(lost)
    survivor.start()
    survivor.wait("its join to begin", lambda status: status["node_state"] == "checking")

    refused = lost.covey(*restore)
    assert refused.code == 5 and "prod still has its data on n2" in refused.err, refused.err
    assert "`covey registry force` there" in refused.err
    assert survivor.covey("node", "offline", "--wait").code == 0
    assert lost.covey(*restore).code == 5
    assert survivor.covey("node", "online", "--no-wait").code == 0

    assert survivor.stop() == 0
    assert survivor.covey("registry", "force", "--yes").code == 0
    for node in cluster:
        node.start()
    formed(survivor, "n1 n2", "n1 n2")
    assert lost.call("registry", "get", key="/app/newer")["value"] == 1

    survivor.kill()
    wipe(lost)
    assert lost.covey(*restore).code == 0


def find_stranded(member: Node) -> list[dict[str, Any]]:
    return [finding for finding in member.call("dcm", "doctor", timeout=60) if finding["code"] == "doctor.stranded"]


def check_own_report(stranded: Node) -> None:
    def knows_why(status: Any) -> bool:
        return status["node_state"] == "checking" and "restore" in status["reason"]

    stranded.wait("it to learn why it cannot join", knows_why, 90)
    assert "before the node was defined" in stranded.covey("cluster", "status").err
    verdict = stranded.covey("node", "verdict", "-o", "json").data
    assert verdict["code"] == "dcm.stranded" and "`covey node forget CLUSTER`" in verdict["fix"]


def follow_advice(member: Node, stranded: Node, subject: str) -> None:
    """Wait for the member's finding about `subject`, and run the commands that it gives for the stranded node."""
    (finding,) = block_until(
        lambda: [each for each in find_stranded(member) if subject in each["message"]], f"a finding about {subject}"
    )
    offline, forget, *_ = re.findall(r"`covey (.*?)`", finding["hint"])
    for command in (offline, f"{forget} --yes"):
        result = stranded.covey(*command.split())
        assert result.code == 0, result.err


@pytest.mark.extended
@pytest.mark.parametrize("keeps_key", [False, True])
def test_doctor_names_a_node_that_was_defined_with_a_token_after_the_backup(
    nodes: ClusterFactory, keeps_key: bool
) -> None:
    """If the server has a new key, the node cannot talk to it, and only its address is known."""
    cluster = nodes(2, isolation="inline")
    server, later = cluster
    for node in cluster:
        node.start()
    server.wait_up()
    server.call("dcm", "cluster_define", name="prod")
    server.wait_online()
    restore = back_up(server)
    later.wait_up()
    server.define(later)
    later.wait_online()
    later.kill()
    wipe(server)
    if not keeps_key:
        for file in cluster.folder.glob(f"{server.key.name}*"):
            file.unlink()
        make_keys(server.key)
    assert server.covey(*restore).code == 0
    server.start()
    server.wait_online()
    later.start()

    if keeps_key:
        check_own_report(later)
        follow_advice(server, later, f"the host n2 at {later.address} ")
    else:
        follow_advice(server, later, later.address.partition(":")[0])
    assert server.covey("node", "define", *later.joining()).code == 0
    formed(server, "n1 n2", "n1")
    assert not find_stranded(server)


@pytest.mark.extended
@pytest.mark.parametrize("keeps_key", [False, True])
def test_doctor_names_the_nodes_that_enrolled_after_the_backup(nodes: ClusterFactory, keeps_key: bool) -> None:
    """One node restarts, and one runs throughout. The backup has an earlier definition of the third one's host."""
    cluster = nodes(4, isolation="inline")
    if not keeps_key:
        generating_keys(cluster)
    configure(cluster, servers=1)
    server, restarted, running, reinstalled = cluster
    for node in (server, reinstalled):
        node.start()
    formed(server, "n1 n4", "n1")
    restore = back_up(server)
    wipe(reinstalled)
    for node in (restarted, running, reinstalled):
        node.start()
    for node in (restarted, running, reinstalled):
        node.wait_online()
    restarted.kill()
    wipe(server)
    assert server.covey(*restore).code == 0
    for node in (server, restarted):
        node.start()

    for node in (restarted, running, reinstalled):
        check_own_report(node)
    codes = {finding["code"] for finding in running.call("dcm", "doctor", timeout=60)}
    assert "doctor.identity" in codes and "doctor.no_quorum" not in codes
    for node in (restarted, running, reinstalled):
        follow_advice(server, node, f"the host {node.name} at {node.address} ")
    formed(server, "n1 n2 n3 n4", "n1")
    assert not find_stranded(server)


@contextmanager
def suspended(node: Node) -> Iterator[None]:
    """Make a node silent, as if it were cut off. The daemon is first, because it would restart a process that hangs."""
    children = [pid for pid in node.processes() if pid != node.pid]
    for pid in (node.pid, *children):
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in (*children, node.pid):
            os.kill(pid, signal.SIGCONT)


@pytest.mark.extended
@pytest.mark.parametrize("returns", ["last", "first", "offline"])
def test_a_server_that_was_cut_off_during_a_restore_rejoins(nodes: ClusterFactory, returns: str) -> None:
    """The backup lists the survivor, which knows none of the new keys. Its newer replica gives way to the backup."""
    cluster = nodes(3, isolation="inline")
    generating_keys(cluster)
    configure(cluster, servers=3)
    restored, wiped, survivor = cluster
    for node in cluster:
        node.start()
    formed(restored, "n1 n2 n3", "n1 n2 n3")
    restored.call("registry", "put", key="/app/value", value="old")
    restore = back_up(restored)
    survivor.call("registry", "put", key="/app/value", value="new")
    definition_id = survivor.call("dcm", "node_show")["definition_id"]
    if returns == "offline":
        assert survivor.covey("node", "offline", "--wait").code == 0

    with suspended(survivor):
        wipe(restored)
        wipe(wiped)
        result = restored.covey(*restore, "--hold")
        assert result.code == 0, result.err
        restored.start()
        if returns != "first":
            wiped.start()
            formed(restored, "n1 n2", "n1 n2")
        restored.wait_online()
        assert restored.covey("cluster", "resume", "--yes").code == 0

    if returns == "offline":
        survivor.wait("it to learn of the new servers", lambda status: len(status["registry"]["servers"]) < 3, 90)
        refused = survivor.covey("node", "forget", "prod", "--yes")
        assert refused.code == 5 and "`covey node online`" in refused.err, refused.err
        assert survivor.covey("node", "online").code == 0
    if returns == "first":
        formed(restored, "n1 n3", "n1")
        wiped.start()
    formed(restored, "n1 n2 n3", "n1 n2")
    assert survivor.call("dcm", "node_show")["definition_id"] == definition_id

    assert "`covey registry define-server NODE`" in result.err
    assert restored.covey("registry", "define-server", survivor.name).code == 0
    formed(survivor, "n1 n2 n3", "n1 n2 n3")
    assert survivor.call("registry", "get", key="/app/value", consistency="stale")["value"] == "old"
