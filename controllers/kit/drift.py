"""Statically detect mismatches between a controller's code and its description.

An attribute is flagged as never reported only if the code could be analysed completely.
"""

import ast
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from covey.config.loading.error_messages import suggestion_hint
from covey.config.loading.findings import Finding, Position, Source
from covey.config.loading.yaml_tree import Section, Tree, parse
from covey.controllers.schema.classes import Action, ClassDescription
from covey.controllers.schema.conformance import must_report
from covey.controllers.schema.description import Description, read_description

from .hook_checks import check_hooks
from .package import DeclaredEntryPoint, Package
from .source_analysis import (
    ActionMethod,
    Code,
    ControllerCode,
    FoundCall,
    ReportedNames,
    Symbol,
    found_calls,
    pushed_calls,
)
from .typed_files import is_generated, stale_types


@dataclass
class LocatedDescription:
    """A description file with source positions. `description` is None if the file is invalid."""

    source: Source
    root: Tree | None = None
    description: Description | None = None
    findings: list[Finding] = field(default_factory=list)

    def position(self, *path: str) -> Position:
        """Return the position of a key path."""
        tree, position = self.root, Position(1, 1)
        for step in path:
            if not isinstance(tree, Section) or step not in tree.items:
                break
            position, tree = tree.keys[step], tree.items[step]
        return position

    def finding(self, path: Iterable[str], code: str, message: str, hint: str = "", severity: str = "error") -> Finding:
        """Make a finding at a key."""
        return self.source.finding(code, self.position(*path), message, hint, severity)  # type: ignore[arg-type]


def read_located_description(path: Path) -> LocatedDescription:
    """Read a description file and collect its findings."""
    description, findings = read_description(path)
    source = Source(str(path), prefix="plugin.")
    root = parse(path.read_bytes(), source, {})[0] if description else None
    return LocatedDescription(source, root, description, findings)


def check_entry(
    package: Package, code: Code, entry: DeclaredEntryPoint, files: dict[Path, LocatedDescription]
) -> Iterator[Finding]:
    """Check one controller and add its description file to `files`."""
    earlier_findings = len(code.findings)
    controller = code.controller(entry)
    if controller is None:
        if len(code.findings) == earlier_findings and not any(
            finding.code == "plugin.syntax" for finding in code.findings
        ):
            yield bad_entry_point_finding(package, code, entry)
        return
    methods = controller.methods
    if "discover" not in methods and not controller.has_external_base:
        text = f"{controller.node.name} does not implement discover()"
        yield controller.name.finding("missing_method", text, "yield a covey.Found for each resource")
    yield from check_hooks(controller)
    if "describe" in methods:
        return  # Its classes are known only at run time.
    symbol = controller.description
    if symbol is None or not symbol.text:
        text = f"{controller.node.name} has no description file"
        yield (symbol or controller.name).finding("no_description", text, f'write description = "{entry.name}.yaml"')
        return
    path = symbol.module.path.parent / symbol.text
    if not path.is_file():
        names = [file.name for file in path.parent.glob("*.y*ml")]
        text = f"there is no description file {symbol.text} beside {symbol.module.path.name}"
        yield symbol.finding("no_description", text, suggestion_hint(symbol.text, names))
        return
    if path not in files:
        files[path] = read_located_description(path)
    described = files[path]
    if not package.ships(path):
        module = package.dotted_name(path)
        text = f"{symbol.text} is not installed with the package, so no node will find it"
        hint = f'write in pyproject.toml, under [tool.setuptools.package-data]: {module} = ["*.yaml"]'
        yield symbol.finding("missing_data", text, hint)
    if described.description is None:
        return  # The file's own errors must be fixed first.
    if described.description.controller != entry.name:
        text = f"the name differs from the entry point; using '{entry.name}'"
        yield described.finding(("controller",), "wrong_name", text, f"write {entry.name}", "warning")
    yield from stale_types(described.description, code.package_modules(entry.module))
    yield from _check_actions(described, controller)
    yield from _check_methods(described, controller)
    yield from _check_attributes(described, controller, code, entry)


