"""Finds installed packages whose entry points cannot be read, and keeps them from breaking pydantic."""

import os
import sys
from dataclasses import dataclass
from importlib.metadata import Distribution
from pathlib import Path


@dataclass(frozen=True)
class BrokenPackage:
    """A package with unusable metadata. Its name and version are those in the name of the metadata's directory."""

    name: str
    version: str
    problem: str
    may_have_plugins: bool


def find_broken_packages() -> list[BrokenPackage]:
    """Return the broken packages in the directories of `sys.path`."""
    directories = [
        directory
        for entry in dict.fromkeys(sys.path)
        for pattern in ("*.dist-info", "*.egg-info")
        for directory in sorted(Path(entry).glob(pattern))
    ]
    return [package for package in map(_inspect, directories) if package is not None]


def explain_broken_plugins() -> str:
    """Return a hint for a plugin that was not found, which names the broken packages that may have it, or ""."""
    return "; ".join(
        f"it may be in the package {package.name}, which needs reinstalling: {package.problem}"
        for package in find_broken_packages()
        if package.may_have_plugins
    )


def _inspect(directory: Path) -> BrokenPackage | None:
    """Return the package of a metadata directory if it is broken."""
    name, _, version = directory.stem.partition("-")
    name = name.replace("_", "-")
    distribution = Distribution.at(directory)
    file = directory / "entry_points.txt"
    mentions_covey = "covey" in name

    def broken(file: Path, reason: str) -> BrokenPackage:
        return BrokenPackage(name, version, f"{file} cannot be read: {reason}", mentions_covey)

    try:
        mentions_covey |= b"covey" in file.read_bytes()
        list(distribution.entry_points)
    except FileNotFoundError, NotADirectoryError:  # Most packages have no entry points.
        return None
    except OSError as error:
        return broken(file, error.strerror or "unknown error")
    except UnicodeError:
        return broken(file, "it is not UTF-8")
    except Exception:  # The parser's error depends on Python's version, and does not describe the file.
        return broken(file, "an entry is not of the form `name = package.module:object`")
    if mentions_covey and not read_name_and_version(distribution)[0]:
        return broken(directory / "METADATA", "it is missing, is not UTF-8 or has no name")
    return None


def read_name_and_version(distribution: Distribution | None) -> tuple[str, str]:
    """Return a package's name and version. `metadata` is accessed once, because each access parses the whole file."""
    try:
        if distribution is None:
            return "", ""
        metadata = distribution.metadata
        return metadata.get("Name", ""), metadata.get("Version", "")
    except Exception:  # Unreadable metadata of one package must not break discovery.
        return "", ""


def keep_pydantic_usable() -> None:
    """Turn off pydantic's own plugins if it cannot load them. Call this before the first model is defined.

    For its first model, pydantic parses the entry points of every package, and lets any error through.
    """
    from pydantic import TypeAdapter

    try:
        TypeAdapter(int)
    except Exception:
        os.environ["PYDANTIC_DISABLE_PLUGINS"] = "__all__"
