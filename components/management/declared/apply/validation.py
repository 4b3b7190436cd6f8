"""Checks the keys `per_node`, `after`, `on_change` and `rollout` of the declarations in a file."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .....config.utilities.suggestions import closest_match
from .....controllers.schema.classes import ClassDescription
from .....controllers.schema.conformance import checked_arguments, unknown_action_error
from .....controllers.schema.key_notation import OTHER_UNIT_SUFFIXES, UNIT_CLASS
from .....errors import BadAttribute, CoveyError
from ..model.declaration import Declaration, Trigger, has_reference
from ..model.order import find_cycle
from ..node.reporting.controller_view import parse_key
from .context import Classes
from .parsing import problem_at

if TYPE_CHECKING:
    from .....config.loading.error_locator import Problem


def needs_admin(before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> bool:
    """Return whether a change makes the nodes read a secret file, or concerns a command that they run as a check.

    `before` and `after` are the entry, or None where it does not exist. `has_reference` finds `{file: PATH}`.
    """
    if any(entry and entry.get("rollout", {}).get("check") for entry in (before, after)):
        return True
    all_values = [after["values"], *after.get("per_node", {}).values()] if after else []
    return any(has_reference(value) for values in all_values for value in values.values())


def classes_to_know(declarations: Mapping[str, Declaration], changed: Collection[str]) -> set[str]:
    """Return the classes whose descriptions are needed to check the changed declarations."""
    classes = {declarations[name].cls for name in changed}
    classes |= {trigger.cls for name in changed for trigger in declarations[name].on_change}
    if any(each.after for each in declarations.values()):  # A cycle may lead through any class.
        classes |= {each.cls for each in declarations.values()}
    return classes


def find_mistakes(
    declarations: Mapping[str, Declaration],
    changed: Collection[str],
    classes: Classes,
    nodes: Sequence[str],
) -> Iterator[Problem]:
    """Check the changed declarations, and the order of all."""
    for name in changed:
        declaration = declarations[name]
        yield from _check_unit_names(name, declaration)
        yield from _check_per_node(name, declaration, nodes)
        yield from _check_on_change(name, declaration, classes)
    yield from _check_order(declarations, classes)


def _check_unit_names(name: str, declaration: Declaration) -> Iterator[Problem]:
    """Report the systemd units of a declaration and its actions that are of a kind that covey does not manage."""
    units: dict[tuple[str | int, ...], str] = {}
    if declaration.cls == UNIT_CLASS:
        units[name, "values"] = str(declaration.values.get("Name"))
    for index, trigger in enumerate(declaration.on_change):
        if trigger.cls == UNIT_CLASS:
            units[name, "on_change", index] = trigger.key
    for path, unit in units.items():
        if unit.endswith(OTHER_UNIT_SUFFIXES):
            message = f"{unit} is not a service, socket, mount or timer, which are the units that covey manages"
            yield problem_at(path, message, f"if you mean a service of that name, write {unit}.service")


def _check_per_node(name: str, declaration: Declaration, nodes: Sequence[str]) -> Iterator[Problem]:
    for node in declaration.per_node:
        if node not in nodes:
            yield problem_at((name, "per_node", node), f"there is no node named '{node}'", _suggest(node, nodes))
        elif not declaration.selector and not declaration.concerns(node):
            yield problem_at((name, "per_node", node), f"{node} is not among this entry's `nodes`", "add it there")


def _check_on_change(name: str, declaration: Declaration, classes: Classes) -> Iterator[Problem]:
    """Report the actions that are repeated, or that some version of their class could not run."""
    for index, trigger in enumerate(declaration.on_change):
        path = (name, "on_change", index)
        if not classes.get(trigger.cls):
            message = f"no online node has a class '{trigger.cls}'"
            yield problem_at((*path, "class"), message, "see `covey resource classes`")
        elif trigger in declaration.on_change[:index]:
            yield problem_at(path, f"{trigger} is listed twice")
        try:
            for description in classes.get(trigger.cls, ()):
                _check_trigger(trigger, description)
        except CoveyError as error:
            # The hint "nothing was run" is meant for a request to run the action, and would mislead in a plan.
            yield problem_at(path, error.message, error.hint.removeprefix("nothing was run"))


def _check_order(declarations: Mapping[str, Declaration], classes: Classes) -> Iterator[Problem]:
    """Report the names in `after` that are not declared, and a cycle."""
    for name, declaration in declarations.items():
        for index, other in enumerate(declaration.after):
            if other not in declarations:
                message = f"{name} comes after '{other}', but there would be no declaration of that name"
                hint = _suggest(other, list(declarations)) or "declare it, or remove it from `after`"
                yield problem_at((name, "after", index), message, hint)
    depends = {cls: {other for each in variants for other in each.depends} for cls, variants in classes.items()}
    if cycle := find_cycle(declarations, depends):
        # The error is shown at an `after` that is part of the cycle, since that is what the user can change.
        with_after = [name for name in cycle if set(declarations[name].after) & set(cycle)]
        name = with_after[0] if with_after else cycle[0]
        message = f"these declarations wait for each other: {' -> '.join([*cycle, cycle[0]])}"
        yield problem_at((name, "after"), message, "a declaration also follows those of the classes in its `depends`")


def _check_trigger(trigger: Trigger, description: ClassDescription) -> None:
    """Raise CoveyError unless a node with this version of the class could run the action."""
    if (action := description.action(trigger.action)) is None:
        raise unknown_action_error(description, trigger.action)
    for name in trigger.arguments:
        if (argument := action.argument(name)) and argument.has_secrets:
            message = f"the argument {name} is sensitive, and every local user can read the cluster's settings"
            raise BadAttribute(message, "give the secret to the controller as an option")
    checked_arguments(description, action, trigger.arguments, as_text=True)
    try:
        if trigger.key or description.key:  # A class without key attributes needs no `key`.
            parse_key(description, trigger.key)
    except ValueError:
        hint = f"its key is {','.join(description.key)}" if description.key else "omit `key`"
        raise BadAttribute(f"'{trigger.key}' is not a key of {trigger.cls}", hint) from None


def _suggest(word: str, known: Sequence[str]) -> str:
    match = closest_match(word, known)
    return f"did you mean {match}?" if match else ""