def bad_entry_point_finding(package: Package, code: Code, entry: DeclaredEntryPoint) -> Finding:
    """Return the finding for an entry point whose module or class does not exist."""
    module = code.module(entry.module)
    if module is None:
        text = f"there is no module {entry.module} in this package"
        hint = f"searched {', '.join(str(root) for root in package.roots)}"
    else:
        text = f"there is no class {entry.attribute} in {entry.module}"
        names = [statement.name for statement in module.tree.body if isinstance(statement, ast.ClassDef)]
        hint = suggestion_hint(entry.attribute, names) or "write class " + entry.attribute + "(covey.Controller)"
    return package.source.finding("bad_entry_point", entry.position, text, hint)


# --- actions ------------------------------------------------------------------------------------------------


def _check_actions(described: LocatedDescription, controller: ControllerCode) -> Iterator[Finding]:
    assert described.description is not None
    classes = {description.name: description for description in described.description.classes}
    methods = {(method.class_name.text, method.action.text) for method in controller.action_methods}
    for action_method in controller.action_methods:
        class_name, action_name = action_method.class_name.text, action_method.action.text
        cls = classes.get(class_name)
        action = cls.action(action_name) if cls else None
        if cls is None:
            text = f"the description declares no class '{class_name}'"
            yield action_method.class_name.finding("unknown_class", text, suggestion_hint(class_name, classes))
        elif action is None:
            text = f"{cls.name} declares no action '{action_name}'"
            hint = suggestion_hint(action_name, [each.name for each in cls.actions]) or _declare_hint(action_name)
            yield action_method.action.finding("undeclared_action", text, hint)
        else:
            yield from _check_arguments(action_method, cls, action)
    for cls in classes.values():
        for action in cls.actions:
            if (cls.name, action.name) not in methods and not controller.has_external_base:
                text = f"the action {cls.name}.{action.name} is declared but not implemented"
                hint = f'mark one with @covey.action("{cls.name}", "{action.name}")'
                yield described.finding(("classes", cls.name, "actions", action.name), "missing_action", text, hint)


def _check_arguments(action_method: ActionMethod, cls: ClassDescription, action: Action) -> Iterator[Finding]:
    node, module = action_method.method.node, action_method.method.module
    positional = [*node.args.posonlyargs, *node.args.args]
    name = Symbol(node.name, module, node)
    action_name = f"{cls.name}.{action.name}"
    if len(positional) < 2 and node.args.vararg is None:
        yield name.finding("bad_arguments", f"{node.name}: no parameter takes the resource", "write (self, resource)")
        return
    optional = {parameter.arg for parameter in positional[len(positional) - len(node.args.defaults) :]}
    optional |= {
        parameter.arg for parameter, value in zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True) if value
    }
    accepted = [parameter.arg for parameter in [*positional[2:], *node.args.kwonlyargs]]
    declared = [declared_argument.name for declared_argument in action.arguments]
    for argument in declared:
        if argument not in accepted and node.args.kwarg is None:
            text = f"{node.name} does not take '{argument}', which {action_name} declares"
            yield name.finding("bad_arguments", text, f"write {node.name}(self, resource, *, {', '.join(declared)})")
    for argument in accepted:
        if argument not in declared and argument not in optional:
            text = f"{node.name} needs '{argument}', which {action_name} does not declare"
            yield name.finding("bad_arguments", text, suggestion_hint(argument, declared) or _declare_hint(argument))


# --- methods and attributes ---------------------------------------------------------------------------------


def _check_methods(described: LocatedDescription, controller: ControllerCode) -> Iterator[Finding]:
    assert described.description is not None
    if controller.has_external_base:
        return
    for cls in described.description.classes:
        dynamic = next((attribute.name for attribute in cls.attributes if attribute.kind == "dynamic"), "")
        if dynamic and "read" not in controller.methods:
            key_path: tuple[str, ...] = ("classes", cls.name, "attributes", dynamic)
            text = f"{cls.name}.{dynamic} is dynamic but {controller.node.name} does not implement read()"
            yield described.finding(key_path, "missing_method", text, "return it from read(self, resource)")
        for method, flag in (("set", "writable"), ("define", "required")):
            name = next((attribute.name for attribute in cls.attributes if getattr(attribute, flag)), "")
            if name and method not in controller.methods:
                key_path = ("classes", cls.name, "attributes", name, flag)
                text = f"{cls.name}: attribute {name} is {flag} but {method}() is not implemented"
                hint = f"write {method}(self, resource, values)"
                yield described.finding(key_path, "missing_method", text, hint, "warning")


