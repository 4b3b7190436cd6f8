"""`covey plugin dev`: run a package on a throwaway node and restart it on save."""

import sys
from pathlib import Path

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import NamedPath
from covey.errors import UsageError


@standalone_command("dev", examples=["covey plugin dev", "covey plugin dev covey-gpu --config dev.yaml"])
@click.argument("directory", metavar="[DIR]", default=".", type=NamedPath(path_type=Path))
@click.option(
    "--config",
    metavar="FILE",
    type=NamedPath(exists=True, dir_okay=False, path_type=Path),
    help="YAML file with `controllers` and `components` sections for the node.",
)
@click.option("--pdb", is_flag=True, help="Let breakpoint() stop in this terminal, and suspend the plugins' deadlines.")
def dev(directory: Path, config: Path | None, pdb: bool) -> int:
    """Run a plugin package on a throwaway node, and restart it whenever a file is saved.

    The package need not be installed. The node listens on loopback only. The command prints the node's log, each change
    in a plugin's state, and the COVEY_STATE to use in another terminal. A plugin that fails, for example with a syntax
    error, is reported and started again at the next save. Running actions are cancelled.

    Saving pyproject.toml or FILE restarts the whole node. Ctrl-C stops the node and deletes its state.
    """
    import asyncio

    from .dev_loop import develop

    if pdb and not sys.stdin.isatty():
        raise UsageError("--pdb needs a terminal", "run the command without redirecting its standard input")
    asyncio.run(develop(directory.resolve(), config and config.resolve(), pdb))
    return 0
