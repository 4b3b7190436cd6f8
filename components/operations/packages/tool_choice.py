"""Chooses between uv and pip. Neither reads the other's settings, so the wrong one would ask the default index.

The tool that has index settings builds. If both or neither have some, uv does, provided that it is on PATH.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from covey.errors import Failed

UV_INDEX_KEYS = ("index-url", "extra-index-url", "find-links", "no-index", "offline")
_PIP_FALSE = ("0", "n", "no", "f", "false", "off")
_PIP_INDEX_SETTING = re.compile(r"^[^=]*\.(index-url|extra-index-url|find-links|no-index)=", re.MULTILINE)


def find_uv(directory: Path) -> str | None:
    """Return the path of uv if it is to build in a directory, or None for pip. This blocks. Raises Failed."""
    uv = shutil.which("uv")
    uv_settings = next(_find_uv_settings(directory), None)
    if uv and uv_settings:
        return uv
    if not uv and not uv_settings:
        return None
    if _has_pip_settings():
        return None
    if not uv:
        raise Failed(f"{uv_settings} has settings that only uv follows, but uv is not on PATH", "install uv")
    return uv


def _find_uv_settings(directory: Path) -> Iterator[str]:
    """Yield the variables and files that tell uv where to find packages."""
    variables = (
        f"UV_{key.upper().replace('-', '_')}" for key in (*UV_INDEX_KEYS, "index", "default-index", "config-file")
    )
    yield from filter(os.environ.get, variables)
    user = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 (it never raises)
    system = (os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":")
    paths = [parent / name for parent in (directory, *directory.parents) for name in ("uv.toml", "pyproject.toml")]
    paths += [Path(parent, "uv", "uv.toml") for parent in (user, *system, "/etc")]
    yield from (str(path) for path in paths if _locates_packages(_read_uv_settings(path)))


def _locates_packages(settings: dict[str, Any]) -> bool:
    """Return whether uv's settings name an index or a source for any package but covey, which needs none."""
    if set(settings.get("sources", ())) - {"covey"}:
        return True
    # An explicit index serves only the sources that name it.
    if any(index.get("default") or not index.get("explicit") for index in settings.get("index", ())):
        return True
    return not {*settings, *settings.get("pip", ())}.isdisjoint(UV_INDEX_KEYS)


def _read_uv_settings(path: Path) -> dict[str, Any]:
    try:
        document = tomllib.loads(path.read_text())
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return {}
    except ValueError as error:
        raise Failed(f"cannot read the index settings in {path}: {error}") from None
    return document if path.name == "uv.toml" else dict(document.get("tool", {}).get("uv", {}))


def has_pip_build_isolation() -> bool:
    """Return whether pip's settings let it install what a build requires. This blocks."""
    settings = dict(line.partition("=")[::2] for line in _list_pip_settings().stdout.splitlines())
    for section in (":env:", "wheel", "global"):
        if value := settings.get(f"{section}.no-build-isolation"):
            return value.strip("'").lower() not in _PIP_FALSE  # Despite its name, false switches the isolation off.
    return True


def _has_pip_settings() -> bool:
    result = _list_pip_settings()
    # If pip cannot read its settings, it is chosen so that it reports why.
    return bool(result.returncode or _PIP_INDEX_SETTING.search(result.stdout))


def _list_pip_settings() -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", "pip", "config", "list"]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
