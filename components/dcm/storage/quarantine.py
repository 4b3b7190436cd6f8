"""Keeps the cluster directory of a node whose definition another host took over, since that may have been a mistake."""

import logging
import os
import shutil
from pathlib import Path

from covey.config.atomic_files import sync_directory

from .layout import Layout, check_id
from .store import make_directory

log = logging.getLogger(__name__)


def quarantine(layout: Layout, cluster_id: str, definition_id: str) -> Path:
    """Link a cluster's files into `quarantine/`, durably, before they are erased. Can be repeated. Blocks.

    The directory is not renamed, because a crash would then leave a defined cluster without its files.
    """
    source = layout.cluster(cluster_id).directory
    target = layout.state_dir / "quarantine" / f"{cluster_id}-{check_id(definition_id, 'definition id')[:8]}"
    make_directory(target.parent)
    for directory, _, names in os.walk(source):
        destination = target / Path(directory).relative_to(source)
        make_directory(destination)
        for name in names:
            _link_or_copy(Path(directory, name), destination / name)
        sync_directory(destination)
    log.warning("another host with this node's id was defined in its place; this node's data is kept in %s", target)
    return target


def _link_or_copy(file: Path, destination: Path) -> None:
    destination.unlink(missing_ok=True)
    try:
        os.link(file, destination)
    except OSError:
        # The target is on another file system, or one without hard links.
        shutil.copy2(file, destination)
        with destination.open("rb") as copy:
            os.fsync(copy.fileno())
