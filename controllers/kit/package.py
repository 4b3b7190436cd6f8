"""Read a controller package's pyproject.toml. Entry points declared elsewhere are not supported.

tomllib reports no positions, so they are found by searching the text.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from ...config.loading.findings import Finding, Position, Source
from ...config.suggestions import closest_match
from ..api.base import GROUP

PROJECT = "pyproject.toml"
NEW = "create a package with `covey plugin new controller NAME --class CLASS`"

_ENTRY = re.compile(r"(?P<module>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*):(?P<name>[A-Za-z_]\w*)")
_HOOKS = re.compile(r"(?P<module>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?::(?P<name>[A-Za-z_][\w.]*))?")
_HOOK_GROUPS = ("covey.components", "covey")
_COVEY = re.compile(r"covey(?![\w.-])")
_AT = re.compile(r"\(at line (\d+), column (\d+)\)")


@dataclass(frozen=True)
class Entry:
    """An entry point, `name = "module:attribute"`, and its position."""

    name: str
    module: str
    attribute: str
    place: Position


@dataclass(frozen=True)
class Package:
    """A parsed pyproject.toml. `entries` are its controllers, `hooks` its other plugins, `roots` its source folders."""

    folder: Path
    source: Source
    name: str = ""
    entries: tuple[Entry, ...] = ()
    roots: tuple[Path, ...] = ()
    project: Mapping[str, Any] = field(default_factory=dict)
    hooks: tuple[Entry, ...] = ()

    def module(self, name: str) -> Path | None:
        """Return the file of a module by its dotted name."""
        for root in self.roots:
            base = root.joinpath(*name.split("."))
            for path in (base / "__init__.py", base.with_name(f"{base.name}.py")):
                if path.is_file():
                    return path
        return None

    @property
    def needs_others(self) -> bool:
        """Whether the package has dependencies other than covey."""
        needed = _list(_table(self.project, "project").get("dependencies"))
        return any(not _COVEY.match(str(each)) for each in needed)

    def ships(self, path: Path) -> bool:
        """Whether the setuptools configuration includes a data file in the package."""
        tool = _table(self.project, "tool", "setuptools")
        backend = _table(self.project, "build-system").get("build-backend", "setuptools.build_meta")
        if not str(backend).startswith("setuptools") or (self.folder / "MANIFEST.in").is_file():
            return True  # others take all files along, and a manifest has rules of its own
        root = next((root for root in self.roots if path.is_relative_to(root) and root != path.parent), self.folder)
        package = ".".join(path.parent.relative_to(root).parts)
        patterns = _table(tool, "package-data")
        return any(
            fnmatch(path.name, str(pattern)) for owner in (package, "*", "") for pattern in _list(patterns.get(owner))
        )


def read_package(folder: Path) -> tuple[Package | None, list[Finding]]:
    """Return the package (None if pyproject.toml is unreadable) and its findings."""
    path = folder / PROJECT
    source = Source(str(path), prefix="plugin.")
    start = Position(1, 1)
    try:
        source = Source(str(path), path.read_text(encoding="utf-8"), prefix="plugin.")
        project = tomllib.loads("\n".join(source.lines))
    except FileNotFoundError:
        text = "no package found in this directory" if folder.is_dir() else f"directory {folder} does not exist"
        return None, [source.finding("no_package", start, text, NEW)]
    except tomllib.TOMLDecodeError as error:
        found = _AT.search(str(error))
        place = Position(int(found[1]), int(found[2])) if found else Position(max(len(source.lines), 1), 1)
        return None, [source.finding("bad_project", place, f"invalid TOML: {_AT.sub('', str(error)).strip()}")]
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        return None, [source.finding("bad_project", start, f"the file cannot be read: {reason}")]
    groups = _table(project, "project", "entry-points")
    entries: list[Entry] = []
    findings = []
    hooks: list[Entry] = []
    for group in (GROUP, *_HOOK_GROUPS):
        pattern, form, kept = (_ENTRY, ":Class", entries) if group == GROUP else (_HOOKS, "", hooks)
        for name, value in _table(groups, group).items():
            place = _place(source, name, group if group != "covey" else "entry-points")
            matched = pattern.fullmatch(str(value).strip())
            if matched is None:
                text, hint = f"{value!r} is not a valid entry point", f'write {name} = "package.module{form}"'
                findings.append(source.finding("bad_entry_point", place, text, hint))
            else:
                kept.append(Entry(name, matched["module"], matched["name"] or "", place))
    if not entries and not hooks and not findings:
        findings.append(_no_controller(source, groups))
    found_in = [
        folder / str(each) for each in _list(_table(project, "tool", "setuptools", "packages", "find").get("where"))
    ]
    roots = tuple(dict.fromkeys([*found_in, folder / "src", folder]))
    title = str(_table(project, "project").get("name", folder.resolve().name))
    findings += _dependencies(source, project)
    return Package(folder, source, title, tuple(entries), roots, project, tuple(hooks)), findings


def _no_controller(source: Source, groups: Mapping[str, Any]) -> Finding:
    near = closest_match(GROUP, [name for name in groups if name not in _HOOK_GROUPS])
    place = _place(source, near) if near else Position(1, 1)
    hint = f'[project.entry-points."{GROUP}"] with a line NAME = "package.module:Class"'
    text = f"the package has no entry points in the groups {GROUP}, {' or '.join(_HOOK_GROUPS)}"
    return source.finding("no_entry_point", place, text, f"did you mean {GROUP}?\n{hint}" if near else f"write {hint}")


def _dependencies(source: Source, project: Mapping[str, Any]) -> Iterator[Finding]:
    needed = _list(_table(project, "project").get("dependencies"))
    if not any(_COVEY.match(str(each)) for each in needed):
        place = _place(source, "dependencies", "project")
        text = "the package does not depend on covey, so it can be installed without it"
        yield source.finding("no_dependency", place, text, 'write dependencies = ["covey"]', "warning")


def _place(source: Source, word: str, behind: str = "") -> Position:
    """Return where a word first stands as a key or table, behind the line that names the table `behind`."""
    begun = not behind
    for number, line in enumerate(source.lines, 1):
        found = re.search(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", line.partition("#")[0])
        if begun and found:
            return Position(number, found.start() + 1, len(word))
        begun = begun or (line.lstrip().startswith("[") and behind in line)
    return Position(1, 1)


def _table(data: Mapping[str, Any], *path: str) -> Mapping[str, Any]:
    for step in path:
        found = data.get(step)
        data = found if isinstance(found, Mapping) else {}
    return data


def _list(value: Any) -> Iterable[Any]:
    return value if isinstance(value, list) else ()
