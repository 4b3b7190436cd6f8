"""Create a component package, for `covey plugin new component`."""

from pathlib import Path

from .hook_scaffold import plan_package
from .scaffold import Plan
from .templates import render_project

PROJECT = render_project(
    summary="A component for covey: $name.",
    dependencies='["covey", "pydantic"]',
    entry_points="""\
# Nodes discover components through these entry points: NAME = "module".
[project.entry-points."covey.components"]
$name = "$package\"""",
    package_data="""\
[tool.setuptools.package-data]
$package = ["py.typed"]""",
)

README = """\
# covey-$name

A component for covey. It runs on every node that has it.

    covey plugin test    # run the tests on in-process nodes
    covey plugin dev     # run it on a throwaway node, and restart it on save

$shipping

Then call it:

    covey call $name greet name=world

Its options go in the node file:

    components:
      $name:
        options:
          greeting: Hello
"""

DECLARATION = '''\
"""Declares the component $name. Keep this module cheap to import."""

import covey


@covey.hookimpl
def covey_component() -> covey.Component:
    """The component starts when the functions that it needs are ready."""
    return covey.Component(
        name="$name",
        summary="Greets its callers.",
        main="$package.service:main",
        offers={"$name": ("registry.writes",)},
        options="$package.service:Options",
    )
'''

SERVICE = '''\
"""The service $name."""

import asyncio

import covey
from pydantic import BaseModel, ConfigDict


class Options(BaseModel):
    """`components.$name.options` in the node file. Use `covey.Secret` for passwords."""

    model_config = ConfigDict(extra="forbid")

    greeting: str = "Hello"


class Service:
    """Methods marked with `covey.verb` are RPC methods."""

    def __init__(self, context: covey.ComponentContext) -> None:
        self.options: Options = context.options
        self.node = context.local.node_name

    @covey.verb(covey.Role.LOOK)
    def greet(self, *, name: str) -> str:
        """Return a greeting from this node."""
        return f"{self.options.greeting}, {name}, from {self.node}"


async def main(context: covey.ComponentContext) -> None:
    """Serve until cancelled. If this raises or returns, the node restarts the component."""
    async with context.bus.serve("$name", Service(context)):
        await context.ready("$name")
        await asyncio.Event().wait()
'''

TEST = '''\
"""Tests of $name on in-process nodes."""

from collections.abc import Callable

from covey.testing import HostedCluster, HostedNode


def test_it_greets(node: HostedNode) -> None:
    assert node.call("$name", "greet", name="world") == "Hello, world, from n1"


def test_the_greeting_is_an_option(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(components={"$name": {"options": {"greeting": "Hi"}}})[1]
    assert node.call("$name", "greet", name="world") == "Hi, world, from n1"
'''


def plan(parent: Path, name: str) -> Plan:
    """Plan the package of a component in a new subdirectory. Raises UsageError, or Refused if it exists."""
    files = {
        "pyproject.toml": PROJECT,
        "README.md": README,
        "src/$package/__init__.py": DECLARATION,
        "src/$package/service.py": SERVICE,
        "src/$package/py.typed": "",
        "tests/test_$module.py": TEST,
    }
    return plan_package(parent, "component", name, files)
