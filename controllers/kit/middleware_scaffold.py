"""Create a middleware package, for `covey plugin new middleware`."""

from pathlib import Path

from .hook_scaffold import plan_package
from .scaffold import Plan
from .templates import render_project

PROJECT = render_project(
    summary="A middleware for covey: $name.",
    dependencies='["covey"]',
    entry_points="""\
# covey finds hooks through these entry points: NAME = "module".
[project.entry-points.covey]
$name = "$package\"""",
    package_data="""\
[tool.setuptools.package-data]
$package = ["py.typed"]""",
)

README = """\
# covey-$name

A middleware for covey. It logs how long each incoming message takes.

    covey plugin test    # run the tests on an in-process node

$installation

A program switches it on with `covey.connect(middleware=["$name"])`. For a node's third-party controllers and
components, add this to the node file and run `covey reload`:

    middleware: [$name]
"""

DECLARATION = '''\
"""Declares the middleware $name. Every daemon imports this module, so keep it cheap and start no thread here."""

import covey


@covey.hookimpl
def covey_middleware() -> dict[str, str]:
    """The class is imported only where its name is switched on."""
    return {"$name": "$package.middleware:${title}Middleware"}
'''

MIDDLEWARE = '''\
"""The middleware $name."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

import covey

log = logging.getLogger(__name__)


class ${title}Middleware(covey.Middleware):
    """Each connection has its own instance. Add the method `outgoing` to wrap what it sends."""

    @contextmanager
    def incoming(self, message: covey.Message) -> Iterator[None]:
        """The handler runs at the `yield`. Raise before it to refuse the message."""
        started = time.monotonic()
        try:
            yield
        finally:
            log.info("%s took %.3f s", message.topic, time.monotonic() - started)
'''

TEST = '''\
"""Tests of $name on an in-process node."""

import covey
import pytest
from covey.testing import HostedNode


class Greeter:
    @covey.verb(covey.Role.LOOK)
    def greet(self) -> str:
        return "hello"


def test_a_request_is_logged(node: HostedNode, caplog: pytest.LogCaptureFixture) -> None:
    async def serve_and_call() -> None:
        async with covey.connect(node.state, middleware=["$name"]) as bus, bus.serve("greeter", Greeter()):
            assert await node.bus.call("greeter", "greet") == "hello"

    with caplog.at_level("INFO", "$package"):
        node.run(serve_and_call())
    assert "greeter.greet took" in caplog.text
'''


def plan(parent: Path, name: str) -> Plan:
    """Plan the package of a middleware in a new subdirectory. Raises UsageError, or Refused if it exists."""
    files = {
        "pyproject.toml": PROJECT,
        "README.md": README,
        "src/$package/__init__.py": DECLARATION,
        "src/$package/middleware.py": MIDDLEWARE,
        "src/$package/py.typed": "",
        "tests/test_$module.py": TEST,
    }
    return plan_package(parent, "middleware", name, files)
