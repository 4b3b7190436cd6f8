"""Declared resources on real daemons: their interplay with failover, `--undefine`, and the hold after a restore."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from covey.errors import ChangedMeanwhile
from covey.testing import Answer, Cluster, Node, running_cluster
from support.nodes.fake_packages import put_package
from support.registry.etcd import delete_etcd_data
from support.waiting import block_until

pytestmark = pytest.mark.cluster

REMOVE = ("--prune", "--undefine", "--yes", "--allow-irreversible")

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


@pytest.mark.extended
def test_failover_limits_corrections_and_only_undefine_removes_resources(cluster: Cluster) -> None:
    first, second = cluster
    service = "failover: {light: {nodes: [n1, n2], resources: [{class: Lamp, key: desk}], fence: none}}"
    assert apply(cluster, service).code != 0
    assert apply(cluster, f"{lamps(desk='red', hall='red')}\n{service}").code == 0
    for node in cluster:
        block_until(lambda node=node: not obstacles(node), "the lamps")
    first.wait(
        "the service to run on n1",
        lambda service: (service["state"], service["node"]) == ("running", "n1"),
        ask=("failover", "why"),
        name="light",
    )

    assert apply(cluster, lamps(desk="green", hall="green")).code == 0
    block_until(lambda: colours(cluster, "hall") == ["green"] * 2 and colours(cluster, "desk")[0] == "green", "green")
    reason = "it is not corrected, because the failover service light runs on n1"
    block_until(lambda: reason in obstacles(second), "the end of the rollout")
    assert first.covey("failover", "pause", "light").code == 0
    (first.state / "desk.lamp").write_text("blue")
    assert "it is not corrected, because the failover service light is paused" in obstacles(first)
    assert colours(cluster, "desk") == ["blue", "red"]
    assert first.covey("failover", "resume", "light").code == 0
    block_until(lambda: colours(cluster, "desk") == ["green", "red"], "the correction after the pause")

    assert apply(cluster, lamps(desk="green"), "--prune", "--undefine", "--yes").code == 5, "it loses data"
    planned = apply(cluster, lamps(desk="green"), "--prune", "--undefine", "--plan").data["node_changes"]
    assert [(row["action"], row["nodes"]) for row in planned if row["name"] == "hall"] == [("undefine", ["n1", "n2"])]
    assert colours(cluster, "hall") == ["green", "green"]
    failed = apply(cluster, lamps(), *REMOVE)
    assert failed.code == 1 and "belongs to the failover service light" in failed.error["message"]
    assert (colours(cluster, "hall"), colours(cluster, "desk")) == (["green", None], ["green", "red"])
    assert "Lamp 'desk' is not removed yet" in first.covey("cluster", "drift").out
    assert first.covey("resource", "keep", "Lamp", "desk", "-o", "json").data["node_names"] == ["n1", "n2"]
    block_until(lambda: colours(cluster, "hall") == [None, None], "the turn of n1")

    assert first.covey("failover", "undefine", "light", "--yes").code == 0
    version = str(apply(cluster, lamps(desk="green")).data["current_version"])
    assert apply(cluster, lamps(porch="red"), "--wait").code == 0
    rollback = ("cluster", "rollback", version, "--yes", "--wait")
    assert "these resources stay as they are: Lamp porch" in first.covey(*rollback).out
    assert first.covey(*rollback, "--undefine", "--allow-irreversible").code == 0
    assert colours(cluster, "porch") == [None, None]
    assert second.stop() == 0
    removed = apply(cluster, lamps(), *REMOVE)
    assert removed.code == 0 and "n2 is offline, and removes Lamp desk when it returns" in removed.out
    assert colours(cluster, "desk")[0] is None and colours(cluster, "desk")[1]
    assert "Lamp 'desk' is still on n2" in first.covey("cluster", "drift").out
    second.start()
    block_until(lambda: colours(cluster, "desk") == [None, None], "the removal on n2")


SERVICES = """
failover:
  kept: {nodes: [n1, n2], resources: [{class: Lamp, key: kept}], fence: none}
  retired: {nodes: [n1], resources: [{class: Lamp, key: retired}], fence: none}
  wanted: {nodes: [n1], resources: [{class: Lamp, key: wanted}], fence: none}
