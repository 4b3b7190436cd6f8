"""Read a controller package's pyproject.toml. Entry points declared elsewhere are not supported.

tomllib reports no positions, so they are found by searching the text.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import Finding, Position, Source
from covey.controllers.api.base import GROUP
from covey.controllers.schema.field_reader import as_list, as_mapping

PROJECT_FILE = "pyproject.toml"
NEW_PACKAGE_HINT = "create a package with `covey plugin new controller NAME --class CLASS`"

_CONTROLLER_ENTRY = re.compile(r"(?P<module>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*):(?P<name>[A-Za-z_]\w*)")
_HOOK_ENTRY = re.compile(r"(?P<module>[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?::(?P<name>[A-Za-z_][\w.]*))?")
_HOOK_GROUPS = ("covey.components", "covey")
_COVEY_REQUIREMENT = re.compile(r"covey(?![\w.-])")
_TOML_ERROR_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)")


@dataclass(frozen=True)
class DeclaredEntryPoint:
    """An entry point, `name = "module:attribute"`, and its position."""

    name: str
    module: str
    attribute: str
    position: Position


@dataclass(frozen=True)
class Package:
    """A parsed pyproject.toml. `entries` are its controllers, `hooks` its other plugins, `roots` its import roots."""

    directory: Path
    source: Source
    name: str = ""
    entries: tuple[DeclaredEntryPoint, ...] = ()
    roots: tuple[Path, ...] = ()
    project: Mapping[str, Any] = field(default_factory=dict)
    hooks: tuple[DeclaredEntryPoint, ...] = ()

    def module(self, name: str) -> Path | None:
        """Return the file of a module by its dotted name."""
        for root in self.roots:
            base = root.joinpath(*name.split("."))
            for path in (base / "__init__.py", base.with_name(f"{base.name}.py")):
                if path.is_file():
                    return path
        return None

    @property
    def has_other_dependencies(self) -> bool:
        """Whether the package has dependencies other than covey."""
        requirements = as_list(_get_table(self.project, "project").get("dependencies"))
        return any(not _COVEY_REQUIREMENT.match(str(item)) for item in requirements)

    def dotted_name(self, path: Path) -> str:
        """Return the name of the Python package that contains a data file."""
        root = next((root for root in self.roots if path.is_relative_to(root) and root != path.parent), self.directory)
        return ".".join(path.parent.relative_to(root).parts)

    def ships(self, path: Path) -> bool:
        """Whether the setuptools configuration includes a data file in the package."""
        tool = _get_table(self.project, "tool", "setuptools")
        backend = _get_table(self.project, "build-system").get("build-backend", "setuptools.build_meta")
        if not str(backend).startswith("setuptools") or (self.directory / "MANIFEST.in").is_file():
            return True  # Other back ends include all files, and a manifest has its own rules.
        patterns = _get_table(tool, "package-data")
        return any(
            fnmatch(path.name, str(pattern))
            for owner in (self.dotted_name(path), "*", "")
            for pattern in as_list(patterns.get(owner))
        )


def read_package(directory: Path) -> tuple[Package | None, list[Finding]]:
    """Return the package (None if pyproject.toml is unreadable) and its findings."""
    path = directory / PROJECT_FILE
    source = Source(str(path), prefix="plugin.")
    start = Position(1, 1)
    try:
        source = Source(str(path), path.read_text(encoding="utf-8"), prefix="plugin.")
        project = tomllib.loads("\n".join(source.lines))
    except FileNotFoundError:
        text = "no package found in this directory" if directory.is_dir() else f"directory {directory} does not exist"
        return None, [source.finding("no_package", start, text, NEW_PACKAGE_HINT)]
    except tomllib.TOMLDecodeError as error:
        match = _TOML_ERROR_POSITION.search(str(error))
        position = Position(int(match[1]), int(match[2])) if match else Position(max(len(source.lines), 1), 1)
        return None, [
            source.finding("bad_project", position, f"invalid TOML: {_TOML_ERROR_POSITION.sub('', str(error)).strip()}")
        ]
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        return None, [source.finding("bad_project", start, f"the file cannot be read: {reason}")]
    groups = _get_table(project, "project", "entry-points")
    entries: list[DeclaredEntryPoint] = []
    findings = []
    hooks: list[DeclaredEntryPoint] = []
    for group in (GROUP, *_HOOK_GROUPS):
        pattern, form, target = (_CONTROLLER_ENTRY, ":Class", entries) if group == GROUP else (_HOOK_ENTRY, "", hooks)
        for name, value in _get_table(groups, group).items():
            position = _find_key_position(source, name, group if group != "covey" else "entry-points")
            matched = pattern.fullmatch(str(value).strip())
            if matched is None:
                text, hint = f"{value!r} is not a valid entry point", f'write {name} = "package.module{form}"'
                findings.append(source.finding("bad_entry_point", position, text, hint))
            else:
                target.append(DeclaredEntryPoint(name, matched["module"], matched["name"] or "", position))
    if not entries and not hooks and not findings:
        findings.append(_no_entry_point_finding(source, groups))
    source_directories = [
        directory / str(item)
        for item in as_list(_get_table(project, "tool", "setuptools", "packages", "find").get("where"))
    ]
    roots = tuple(dict.fromkeys([*source_directories, directory / "src", directory]))
    title = str(_get_table(project, "project").get("name", directory.resolve().name))
    findings += _check_dependencies(source, project)
    return Package(directory, source, title, tuple(entries), roots, project, tuple(hooks)), findings


def _no_entry_point_finding(source: Source, groups: Mapping[str, Any]) -> Finding:
    match = closest_match(GROUP, [name for name in groups if name not in _HOOK_GROUPS])
    position = _find_key_position(source, match) if match else Position(1, 1)
    hint = f'[project.entry-points."{GROUP}"] with a line NAME = "package.module:Class"'
    text = f"the package has no entry points in the groups {GROUP}, {' or '.join(_HOOK_GROUPS)}"
    return source.finding(
        "no_entry_point", position, text, f"did you mean {GROUP}?\n{hint}" if match else f"write {hint}"
    )


def _check_dependencies(source: Source, project: Mapping[str, Any]) -> Iterator[Finding]:
    requirements = as_list(_get_table(project, "project").get("dependencies"))
    if not any(_COVEY_REQUIREMENT.match(str(item)) for item in requirements):
        position = _find_key_position(source, "dependencies", "project")
        text = "the package does not depend on covey, so it can be installed without it"
        yield source.finding("no_dependency", position, text, 'write dependencies = ["covey"]', "warning")


def _find_key_position(source: Source, word: str, table: str = "") -> Position:
    """Return where a word first appears as a key or table name, after the header of `table` if that is given."""
    in_table = not table
    for number, line in enumerate(source.lines, 1):
        match = re.search(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", line.partition("#")[0])
        if in_table and match:
            return Position(number, match.start() + 1, len(word))
        in_table = in_table or (line.lstrip().startswith("[") and table in line)
    return Position(1, 1)


def _get_table(data: Mapping[str, Any], *path: str) -> Mapping[str, Any]:
    for step in path:
        data = as_mapping(data.get(step))
    return data
