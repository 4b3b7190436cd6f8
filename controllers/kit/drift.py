"""Statically detect mismatches between a controller's code and its description.

An attribute is flagged as never reported only if the code could be analysed completely.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ...config.loading.error_messages import suggestion_hint
from ...config.loading.findings import Finding, Position, Source
from ...config.loading.yaml_tree import Section, Tree, parse
from ..schema.classes import Action, ClassDescription
from ..schema.conformance import must_report
from ..schema.description import Description, read_description
from .hook_checks import check_hooks
from .package import Entry, Package
from .source_analysis import Code, ControllerCode, FoundCall, Marked, Reported, Symbol, found_calls, pushed_calls
from .typed_files import is_generated, stale_types

NEEDED = {
    "set": "attribute {} is writable but set() is not implemented",
    "define": "attribute {} is required but define() is not implemented",
}
"""The warning for each optional method that is missing."""


@dataclass
class Described:
    """A description file with source positions. `description` is None if the file is invalid."""

    source: Source
    root: Tree | None = None
    description: Description | None = None
    findings: list[Finding] = field(default_factory=list)

    def place(self, *path: str) -> Position:
        """Return the position of a key path."""
        tree, place = self.root, Position(1, 1)
        for step in path:
            if not isinstance(tree, Section) or step not in tree.items:
                break
            place, tree = tree.keys[step], tree.items[step]
        return place

    def finding(self, path: Iterable[str], code: str, message: str, hint: str = "", severity: str = "error") -> Finding:
        """Make a finding at a key."""
        return self.source.finding(code, self.place(*path), message, hint, severity)  # type: ignore[arg-type]


def read_described(path: Path) -> Described:
    """Read a description file and collect its findings."""
    description, findings = read_description(path)
    source = Source(str(path), prefix="plugin.")
    root = parse(path.read_bytes(), source, {})[0] if description else None
    return Described(source, root, description, findings)


def check_entry(package: Package, code: Code, entry: Entry, described: dict[Path, Described]) -> Iterator[Finding]:
    """Check one controller and add its description file to `described`."""
    before = len(code.findings)
    controller = code.controller(entry)
    if controller is None:
        if len(code.findings) == before and not any(found.code == "plugin.syntax" for found in code.findings):
            yield not_there(package, code, entry)
        return
    methods = controller.methods
    if "discover" not in methods and not controller.foreign:
        text = f"{controller.node.name} does not implement discover()"
        yield controller.name.finding("missing_method", text, "yield a covey.Found for each resource")
    yield from check_hooks(controller)
    if "describe" in methods:
        return  # what its classes are is known when it runs
    word = controller.description
    if word is None or not word.text:
        text = f"{controller.node.name} has no description file"
        yield (word or controller.name).finding("no_description", text, f'write description = "{entry.name}.yaml"')
        return
    path = word.module.path.parent / word.text
    if not path.is_file():
        names = [each.name for each in path.parent.glob("*.y*ml")]
        text = f"there is no description file {word.text} beside {word.module.path.name}"
        yield word.finding("no_description", text, suggestion_hint(word.text, names))
        return
    if path not in described:
        described[path] = read_described(path)
    found = described[path]
    if not package.ships(path):
        module = ".".join(path.parent.relative_to(_root(package, path)).parts)
        text = f"{word.text} is not installed with the package, so no node will find it"
        hint = f'write in pyproject.toml, under [tool.setuptools.package-data]: {module} = ["*.yaml"]'
        yield word.finding("missing_data", text, hint)
    if found.description is None:
        return  # its own mistakes first
    if found.description.controller != entry.name:
        text = f"the name differs from the entry point; using '{entry.name}'"
        yield found.finding(("controller",), "wrong_name", text, f"write {entry.name}", "warning")
    yield from stale_types(found.description, code.around(entry.module))
    yield from _actions(found, controller)
    yield from _methods(found, controller)
    yield from _attributes(found, controller, code, entry)


def not_there(package: Package, code: Code, entry: Entry) -> Finding:
    """Return the finding for an entry point that leads nowhere."""
    module = code.module(entry.module)
    if module is None:
        text = f"there is no module {entry.module} in this package"
        hint = f"searched {', '.join(str(root) for root in package.roots)}"
    else:
        text = f"there is no class {entry.attribute} in {entry.module}"
        names = [each.name for each in module.tree.body if isinstance(each, ast.ClassDef)]
        hint = suggestion_hint(entry.attribute, names) or "write class " + entry.attribute + "(covey.Controller)"
    return package.source.finding("bad_entry_point", entry.place, text, hint)


# --- actions ------------------------------------------------------------------------------------------------


def _actions(described: Described, controller: ControllerCode) -> Iterator[Finding]:
    assert described.description is not None
    classes = {one.name: one for one in described.description.classes}
    methods = {(each.class_name.text, each.action.text) for each in controller.marked}
    for each in controller.marked:
        cls = classes.get(each.class_name.text)
        action = cls.action(each.action.text) if cls else None
        if cls is None:
            text = f"the description declares no class '{each.class_name.text}'"
            yield each.class_name.finding("unknown_class", text, suggestion_hint(each.class_name.text, classes))
        elif action is None:
            text = f"{cls.name} declares no action '{each.action.text}'"
            hint = suggestion_hint(each.action.text, [one.name for one in cls.actions]) or _declare(each.action.text)
            yield each.action.finding("undeclared_action", text, hint)
        else:
            yield from _arguments(each, cls, action)
    for cls in classes.values():
        for action in cls.actions:
            if (cls.name, action.name) not in methods and not controller.foreign:
                text = f"the action {cls.name}.{action.name} is declared but not implemented"
                hint = f'mark one with @covey.action("{cls.name}", "{action.name}")'
                yield described.finding(("classes", cls.name, "actions", action.name), "missing_action", text, hint)


def _arguments(marked: Marked, cls: ClassDescription, action: Action) -> Iterator[Finding]:
    node, module = marked.method.node, marked.method.module
    given = [*node.args.posonlyargs, *node.args.args]
    name = Symbol(node.name, module, node)
    place = f"{cls.name}.{action.name}"
    if len(given) < 2 and node.args.vararg is None:
        yield name.finding("bad_arguments", f"{node.name}: no parameter takes the resource", "write (self, resource)")
        return
    optional = {each.arg for each in given[len(given) - len(node.args.defaults) :]}
    optional |= {each.arg for each, value in zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True) if value}
    taken = [each.arg for each in [*given[2:], *node.args.kwonlyargs]]
    declared = [each.name for each in action.arguments]
    for argument in declared:
        if argument not in taken and node.args.kwarg is None:
            text = f"{node.name} does not take '{argument}', which {place} declares"
            yield name.finding("bad_arguments", text, f"write {node.name}(self, resource, *, {', '.join(declared)})")
    for argument in taken:
        if argument not in declared and argument not in optional:
            text = f"{node.name} needs '{argument}', which {place} does not declare"
            yield name.finding("bad_arguments", text, suggestion_hint(argument, declared) or _declare(argument))


# --- methods and attributes ---------------------------------------------------------------------------------


def _methods(described: Described, controller: ControllerCode) -> Iterator[Finding]:
    """Find the methods that the declared attributes need."""
    assert described.description is not None
    if controller.foreign:
        return
    for cls in described.description.classes:
        dynamic = next((one.name for one in cls.attributes if one.kind == "dynamic"), "")
        if dynamic and "read" not in controller.methods:
            where: tuple[str, ...] = ("classes", cls.name, "attributes", dynamic)
            text = f"{cls.name}.{dynamic} is dynamic but {controller.node.name} does not implement read()"
            yield described.finding(where, "missing_method", text, "return it from read(self, resource)")
        for method, flag in (("set", "writable"), ("define", "required")):
            name = next((one.name for one in cls.attributes if getattr(one, flag)), "")
            if name and method not in controller.methods:
                where = ("classes", cls.name, "attributes", name, flag)
                text = f"{cls.name}: {NEEDED[method].format(name)}"
                hint = f"write {method}(self, resource, values)"
                yield described.finding(where, "missing_method", text, hint, "warning")


def _attributes(described: Described, controller: ControllerCode, code: Code, entry: Entry) -> Iterator[Finding]:
    assert described.description is not None
    classes = {one.name: one for one in described.description.classes}
    modules = [module for module in code.around(entry.module) if not is_generated(module)]
    calls = [each for module in modules for each in found_calls(code, module)]
    pushed = [each for module in modules for each in pushed_calls(code, module)]
    for each in pushed:
        if each.class_name and each.class_name.text not in classes and each.call.module is controller.module:
            text = f"the description declares no class '{each.class_name.text}'"
            yield each.class_name.finding(
                "unknown_class", text, suggestion_hint(each.class_name.text, classes), "warning"
            )
    answers = {name: controller.returned(name) for name in ("read", "set", "define")}
    every = {attribute.name for cls in classes.values() for attribute in cls.attributes}
    for method, answer in answers.items():
        for word in answer.words:
            if word.text not in every:
                yield _undeclared(word, f"{method} reports", classes.values())
    for cls in classes.values():
        mine = [each for each in calls if each.class_name and each.class_name.text == cls.name]
        changes = [each for each in pushed if each.class_name is None or each.class_name.text == cls.name]
        for each in [*mine, *(each for each in changes if each.class_name)]:
            yield from _found_one(each, cls)
        if controller.foreign or any(each.class_name is None for each in calls):
            continue
        if not mine:
            text = f"{cls.name} is declared but never discovered"
            hint = f'yield covey.Found("{cls.name}", key=…) in discover, or remove the class'
            yield described.finding(("classes", cls.name), "never_reported", text, hint)
            continue
        yield from _silent(described, cls, [*(each.attributes for each in [*mine, *changes]), *answers.values()])


def _found_one(call: FoundCall, cls: ClassDescription) -> Iterator[Finding]:
    for word in call.attributes.words:
        if cls.attribute(word.text) is None:
            yield _undeclared(word, f"{cls.name} reports", [cls])
    key = call.key
    if key is None or (key.whole and {word.text for word in key.words} != set(cls.key)):
        got = ", ".join(word.text for word in key.words) if key and key.words else "missing"
        text = f"the key of this {cls.name} is {got}; the description declares key: [{', '.join(cls.key)}]"
        shape = ", ".join(f'"{name}": …' for name in cls.key)
        yield call.call.finding("bad_key", text, f"write key={{{shape}}}")


def _silent(described: Described, cls: ClassDescription, reports: list[Reported]) -> Iterator[Finding]:
    if not all(report.whole for report in reports):
        return
    said = {word.text for report in reports for word in report.words}
    for attribute in cls.attributes:
        if attribute.name not in said and attribute.name not in cls.key and must_report(attribute):
            text = f"{cls.name}.{attribute.name} is declared but never reported"
            where = "read" if attribute.kind == "dynamic" else "discover"
            at = ("classes", cls.name, "attributes", attribute.name)
            yield described.finding(at, "never_reported", text, f"report it in {where}, or remove it")


def _undeclared(word: Symbol, what: str, classes: Iterable[ClassDescription]) -> Finding:
    names = [attribute.name for cls in classes for attribute in cls.attributes]
    text = f"{what} '{word.text}', which the description does not declare"
    return word.finding("undeclared_attribute", text, suggestion_hint(word.text, names))


def _declare(name: str) -> str:
    return f"declare '{name}' in the description, or remove it here"


def _root(package: Package, path: Path) -> Path:
    return next((root for root in package.roots if path.is_relative_to(root) and root != path.parent), package.folder)
