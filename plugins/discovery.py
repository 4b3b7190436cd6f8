"""Discover installed plugins from package metadata, without importing them.

Unreadable metadata affects only its own package. If names collide within a group, the built-in plugin wins, then the
first by package name. The others are marked as shadowed. The plugins in `YIELDING` are exceptions.
"""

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

from covey.config.hints.broken_packages import (
    BrokenPackage,
    find_broken_packages,
    keep_pydantic_usable,
    read_name_and_version,
)

from . import management

OWN_PACKAGE = "covey"
GROUPS = ("covey.components", "covey.controllers", "covey")
CORE = ("dcm", "registry", "liveness", "groups", "resources")
"""The components without which a node cannot be online."""
RESERVED = (*CORE, "broker", "bus", "controller", "controllers")
RESERVED_PREFIXES = ("controller.", "client-", "join-")
"""Names that a plugin component cannot have."""
YIELDING = {
    ("covey.components", "app"): "App",
    ("covey.components", "covey-apps"): "App",
    ("covey.components", "plugin"): "Plugin",
    ("covey.controllers", "app"): "App",
    ("covey.controllers", "file"): "File",
    ("covey.controllers", "plugin"): "Plugin",
    ("covey.controllers", "postgresql"): "PostgresqlInstance",
}
"""Names that plugins could use before covey did. The built-in plugin of that name and its class are then left out."""
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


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
    directory: str = ""
    """Where its package is unpacked, if the cluster ships it."""

    @property
    def is_built_in(self) -> bool:
        """Whether the plugin is built in."""
        return self.package == OWN_PACKAGE


def find_plugins(entry_points: Iterable[EntryPoint] | None = None) -> list[Candidate]:
    """Return the installed (or given) plugins: built-in first, then by package and name."""
    candidates = (
        _cached_candidates(_search_path_mtimes())
        if entry_points is None
        else (_make_candidate(entry, *read_name_and_version(entry.dist)) for entry in entry_points)
    )
    ordered = sorted(
        candidates,
        key=lambda candidate: (
            not candidate.is_built_in,
            not candidate.directory,
            _normalize_package_name(candidate.package),
            candidate.group,
            candidate.name,
            candidate.value,
        ),
    )
    taken = {each.name for each in ordered if (each.group, each.name) in YIELDING and not each.is_built_in}
    ordered = [each for each in ordered if not (each.is_built_in and each.name in taken)]
    if not management.is_installed():  # The metadata of covey lists their components all the same.
        ordered = [each for each in ordered if not each.value.startswith(management.PACKAGE)]
    owners: dict[tuple[str, str], Candidate] = {}
    result = []
    for candidate in ordered:
        if candidate.problem:  # A plugin that cannot be loaded must not shadow one that can.
            result.append(candidate)
            continue
        owner = owners.setdefault((candidate.group, candidate.name), candidate)
        result.append(candidate if owner is candidate else _mark_shadowed(candidate, owner))
    return result


def rescan() -> list[Candidate]:
    """Like `find_plugins`, but first make packages importable that were installed after this interpreter started."""
    for directory, files in _list_pth_files().items():
        if files != _applied_pth_files.get(directory, frozenset()):  # An editable install adds a .pth file.
            site.addsitedir(directory)
            _applied_pth_files[directory] = files
    invalidate_caches()
    _cached_candidates.cache_clear()
    return find_plugins()


def find_shipped(directory: Path, package: str) -> list[Candidate]:
    """Return the controllers and components of the project `package` in the directory of a shipped version."""
    return [
        replace(_make_candidate(entry, *read_name_and_version(distribution)), directory=str(directory))
        for distribution in distributions(name=package, path=[str(directory)])
        for entry in distribution.entry_points
        if entry.group in ("covey.components", "covey.controllers")
    ]


def use_shipped(directory: str) -> None:
    """Make this process prefer the plugins and libraries in the directory of a shipped version. "" does nothing.

    Call it only in a new interpreter, which has imported none of the libraries that a package can bring.
    """
    if directory:
        _shipped_directories.add(directory)
        sys.path.insert(0, directory)
        site.addsitedir(directory)  # Some libraries need their .pth files.


_shipped_directories: set[str] = set()


def is_same_package(first: Candidate, second: Candidate) -> bool:
    """Return whether two plugins come from one project, in whatever versions."""
    return _normalize_package_name(first.package) == _normalize_package_name(second.package)


