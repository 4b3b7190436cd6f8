"""Wheels of small plugins, and ways to ship them to real nodes."""

import textwrap

import yaml

from support.nodes.fake_components import SERVE, source
from support.packages import make_wheel

DESCRIPTION = """\
covey: 1
controller: {name}
classes:
  {cls}:
    version: 1
    summary: For tests.
    key: [Name]
    attributes:
      Name: {{type: string, kind: persistent, summary: Which one.}}
      Code: {{type: string, kind: persistent, summary: What has discovered it.}}
    actions:
      Wait: {{summary: Waits for a file., deadline: 5m}}
"""

CONTROLLER = """\
import os, sys, time
import covey, pydantic
ON_NODE = "controller:{name}" in sys.argv  # The plan imports it too.
{on_import}

class Options(pydantic.BaseModel):
    word: str = ""

class Controller(covey.Controller):
    description = "description.yaml"
    options: Options

    def __init__(self):
        {on_init}

    def discover(self):
        {on_discover}
        yield covey.Found("{cls}", key={{"Name": "one"}}, Code={code} + self.options.word)

    @covey.action("{cls}", "Wait")
    def wait(self, resource):
        (self.node.data / "began").touch()
        while not (self.node.data / "go").exists():
            time.sleep(0.05)
"""


def make_controller(directory, name, version, *, code=None, files=None, **steps):
    """Return the wheel of a controller whose one resource has the expression `code`, or else the version, as `Code`."""
    steps = {"on_import": "", "on_init": "pass", "on_discover": "pass"} | steps
    module = CONTROLLER.format(name=name, cls=name.title(), code=code or repr(version), **steps)
    members = {
        f"covey_{name}/__init__.py": module,
        f"covey_{name}/description.yaml": DESCRIPTION.format(name=name, cls=name.title()),
    }
    entry_points = {"covey.controllers": {name: f"covey_{name}:Controller"}}
    return make_wheel(directory, f"covey-{name}", version, members | (files or {}), entry_points=entry_points)


def make_component(directory, name, version, main=SERVE, *, value=None, files=None):
    """Return the wheel of a component whose method `get` returns the expression `value`, or else the version."""
    module = source(name, textwrap.dedent(main), before=f"VALUE = {value or repr(version)}")
    members = {f"covey_{name}/__init__.py": module} | (files or {})
    entry_points = {"covey.components": {name: f"covey_{name}"}}
    return make_wheel(directory, f"covey-{name}", version, members, entry_points=entry_points)


def write_cluster_file(directory, wheels, **sections):
    """Write a cluster file that ships these wheels, given by plugin name, and return its path."""
    resources = {
        name: {"class": "Plugin", "values": {"Name": name, "Package": {"source": str(wheel)}}}
        for name, wheel in wheels.items()
    }
    path = directory / "cluster.yaml"
    path.write_text(yaml.safe_dump({"covey": 1, "resources": resources, **sections}))
    return str(path)


def ship(node, directory, wheels, *options, **sections):
    """Apply such a file, and return the command's result once its rollout has ended."""
    file = write_cluster_file(directory, wheels, **sections)
    return node.covey("cluster", "apply", file, "--yes", "--wait", *options)


def read_code(node, cls):
    """Return `Code` as a node's controller has last discovered it, or None."""
    result = node.covey("resource", "ls", cls, "--node", str(node.number), "-o", "json")
    rows = result.data if result.code == 0 else []
    return rows[0]["attributes"]["Code"] if rows else None


def list_shipped(node):
    """Return the versions that are current on a node, by plugin name."""
    return {row["name"]: row["version"] for row in node.call("dcm", "plugins_shipped")}
