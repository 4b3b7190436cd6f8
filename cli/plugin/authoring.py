"""`covey plugin new`, `check`, `test`, `docs`, `types` and `schema`: offline tools for controller authors."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.options import settings
from covey.cli.core.output import Block, to_json
from covey.cli.core.session import print_local_result
from covey.config.hints.install_hints import install_hint
from covey.errors import CoveyError, InvalidFile, UsageError

_directory_argument = click.argument("directory", metavar="[DIR]", default=".", type=NamedPath(path_type=Path))

PYTEST_OUTCOMES = {0: ("passed", 0), 1: ("failed", 1), 2: ("failed", 1), 5: ("no tests", 4)}
"""Maps pytest's exit code to an outcome and covey's exit code. pytest returns 2 for collection errors."""


@standalone_command(
    "new",
    examples=[
        "covey plugin new controller gpu --class GpuDevice",
        "cd covey-gpu && covey plugin new controller gpu --class GpuFan",
        "covey plugin new controller dns --class DnsRecord --scope cluster",
        "covey plugin new component audit-log",
        "covey plugin new middleware timing",
    ],
)
@click.argument("kind", type=click.Choice(["controller", "component", "middleware"]))
@click.argument("name")
@click.option("--class", "cls", metavar="CLASS", help="Resource class name (default: NAME, capitalised).")
@click.option(
    "--scope",
    type=click.Choice(["node", "cluster"]),
    help="Whether each node has its own resources (the default), or all share them, as in a database or a cloud API.",
)
def new(kind: str, name: str, cls: str | None, scope: Literal["node", "cluster"] | None) -> int:
    """Create a controller, component or middleware package, covey-NAME, with its source, tests and a README.

    The generated package passes `covey plugin test`. Inside an existing package, `new controller` adds a controller,
    or adds a class if controller NAME exists. Existing content is never overwritten, except that --scope cluster
    raises the description's format to 6.
    """
    from covey.controllers.kit import component_scaffold, middleware_scaffold, scaffold, templates

    if kind != "controller":
        if cls is not None:
            raise UsageError("--class applies only to controllers", f"a {kind} has no resource classes")
        if scope is not None:
            raise UsageError("--scope applies only to controllers", f"a {kind} has no resource classes")
        plan_package = component_scaffold.plan if kind == "component" else middleware_scaffold.plan
        plan = plan_package(Path(), name)
    else:
        cls = cls or "".join(word[:1].upper() + word[1:] for word in name.split("-"))
        plan = scaffold.plan(Path(), name, cls, scope or "node")
    created = [str(path) for path in plan.files if not path.exists()]
    changed = [str(path) for path in plan.files if path.exists()]
    plan.write()
    data = {"folder": str(plan.directory), "created": created, "changed": changed, "entry_point": plan.entry}

    def render(_: Any) -> list[Block]:
        change_directory = "" if plan.directory == Path() else f"cd {plan.directory} && "
        lines: list[Block] = [f"created {path}" for path in created]
        lines += [f"changed {path}" for path in changed]
        lines.append(f"next: {change_directory}covey plugin test")
        if kind == "middleware":  # It runs in other processes than its own, so the cluster cannot ship it.
            lines.append(f"to install it, {install_hint(str(plan.directory.absolute()))}")
        else:
            source = "." if plan.directory == Path() else f"./{plan.directory}"
            lines.append("to ship it, run `covey cluster apply FILE` on a file in this directory that has:")
            lines += templates.render_declaration(name, source).splitlines()
        return lines

    return print_local_result(data, render)


@standalone_command("check", examples=["covey plugin check", "covey plugin check covey-gpu -o json"])
@_directory_argument
def check(directory: Path) -> int:
    """Check a plugin package without installing it.

    Reports invalid class descriptions, broken entry points, files missing from the distribution, invalid hooks,
    stale generated types, and attributes, actions or arguments that differ between description and code. See `covey
    explain CODE` for each finding. Exits with code 10 on errors, and 0 if there are only warnings.

    Only the plugins of the entry-point group `covey` are run: they are imported, and their hooks are called.
    """
    from covey.config.loading.findings import render_findings
    from covey.controllers.kit.check import check_package

    from .hook_trial import try_hooks

    findings = check_package(directory)
    # An error or a missing dependency would only be reported a second time.
    if not any(finding.severity == "error" or finding.code == "plugin.missing_module" for finding in findings):
        findings += try_hooks(directory)
    failed = any(finding.severity == "error" for finding in findings)

    def render(_: Any) -> list[Block]:
        return [render_findings(findings)] if findings else [f"{directory}: ok"]

    return print_local_result([finding.as_dict() for finding in findings], render, code=10 if failed else 0)


@standalone_command("test", examples=["covey plugin test", "covey plugin test covey-gpu -- -x --pdb"])
@click.argument("directory", metavar="[DIR]", default=".", type=NamedPath())
@click.argument("arguments", metavar="[-- PYTEST_ARGUMENT …]", nargs=-1)
def test(directory: str, arguments: tuple[str, ...]) -> int:
    """Run a controller package's tests with pytest.

    These include contract tests for the class description: types, keys, deadlines and repeated discovery. The package
    does not need to be installed; running `pytest` in DIR is equivalent. With -o json, pytest's output goes to standard
    error.

    Arguments after -- are passed to pytest, which runs in DIR. Deadlines stand still while pdb has stopped the code.
    """
    if directory.startswith("-") or directory.partition("::")[0].endswith(".py"):  # DIR was omitted.
        directory, arguments = ".", (directory, *arguments)
    if find_spec("pytest") is None:
        raise CoveyError("pytest is not installed", install_hint("pytest"))
    _require_package(Path(directory))
    command = [sys.executable, "-m", "pytest", "-p", "covey.testing", "--rootdir", ".", *arguments]
    stdout = None if settings().output in (None, "table") else sys.stderr
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
    with subprocess.Popen(command, cwd=directory, env=environment, stdout=stdout) as tests:
        try:
            code = tests.wait()
        except KeyboardInterrupt:  # pytest also receives SIGINT, so let it clean up.
            tests.wait()
            raise
    outcome, code = PYTEST_OUTCOMES.get(code, ("not run", 2))
    return print_local_result({"outcome": outcome}, lambda _: [], code=code)


@standalone_command("docs", examples=["covey plugin docs > classes.md", "covey plugin docs covey-gpu"])
@_directory_argument
def docs(directory: Path) -> int:
    """Print a Markdown reference for a package's resource classes.

    Lists attributes, actions and example commands from the description files. No package code is run.
    """
    from covey.controllers.kit.check import load_package_classes
    from covey.controllers.kit.reference import render_reference

    pages = {description.name: render_reference(description) for description in load_package_classes(directory)}
    return print_local_result(pages, lambda _: ["\n".join(pages.values())])


@standalone_command("types", examples=["covey plugin types", "covey plugin types covey-gpu"])
@_directory_argument
def types(directory: Path) -> int:
    """Generate typed Python from a package's description files.

    Writes NAME_types.py next to each NAME.yaml, with types for keys, attributes, readings, arguments and results.
    Repeat the command after changing a description; `covey plugin check` reports a stale file. No package code is run.
    """
    from covey.controllers.kit.check import load_package_descriptions
    from covey.controllers.kit.typed_files import write_types

    data = [
        {"file": str(path), "changed": changed}
        for path, changed in write_types(load_package_descriptions(directory)).items()
    ]
    return print_local_result(
        data, lambda _: [f"{'wrote' if entry['changed'] else 'unchanged'} {entry['file']}" for entry in data]
    )


@standalone_command("schema", examples=["covey plugin schema > description.schema.json"])
def schema() -> int:
    """Print the JSON Schema of description files, for completion and validation in an editor."""
    from covey.controllers.schema.description import json_schema

    return print_local_result(json_schema(), lambda data: [to_json(data, indent=2)])


COMMANDS = (new, check, test, docs, types, schema)


def _require_package(directory: Path) -> None:
    from covey.config.loading.findings import render_findings
    from covey.controllers.kit.package import read_package

    package, findings = read_package(directory)
    if package is None:
        raise InvalidFile(f"not a plugin package:\n{render_findings(findings)}", "no tests were run")
