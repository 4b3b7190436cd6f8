"""Gives the copy of a project its git history, if its build takes the version or the list of files from that.

The copy gets a repository of its own that borrows the original's objects, so a build cannot change the original.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from covey.errors import Failed

_READS_HISTORY = re.compile(r"scm|vcs|\bgit\b|version(ing|eer)|\bpbr\b|pdm.backend", re.IGNORECASE)
"""Matches the names of the build requirements that call git."""


@dataclass(frozen=True)
class History:
    """The repository at `top`, in which the project has the path `prefix`."""

    top: Path
    prefix: str
    description: str
    """The commit and its nearest tag, from which a version follows."""

    def clone(self, target: Path) -> None:
        """Create a repository at the same commit, without files."""
        _run_git(self.top, "clone", "--quiet", "--shared", "--no-checkout", "--template=", ".", str(target))
        _run_git(target, "read-tree", "HEAD")

    def overlook_missing_files(self, target: Path) -> None:
        """Keep the files that were not copied from making the version that of a modified tree."""
        missing = _run_git(target, "ls-files", "--deleted", "-z")
        _run_git(target, "update-index", "--assume-unchanged", "-z", "--stdin", text=missing)


def find_history(directory: Path, settings: Mapping[str, Any]) -> History | None:
    """Return the history that the build of a project needs, if any. `settings` is its `pyproject.toml`."""
    if not _READS_HISTORY.search(str(settings.get("build-system"))) or not shutil.which("git"):
        return None
    try:
        top = Path(_run_git(directory, "rev-parse", "--show-toplevel").rstrip("\n"))
        description = _run_git(directory, "describe", "--tags", "--always", "--long", "--abbrev=40")
    except Failed:
        return None  # The build may have another source for its version, and otherwise says what it lacks.
    return History(top, str(directory.relative_to(top)), description)


def without_git_location(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the variables by which a git hook would direct git to the original."""
    located = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR", "GIT_OBJECT_DIRECTORY")
    return {name: value for name, value in environment.items() if name not in located}


def _run_git(directory: Path, *arguments: str, text: str = "") -> str:
    command = ["git", "-C", str(directory), *arguments]
    environment = without_git_location(os.environ)
    result = subprocess.run(command, input=os.fsencode(text), capture_output=True, env=environment, check=False)
    if result.returncode:
        raise Failed(f"git {arguments[0]} failed: {result.stderr.decode(errors='replace').strip()}")
    return os.fsdecode(result.stdout)
