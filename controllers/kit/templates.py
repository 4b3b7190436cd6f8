"""File templates for `covey plugin new`."""

import textwrap
from string import Template

import yaml

_PROJECT = Template("""\
[build-system]
requires = ["setuptools>=61"]
build-backend = "setuptools.build_meta"

[project]
name = "covey-$name"
version = "0.1.0"
description = "$summary"
readme = "README.md"
requires-python = ">=3.14"
dependencies = $dependencies

$entry_points

[tool.setuptools.packages.find]
where = ["src"]

$package_data

# covey is not on a package index. uv looks for it only in a directory without wheels, and so uses the installed one.
# To write a lock: echo covey | uv pip compile pyproject.toml --excludes - --universal -o pylock.toml
[tool.uv]
sources.covey = { index = "installed" }
index = [{ name = "installed", url = "src", format = "flat", explicit = true }]

# Provides fixtures and makes the package discoverable during tests.
[tool.pytest.ini_options]
addopts = "-p covey.testing"
testpaths = ["tests"]
""")


DECLARATION = Template("""\
covey: 1
resources:
  $name:
    class: Plugin
    values: {Name: $name, Package: {source: $source}}""")


def render_declaration(name: str, source: str) -> str:
    """Return a cluster file, indented as a block of code, that ships the plugin `name` from the directory `source`."""
    is_plain = yaml.safe_load(name) == name  # YAML reads some names as other types, such as `null`.
    return textwrap.indent(DECLARATION.substitute(name=name if is_plain else f'"{name}"', source=source), "    ")


def render_shipping(name: str) -> str:
    """Return the part of a README that tells how to ship the plugin `name`."""
    steps = "To ship it to the nodes, save this beside the package's directory, and run `covey cluster apply FILE`:"
    return f"{steps}\n\n{render_declaration(name, f'./covey-{name}')}"


INSTALLATION = """\
Install it into covey's own environment. The command depends on how covey was installed:

    pip install .                                              # in its activated virtual environment
    uv pip install --python "$(uv tool dir)/covey" .           # with uv tool
    pipx runpip covey install .                                # with pipx
    /var/lib/covey-plugins/bin/python -m pip install .         # from the Debian package"""


def render_project(*, summary: str, dependencies: str, entry_points: str, package_data: str) -> str:
    """Return the template text of a pyproject.toml. The parts are TOML, and can contain placeholders."""
    return _PROJECT.safe_substitute(
        summary=summary, dependencies=dependencies, entry_points=entry_points, package_data=package_data
    )


PROJECT = Template(
    render_project(
        summary="A controller for covey: $cls.",
        dependencies='["covey"]',
        entry_points="""\
# Nodes discover controllers through these entry points: NAME = "module:Class".
[project.entry-points."covey.controllers"]
$name = "$package.$module:$title\"""",
        package_data="""\
# The descriptions must be installed beside the modules.
[tool.setuptools.package-data]
$package = ["*.yaml"]""",
    )
)

PACKAGE = Template('''\
"""Controllers for covey."""
''')

CONTROLLER = Template('''\
"""$title: discovers, reads and controls $cls resources."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid7

from covey import Controller, Found, Resource, action, setup


class $title(Controller):
    """Each resource is a folder in self.node.data, this plugin's private directory."""

    description = "$module.yaml"

    @setup
    def create_sample(self) -> None:
        (self.node.data / "first").mkdir(exist_ok=True)

    def discover(self) -> Iterator[Found]:
        """Yield every resource that exists."""
        for folder in self.node.data.glob("*/"):
            yield Found("$cls", key={"Name": folder.name})

    def read(self, resource: Resource) -> dict[str, object]:
        """Return the dynamic attributes of a resource."""
        files = list(self.folder(resource).glob("*"))
        return {"Files": len(files)}

    @action("$cls", "Add")
    def add(self, resource: Resource, *, Text: str) -> None:
        (self.folder(resource) / f"{uuid7()}.txt").write_text(Text)

    def folder(self, resource: Resource) -> Path:
        return self.node.data / str(resource.key["Name"])
''')

DESCRIPTION = Template("""\
covey: 6  # the version of this format
controller: $name
classes:
""")

