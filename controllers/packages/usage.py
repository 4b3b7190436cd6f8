"""Which package each resource of a node uses. All functions block, and raise OSError.

A *mark* is the file `packages/CLASS/NAME` in a cluster's directory, with the package's reference. It keeps that version
on the node, and is erased with the node's other data of the cluster.
"""

import os
from contextlib import suppress
from pathlib import Path

from covey.config.atomic_files import sync_directory, write_atomic

from .store import PACKAGES_DIRECTORY, locate_version


def mark_used(cluster_dir: Path, cls: str, name: str, reference: str | None) -> None:
    """Record durably that a resource uses this unpacked package from now on, or none."""
    directory = cluster_dir / PACKAGES_DIRECTORY / cls
    for each in (directory.parent, directory):
        each.mkdir(exist_ok=True)
        sync_directory(each.parent)
    with suppress(FileNotFoundError):  # The former version's last use is now.
        os.utime(locate_version(cluster_dir.parent, _read_mark(directory / name)))
    if reference is None:
        (directory / name).unlink(missing_ok=True)
        sync_directory(directory)
    else:
        write_atomic(directory / name, reference.encode(), sole_writer=True)


def read_marks(cluster_dir: Path, cls: str) -> dict[str, str]:
    """Return the references that the resources of a class use, by name."""
    return {path.name: _read_mark(path) for path in (cluster_dir / PACKAGES_DIRECTORY / cls).glob("[!.]*")}


def list_used(state_dir: Path) -> set[str]:
    """Return the references that have a mark in any of the node's clusters."""
    return {_read_mark(path) for path in state_dir.glob(f"{'[0-9a-f]' * 32}/{PACKAGES_DIRECTORY}/*/[!.]*")}


def _read_mark(path: Path) -> str:
    return path.read_text(errors="replace")
