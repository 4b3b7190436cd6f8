"""Stands in for what the nodes provide: covey and its libraries.

A *placeholder* is an empty wheel with a node's version. A constraint binds the name to that file, so the tool checks
each requirement against the node's version, and never asks an index for the name. There, `covey` may be a stranger's.
"""

from contextlib import suppress
from importlib.metadata import PackageNotFoundError, metadata
from pathlib import Path

from covey.controllers.packages.platform import NODE_LIBRARIES, Platform

from .wheels import write_archive

PROVIDED = ("covey", *NODE_LIBRARIES)


def write_placeholders(directory: Path, platform: Platform) -> dict[str, str]:
    """Write the placeholders for a node, and return their constraints by name."""
    directory.mkdir()
    constraints = {}
    for name in PROVIDED:
        if name in platform.versions:
            path = _write_placeholder(directory, name, platform.versions[name])
            constraints[name] = f"{name} @ {path.as_uri()}"
    return constraints


def _write_placeholder(directory: Path, name: str, version: str) -> Path:
    stem = f"{name.replace('-', '_')}-{version}"
    files = {
        "METADATA": ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *_describe_extras(name)],
        "WHEEL": ["Wheel-Version: 1.0", "Generator: covey", "Root-Is-Purelib: true", "Tag: py3-none-any"],
        "RECORD": [f"{stem}.dist-info/{file},," for file in ("METADATA", "WHEEL", "RECORD")],
    }
    members = [(f"{stem}.dist-info/{file}", "\n".join([*lines, ""]).encode(), False) for file, lines in files.items()]
    path = directory / f"{stem}-py3-none-any.whl"
    path.write_bytes(write_archive(members))
    return path


def _describe_extras(name: str) -> list[str]:
    """Return the extras of this machine's copy as metadata. A node may lack their libraries, so those are shipped."""
    lines = []
    with suppress(PackageNotFoundError):
        installed = metadata(name)
        lines += [f"Provides-Extra: {extra}" for extra in installed.get_all("Provides-Extra", ())]
        lines += [f"Requires-Dist: {each}" for each in installed.get_all("Requires-Dist", ()) if "extra ==" in each]
    return lines
