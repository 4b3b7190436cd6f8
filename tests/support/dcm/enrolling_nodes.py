"""Gives real daemons a `cluster:` section, and waits for the results of their enrolment."""

import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from covey.config import cluster_secret
from covey.testing import Cluster, Node


def configure(cluster: Cluster, servers: int, nodes: Iterable[Node] | None = None) -> None:
    """Give nodes a `cluster:` section, each with its own copy of the secret."""
    shared = cluster.folder / "cluster.secret"
    if not shared.exists():
        cluster_secret.create(shared)
    listed = json.dumps([cluster[number].address for number in range(1, servers + 1)])
    for node in nodes or cluster:
        shutil.copy(shared, secret_of(node))
        other_lines = [line for line in node.file.read_text().splitlines() if not line.startswith("cluster:")]
        section = f"cluster: {{name: prod, servers: {listed}, secret: {{file: {secret_of(node).name}}}}}"
        node.file.write_text("\n".join([*other_lines, section, ""]))


def generating_keys(cluster: Cluster) -> None:
    for node in cluster:
        lines = node.file.read_text().splitlines(keepends=True)
        node.file.write_text("".join(line for line in lines if not line.startswith("security:")))


def secret_of(node: Node) -> Path:
    return node.file.with_suffix(".secret")


def formed(node: Node, online: str, voters: str) -> Any:
    """Wait until exactly these nodes are online and these vote."""

    def holds(status: Any) -> bool:
        names = {item["number"]: item["name"] for item in status["nodes"]}
        servers = {
            (names.get(item["number"]), item["state"] in ("primary", "follower"))
            for item in status["registry"]["servers"]
        }
        up = {item["name"] for item in status["nodes"] if item["state"] == "online"}
        return up == set(online.split()) and servers == {(name, True) for name in voters.split()}

    return node.wait(f"{online} to be online and {voters} to vote", holds, 90)


def waits_for(node: Node, text: str) -> None:
    status = node.wait(f"a wait for {text!r}", lambda status: text in status["reason"])
    assert (status["node_state"], status["id"]) == ("undefined", None)


def wipe(node: Node) -> None:
    node.kill()
    shutil.rmtree(node.state)
