"""Create or extend a controller package, for `covey plugin new controller`."""

import ast
import keyword
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from string import Template
from typing import Literal

from covey.config.loading.findings import render_findings
from covey.config.loading.yaml_tree import Section
from covey.controllers.schema.description import load_builtin_description
from covey.controllers.schema.description_schema import NAME_PATTERN
from covey.errors import InvalidFile, Refused, UsageError

from . import templates
from .drift import read_located_description
from .package import PROJECT_FILE, DeclaredEntryPoint, Package, read_package
from .source_analysis import Code, Function

Scope = Literal["node", "cluster"]

_TEMPLATES = {
    "node": (templates.CONTROLLER, Template(templates.DESCRIPTION.template + templates.CLASS.template), templates.TEST),
    "cluster": (templates.CLUSTER_CONTROLLER, templates.CLUSTER_DESCRIPTION, templates.CLUSTER_TEST),
}
"""The code, the description and the tests of a new controller."""


@dataclass(frozen=True)
class Plan:
    """The files to create or replace in the package directory `directory`."""

    directory: Path
    files: Mapping[Path, str]
    entry: str
    """The entry point: `name = module:Class`."""

    def write(self) -> None:
        """Write all files, rolling back on failure."""
        originals = {path: path.read_bytes() if path.exists() else None for path in self.files}
        created: list[Path] = []
        try:
            for path, text in self.files.items():
                created += [parent for parent in (*reversed(path.parent.parents), path.parent) if not parent.exists()]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, encoding="utf-8")
        except OSError:
            for path, data in originals.items():
                if data is None:
                    path.unlink(missing_ok=True)
                else:
                    path.write_bytes(data)
            for directory in reversed(created):
                directory.rmdir()
            raise


def plan(directory: Path, name: str, cls: str, scope: Scope = "node") -> Plan:
    """Plan a controller `name` with class `cls`, in the package at `directory` or in a new subdirectory.

    Raises UsageError for an invalid name, Refused if it exists, or InvalidFile if the package is invalid.
    """
    _check_names(name, cls)
    if not (directory / PROJECT_FILE).is_file():
        return _plan_package(directory / f"covey-{name}", name, cls, scope)
    package, findings = read_package(directory)
    errors = [finding for finding in findings if finding.severity == "error"]
    if package is None or errors:
        raise InvalidFile(f"the package has errors:\n{render_findings(errors)}", "nothing was written")
    entry = next((entry for entry in package.entries if entry.name == name), None)
    if entry:
        return _plan_additional_class(package, entry, cls, scope)
    return _plan_additional_controller(package, name, cls, scope)


def _check_names(name: str, cls: str) -> None:
    module = name.replace("-", "_")
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,40}", name) or keyword.iskeyword(module):
        suggestion = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-0123456789")[:40]
        hint = f"write {suggestion}" if suggestion and not keyword.iskeyword(suggestion) else "for example gpu"
        text = f"invalid controller name {name!r}: use a-z, 0-9, - and _, start with a letter, avoid Python keywords"
        raise UsageError(text, hint)
    if not re.fullmatch(NAME_PATTERN, cls) or keyword.iskeyword(cls) or not cls[0].isupper():
        suggestion = "".join(word[:1].upper() + word[1:] for word in re.split(r"[^A-Za-z0-9]+", cls)).lstrip(
            "0123456789"
        )
        text = f"invalid class name {cls!r}: use letters, digits and _, start with a capital, avoid Python keywords"
        raise UsageError(text, f"write {suggestion}" if suggestion not in ("", cls) else "for example GpuDevice")
    builtin = [load_builtin_description(path) for path in sorted(Path(__file__).parents[1].glob("builtin/*/*.yaml"))]
    taken = {description.controller: "a controller" for description in builtin}
    taken |= dict.fromkeys(("exec", "ocf"), "a controller")
    taken |= {
        builtin_class.name: f"a class of the controller {description.controller}"
        for description in builtin
        for builtin_class in description.classes
    }
    for word in (name, cls):
        if word in taken:
            raise UsageError(f"{word!r} is taken: covey includes {taken[word]} with that name", "choose another name")


def _template_values(name: str, cls: str, package: str = "") -> dict[str, str]:
    module = name.replace("-", "_")
    title = "".join(word[:1].upper() + word[1:] for word in module.split("_"))
    return {"name": name, "module": module, "title": title, "cls": cls, "package": package or f"covey_{module}"}


def _plan_package(directory: Path, name: str, cls: str, scope: Scope) -> Plan:
    if directory.exists():
        hint = f"to add a class to that package, cd {directory} and repeat the command with a different --class"
        raise Refused(f"{directory} already exists; nothing was written", hint)
    values = _template_values(name, cls) | {"shipping": templates.render_shipping(name)}
    source = directory / "src" / values["package"]
    files = {
        directory / PROJECT_FILE: templates.PROJECT,
        directory / "README.md": templates.README,
        source / "__init__.py": templates.PACKAGE,
        **_controller_templates(source, directory, values["module"], scope),
    }
    return _fill_templates(directory, files, values)


