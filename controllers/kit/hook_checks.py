"""Static checks of how a package uses covey's API: its names, the lifecycle hooks and thread-bound objects."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec

from ...config.loading.findings import Finding
from ...config.suggestions import closest_match
from .source_analysis import ControllerCode, Function, Method, Module, Symbol, last_name, own_nodes

_MOST_ARGUMENTS = {"setup": 1, "teardown": 0, "discovery_deadline": 0}
"""How many arguments each hook may take besides `self`."""


def unknown_names(module: Module) -> Iterator[Finding]:
    """Report each `covey.NAME` and `from covey import NAME` that does not exist."""
    covey = import_module("covey")
    imported = {
        alias.asname or alias.name
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Import)
        for alias in node.names
        if alias.name == "covey"
    }
    for node in ast.walk(module.tree):
        if isinstance(node, ast.ImportFrom) and node.module == "covey" and not node.level:
            names = [alias.name for alias in node.names if alias.name != "*"]
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in imported:
            names = [node.attr]
        else:
            continue
        for name in names:
            if not hasattr(covey, name) and find_spec(f"covey.{name}") is None:
                near = closest_match(name, covey.__all__)
                hint = f"did you mean {near}?" if near else "see the Python API reference"
                yield Symbol(name, module, node).finding("undefined_name", f"covey has no name {name}", hint)


def check_hooks(controller: ControllerCode) -> Iterator[Finding]:
    """Report lifecycle hooks that cannot be called, and connections that other threads would use."""
    for method in controller.methods.values():
        for mark in method.node.decorator_list:
            hook = _hook(method.module, mark.func if isinstance(mark, ast.Call) else mark)
            if hook:
                yield from _check_hook(method, mark, hook)
    if not controller.foreign and not controller.decorated("single_threaded"):
        for method in controller.methods.values():
            yield from _thread_bound(method)


def _hook(module: Module, mark: ast.expr) -> str:
    """Return the name of the covey hook that a decorator refers to, or ""."""
    name = last_name(mark)
    imports = (node for node in module.tree.body if isinstance(node, ast.ImportFrom) and node.module == "covey")
    ours = ast.unparse(mark) == f"covey.{name}" or (
        isinstance(mark, ast.Name) and any(alias.name == name for node in imports for alias in node.names)
    )
    return name if ours and name in _MOST_ARGUMENTS else ""


def _check_hook(method: Method, mark: ast.expr, hook: str) -> Iterator[Finding]:
    node, place = method.node, Symbol(hook, method.module, mark)
    if isinstance(mark, ast.Call):
        yield place.finding("bad_hook", f"@{hook} takes no arguments", "remove the parentheses")
    elif any(isinstance(each, ast.Yield | ast.YieldFrom) for each in own_nodes(node)):
        yield place.finding(
            "bad_hook", f"the hook {node.name} cannot yield", "put the rest in a @covey.teardown method"
        )
    elif _required(node) > 1 + _MOST_ARGUMENTS[hook]:
        hint = f"write {node.name}(self{', reporter' * _MOST_ARGUMENTS[hook]})"
        yield place.finding("bad_hook", f"the hook {node.name} needs arguments that it will not get", hint)


def _required(node: Function) -> int:
    """Count the required parameters. A keyword-only one counts double, since no hook gets any."""
    given = node.args
    return len(given.posonlyargs) + len(given.args) - len(given.defaults) + 2 * given.kw_defaults.count(None)


def _thread_bound(method: Method) -> Iterator[Finding]:
    for node in own_nodes(method.node):
        match node:
            case (
                ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"))], value=ast.Call() as call)
                | ast.AnnAssign(target=ast.Attribute(value=ast.Name(id="self")), value=ast.Call() as call)
            ) if ast.unparse(call.func) == "sqlite3.connect":
                if all(each.arg != "check_same_thread" for each in call.keywords):
                    text = "a sqlite3 connection works only on its own thread, and methods run on several"
                    hint = "mark the class with @covey.single_threaded"
                    yield Symbol("", method.module, call).finding("thread_bound", text, hint, "warning")
