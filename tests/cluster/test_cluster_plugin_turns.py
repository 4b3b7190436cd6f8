"""Three real nodes take turns with the versions of a shipped plugin, and with the declarations of its classes."""

import json
import shutil

import pytest
import yaml
from support.dcm.enrolling_nodes import configure, formed, generating_keys
from support.packages import make_wheel
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

DESCRIPTION = """\
covey: 6
controller: s3
classes:
"""

CLASS = """\
  {cls}:
    version: 1
    summary: For tests.
    scope: {scope}
    key: [Name]
    attributes:
      Name: {{type: string, kind: persistent, summary: Which one.}}
      {attribute}: {{type: uint32, kind: persistent, writable: true, summary: How large it is.}}
"""

CONTROLLER = """\
import json, pathlib, sys
import covey, pydantic

BACKEND = pathlib.Path({backend!r})
if "controller:s3" in sys.argv:  # The plan imports it too.
    {on_start}

def class_of(resource):
    return "Mount" if resource.key["Name"] == "mount" else "Bucket"

class Options(pydantic.BaseModel, extra="forbid"):
    {option}: str = ""

class Controller(covey.Controller):
    description = "description.yaml"
    options: Options

    def directory(self, cls):
        return BACKEND / ("buckets" if cls == "Bucket" else {mounts})

    def discover(self):
        {on_discover}
        for cls in ("Mount", "Bucket"):
            for path in self.directory(cls).glob("*"):
                yield covey.Found(cls, key={{"Name": path.name}}, {attribute}=json.loads(path.read_text())[0])

    def define(self, resource, values):
        self.set(resource, values)

    def set(self, resource, values):
        self.directory(class_of(resource)).mkdir(parents=True, exist_ok=True)
        path = self.directory(class_of(resource)) / resource.key["Name"]
        path.write_text(json.dumps([values["{attribute}"], {version!r}]))
        {on_set}

    def undefine(self, resource):
        (self.directory(class_of(resource)) / resource.key["Name"]).unlink()
"""


class Lab:
    """The backend is a directory, in which each resource has its size and the version that has set it."""

    def __init__(self, cluster, directory):
        self.nodes = [cluster[number] for number in (1, 2, 3)]
        self.directory = directory
        self.backend = directory / "backend"

    def declare(self, version, size, attribute="Size", option="region", scope="node", **steps):
        steps = {"on_start": "pass", "on_discover": "pass", "on_set": "pass"} | steps
        steps["mounts"] = "self.node.name" if scope == "node" else "'mounts'"
        code = CONTROLLER.format(
            backend=str(self.backend), version=version, attribute=attribute, option=option, **steps
        )
        scopes = {"Mount": scope, "Bucket": "cluster"}
        classes = "".join(CLASS.format(cls=cls, scope=scope, attribute=attribute) for cls, scope in scopes.items())
        members = {"covey_s3/__init__.py": code, "covey_s3/description.yaml": DESCRIPTION + classes}
        entry_points = {"covey.controllers": {"s3": "covey_s3:Controller"}}
        wheel = make_wheel(self.directory, "covey-s3", version, members, entry_points=entry_points)
        return {
            "logs": {"class": "Bucket", "values": {"Name": "logs", attribute: size}},
            "mount": {"class": "Mount", "values": {"Name": "mount", attribute: size}},
            "s3": {"class": "Plugin", "values": {"Name": "s3", "Package": {"source": str(wheel)}}},
        }

    def run(self, *arguments):
        result = self.nodes[0].covey(*arguments)
        print("$", *arguments, "\n", result.out, result.err)
        return result

    def apply(self, resources, *options, **sections):
        path = self.directory / "cluster.yaml"
        path.write_text(yaml.safe_dump({"covey": 1, "resources": resources, **sections}))
        return self.run("cluster", "apply", str(path), "--yes", "--wait", *options)

    def roll_back(self, version, *options):
        return self.run("cluster", "rollback", str(version), "--yes", "--wait", *options)

    @property
    def versions(self):
        return [row["version"] for node in self.nodes for row in node.call("dcm", "plugins_shipped")]

    @property
    def resources(self):
        """The bucket, and then the mount of each node."""
        return [tuple(json.loads(path.read_text())) for path in sorted(self.backend.glob("*/*"))]

    @property
    def settings_version(self):
        return max(row["version"] for row in self.nodes[0].covey("cluster", "history", "-o", "json").data)

    def wait_for_no_drift(self):
        block_until(lambda: self.run("cluster", "drift").code == 0, timeout=30)


@pytest.fixture
def lab(cluster, tmp_path):
    return Lab(cluster(3, isolation="process"), tmp_path)


