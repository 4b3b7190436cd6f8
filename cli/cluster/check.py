"""`covey cluster check`: validate a cluster file without a cluster."""

import sys
from collections.abc import Iterator
from contextlib import redirect_stdout

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import input_name, read_text
from covey.cli.core.output import Block
from covey.cli.core.session import print_local_result
from covey.errors import InvalidFile


@standalone_command("check", examples=["covey cluster check cluster.yaml", "covey cluster check cluster.yaml --strict"])
@click.argument("file")
@click.option("--strict", is_flag=True, help="Fail on warnings too.")
def check(file: str, strict: bool) -> int:
    """Validate a cluster file without a cluster, and list what could not be checked.

    It uses the plugins that are installed here, needs no privileges, and runs nothing that the file names. A class,
    response or other name that only the cluster can have is a warning. Exits with code 10 on errors. Use - to read
    standard input.
    """
    from covey.components.management.cluster_file.offline_check import OfflineCheck
    from covey.components.operations.sources import Sources
    from covey.config.loading.findings import render_findings

    text, name = read_text(file), input_name(file)
    sources = Sources(text, file)
    has_packages = sources.check_packages()
    result = OfflineCheck(text, name, sources.read({}), sources.contents)
    with redirect_stdout(sys.stderr):  # A plugin may print when it is imported.
        result.run()
    if has_packages:
        result.unchecked.setdefault("resources", []).append(
            "whether the packages build, and the classes that they bring"
        )
    is_valid = not any(strict or finding.severity == "error" for finding in result.findings)
    unchecked = [{"section": section, "what": what} for section, items in result.unchecked.items() for what in items]

    def render(_: object) -> Iterator[Block]:
        yield render_findings(result.findings) if result.findings else f"{name}: ok"
        yield from (f"not checked in {each['section']}: {each['what']}" for each in unchecked)
        yield "not checked: the cluster's other settings, its limits, and the releases of its nodes"

    data = {"valid": is_valid, "findings": [finding.as_dict() for finding in result.findings], "unchecked": unchecked}
    return print_local_result(data, render, code=0 if is_valid else InvalidFile.exit_code)