def _controller_templates(source: Path, directory: Path, module: str, scope: Scope) -> dict[Path, Template]:
    paths = source / f"{module}.py", source / f"{module}.yaml", directory / "tests" / f"test_{module}.py"
    return dict(zip(paths, _TEMPLATES[scope], strict=True))


def _fill_templates(directory: Path, files: Mapping[Path, Template], values: Mapping[str, str]) -> Plan:
    entry = Template('$name = "$package.$module:$title"').substitute(values)
    return Plan(directory, {path: text.substitute(values) for path, text in files.items()}, entry)


# --- extending an existing package --------------------------------------------------------------------------


def _plan_additional_controller(package: Package, name: str, cls: str, scope: Scope) -> Plan:
    if not package.entries:
        raise Refused("this package has no controller; nothing was written", "run the command outside the package")
    last = package.entries[-1]
    top = last.module.partition(".")[0]
    init = package.module(top)
    if init is None or init.name != "__init__.py":
        raise Refused(f"{top} is a single module; a second controller requires a package", "convert it first")
    values = _template_values(name, cls, top)
    files = _controller_templates(init.parent, package.directory, values["module"], scope)
    existing = [str(path) for path in files if path.exists()]
    if existing:
        raise Refused(f"{', '.join(existing)} already exists; nothing was written", "choose another name")
    new_files = _fill_templates(package.directory, files, values)
    lines = [*package.source.lines]
    lines.insert(last.position.line, new_files.entry)
    return replace(new_files, files={**new_files.files, package.directory / PROJECT_FILE: "\n".join(lines)})


def _plan_additional_class(package: Package, entry: DeclaredEntryPoint, cls: str, scope: Scope) -> Plan:
    """Add a class to the description, and make `discover` yield one resource of it."""
    code = Code(package)
    controller = code.controller(entry)
    symbol = controller.description if controller else None
    path = symbol.module.path.parent / symbol.text if symbol else None
    if controller is None or path is None or not path.is_file():
        raise Refused(f"description of the controller {entry.name} not found", "run `covey plugin check`")
    described = read_located_description(path)
    if described.description is None:
        raise InvalidFile(f"the description has errors:\n{render_findings(described.findings)}", "nothing was written")
    if described.description.get(cls):
        raise Refused(f"{path} already has the class {cls}; nothing was written", "choose another name")
    values = _template_values(entry.name, cls)
    line = templates.FOUND.substitute(values)
    method = controller.methods.get("discover")
    yields = method and any(isinstance(node, ast.Yield) for node in ast.walk(method.node))
    classes = described.root.items["classes"] if isinstance(described.root, Section) else None
    first = min(classes.keys.values()) if isinstance(classes, Section) else None
    section_position = described.position("classes")
    if not method or not yields or first is None or first.line == section_position.line:
        text = f"cannot determine where to add {cls} in {path.name} and in discover; nothing was written"
        raise Refused(text, f"declare it in {path.name} and make discover report {line.removeprefix('yield ')}")
    lines = described.source.lines
    template = templates.ADDITIONAL_CLASS
    if scope == "cluster":
        lines = _with_newest_format(lines, described.position("covey").line, path)
        template = templates.ADDITIONAL_CLUSTER_CLASS
    text = template.substitute(values).replace("\n  ", "\n" + " " * (first.column - 1))
    text = " " * (first.column - 1) + text.lstrip()
    files = {
        path: _insert_after(lines, _last_line_of_section(described.root, "classes", lines), text),
        method.module.path: _insert_after(method.module.source.lines, *_appended_statement(method.node, line)),
    }
    return Plan(package.directory, files, f'{entry.name} = "{entry.module}:{entry.attribute}"')


def _with_newest_format(lines: list[str], number: int, path: Path) -> list[str]:
    """Raise the format in line `number`. That changes nothing for the present classes, unless they have format 1."""
    line, count = re.subn(r"^(covey: *)[2-6]\b", r"\g<1>6", lines[number - 1])
    if not count:
        hint = "write covey: 6 there; a class of format 1 keeps its rules with format: 1"
        raise Refused(f"scope: cluster needs a newer format in {path.name}; nothing was written", hint)
    return [*lines[: number - 1], line, *lines[number:]]


def _last_line_of_section(root: object, key: str, lines: list[str]) -> int:
    """Return the number of the last non-blank line of a top-level section."""
    assert isinstance(root, Section)
    first_line = root.keys[key].line
    end = min((position.line - 1 for position in root.keys.values() if position.line > first_line), default=len(lines))
    while not lines[end - 1].strip():
        end -= 1
    return end


def _appended_statement(function: Function, line: str) -> tuple[int, str]:
    """Return the last line of a function, and `line` as one more statement of it."""
    last = function.body[-1]
    return last.end_lineno or last.lineno, " " * last.col_offset + line


def _insert_after(lines: list[str], number: int, text: str) -> str:
    return "\n".join([*lines[:number], text.rstrip("\n"), *lines[number:]])
