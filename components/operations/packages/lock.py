"""Turns a project's `pylock.toml` into constraints. Only what the project requires is taken from it."""

import tomllib
from pathlib import Path
from typing import cast

from covey.controllers.packages.platform import Platform
from covey.errors import Failed
from packaging import pylock
from packaging.markers import Environment
from packaging.tags import Tag

from .provided import PROVIDED

LOCK_FILE = "pylock.toml"

_Location = pylock.PackageVcs | pylock.PackageDirectory | pylock.PackageArchive | pylock.PackageWheel


def read_lock(data: bytes, directory: Path, platform: Platform) -> dict[str, str]:
    """Return a constraint for each library that a lock has for a node, by name. Raises Failed.

    The lock's paths are relative to `directory`. Its entries for what the nodes provide are dropped.
    """
    try:
        document = tomllib.loads(data.decode())
        document["packages"] = [each for each in document.get("packages", ()) if each.get("name") not in PROVIDED]
        tags = [Tag(*tag.split("-")) for tag in platform.tags]
        selected = pylock.Pylock.from_dict(document).select(environment=cast(Environment, platform.markers), tags=tags)
        return {package.name: f"{package.name} @ {_locate(found, directory)}" for package, found in selected}
    except (ValueError, TypeError, AttributeError, pylock.PylockValidationError, pylock.PylockSelectError) as error:
        raise Failed(f"cannot follow {LOCK_FILE} for the nodes: {error}") from None


def _locate(found: _Location | pylock.PackageSdist, directory: Path) -> str:
    """Return the URL of a lock's entry, and for a file the options that check its hash."""
    if isinstance(found, pylock.PackageDirectory):
        return (directory / found.path / (found.subdirectory or "")).resolve().as_uri()
    url = (directory / found.path).resolve().as_uri() if found.path else str(found.url)
    subdirectory = getattr(found, "subdirectory", None)
    fragment = f"#subdirectory={subdirectory}" if subdirectory else ""
    if isinstance(found, pylock.PackageVcs):
        return f"{found.type}+{url}@{found.commit_id}{fragment}"
    return " ".join([url + fragment, *(f"--hash={algorithm}:{value}" for algorithm, value in found.hashes.items())])
