"""Static checks of how a package uses covey's API: its names, its hooks and thread-bound objects."""

import ast
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec

from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import Finding
from covey.plugins.manager import HOOK_NAMES

from .source_analysis import ControllerCode, Function, Method, Module, Symbol, last_name, own_nodes

_MAX_HOOK_ARGUMENTS = {"setup": 1, "teardown": 0, "discovery_deadline": 0, "validator": 1, "secret_check": 3}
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
                match = closest_match(name, covey.__all__)
                hint = f"did you mean {match}?" if match else "see the Python API reference"
                yield Symbol(name, module, node).finding("undefined_name", f"covey has no name {name}", hint)


def unknown_hooks(module: Module) -> Iterator[Finding]:
    """Warn about each implementation of a pluggy hook that this version of covey does not have."""
    for node in ast.walk(module.tree):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for decorator in node.decorator_list:
            name = _required_hook(node, decorator)
            if name and name not in HOOK_NAMES:
                # The common prefix would make any two names look similar.
                match = closest_match(name.removeprefix("covey_"), [hook.removeprefix("covey_") for hook in HOOK_NAMES])
                hint = f"did you mean covey_{match}?" if match else f"the hooks are {', '.join(HOOK_NAMES)}"
                yield Symbol(name, module, node).finding("unknown_hook", f"covey has no hook {name}", hint, "warning")


def _required_hook(function: Function, decorator: ast.expr) -> str:
    """Return the name of the covey hook that `function` implements, if `decorator` is pluggy's `@hookimpl`.

    Return "" for any other decorator, for another project's hook, for `optionalhook=True`, and for a `specname` that is
    not a literal.
    """
    marker = decorator.func if isinstance(decorator, ast.Call) else decorator
    if last_name(marker) != "hookimpl":
        return ""
    name = function.name
    for keyword in decorator.keywords if isinstance(decorator, ast.Call) else ():
        match keyword:
            case ast.keyword(arg="optionalhook", value=ast.Constant(value=True)):
                return ""
            case ast.keyword(arg="specname", value=value):
                name = str(value.value) if isinstance(value, ast.Constant) else ""
    # Other projects that use pluggy call their marker `hookimpl` too.
    is_for_covey = name.startswith("covey_") or ast.unparse(marker) == "covey.hookimpl"
    return name if is_for_covey else ""


def check_hooks(controller: ControllerCode) -> Iterator[Finding]:
    """Report lifecycle hooks that cannot be called, and connections that other threads would use."""
    for method in controller.methods.values():
        for decorator in method.node.decorator_list:
            hook = _hook_name(method.module, decorator.func if isinstance(decorator, ast.Call) else decorator)
            if hook:
                yield from _check_hook(method, decorator, hook)
    if not controller.has_external_base and not controller.has_decorator("single_threaded"):
        for method in controller.methods.values():
            yield from _find_thread_bound_connections(method)


def _hook_name(module: Module, decorator: ast.expr) -> str:
    """Return the name of the covey hook that a decorator refers to, or ""."""
    name = last_name(decorator)
    imports = (node for node in module.tree.body if isinstance(node, ast.ImportFrom) and node.module == "covey")
    is_from_covey = ast.unparse(decorator) == f"covey.{name}" or (
        isinstance(decorator, ast.Name) and any(alias.name == name for node in imports for alias in node.names)
    )
    return name if is_from_covey and name in _MAX_HOOK_ARGUMENTS else ""


def _check_hook(method: Method, decorator: ast.expr, hook: str) -> Iterator[Finding]:
    node, symbol = method.node, Symbol(hook, method.module, decorator)
    if isinstance(decorator, ast.Call):
        yield symbol.finding("bad_hook", f"@{hook} takes no arguments", "remove the parentheses")
    elif any(isinstance(child, ast.Yield | ast.YieldFrom) for child in own_nodes(node)):
        yield symbol.finding(
            "bad_hook", f"the hook {node.name} cannot yield", "put the rest in a @covey.teardown method"
        )
    elif _count_required_parameters(node) > 1 + _MAX_HOOK_ARGUMENTS[hook]:
        hint = f"write {node.name}(self{', reporter' * _MAX_HOOK_ARGUMENTS[hook]})"
        yield symbol.finding("bad_hook", f"the hook {node.name} needs arguments that it will not get", hint)


def _count_required_parameters(node: Function) -> int:
    """Count the required parameters. A keyword-only one counts double, since no hook gets any."""
    parameters = node.args
    return (
        len(parameters.posonlyargs)
        + len(parameters.args)
        - len(parameters.defaults)
        + 2 * parameters.kw_defaults.count(None)
    )


def _find_thread_bound_connections(method: Method) -> Iterator[Finding]:
    for node in own_nodes(method.node):
        match node:
            case (
                ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"))], value=ast.Call() as call)
                | ast.AnnAssign(target=ast.Attribute(value=ast.Name(id="self")), value=ast.Call() as call)
            ) if ast.unparse(call.func) == "sqlite3.connect":
                if all(keyword.arg != "check_same_thread" for keyword in call.keywords):
                    text = "a sqlite3 connection works only on its own thread, and methods run on several"
                    hint = "mark the class with @covey.single_threaded"
                    yield Symbol("", method.module, call).finding("thread_bound", text, hint, "warning")