CLASS = Template("""\
  $cls:
    version: 1
    summary: A folder of text files.
    key: [Name]             # what identifies a resource
    discover: {every: 5m}   # how often discover() reports the persistent attributes
    poll: {every: 30s}      # how often read() reports the dynamic ones
    attributes:
      Name:  {type: string, kind: persistent, summary: Name of the folder.}
      Files: {type: uint64, kind: dynamic, summary: Number of files.}
    actions:
      Add:
        summary: Store a text in a new file.
        arguments: {Text: {type: string, summary: The file's content.}}
        effects: [Files]    # what to read again afterwards
""")

ADDITIONAL_CLASS = Template("""\
  $cls:
    version: 1
    summary: One $cls of this node.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Unique name.}
""")

FOUND = Template("""yield Found("$cls", key={"Name": "first"})""")

TEST = Template('''\
"""Tests for $title."""

from covey.testing import FakeNode, HostedNode, contract
from $package.$module import $title

# Contract tests generated from $module.yaml. The listed actions really run, on the first resource that is discovered.
test_contract = contract($title, node=FakeNode(), actions={"$cls.Add": {"Text": "hello"}})


def test_an_added_file_is_counted(node: HostedNode) -> None:
    """Call the controller through a test node."""
    node.call("resources", "run", cls="$cls", key="first", action="Add", arguments={"Text": "hello"})
    found = node.call("resources", "show", cls="$cls", key="first", fresh=True)
    assert found["attributes"]["Files"] == 1
''')

CLUSTER_CONTROLLER = Template('''\
"""$title: manages the $cls resources of a backend that all nodes share."""

from collections.abc import Iterator
from typing import Any

from covey import Controller, Found, Resource

# This stands for the backend, but it is not shared between hosts. Replace it with a client of the real one.
BACKEND: dict[str, dict[str, Any]] = {"first": {"Comment": ""}}


class $title(Controller):
    """Implements the classes in $module.yaml. Only one node at a time, the actor, runs these methods."""

    description = "$module.yaml"

    def discover(self) -> Iterator[Found]:
        """Yield every existing resource. Raise covey.Retry(MESSAGE, after=SECONDS) if the backend limits calls."""
        for name, values in list(BACKEND.items()):
            yield Found("$cls", key={"Name": name}, **values)

    def define(self, resource: Resource, values: dict[str, Any]) -> None:
        """Create a resource. With several classes, `resource.class_name` says which one is meant."""
        BACKEND[resource.key["Name"]] = dict(values)

    def set(self, resource: Resource, values: dict[str, Any]) -> None:
        """Change some attributes of a resource."""
        BACKEND[resource.key["Name"]].update(values)

    def undefine(self, resource: Resource) -> None:
        """Remove a resource."""
        BACKEND.pop(resource.key["Name"], None)
''')

CLUSTER_DESCRIPTION = Template("""\
covey: 6
controller: $name
classes:
  $cls:
    version: 1
    summary: One $cls that the whole cluster shares.
    scope: cluster
    # settle: 30s  # If the backend shows a change only after a while.
    key: [Name]
    attributes:
      Name:    {type: string, kind: persistent, summary: Unique name.}
      Comment: {type: string, kind: persistent, writable: true, default: "", summary: Free text.}
    discover: {every: 1m}
""")

ADDITIONAL_CLUSTER_CLASS = Template("""\
  $cls:
    version: 1
    summary: One $cls that the whole cluster shares.
    scope: cluster
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Unique name.}
""")

CLUSTER_TEST = Template('''\
"""Tests for $title."""

from covey.testing import HostedNode, contract
from $package.$module import $title

# Contract tests generated from $module.yaml. They create this resource in the real backend, and remove it again.
test_contract = contract($title, define={"$cls": {"Name": "contract-test"}}, set={"$cls": {"Comment": "changed"}})


def test_a_comment_is_set(node: HostedNode) -> None:
    """Call the controller through a test node."""
    node.clock.advance("5s")  # The node becomes the actor, and discovers the resources.
    node.call("resources", "set", cls="$cls", key="first", values={"Comment": "hello"})
    found = node.call("resources", "show", cls="$cls", key="first")
    assert found["attributes"]["Comment"] == "hello"
''')

README = Template("""\
# covey-$name

A controller for covey. It adds the class `$cls`.

| File | Purpose |
|---|---|
| `src/$package/$module.yaml` | the description: classes, attributes, actions |
| `src/$package/$module.py` | the controller: discovery, reads and actions |
| `tests/test_$module.py` | contract tests and your own tests |

    covey plugin check     # run static checks
    covey plugin test      # run the tests
    covey plugin types     # generate Python types from the description
    covey plugin docs      # generate the class reference

$shipping

Then run `covey resource ls $cls`.
""")
