"""`covey cluster secret`: create and rotate the file that holds a cluster's shared secret."""

from pathlib import Path

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.output import Fields, print_note
from covey.cli.core.session import print_local_result

command = CommandGroup(
    "secret",
    help="Create and rotate the shared secret with which nodes enrol.\n\n"
    "These commands only write FILE, and need no daemon. Copy it to every node with mode 0600. Running nodes use the "
    "new contents at once.",
)

_file_argument = click.argument("file", type=NamedPath(dir_okay=False, path_type=Path))


@command.subcommand("new", examples=["covey cluster secret new cluster.secret"])
@_file_argument
def new(file: Path) -> int:
    """Write a random 256-bit secret to FILE, with mode 0600.

    An existing file is never overwritten.
    """
    from covey.config import cluster_secret

    cluster_secret.create(file)
    print_note("next: copy the file to every node, and name it in `cluster: {secret: {file: …}}`")
    return _print_result(file, 1)


@command.subcommand("rotate", examples=["covey cluster secret rotate cluster.secret"])
@_file_argument
def rotate(file: Path) -> int:
    """Add a new secret to FILE, keeping the old ones valid.

    Nodes that have either version of the file can enrol with each other. Once all have the new one, run `retire`.
    """
    from covey.config import cluster_secret

    count = cluster_secret.rotate(file)
    print_note("next: copy the file to every node, then run `covey cluster secret retire` and copy it again")
    return _print_result(file, count)


@command.subcommand("retire", examples=["covey cluster secret retire cluster.secret"])
@_file_argument
def retire(file: Path) -> int:
    """Remove all but the newest secret from FILE.

    The old secrets stop working when every node has the file. Nodes that have already enrolled are not affected.
    """
    from covey.config import cluster_secret

    removed = cluster_secret.retire(file)
    print_note("next: copy the file to every node" if removed else f"{file} has only one secret; nothing was changed")
    return _print_result(file, 1)


def _print_result(file: Path, secrets: int) -> int:
    return print_local_result({"file": str(file), "secrets": secrets}, lambda data: [Fields(list(data.items()))])
