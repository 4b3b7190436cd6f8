"""`covey resource ls -o declarations` prints a file that applies without changing anything."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from covey.testing import Cluster, running_cluster
from support.nodes.fake_packages import put_package

pytestmark = pytest.mark.cluster

CODE = """\
import json

import covey


class Buckets(covey.Controller):
    description = "buckets.yaml"

    def discover(self):
        for path in self.node.data.glob("*.json"):
            for name, values in json.loads(path.read_text()).items():
                yield covey.Found("Bucket", key={"Name": name}, Created="today", Token="hunter2", **values)

    def set(self, resource, values):
        (self.node.data / "changed").touch()

    define = set
"""

DESCRIPTION = """\
covey: 6
controller: buckets
classes:
  Bucket:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Created: {type: string, kind: persistent}
      Token: {type: string, kind: persistent, writable: true, sensitive: true}
      Note: {type: string, kind: persistent, writable: true, optional: true}
      Region: {type: string, kind: persistent, create_only: true, optional: true}
      Quota: {type: uint64, unit: By, kind: persistent, writable: true, optional: true}
      Ratio: {type: float64, unit: '%', kind: persistent, writable: true, optional: true}
      Expiry: {type: duration, kind: persistent, writable: true, optional: true}
      Since: {type: timestamp, kind: persistent, writable: true, optional: true}
      Hosts: {type: [string], kind: persistent, writable: true, optional: true}
      Tags: {type: map, values: any, kind: persistent, writable: true, optional: true}
"""

AWKWARD = {
    "Note": "null",
    "Region": "010",
    "Quota": 2**63 + 1,
    "Ratio": 1e-07,
    "Expiry": 0.00005,
    "Since": "2026-01-31T12:00:00Z",
    "Hosts": ["no", "a,b", ""],
    "Tags": {"cost": 42, "on": "1.10", "file": None, "nested": {"text": " a\n\tb \x1b\n\n", "list": [True, 1.5]}},
}
BUCKETS = {
    "n1": {"same": {"Quota": 5}, "logs": {"Tags": {"cost": 1}, "Expiry": 90}, "a/b c": AWKWARD, "a b/c": {}, "old": {}},
    "n2": {
        "same": {"Quota": 5},
        "logs": {"Tags": {"team": "data"}},
        "7": {"Tags": {"resource": "a", "attribute": "b"}},
    },
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    files = {"buckets/__init__.py": CODE, "buckets/buckets.yaml": DESCRIPTION}
    put_package(tmp_path, "covey-buckets", files, {"buckets": "buckets:Buckets"})
    with running_cluster(2, isolation="inline", environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        yield cluster


def apply(cluster: Cluster, text: str, *options: str) -> dict:
    file = cluster.folder / "cluster.yaml"
    file.write_text(text)
    result = cluster[1].covey("cluster", "apply", str(file), *options, "-o", "json")
    assert result.code == 0, result
    return json.loads(result.out)["data"]


def test_the_printed_declarations_adopt_the_resources_as_they_are(cluster: Cluster) -> None:
    directories = [node.state / "plugin-data" / "buckets" for node in cluster]
    (directories[0] / "all.json").write_text('{"old": {}}')
    old = {"class": "Bucket", "nodes": ["n1"], "values": {"Name": "old"}, "drift": "report"}
    apply(cluster, yaml.safe_dump({"covey": 1, "resources": {"bucket-same": old}}))
    for directory, buckets in zip(directories, BUCKETS.values(), strict=True):  # No discovery has seen these.
        (directory / "changed").unlink(missing_ok=True)
        (directory / "all.json").write_text(json.dumps(buckets))

    printed = cluster[1].covey("resource", "ls", "Bucket", "-o", "declarations")
    assert (printed.code, printed.err) == (0, "")
    entries = yaml.safe_load(printed.out)["resources"]
    assert entries["bucket-same"] == old
    assert entries["bucket-same-2"]["nodes"] == ["n1", "n2"]
    assert entries["bucket-logs"]["values"] == {"Name": "logs", "Expiry": "90 s", "Tags": {"cost": 1}}
    [awkward] = [entry["values"] for entry in entries.values() if entry["values"]["Name"] == "a/b c"]
    assert awkward.keys() == {"Name", *AWKWARD}
    assert sum(len(entry["nodes"]) for entry in entries.values()) == sum(map(len, BUCKETS.values()))

    assert not apply(cluster, printed.out, "--plan").get("node_changes")
    apply(cluster, printed.out)
    assert cluster[1].call("dcm", "cluster_drift")["clean"]
    assert not [directory for directory in directories if (directory / "changed").exists()]
