"""Discover installed plugins from package metadata, without importing them.

Unreadable metadata affects only its own package. If names collide within a group, the built-in plugin wins, then the
first by package name. The others are marked as shadowed.
"""

from __future__ import annotations

import re
import site
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from importlib import invalidate_caches
from importlib.metadata import Distribution, EntryPoint, distributions
from pathlib import Path

OURS = "covey"
GROUPS = ("covey.components", "covey.controllers", "covey")
CORE = ("dcm", "registry", "liveness", "groups", "resources")
"""The components without which a node cannot be online."""
RESERVED = (*CORE, "broker", "bus", "controller", "controllers")
RESERVED_PREFIXES = ("controller.", "client-", "join-")
"""Names that a plugin component cannot have."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


@dataclass(frozen=True)
class Candidate:
    """An installed plugin. A non-empty `problem` or `shadowed` explains why it cannot be loaded."""

    name: str
    group: str
    package: str
    version: str
    value: str
    problem: str = ""
    shadowed: str = ""

    @property
    def shipped(self) -> bool:
        """Whether the plugin is built in."""
        return self.package == OURS


def find_plugins(entry_points: Iterable[EntryPoint] | None = None) -> list[Candidate]:
    """Return the installed (or given) plugins: built-in first, then by package and name."""
    found = (
        _installed(_places())
        if entry_points is None
        else (_candidate(entry, *_about(entry.dist)) for entry in entry_points)
    )
    ordered = sorted(found, key=lambda one: (not one.shipped, _normal(one.package), one.group, one.name, one.value))
    owners: dict[tuple[str, str], Candidate] = {}
    result = []
    for one in ordered:
        if one.problem:  # what cannot be loaded takes no name from what can
            result.append(one)
            continue
        owner = owners.setdefault((one.group, one.name), one)
        result.append(one if owner is one else _shadow(one, owner))
    return result


def rescan() -> list[Candidate]:
    """Like `find_plugins`, but first make packages importable that were installed after this interpreter started."""
    for folder, files in _path_files().items():
        if files != _applied.get(folder, frozenset()):  # an editable install adds a .pth file
            site.addsitedir(folder)
            _applied[folder] = files
    invalidate_caches()
    _installed.cache_clear()
    return find_plugins()


def _path_files() -> dict[str, frozenset[tuple[str, int]]]:
    """Return the .pth files of each site directory, with their modification times."""
    folders = [*site.getsitepackages(), *([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])]
    found = {}
    for folder in folders:
        with suppress(OSError):  # a file was removed meanwhile; the next scan sees the result
            found[folder] = frozenset((path.name, path.stat().st_mtime_ns) for path in Path(folder).glob("*.pth"))
    return found


_applied = _path_files()


def _places() -> tuple[tuple[str, int], ...]:
    """Return where packages may be, each place with when it changed last: installing one changes its folder."""
    places = []
    for path in sys.path:
        try:
            places.append((path, Path(path).stat().st_mtime_ns))
        except OSError:
            places.append((path, 0))
    return tuple(places)


@lru_cache(maxsize=1)
def _installed(_: tuple[tuple[str, int], ...]) -> tuple[Candidate, ...]:
    """Read all packages; a process asks several times, and none was installed since."""
    return tuple(_read())


def _read() -> Iterator[Candidate]:
    seen: set[str] = set()
    for distribution in distributions():
        text = _entry_points_text(distribution)
        if OURS not in text:  # the cheap look first: most packages of an environment are nothing to us
            continue
        package, version = _about(distribution)
        if not package or _normal(package) in seen or not _is_used(package, text):
            continue
        seen.add(_normal(package))
        try:
            entries = [entry for entry in distribution.entry_points if entry.group in GROUPS]
        except Exception as error:
            yield Candidate(
                name=_normal(package),
                group="",
                package=package,
                version=version,
                value="",
                problem=f"metadata: entry_points.txt of {package} cannot be read: {error}",
            )
            continue
        yield from (_candidate(entry, package, version) for entry in entries)


def _candidate(entry: EntryPoint, package: str, version: str) -> Candidate:
    problem = ""
    if not _NAME.fullmatch(entry.name):
        problem = f"name: {entry.name!r} is not a plugin name: letters, digits, '-' and '_', at most 64 of them"
    elif EntryPoint.pattern.match(entry.value) is None:
        problem = f"metadata: {entry.value!r} is not of the form package.module:name"
    return Candidate(
        name=entry.name,
        group=entry.group,
        package=package or "unknown",
        version=version,
        value=entry.value,
        problem=problem,
    )


def _shadow(one: Candidate, owner: Candidate) -> Candidate:
    if one.package == owner.package:
        reason = f"{one.package} declares {one.name!r} twice: using {owner.value}, ignoring {one.value}"
    else:
        because = "built-in plugins take precedence" if owner.shipped else "its package name sorts first"
        reason = (
            f"both {owner.package} and {one.package} have a plugin {one.name!r}; {owner.package} is used: {because}"
        )
    return replace(one, shadowed=reason)


def _about(distribution: Distribution | None) -> tuple[str, str]:
    """Return name and version of a package. Each look at `metadata` parses all of it anew, so there is one."""
    try:
        if distribution is None:
            return "", ""
        metadata = distribution.metadata
        return str(metadata["Name"] or ""), str(metadata["Version"] or "")
    except Exception:  # metadata that cannot be read is what this module is there to survive
        return "", ""


def _entry_points_text(distribution: Distribution) -> str:
    try:
        return distribution.read_text("entry_points.txt") or ""
    except Exception:  # not UTF-8, not readable: it cannot be told whether it speaks of us
        return ""


def _is_used(package: str, text: str) -> bool:
    """Whether this distribution is the one of its name that an import would find: the first on sys.path."""
    try:
        return _entry_points_text(Distribution.from_name(package)) == text
    except Exception:
        return False


def _normal(package: str) -> str:
    return re.sub(r"[-_.]+", "-", package).lower()