def test_resources_follow_their_plugin_forth_and_back_and_are_removed_before_it(lab):
    first = lab.declare("1", 1)
    assert lab.apply(first).code == 0
    assert (lab.versions, lab.resources) == (["1"] * 3, [(1, "1")] * 4)
    good = lab.settings_version
    assert lab.apply(first).code == 0
    assert lab.settings_version == good
    assert "is_package" not in lab.run("cluster", "dump").out

    added = {"more": {"class": "Bucket", "values": {"Name": "more", "Quota": 2}, "after": ["s3"]}}
    result = lab.apply(lab.declare("2", 2, attribute="Quota") | added)
    assert result.code == 0
    assert "no longer declares Size" not in result.err
    assert (lab.versions, lab.resources) == (["2"] * 3, [(2, "2")] * 5)

    assert lab.roll_back(good, "--undefine", "--allow-irreversible").code == 0
    assert (lab.versions, lab.resources) == (["1"] * 3, [(1, "1")] * 4)
    lab.wait_for_no_drift()

    assert lab.apply({}, "--prune", "--undefine", "--allow-irreversible").code == 0
    assert (lab.versions, lab.resources) == ([], [])
    lab.wait_for_no_drift()

    warnings = lab.run("cluster", "rollback", str(good), "--plan").err
    assert "is declared again: if it was deleted without a copy" in warnings
    assert "Plugin s3 is created anew" not in warnings


def test_a_version_can_change_the_scope_of_a_class(lab):
    assert lab.apply(lab.declare("1", 1, scope="cluster")).code == 0
    assert lab.apply(lab.declare("2", 2)).code == 0
    assert lab.resources == [(2, "2"), (1, "1"), *[(2, "2")] * 3]
    assert lab.apply(lab.declare("3", 3, scope="cluster")).code == 0
    assert lab.resources == [(3, "3"), (3, "3"), *[(2, "2")] * 3]
    lab.wait_for_no_drift()


@pytest.mark.logs_traceback("no backend")
@pytest.mark.parametrize(
    ("old", "new", "failing_step", "mounts"),
    [
        ("cluster", "node", "on_discover", [(1, "1"), *[(2, "2")] * 3]),
        ("node", "cluster", "on_start", [(2, "2"), *[(1, "1")] * 3]),  # Only the actor would discover.
    ],
)
def test_the_previous_code_does_not_take_a_change_of_scope_back(lab, tmp_path, old, new, failing_step, mounts):
    """During the halt, all nodes have the previous code, also the actor and the one that plans the retry."""
    assert lab.apply(lab.declare("1", 1, scope=old)).code == 0
    outage = tmp_path / "outage"
    outage.touch()
    fail = f"if pathlib.Path({str(outage)!r}).exists(): raise OSError('no backend')"
    second = lab.declare("2", 2, scope=new, **{failing_step: fail})
    assert lab.apply(second).code != 0
    assert lab.versions == ["1"] * 3

    outage.unlink()
    assert lab.apply(second).code == 0
    assert lab.resources == [(2, "2"), *mounts]
    lab.wait_for_no_drift()


def test_wiped_hosts_get_the_plugin_and_then_its_resources_after_a_restore(nodes, tmp_path):
    cluster = nodes(3, "process")
    generating_keys(cluster)
    configure(cluster, servers=1)
    for node in cluster:
        node.start()
    formed(cluster[1], "n1 n2 n3", "n1")
    cluster.wait_ready()
    lab = Lab(cluster, tmp_path)
    assert lab.apply(lab.declare("1", 1)).code == 0
    backup = str(tmp_path / "registry.backup")
    assert lab.run("registry", "backup", backup).code == 0
    for node in cluster:
        node.stop()
        shutil.rmtree(node.state)
    shutil.rmtree(lab.backend)

    assert lab.run("registry", "restore", backup, "--node", str(cluster[1].file), "--yes", "--hold").code == 0
    for node in cluster:
        node.start()
    formed(cluster[1], "n1 n2 n3", "n1")
    assert (lab.versions, lab.resources) == ([], [])
    planned = lab.run("cluster", "resume", "--plan").out
    assert all(cls in planned for cls in ("Bucket", "Mount", "Plugin"))
    assert lab.run("cluster", "resume", "--yes").code == 0
    cluster.wait_ready()
    lab.wait_for_no_drift()
    assert (lab.versions, lab.resources) == (["1"] * 3, [(1, "1")] * 4)


@pytest.mark.logs_traceback("no backend")
def test_broken_versions_halt_and_leave_the_previous_one_running(lab):
    fail = "raise OSError('no backend')"
    assert lab.apply(lab.declare("0", 1, on_discover=fail)).code != 0
    assert (lab.versions, lab.resources) == ([], [])
    assert lab.apply(lab.declare("1", 1)).code == 0
    good = lab.settings_version

    # The new option reaches the nodes that keep the first version.
    broken = lab.declare("2", 2, option="zone", on_set=fail)
    assert lab.apply(broken, controllers={"s3": {"options": {"zone": "a"}}}).code != 0
    assert (lab.versions, lab.resources) == (["1"] * 3, [(1, "1")] * 4)
    assert len(lab.run("resource", "ls", "Mount", "-o", "json").data) == 3
    assert lab.roll_back(good).code == 0

    result = lab.apply(lab.declare("3", 3, attribute="Quota", on_set=f"if class_of(resource) == 'Bucket': {fail}"))
    assert "halted on actor:s3" in result.out + result.err
    assert lab.versions == ["3"] * 3
    assert lab.roll_back(good).code == 0
    assert (lab.versions, [size for size, _ in lab.resources]) == (["1"] * 3, [1] * 4)
    lab.wait_for_no_drift()
