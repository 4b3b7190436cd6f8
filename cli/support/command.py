"""`covey support-bundle`: write one archive with what is needed to diagnose a cluster."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.options import Settings, settings
from covey.cli.core.output import Block, Table
from covey.cli.core.session import print_local_result
from covey.config.state_location import SYSTEM_STATE_DIR
from covey.errors import CoveyError, Refused

SYSTEM_NODE_FILE = Path("/etc/covey/node.yaml")


@standalone_command(
    "support-bundle",
    examples=["covey support-bundle incident.tar.gz", "covey support-bundle stopped.tar.gz --node-file n1.yaml"],
)
@click.argument("file", type=NamedPath(dir_okay=False, readable=False))
@click.option(
    "--node-file",
    type=NamedPath(exists=True, dir_okay=False, readable=False, path_type=Path),
    metavar="YAML",
    help=f"This node's file, for when its daemon is down (default: STATE_DIR.yaml or {SYSTEM_NODE_FILE}).",
)
@click.option("--include-output", is_flag=True, help="Keep exception messages and the text of plugins and programs.")
@click.option("--include-app-values", is_flag=True, help="Add the keys and values under /app/.")
def command(file: str, node_file: Path | None, include_output: bool, include_app_values: bool) -> int:
    """Write a .tar.gz archive for diagnosing this node and its cluster.

    It has versions, settings, findings, status, logs and the envelopes of recent messages from all nodes that respond.
    Its manifest.json lists what is missing, and why. It also works without quorum, with the daemon down, and with less
    content for a user without the admin role. Collecting ends after --timeout (default: 60s).

    Secrets, message bodies, the values of options and the values under /app/ are left out. Host names, addresses, user
    names and paths are not. FILE gets mode 0600, and is never overwritten.
    """
    import asyncio

    from covey.config.atomic_files import write_atomic

    from .archive import Bundle
    from .collector import Collector

    path, root = Path(file), click.get_current_context().find_root().command
    assert isinstance(root, click.Group)
    exists = Refused(f"{path} already exists", "a bundle is never overwritten; choose another name")
    if os.path.lexists(path):
        raise exists
    if file.endswith("/") or not os.access(path.parent, os.W_OK | os.X_OK):
        raise CoveyError(f"cannot write {file}", "name a file in a directory that exists and that you can write to")
    options = _with_state_of(node_file, settings())
    bundle = Bundle(include_output, include_app_values)
    asyncio.run(Collector(bundle, options, root, node_file or _find_node_file(options.state_directory)).run())
    content, manifest = bundle.pack()
    try:
        write_atomic(path, content, mode=0o600, replace=False)
    except FileExistsError:
        raise exists from None
    except OSError as error:
        raise CoveyError(f"cannot write {path}: {error.strerror}") from None
    summary = {name: manifest[name] for name in ("files", "missing", "not_searched_for")}
    return print_local_result({"file": str(path), "bytes": len(content), **summary}, _render)


def _with_state_of(node_file: Path | None, options: Settings) -> Settings:
    """Use the state directory of a valid node file, unless one was given."""
    from covey.config.node import load_node

    if node_file is None or not node_file.is_file() or options.state or os.environ.get("COVEY_STATE"):
        return options
    try:
        return replace(options, state=str(load_node(node_file).node.state_dir))
    except CoveyError:
        return options  # The bundle reports the findings.


def _find_node_file(state_dir: Path) -> Path | None:
    beside = Path(f"{state_dir.absolute()}.yaml")
    candidates = [beside, SYSTEM_NODE_FILE] if state_dir == Path(SYSTEM_STATE_DIR) else [beside]
    return next(filter(os.path.isfile, candidates), None)


def _render(data: dict[str, Any]) -> list[Block]:
    blocks: list[Block] = []
    if data["missing"]:
        blocks.append(Table(("missing", "reason"), [(each["file"], each["reason"]) for each in data["missing"]]))
    if data["not_searched_for"]:
        blocks.append(f"the logs were not searched for what could not be read: {'; '.join(data['not_searched_for'])}")
    return [*blocks, f"wrote {data['file']} with {len(data['files'])} files; review it before you share it"]
