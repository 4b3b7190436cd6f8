"""The files of a project's directory that count as its source, and a clean copy of them."""

import hashlib
import os
import stat
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

from covey.controllers.schema.content import content_reference
from covey.errors import Failed

from .history import History, find_history

MAX_SOURCE_BYTES = 256 * 1024 * 1024
MAX_SOURCE_FILES = 50_000

SKIPPED = (".git", ".hg", ".svn", ".env", ".env.*", ".envrc", "__pycache__", "*.pyc", "*.egg-info", "*~", ".*.sw?")
"""The names that are left out at any depth."""

SKIPPED_AT_TOP = (".*", "build", "dist")

READ_BY_BUILDS = (".gitignore", ".gitattributes", ".git_archival.txt", ".cargo")
"""The hidden names at the top that are kept."""

GENERATED_MARKS = ("pyvenv.cfg", "CACHEDIR.TAG")
"""A directory with one of these files is a virtual environment or a cache."""


class SourceFile(NamedTuple):
    """A file by its path within the project."""

    path: str
    is_executable: bool
    data: bytes


@dataclass(frozen=True)
class Project:
    """A project as it was read. Its files are kept, so that what is built is what the digest stands for."""

    directory: Path
    files: list[SourceFile]
    settings: dict[str, Any]
    """Its `pyproject.toml`."""
    history: History | None
    digest: str

    def find(self, path: str) -> bytes | None:
        """Return the bytes of one of its files, if it has that."""
        return next((file.data for file in self.files if file.path == path), None)

    def copy_into(self, parent: Path) -> Path:
        """Write its files below a new directory, and return their root. This blocks."""
        root = parent / (self.history.prefix if self.history else "")
        if self.history:
            self.history.clone(parent)
        for file in self.files:
            path = root / file.path
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.data)
            path.chmod(0o755 if file.is_executable else 0o644)
        if self.history:
            self.history.overlook_missing_files(parent)
        return root


def read_project(directory: Path) -> Project:
    """Read a project's source. This blocks. Raises Failed or OSError."""
    if not any((directory / name).is_file() for name in ("pyproject.toml", "setup.py")):
        raise Failed(f"the source {str(directory)!r} has no pyproject.toml", "name the directory of a Python project")
    files = _read_files(directory)
    settings = _parse_settings(files)
    history = find_history(directory, settings)
    listing = [(file.path, file.is_executable, hashlib.sha256(file.data).hexdigest()) for file in files]
    digest = content_reference(ascii((listing, history and history.description)).encode())
    return Project(directory, files, settings, history, digest)


def _read_files(directory: Path) -> list[SourceFile]:
    files: list[SourceFile] = []
    size = 0
    for path, status in _walk(directory, ()):
        size += status.st_size
        if size > MAX_SOURCE_BYTES or len(files) == MAX_SOURCE_FILES:
            limits = f"{MAX_SOURCE_BYTES >> 20} MiB or {MAX_SOURCE_FILES} files"
            raise Failed(f"the source {str(directory)!r} has more than {limits}", "build a wheel, and name that")
        is_executable = bool(status.st_mode & stat.S_IXUSR)
        files.append(SourceFile(str(path.relative_to(directory)), is_executable, path.read_bytes()))
    return files


def _walk(directory: Path, ancestors: tuple[Path, ...]) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the regular files in order. A link counts as its target, since it may lead out of the copy."""
    ancestors = (*ancestors, directory.resolve())
    for path in sorted(directory.iterdir()):
        if _is_skipped(path.name, is_at_top=len(ancestors) == 1):
            continue
        if path.is_file():
            yield path, path.stat()
        elif path.is_dir():
            is_loop = any(ancestor.is_relative_to(path.resolve()) for ancestor in ancestors)
            is_generated = any((path / mark).exists() for mark in GENERATED_MARKS)
            if not is_loop and not is_generated:
                yield from _walk(path, ancestors)


def _is_skipped(name: str, *, is_at_top: bool) -> bool:
    patterns = (*SKIPPED, *SKIPPED_AT_TOP) if is_at_top else SKIPPED
    return name not in READ_BY_BUILDS and any(fnmatchcase(name, pattern) for pattern in patterns)


def _parse_settings(files: list[SourceFile]) -> dict[str, Any]:
    data = next((file.data for file in files if file.path == "pyproject.toml"), b"")
    try:
        return tomllib.loads(data.decode())
    except ValueError as error:
        raise Failed(f"the source's pyproject.toml is invalid: {error}") from None