"""


def lit(cluster: Cluster) -> list[str]:
    return sorted(f"{node.name}.{path.stem}" for node in cluster for path in node.state.glob("*.on"))


@pytest.mark.extended
def test_a_held_cluster_changes_and_starts_nothing_until_it_resumes(cluster: Cluster) -> None:
    first, second = cluster
    declared = dict.fromkeys(("desk", "kept", "retired", "wanted", "old"), "red")
    assert apply(cluster, lamps(**declared)).code == 0
    block_until(lambda: all(colours(cluster, name) == ["red", "red"] for name in declared), "the lamps")
    for node in cluster:
        node.call("resources", "refresh")
    assert apply(cluster, SERVICES).code == 0
    block_until(lambda: lit(cluster) == ["n1.kept", "n1.retired", "n1.wanted"], "the services")
    backup = str(cluster.folder / "night.backup")
    assert first.covey("registry", "backup", backup).code == 0

    # After the backup, two lamps have changed, and a service was started by hand on the other node.
    second.stop()
    first.stop()
    shutil.rmtree(first.state)
    delete_etcd_data(first)
    restored = first.covey("registry", "restore", backup, "--node", str(first.file), "--yes")
    assert restored.code == 0 and "older release" not in restored.err, restored.err
    for node in cluster:
        for name in declared:
            (node.state / f"{name}.lamp").write_text("blue" if name in ("desk", "wanted") else "red")
    (second.state / "kept.on").touch()
    corrected_at = (second.state / "wanted.lamp").stat().st_mtime_ns
    for node in cluster:
        node.start()
    cluster.wait_ready()

    assert "held since a restore" in first.covey("cluster", "status").out
    assert "doctor.held" in [finding["code"] for finding in second.call("dcm", "doctor", timeout=60)]
    drift = first.covey("cluster", "drift", "-o", "json").data["differences"]
    assert [row["kind"] for row in drift if "cluster resume" in row["hint"]] == ["resource"] * 4 + ["hold"]
    assert "left active on n2" in first.call("failover", "why", name="kept")["explanation"][0]
    assert first.call("dcm", "cluster_history")[-1]["command"].startswith("registry restore (backup of")

    outdated = first.call("dcm", "cluster_resume", plan=True, timeout=60)["digest"]
    assert first.call("failover", "stop", name="retired")["enabled"] is False
    assert "cluster resume" in first.call("failover", "start", name="wanted", wait=False)["reason"]
    corrected = lamps(desk="red", kept="red", retired="red", wanted="blue", hall="green")
    stored = apply(cluster, corrected, *REMOVE)
    assert stored.code == 0 and "cluster resume" in stored.out
    assert "cluster resume" in first.call("resources", "rollout_status")["message"]
    assert "cluster resume" in second.covey("cluster", "wait-for", "converged", "--timeout", "1s").err
    with pytest.raises(ChangedMeanwhile):
        first.call("dcm", "cluster_resume", confirmed=outdated, timeout=60)

    plan = first.covey("cluster", "resume", "--plan", "-o", "json").data
    changes = [(row["name"], row["action"], row["nodes"]) for row in plan["node_changes"]]
    assert changes == [
        ("desk", "set", ["n1", "n2"]),
        ("hall", "define", ["n1", "n2"]),
        ("old", "undefine", ["n1", "n2"]),
    ]
    assert plan["node_changes"][-1]["is_irreversible"]
    steps = [(step["name"], step["action"], step["node"]) for step in plan["services"]]
    assert steps == [("kept", "adopt", "n2"), ("retired", "none", None), ("wanted", "start", "n1")]
    assert (colours(cluster, "desk"), colours(cluster, "hall")) == (["blue", "blue"], [None, None])
    assert (colours(cluster, "old"), lit(cluster)) == (["red", "red"], ["n2.kept"])

    assert first.call("dcm", "cluster_resume", confirmed=plan["digest"], timeout=60)["hold"] == plan["hold"]
    block_until(lambda: colours(cluster, "desk") + colours(cluster, "hall") == ["red"] * 2 + ["green"] * 2, "the lamps")
    first.wait("the adoption", lambda row: row["state"] == "running", ask=("failover", "why"), name="kept")
    block_until(lambda: lit(cluster) == ["n1.wanted", "n2.kept"], "the services")
    assert first.covey("cluster", "wait-for", "converged").code == 0
    assert colours(cluster, "old") == [None, None]
    assert first.call("resources", "rollout_status")["declarations"] == ["desk", "hall", "old", "wanted"]
    assert (second.state / "wanted.lamp").stat().st_mtime_ns == corrected_at, "the restored colour was enforced first"
    assert "the cluster is not held" in first.covey("cluster", "resume").out
