"""Statically detect missing modules and undefined names."""

import ast
import builtins
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from symtable import SymbolTable, symtable

from .source_analysis import Module, Symbol

_IMPLICIT_NAMES = {*dir(builtins), "__file__", "__path__", "__annotations__", "__class__", "__module__", "__qualname__"}


def missing_modules(module: Module) -> Iterator[Symbol]:
    """Yield unconditional imports of modules that are not installed."""
    for node in _unconditional_nodes(module.tree):
        names = [node.module or ""] if isinstance(node, ast.ImportFrom) and not node.level else []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        for name in names:
            top = name.partition(".")[0]
            if top not in (module.name.partition(".")[0], *sys.stdlib_module_names) and not _is_installed(top):
                yield Symbol(top, module, node)  # type: ignore[arg-type]  # only imports have names here


def undefined_names(module: Module) -> Iterator[Symbol]:
    """Yield the first use of each undefined name."""
    for node in ast.walk(module.tree):
        if isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
            return  # A star import may define any name.
        if isinstance(node, ast.Name) and node.id in ("globals", "exec"):
            return
    try:
        table = symtable("\n".join(module.source.lines), str(module.path), "exec")
    except SyntaxError:  # Only the compiler detects this error. It is reported when the controller is loaded.
        return
    tables = list(_iter_tables(table))
    known = _IMPLICIT_NAMES | {
        symbol.get_name()
        for scope in tables
        for symbol in scope.get_symbols()
        if (scope is table or symbol.is_declared_global()) and (symbol.is_assigned() or symbol.is_imported())
    }
    unknown = {
        symbol.get_name()
        for scope in tables
        for symbol in scope.get_symbols()
        if symbol.is_referenced() and (scope is table or symbol.is_global()) and symbol.get_name() not in known
    }
    for node in ast.walk(module.tree):
        if isinstance(node, ast.Name) and node.id in unknown:
            unknown.remove(node.id)
            yield Symbol(node.id, module, node)


def _unconditional_nodes(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a module without those in `try` and `if`, which may never run or whose errors are handled."""
    for node in ast.iter_child_nodes(tree):
        if not isinstance(node, ast.Try | ast.If):
            yield node
            yield from _unconditional_nodes(node)


def _is_installed(top: str) -> bool:
    try:
        return find_spec(top) is not None
    except ImportError, ValueError:
        return False


def _iter_tables(table: SymbolTable) -> Iterator[SymbolTable]:
    yield table
    for child in table.get_children():
        yield from _iter_tables(child)
