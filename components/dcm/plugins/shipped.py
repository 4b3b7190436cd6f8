"""Reads the plugins that the cluster has shipped to this node, without importing them. All functions block."""

import logging
from dataclasses import dataclass
from pathlib import Path

from covey.controllers.packages.manifest import PLUGIN_CLASS
from covey.controllers.packages.store import locate_version, read_manifest
from covey.controllers.packages.usage import read_marks
from covey.errors import Failed
from covey.plugins.discovery import Candidate, find_shipped

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ShippedVersion:
    """An unpacked package, with its controller and its component of one name."""

    reference: str
    candidates: tuple[Candidate, ...]


def read_version(state_dir: Path, name: str, reference: str) -> ShippedVersion:
    """Return the plugin `name` of an unpacked package. Raises Failed."""
    directory = locate_version(state_dir, reference)
    try:
        manifest = read_manifest(directory)
    except OSError as error:
        raise Failed(f"cannot read the package in {directory}: {error.strerror}") from None
    offered = find_shipped(directory, manifest.name)
    candidates = tuple(candidate for candidate in offered if candidate.name == name)
    if not candidates:
        names = ", ".join(sorted({candidate.name for candidate in offered})) or "none"
        raise Failed(f"{manifest.name} has no controller or component {name!r}", f"it has: {names}")
    for candidate in candidates:
        if candidate.problem:
            raise Failed(f"{manifest.name}: {candidate.problem}")
    return ShippedVersion(reference, candidates)


def read_current_versions(cluster_dir: Path) -> dict[str, ShippedVersion]:
    """Return the version of each plugin that last started in a cluster. One that is missing will be shipped again."""
    versions = {}
    for name, reference in read_marks(cluster_dir, PLUGIN_CLASS).items():
        try:
            versions[name] = read_version(cluster_dir.parent, name, reference)
        except Failed as error:
            log.error("the shipped plugin %s cannot run: %s", name, error.message)
    return versions
