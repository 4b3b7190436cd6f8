"""Loads a package's hook plugins for `covey plugin check`, as commands and nodes do, in a short-lived process."""

import asyncio
import sys
from importlib.metadata import EntryPoint
from pathlib import Path

import click
from covey.components.dcm.plugins.inspector import call_in_new_process
from covey.config.loading.findings import Finding
from covey.controllers.kit.package import read_package
from covey.errors import PluginError
from covey.plugins.manager import PluginManager


def try_hooks(directory: Path) -> list[Finding]:
    """Return a finding for each plugin of the group `covey` that would fail once the package is installed."""
    package, _ = read_package(directory)
    assert package is not None
    roots = [str(root.absolute()) for root in package.roots]
    findings = []
    for name, value in package.project["project"].get("entry-points", {}).get("covey", {}).items():
        try:
            problem = asyncio.run(call_in_new_process(_find_problem, (roots, name, value)))
        except PluginError as error:
            problem = error.message
        if problem:
            position = [entry.position for entry in package.hooks if entry.name == name][-1]
            findings.append(package.source.finding("bad_hook", position, f"the plugin {name} fails: {problem}"))
    return findings


def _find_problem(request: tuple[list[str], str, str]) -> str:
    """Load a plugin from its import roots, name and entry point, and return why it fails, or ""."""
    roots, name, value = request
    sys.path[:0] = roots
    plugins = PluginManager(entry_points=[EntryPoint(name, value, "covey")])
    plugins.load("covey")
    plugins.call("covey_identity_sources")
    plugins.call("covey_middleware")
    for _, commands in plugins.call("covey_commands"):
        if not all(isinstance(command, click.Command) for command in commands):
            return "hook covey_commands: returned a list containing something other than a click.Command"
    return plugins.status()[0].reason
