"""Declared resources on real daemons: their interplay with failover, and `--undefine`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from covey.testing import Answer, Cluster, Node, running_cluster
from support.nodes.fake_packages import put_package
from support.waiting import block_until

pytestmark = pytest.mark.cluster

CODE = """\
from pathlib import Path

import covey


class Lamps(covey.Controller):
    description = "lamps.yaml"

    def discover(self):
        for path in Path(self.node.state).glob("*.lamp"):
            yield covey.Found("Lamp", key={"Name": path.stem}, Colour=path.read_text())

    def read(self, resource):
        return {"Running": self._path(resource, "on").exists()}

    def set(self, resource, values):
        self._path(resource, "lamp").write_text(values["Colour"])

    define = set

    def undefine(self, resource):
        self._path(resource, "lamp").unlink()

    @covey.action("Lamp", "Start")
    def start(self, resource):
        self._path(resource, "on").touch()

    @covey.action("Lamp", "Stop")
    def switch_off(self, resource):
        self._path(resource, "on").unlink(missing_ok=True)

    def _path(self, resource, suffix):
        return Path(self.node.state, f"{resource.key['Name']}.{suffix}")
"""

DESCRIPTION = """\
covey: 1
controller: lamps
classes:
  Lamp:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Colour: {type: string, kind: persistent, writable: true, required: true}
      Running: {type: bool, kind: dynamic}
    actions:
      Start: {effects: [Running]}
      Stop: {effects: [Running]}
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    put_package(
        tmp_path, "covey-lamps", {"lamps/__init__.py": CODE, "lamps/lamps.yaml": DESCRIPTION}, {"lamps": "lamps:Lamps"}
    )
    with running_cluster(2, environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        yield cluster


def apply(cluster: Cluster, text: str, *options: str) -> Answer:
    file = cluster.folder / "cluster.yaml"
    file.write_text(f"covey: 1\n{text}\n")
    return cluster[1].covey("cluster", "apply", str(file), *options, "-o", "json")


def lamps(**colours: str) -> str:
    entries = [f"{name}: {{class: Lamp, values: {{Name: {name}, Colour: {value}}}}}" for name, value in colours.items()]
    return f"resources: {{{', '.join(entries)}}}"


def colours(cluster: Cluster, name: str) -> list[str | None]:
    paths = [node.state / f"{name}.lamp" for node in cluster]
    return [path.read_text() if path.exists() else None for path in paths]


def obstacles(node: Node) -> list[str]:
    return [item["hint"] for item in node.call("resources", "declared", fresh=True, wait=30, timeout=60)["items"]]


@pytest.mark.smoke
def test_failover_limits_corrections_and_only_undefine_removes_resources(cluster: Cluster) -> None:
    first, second = cluster
    assert apply(cluster, lamps(desk="red", hall="red")).code == 0
    for node in cluster:
        block_until(lambda node=node: not obstacles(node), "the lamps")
        node.call("resources", "refresh")
    assert apply(cluster, "failover: {light: {nodes: [n1, n2], resources: [{class: Lamp, key: desk}]}}").code == 0
    first.wait(
        "the service to run on n1",
        lambda service: (service["state"], service["node"]) == ("running", "n1"),
        ask=("failover", "why"),
        name="light",
    )

    assert apply(cluster, lamps(desk="green", hall="green")).code == 0
    block_until(lambda: colours(cluster, "hall") == ["green"] * 2 and colours(cluster, "desk")[0] == "green", "green")
    assert "it is not corrected, because the failover service light runs on n1" in obstacles(second)
    assert first.covey("failover", "pause", "light").code == 0
    (first.state / "desk.lamp").write_text("blue")
    assert "it is not corrected, because the failover service light is paused" in obstacles(first)
    assert colours(cluster, "desk") == ["blue", "red"]
    assert first.covey("failover", "resume", "light").code == 0
    block_until(lambda: colours(cluster, "desk") == ["green", "red"], "the correction after the pause")

    assert apply(cluster, lamps(desk="green"), "--prune", "--undefine").code == 2, "it must ask first"
    planned = apply(cluster, lamps(desk="green"), "--prune", "--undefine", "--plan").data["node_changes"]
    assert [(row["action"], row["nodes"]) for row in planned if row["name"] == "hall"] == [("undefine", ["n1", "n2"])]
    assert colours(cluster, "hall") == ["green", "green"]
    failed = apply(cluster, lamps(), "--prune", "--undefine", "--yes")
    assert failed.code == 1 and "belongs to the failover service light" in failed.error["message"]
    assert (colours(cluster, "hall"), colours(cluster, "desk")) == ([None, None], ["green", "red"])

    assert first.covey("failover", "undefine", "light", "--yes").code == 0
    assert apply(cluster, lamps(desk="green")).code == 0
    assert second.stop() == 0
    refused = apply(cluster, lamps(), "--prune", "--undefine", "--yes")
    assert "cannot undefine resources/desk on n2" in refused.error["message"]
    assert list(first.call("dcm", "cluster_dump")["resources"]) == ["desk"]
