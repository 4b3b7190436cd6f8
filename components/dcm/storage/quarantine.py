"""Keeps the cluster folder of a node whose definition another host took over, since that may have been a mistake."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path

from ....config.atomic_files import sync_directory
from .layout import Layout, check_id
from .store import make_folder

log = logging.getLogger(__name__)


def quarantine(layout: Layout, cluster_id: str, definition_id: str) -> Path:
    """Link a cluster's files into `quarantine/`, durably, before they are erased. Can be repeated. Blocks.

    The folder is not renamed, because a crash would then leave a defined cluster without its files.
    """
    source = layout.cluster(cluster_id).folder
    target = layout.state_dir / "quarantine" / f"{cluster_id}-{check_id(definition_id, 'definition id')[:8]}"
    for folder, _, names in os.walk(source):
        kept = target / Path(folder).relative_to(source)
        make_folder(kept)
        for name in names:
            _keep(Path(folder, name), kept / name)
        sync_directory(kept)
    log.warning("another host with this node's id was defined in its place; this node's data is kept in %s", target)
    return target


def _keep(file: Path, kept: Path) -> None:
    kept.unlink(missing_ok=True)
    try:
        os.link(file, kept)
    except OSError:  # another file system, or one without links
        shutil.copy2(file, kept)
        with kept.open("rb") as copy:
            os.fsync(copy.fileno())
