"""Create or extend a controller package, for `covey plugin new controller`."""

from __future__ import annotations

import ast
import keyword
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from string import Template

from ...config.loading.findings import render_findings
from ...config.loading.yaml_tree import Section
from ...errors import InvalidFile, Refused, UsageError
from ..schema.description import load_builtin_description
from ..schema.description_schema import NAME_PATTERN
from . import templates
from .drift import read_described
from .package import PROJECT, Entry, Package, read_package
from .source_analysis import Code, Function


@dataclass(frozen=True)
class Plan:
    """The files to create or replace in the package directory `folder`."""

    folder: Path
    files: Mapping[Path, str]
    entry: str
    """The entry point: `name = module:Class`."""

    def write(self) -> None:
        """Write all files, rolling back on failure."""
        before = {path: path.read_bytes() if path.exists() else None for path in self.files}
        made: list[Path] = []
        try:
            for path, text in self.files.items():
                made += [each for each in (*reversed(path.parent.parents), path.parent) if not each.exists()]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, encoding="utf-8")
        except OSError:
            for path, data in before.items():
                if data is None:
                    path.unlink(missing_ok=True)
                else:
                    path.write_bytes(data)
            for folder in reversed(made):
                folder.rmdir()
            raise


def plan(here: Path, name: str, cls: str) -> Plan:
    """Plan a controller `name` with class `cls`, in the package at `here` or in a new subdirectory.

    Raises UsageError for an invalid name, Refused if it exists, or InvalidFile if the package is invalid.
    """
    _check_names(name, cls)
    if not (here / PROJECT).is_file():
        return _package(here / f"covey-{name}", name, cls)
    package, findings = read_package(here)
    wrong = [each for each in findings if each.severity == "error"]
    if package is None or wrong:
        raise InvalidFile(f"the package has errors:\n{render_findings(wrong)}", "nothing was written")
    entry = next((each for each in package.entries if each.name == name), None)
    return _another_class(package, entry, cls) if entry else _another_controller(package, name, cls)


def _check_names(name: str, cls: str) -> None:
    module = name.replace("-", "_")
    if not re.fullmatch(r"[a-z][a-z0-9_-]{0,40}", name) or keyword.iskeyword(module):
        better = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-0123456789")[:40]
        hint = f"write {better}" if better and not keyword.iskeyword(better) else "for example gpu"
        text = f"invalid controller name {name!r}: use a-z, 0-9, - and _, start with a letter, avoid Python keywords"
        raise UsageError(text, hint)
    if not re.fullmatch(NAME_PATTERN, cls) or keyword.iskeyword(cls) or not cls[0].isupper():
        better = "".join(word[:1].upper() + word[1:] for word in re.split(r"[^A-Za-z0-9]+", cls)).lstrip("0123456789")
        text = f"invalid class name {cls!r}: use letters, digits and _, start with a capital, avoid Python keywords"
        raise UsageError(text, f"write {better}" if better not in ("", cls) else "for example GpuDevice")
    ours = [load_builtin_description(path) for path in sorted(Path(__file__).parents[1].glob("builtin/*/*.yaml"))]
    taken = {one.controller: "a controller" for one in ours} | {"exec": "a controller", "ocf": "a controller"}
    taken |= {each.name: f"a class of the controller {one.controller}" for one in ours for each in one.classes}
    for word in (name, cls):
        if word in taken:
            raise UsageError(f"{word!r} is taken: covey includes {taken[word]} with that name", "choose another name")


def _words(name: str, cls: str, package: str = "") -> dict[str, str]:
    module = name.replace("-", "_")
    title = "".join(word[:1].upper() + word[1:] for word in module.split("_"))
    return {"name": name, "module": module, "title": title, "cls": cls, "package": package or f"covey_{module}"}


def _package(folder: Path, name: str, cls: str) -> Plan:
    if folder.exists():
        hint = f"to add a class to that package, cd {folder} and repeat the command with a different --class"
        raise Refused(f"{folder} already exists; nothing was written", hint)
    words = _words(name, cls)
    source = folder / "src" / words["package"]
    files = {
        folder / PROJECT: templates.PROJECT,
        folder / "README.md": templates.README,
        source / "__init__.py": templates.PACKAGE,
        **_controller(source, folder, words["module"]),
    }
    return _filled(folder, files, words)


