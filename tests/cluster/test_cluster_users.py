"""Access control on a real daemon: every local user may read, and changes require a role."""

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.nodes.as_other_user import call_as
from support.waiting import block_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]

ReusableCluster = Callable[[int, str], Cluster]
ClusterFactory = Callable[..., Cluster]
NOBODY = 65534


def call_as_user(node: Node, *calls: tuple[str, str, dict[str, Any]], uid: int = NOBODY) -> list[dict[str, Any]]:
    """Make calls on a node's bus as another user, and return the result or error of each."""
    for directory in (node.state, *node.state.parents):
        if not directory.stat().st_mode & 0o001 and str(directory).startswith(("/tmp/", "/dev/shm/")):
            directory.chmod(directory.stat().st_mode | 0o011)  # Only root can enter the temporary directory.
    return call_as(uid, node.state, *calls)


def test_a_user_without_a_role_can_neither_read_nor_write_keys(reusable: ReusableCluster) -> None:
    node = reusable(1, "inline")[1]
    assert node.covey("registry", "put", "/app/users", "before").code == 0
    listed, refused, read, offline, prepare = call_as_user(
        node,
        ("registry", "ls", {"prefix": "/app/"}),
        ("registry", "put", {"key": "/app/users", "value": "after"}),
        ("registry", "get", {"key": "/app/users"}),
        ("dcm", "node_offline", {}),
        ("dcm", "node_prepare", {}),
    )
    assert listed["error"] == read["error"] == "bus.denied"
    assert refused["error"] == "bus.denied"
    assert "you have look" in refused["message"]
    assert node.call("registry", "get", key="/app/users")["value"] == "before"
    assert offline["error"] == "bus.denied"
    assert prepare["error"] == "bus.denied"


def test_a_role_in_the_node_file_grants_exactly_its_permissions(nodes: ClusterFactory) -> None:
    cluster = nodes(1)
    node = cluster[1]
    text = node.file.read_text().replace("mode: open", "mode: open, roles: {operator: [nobody]}")
    node.file.write_text(text.replace("mode: curve", "mode: curve, roles: {operator: [nobody]}"))
    assert "nobody" in node.file.read_text()
    cluster.up()
    put, prepare = call_as_user(
        node, ("registry", "put", {"key": "/app/users", "value": "after"}), ("dcm", "node_prepare", {})
    )
    assert put["result"]["succeeded"]
    assert prepare["error"] == "bus.denied"
    assert "you have operator" in prepare["message"]
    node.file.write_text(node.file.read_text().replace("operator: [nobody]", "admin: [nobody]"))
    assert node.covey("reload").code == 0
    (prepare,) = call_as_user(node, ("dcm", "node_prepare", {}))
    assert prepare["result"]["token"]


def test_reloaded_roles_and_settings_survive_a_restart_of_the_broker_and_the_dcm(cluster: ClusterFactory) -> None:
    """A restarted process must use the reloaded node file, not the one that the node started with."""
    node = cluster(1, isolation="process")[1]
    text = node.file.read_text().replace("controllers: {", "controllers: {host: {enabled: false}, ")
    put = ("registry", "put", {"key": "/app/users", "value": 1})

    def put_as_user() -> dict[str, Any] | None:
        (response,) = call_as_user(node, put)
        return None if response.get("error") == "bus.no_service" else response

    for roles, expected_field in (("{admin: [nobody]}", "result"), ("{}", "error")):
        new_text = text.replace("key: {", f"roles: {roles}, key: {{")
        node.file.write_text(new_text)
        assert node.covey("-o", "json", "reload").data["applied"]
        assert expected_field in call_as_user(node, put)[0]
    for component in ("broker", "dcm"):
        pid = next(pid for pid, name in node.processes().items() if name == f"covey:{component}")
        os.kill(pid, signal.SIGKILL)
        killed = (f"covey:{component}", pid)
        node.wait(
            "a replacement process",
            lambda _, killed=killed: killed[0] in [n for p, n in node.processes().items() if p != killed[1]],
        )
        node.wait_online()
        node.wait("the registry", lambda status: status["writable"], ask=("registry", "status"))
        # Each process reconnects to a new broker by itself, so the registry can come and go after the DCM.
        assert block_until(put_as_user, "the registry").get("error") == "bus.denied", component
        assert node.covey("-o", "json", "reload", "--plan").data["changed"] == [], component
        assert {plugin["name"]: plugin["state"] for plugin in node.call("dcm", "plugins")}["host"] == "blocked"
