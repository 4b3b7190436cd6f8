"""Every path to a controller's `undefine` goes through the decision in `model/fate.py`. `make check` runs this.

A request reaches a controller in three stages: somebody makes a `ChangeRequest`, the queue turns it into a `Change`,
and the effect runner calls the controller. The tests list all code of each stage, so a new path fails them.
"""

import ast
from collections.abc import Callable, Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("cli", "components", "controllers", "plugins")

CONTROLLER_CALLERS = {
    "components/resources/effects.py:_change",
    "controllers/runtime/rpc.py:undefine",  # It serves that call, to components only.
}

PATHS_TO_DECISION = {
    "components/resources/rpc/resource_rpc.py:undefine": (
        "components/resources/rpc/change_router.py:route",
        "components/resources/rpc/change_router.py:execute",
        "components/resources/rpc/change_router.py:_check",
        "components/management/declared/apply/manual_deletions.py:check_manual_deletion",
        "components/management/declared/apply/manual_deletions.py:_plan_deletion",
        "components/management/declared/model/fate.py:decide_direct_deletion",
    ),
    "components/management/declared/node/class_decisions/change_requests.py:_removal_request": (
        "components/management/declared/node/class_decisions/change_requests.py:fate",
        "components/management/declared/model/fate.py:decide_fate",
    ),
    "components/management/declared/node/class_decisions/change_requests.py:_extend_undo": (
        "components/management/declared/model/fate.py:decide_direct_deletion",
    ),
}
"""For each function that asks for a deletion, the functions through which it gets to the decision."""

UNDO_SENDER = "components/management/declared/node/class_decisions/undo.py:undo_request"
"""It only carries out an `Undefine`, so the code that makes one counts instead."""

HOOKS = {"check_manual_deletion": "check_declarations"}
"""The attributes of the router through which it calls a function of a higher layer."""


@cache
def list_functions() -> list[tuple[str, ast.AST]]:
    """Return the functions of the modules that mention deletions, each as PATH:NAME with its syntax tree."""
    functions = []
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        text = path.read_text()
        if "tests" in path.relative_to(ROOT).parts or not ("undefine" in text.lower() or "ChangeRequest" in text):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                functions.append((f"{path.relative_to(ROOT)}:{node.name}", node))
    return functions


def find_functions(matches: Callable[[ast.AST], bool]) -> set[str]:
    return {name for name, function in list_functions() if any(map(matches, ast.walk(function)))}


def may_create(node: ast.AST, cls: str, position: int) -> bool:
    """Whether a node creates an instance of `cls` whose kind, the argument at `position`, may be `undefine`."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func) != cls:
        return False
    kind = node.args[position] if len(node.args) > position else None
    return not isinstance(kind, ast.Constant) or kind.value == "undefine"


def list_used_names(function: str) -> Iterator[str]:
    for node in (node for name, tree in list_functions() if name == function for node in ast.walk(tree)):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr


def test_only_the_effect_runner_calls_a_controllers_undefine() -> None:
    def is_call(node: ast.AST) -> bool:
        return isinstance(node, ast.Attribute) and node.attr == "undefine" and "controller" in ast.unparse(node.value)

    callers = find_functions(is_call) - {"controllers/runtime/lifecycle.py:can_undefine"}  # It only compares methods.
    assert callers == CONTROLLER_CALLERS


def test_only_the_queue_of_changes_hands_the_effect_runner_a_deletion() -> None:
    creators = find_functions(lambda node: may_create(node, "Change", 1))
    in_resource_manager = {name for name in creators if name.startswith("components/resources/")}
    assert in_resource_manager == {"components/resources/local/changes.py:_build_call"}


def test_every_request_for_a_deletion_is_listed() -> None:
    requests = find_functions(lambda node: may_create(node, "ChangeRequest", 0))
    undos = find_functions(lambda node: isinstance(node, ast.Call) and ast.unparse(node.func) == "Undefine")
    assert requests | undos == {*PATHS_TO_DECISION, UNDO_SENDER}


@pytest.mark.parametrize("origin", PATHS_TO_DECISION)
def test_a_request_for_a_deletion_goes_through_the_decision(origin: str) -> None:
    for caller, callee in pairwise((origin, *PATHS_TO_DECISION[origin])):
        name = callee.partition(":")[2]
        assert HOOKS.get(name, name) in list_used_names(caller), f"{caller} does not use {name}"
