"""Emulate an editable install during tests by adding a package and its metadata to `sys.path` and PYTHONPATH."""

import os
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Callable, Mapping
from importlib import invalidate_caches
from pathlib import Path
from typing import Any

OWN_PACKAGE = "covey"


def install_for_test(directory: Path) -> Callable[[], None]:
    """Make the plugin package in `directory` importable, if there is one, and return a cleanup function."""
    project = _read_project_table(directory)
    groups = project.get("entry-points", {})
    name = str(project.get("name", ""))
    if name in ("", OWN_PACKAGE) or not any(
        group == OWN_PACKAGE or group.startswith(f"{OWN_PACKAGE}.") for group in groups
    ):
        return lambda: None
    site = Path(tempfile.mkdtemp(prefix="covey-test-"))
    version = str(project.get("version", "0"))
    info = site / f"{name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    lines = [text for group, entries in groups.items() for text in (f"[{group}]", *map(" = ".join, entries.items()))]
    (info / "entry_points.txt").write_text("\n".join([*lines, ""]))
    paths = [str(site), *(str(path) for path in (directory / "src", directory) if path.is_dir())]
    previous_pythonpath = os.environ.get("PYTHONPATH")
    sys.path[:0] = paths
    os.environ["PYTHONPATH"] = os.pathsep.join([*paths, *([previous_pythonpath] if previous_pythonpath else [])])
    invalidate_caches()

    def remove() -> None:
        for path in paths:
            sys.path.remove(path)
        if previous_pythonpath is None:
            os.environ.pop("PYTHONPATH", None)
        else:
            os.environ["PYTHONPATH"] = previous_pythonpath
        shutil.rmtree(site)

    return remove


def _read_project_table(directory: Path) -> Mapping[str, Any]:
    try:
        project = tomllib.loads((directory / "pyproject.toml").read_text(encoding="utf-8")).get("project", {})
    except OSError, ValueError:  # `covey plugin check` reports the details.
        return {}
    return project if isinstance(project, dict) else {}