def _controller(source: Path, folder: Path, module: str) -> dict[Path, Template]:
    return {
        source / f"{module}.py": templates.CONTROLLER,
        source / f"{module}.yaml": Template(templates.DESCRIPTION.template + templates.CLASS.template),
        folder / "tests" / f"test_{module}.py": templates.TEST,
    }


def _filled(folder: Path, files: Mapping[Path, Template], words: Mapping[str, str]) -> Plan:
    entry = Template('$name = "$package.$module:$title"').substitute(words)
    return Plan(folder, {path: text.substitute(words) for path, text in files.items()}, entry)


# --- into a package that is there ---------------------------------------------------------------------------


def _another_controller(package: Package, name: str, cls: str) -> Plan:
    if not package.entries:
        raise Refused("this package has no controller; nothing was written", "run the command outside the package")
    last = package.entries[-1]
    top = last.module.partition(".")[0]
    init = package.module(top)
    if init is None or init.name != "__init__.py":
        raise Refused(f"{top} is a single module; a second controller requires a package", "convert it first")
    words = _words(name, cls, top)
    files = _controller(init.parent, package.folder, words["module"])
    there = [str(path) for path in files if path.exists()]
    if there:
        raise Refused(f"{', '.join(there)} already exists; nothing was written", "choose another name")
    made = _filled(package.folder, files, words)
    lines = [*package.source.lines]
    lines.insert(last.place.line, made.entry)
    return Plan(made.folder, {**made.files, package.folder / PROJECT: "\n".join(lines)}, made.entry)


def _another_class(package: Package, entry: Entry, cls: str) -> Plan:
    """Add a class to the description, and one of it to what `discover` yields."""
    code = Code(package)
    controller = code.controller(entry)
    word = controller.description if controller else None
    path = word.module.path.parent / word.text if word else None
    if controller is None or path is None or not path.is_file():
        raise Refused(f"description of the controller {entry.name} not found", "run `covey plugin check`")
    described = read_described(path)
    if described.description is None:
        raise InvalidFile(f"the description has errors:\n{render_findings(described.findings)}", "nothing was written")
    if described.description.get(cls):
        raise Refused(f"{path} already has the class {cls}; nothing was written", "choose another name")
    words = _words(entry.name, cls)
    line = templates.FOUND.substitute(words)
    method = controller.methods.get("discover")
    yields = method and any(isinstance(node, ast.Yield) for node in ast.walk(method.node))
    classes = described.root.items["classes"] if isinstance(described.root, Section) else None
    first = min(classes.keys.values()) if isinstance(classes, Section) else None
    below = described.place("classes")
    if not method or not yields or first is None or first.line == below.line:
        text = f"cannot determine where to add {cls} in {path.name} and in discover; nothing was written"
        raise Refused(text, f"declare it in {path.name} and make discover report {line.removeprefix('yield ')}")
    text = templates.MORE.substitute(words).replace("\n  ", "\n" + " " * (first.column - 1))
    text = " " * (first.column - 1) + text.lstrip()
    files = {
        path: _inserted(described.source.lines, _end_of(described.root, "classes", described.source.lines), text),
        method.module.path: _inserted(method.module.source.lines, *_behind(method.node, line)),
    }
    return Plan(package.folder, files, f'{entry.name} = "{entry.module}:{entry.attribute}"')


def _end_of(root: object, key: str, lines: list[str]) -> int:
    """Return the number of the last line of a top-level section that is not empty."""
    assert isinstance(root, Section)
    begins = root.keys[key].line
    end = min((place.line - 1 for place in root.keys.values() if place.line > begins), default=len(lines))
    while not lines[end - 1].strip():
        end -= 1
    return end


def _behind(function: Function, line: str) -> tuple[int, str]:
    """Return the last line of a function, and `line` as one more statement of it."""
    last = function.body[-1]
    return last.end_lineno or last.lineno, " " * last.col_offset + line


def _inserted(lines: list[str], number: int, text: str) -> str:
    return "\n".join([*lines[:number], text.rstrip("\n"), *lines[number:]])
