"""Tells whether a plugin's source files have changed since this process imported it. Python keeps the old code."""

import sys
from pathlib import Path
from types import ModuleType

from .tracebacks import find_plugin_root

_Stamp = tuple[int, int] | None
"""A file's size and modification time, or None if it is missing."""

_stamps: dict[ModuleType, dict[Path, _Stamp]] = {}
"""The source files of each top-level package, as they were at its import."""


def remember_sources(module: str) -> None:
    """Note the source files of the package of a module that has just been imported."""
    package = sys.modules.get(module.partition(".")[0])
    if package is not None and package not in _stamps:
        files = [file for own in find_plugin_root(module).own for file in (own, *own.rglob("*.py"))]
        _stamps[package] = {file: _read_stamp(file) for file in files if file.suffix == ".py"}


def is_outdated(module: str) -> bool:
    """Return whether this process has imported the package of a module from files that have changed since."""
    package = sys.modules.get(module.partition(".")[0])
    stamps = _stamps.get(package, {}) if package else {}
    return any(_read_stamp(file) != stamp for file, stamp in stamps.items())


def _read_stamp(file: Path) -> _Stamp:
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
