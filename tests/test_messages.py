"""Declared resources, their commands and the client library never branch on the text of a message."""

import ast
import re
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
CHECKED = (
    "cli/cluster",
    "cli/resource",
    "components/client",
    "components/interfaces",
    "components/operations",
    "components/policy",
    "components/records",
    "components/management/cluster_file",
    "components/management/declared",
)

PROSE = re.compile(r"[a-z`]{2,}:? [a-z`']|^[a-z_]+: $")
TEXT_METHODS = {"startswith", "endswith", "removeprefix", "removesuffix", "replace", "find", "index", "partition"}
RELEASE = re.compile(r"\b0\.\d+\.0\b")
"""A function that names a release may recognise the texts which that release has sent or stored."""


def is_prose(node: ast.AST, constants: Collection[str]) -> bool:
    """Return whether an expression is a sentence, a constant that has one, or a collection with either."""
    match node:
        case ast.Constant(str(text)):
            return bool(PROSE.search(text))
        case ast.Name(name) | ast.Attribute(attr=name):
            return name in constants
        case ast.Starred(value):
            return is_prose(value, constants)
        case ast.Tuple(items) | ast.List(items) | ast.Set(items) | ast.JoinedStr(items) | ast.Dict(items):
            return any(is_prose(item, constants) for item in items)
    return False


def list_prose_constants(modules: Collection[ast.Module]) -> set[str]:
    constants: set[str] = set()
    for module in modules:
        for node in module.body:
            if isinstance(node, ast.Assign) and is_prose(node.value, constants):
                constants.update(target.id for target in node.targets if isinstance(target, ast.Name))
    return constants


def list_tested(node: ast.AST) -> list[ast.expr]:
    """Return the operands with which a node compares or searches a value."""
    match node:
        case ast.Compare(left, _, others):
            return [left, *others]
        case ast.MatchValue(value):
            return [value]
        case ast.Call(ast.Attribute(attr=method), [first, *_]) if method in TEXT_METHODS:
            return [first]
        case ast.Call(ast.Attribute(table, "get")):
            return [table]
    return []


def find_branches(node: ast.AST, lines: list[str], constants: Collection[str]) -> Iterator[int]:
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    if is_function and any(map(RELEASE.search, lines[node.lineno - 1 : node.end_lineno])):
        return
    if any(is_prose(each, constants) for each in list_tested(node)):
        yield node.lineno
    for child in ast.iter_child_nodes(node):
        yield from find_branches(child, lines, constants)


def test_nothing_branches_on_a_message() -> None:
    sources = {path: path.read_text() for folder in CHECKED for path in sorted((ROOT / folder).rglob("*.py"))}
    modules = {path: ast.parse(source) for path, source in sources.items()}
    constants = list_prose_constants(modules.values())
    branches = [
        f"{path.relative_to(ROOT)}:{line}"
        for path, module in modules.items()
        for line in find_branches(module, sources[path].splitlines(), constants)
    ]
    assert branches == []


@pytest.mark.parametrize(
    "code",
    [
        "row.note == GONE",
        "GONE in row.warnings",
        "row.note not in (GONE, '')",
        "row.note in ALL",
        "row.hint.endswith('will follow')",
        "row.message.removeprefix('differs: ')",
    ],
)
def test_a_branch_on_a_message_is_detected(code: str) -> None:
    source = f"GONE = 'it is gone'\nALL = (GONE,)\n{code}"
    module = ast.parse(source)
    assert list(find_branches(module, source.splitlines(), list_prose_constants([module]))) == [3]