def _check_attributes(
    described: LocatedDescription, controller: ControllerCode, code: Code, entry: DeclaredEntryPoint
) -> Iterator[Finding]:
    assert described.description is not None
    classes = {description.name: description for description in described.description.classes}
    modules = [module for module in code.package_modules(entry.module) if not is_generated(module)]
    calls = [call for module in modules for call in found_calls(code, module)]
    pushed = [call for module in modules for call in pushed_calls(code, module)]
    for call in pushed:
        if call.class_name and call.class_name.text not in classes and call.call.module is controller.module:
            text = f"the description declares no class '{call.class_name.text}'"
            yield call.class_name.finding(
                "unknown_class", text, suggestion_hint(call.class_name.text, classes), "warning"
            )
    returned = {name: controller.returned_names(name) for name in ("read", "set", "define")}
    declared_names = {attribute.name for cls in classes.values() for attribute in cls.attributes}
    for method, names in returned.items():
        for symbol in names.symbols:
            if symbol.text not in declared_names:
                yield _undeclared_finding(symbol, f"{method} reports", classes.values())
    for cls in classes.values():
        class_calls = [call for call in calls if call.class_name and call.class_name.text == cls.name]
        changes = [call for call in pushed if call.class_name is None or call.class_name.text == cls.name]
        for call in [*class_calls, *(call for call in changes if call.class_name)]:
            yield from _check_found_call(call, cls)
        if controller.has_external_base or any(call.class_name is None for call in calls):
            continue
        if not class_calls:
            text = f"{cls.name} is declared but never discovered"
            hint = f'yield covey.Found("{cls.name}", key=…) in discover, or remove the class'
            yield described.finding(("classes", cls.name), "never_reported", text, hint)
            continue
        yield from _check_never_reported(
            described, cls, [*(call.attributes for call in [*class_calls, *changes]), *returned.values()]
        )


def _check_found_call(call: FoundCall, cls: ClassDescription) -> Iterator[Finding]:
    for symbol in call.attributes.symbols:
        if cls.attribute(symbol.text) is None:
            yield _undeclared_finding(symbol, f"{cls.name} reports", [cls])
    key = call.key
    if key is None or (key.complete and {symbol.text for symbol in key.symbols} != set(cls.key)):
        actual = ", ".join(symbol.text for symbol in key.symbols) if key and key.symbols else "missing"
        text = f"the key of this {cls.name} is {actual}; the description declares key: [{', '.join(cls.key)}]"
        shape = ", ".join(f'"{name}": …' for name in cls.key)
        yield call.call.finding("bad_key", text, f"write key={{{shape}}}")


def _check_never_reported(
    described: LocatedDescription, cls: ClassDescription, reports: list[ReportedNames]
) -> Iterator[Finding]:
    if not all(report.complete for report in reports):
        return
    reported_names = {symbol.text for report in reports for symbol in report.symbols}
    for attribute in cls.attributes:
        if attribute.name not in reported_names and attribute.name not in cls.key and must_report(attribute):
            text = f"{cls.name}.{attribute.name} is declared but never reported"
            method = "read" if attribute.kind == "dynamic" else "discover"
            key_path = ("classes", cls.name, "attributes", attribute.name)
            yield described.finding(key_path, "never_reported", text, f"report it in {method}, or remove it")


def _undeclared_finding(symbol: Symbol, subject: str, classes: Iterable[ClassDescription]) -> Finding:
    names = [attribute.name for cls in classes for attribute in cls.attributes]
    text = f"{subject} '{symbol.text}', which the description does not declare"
    return symbol.finding("undeclared_attribute", text, suggestion_hint(symbol.text, names))


def _declare_hint(name: str) -> str:
    return f"declare '{name}' in the description, or remove it here"