def _list_pth_files() -> dict[str, frozenset[tuple[str, int]]]:
    """Return the .pth files of each site directory, with their modification times."""
    directories = [*site.getsitepackages(), *([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])]
    files = {}
    for directory in directories:
        with suppress(OSError):  # A file was removed meanwhile; the next scan sees the result.
            files[directory] = frozenset((path.name, path.stat().st_mtime_ns) for path in Path(directory).glob("*.pth"))
    return files


_applied_pth_files = _list_pth_files()


def _search_path_mtimes() -> tuple[tuple[str, int], ...]:
    """Return each entry of `sys.path` with its modification time, which changes when a package is installed there."""
    mtimes = []
    for path in sys.path:
        try:
            mtimes.append((path, Path(path).stat().st_mtime_ns))
        except OSError:
            mtimes.append((path, 0))
    return tuple(mtimes)


@lru_cache(maxsize=1)
def _cached_candidates(_: tuple[tuple[str, int], ...]) -> tuple[Candidate, ...]:
    """Read the metadata of all packages. The argument is only the cache key."""
    return tuple(_read_candidates())


def _read_candidates() -> Iterator[Candidate]:
    seen: set[str] = set()
    unparsed: list[BrokenPackage] = []
    for distribution in distributions():
        text = _read_metadata_file(distribution, "entry_points.txt")
        if OWN_PACKAGE not in text:  # Skip unrelated packages before the expensive parsing of their metadata.
            continue
        package, version = read_name_and_version(distribution)
        if not package or _normalize_package_name(package) in seen or not _is_first_on_path(package, text):
            continue
        try:
            entries = [entry for entry in distribution.entry_points if entry.group in GROUPS]
        except Exception as error:
            problem = f"its entry_points.txt cannot be read: {error}"
            unparsed.append(BrokenPackage(package, version, problem, may_have_plugins=True))
            continue
        seen.add(_normalize_package_name(package))
        location = str(distribution.locate_file(""))
        directory = location if location in _shipped_directories else ""
        for entry in entries:
            yield replace(_make_candidate(entry, package, version), directory=directory)
    broken = find_broken_packages()
    if broken:
        keep_pydantic_usable()  # A plugin may define a model before covey has defined one.
    # `broken` has the better messages, but can lack a package: once imported, `importlib_metadata` is the parser that
    # `distributions` uses, and it is stricter than Python's own.
    for each in (*broken, *unparsed):
        if each.may_have_plugins and _normalize_package_name(each.name) not in seen:
            seen.add(_normalize_package_name(each.name))
            yield _make_broken_candidate(each)


def _make_broken_candidate(package: BrokenPackage) -> Candidate:
    """Return a candidate without a group, which stands for the unknown plugins of a broken package."""
    return Candidate(
        name=_normalize_package_name(package.name),
        group="",
        package=package.name,
        version=package.version,
        value="",
        problem=f"metadata: {package.problem}",
    )


def _make_candidate(entry: EntryPoint, package: str, version: str) -> Candidate:
    problem = ""
    if not NAME_PATTERN.fullmatch(entry.name):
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


def _mark_shadowed(candidate: Candidate, owner: Candidate) -> Candidate:
    if candidate.package == owner.package:
        reason = (
            f"{candidate.package} declares {candidate.name!r} twice: using {owner.value}, ignoring {candidate.value}"
        )
    else:
        because = "built-in plugins take precedence" if owner.is_built_in else "its package name sorts first"
        conflict = f"both {owner.package} and {candidate.package} have a plugin {candidate.name!r}"
        reason = f"{conflict}; {owner.package} is used: {because}"
    return replace(candidate, shadowed=reason)


def _read_metadata_file(distribution: Distribution, name: str) -> str:
    try:
        return distribution.read_text(name) or ""
    except Exception:  # A file that is unreadable or not UTF-8 must not break the discovery of other packages.
        return ""


def _is_first_on_path(package: str, text: str) -> bool:
    """Whether this distribution is the one of its name that an import would find: the first on sys.path."""
    try:
        return _read_metadata_file(Distribution.from_name(package), "entry_points.txt") == text
    except Exception:
        return False


def _normalize_package_name(package: str) -> str:
    return re.sub(r"[-_.]+", "-", package).lower()
