"""Checks the keys `nodes`, `per_node`, `after`, `on_change` and `rollout` of the declarations in a file.

A cluster-scoped class has its resources on no particular node. One node at a time, the *actor* of its controller,
changes them. `actors` maps each such class to its controller. The selectors here are bound: see `model/selectors.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from .....config.labels import explain_no_match
from .....config.loading.findings import Problem
from .....config.utilities.suggestions import closest_match, format_some
from .....controllers.schema.classes import ClassDescription
from .....controllers.schema.conformance import checked_arguments, unknown_action_error
from .....controllers.schema.key_notation import OTHER_UNIT_SUFFIXES, UNIT_CLASS
from .....controllers.schema.values import octal_warnings
from .....errors import BadAttribute, CoveyError
from ....interfaces.declarations import list_places
from ..model.actors import Actors
from ..model.declaration import Declaration, Trigger, has_secret_file
from ..model.order import find_cycle
from ..model.selectors import LabelsByNode
from ..node.reporting.controller_view import parse_key
from .context import Classes
from .parsing import Entries, problem_at, warning_at


def needs_admin(before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> bool:
    """Return whether a change makes the nodes read a secret file, or concerns a command that they run as a check.

    `before` and `after` are the entry, or None where it does not exist. `has_secret_file` finds `{file: PATH}`.
    """
    if any(entry and entry.get("rollout", {}).get("check") for entry in (before, after)):
        return True
    all_values = [after["values"], *after.get("per_node", {}).values()] if after else []
    return any(has_secret_file(value) for values in all_values for value in values.values())


def find_mistakes(
    declarations: Mapping[str, Declaration],
    changed: Collection[str],
    classes: Classes,
    nodes: Sequence[str],
) -> Iterator[Problem]:
    """Check the changed declarations, and the order of all."""
    actors = {cls: each.controller for cls, versions in classes.items() for each in versions if each.cluster_scoped}
    for name in changed:
        declaration = declarations[name]
        yield from _check_unit_names(name, declaration)
        yield from _check_per_node(name, declaration, nodes)
        yield from _check_on_change(name, declaration, classes)
    yield from _check_order(declarations, classes)
    for name in changed:
        yield from _check_scopes(name, declarations, actors)


def warn_of_unmatched(
    declarations: Mapping[str, Declaration], names: Iterable[str], labels: LabelsByNode
) -> Iterator[Problem]:
    """Warn about the named declarations whose selectors match no node, or not one that their `per_node` names.

    Neither is an error, because a node may get the labels later.
    """
    warned: list[dict[str, str]] = []
    for name in names:
        declaration = declarations[name]
        if not declaration.selector:
            continue
        if declaration.named_nodes:
            for node in sorted((declaration.per_node.keys() & labels.keys()) - set(declaration.nodes)):
                yield warning_at((name, "per_node", node), f"{node} lacks the labels in `nodes`, so this has no effect")
        elif declaration.selector not in warned:
            warned.append(declaration.selector)
            yield warning_at((name, "nodes"), "; ".join(explain_no_match(declaration.selector, labels.values())))


def _check_scopes(name: str, declarations: Mapping[str, Declaration], actors: Actors) -> Iterator[Problem]:
    """Yield the errors in a declaration that come from the scopes of its classes.

    A declaration and its `on_change` need the same actor, or none. A cluster-scoped declaration also cannot name nodes,
    or come `after` one that its actor does not apply, because an actor takes its turn alone.
    """
    declaration = declarations[name]
    own_actor = actors.get(declaration.cls)
    for index, trigger in enumerate(declaration.on_change):
        if actors.get(trigger.cls) != own_actor:
            message = f"{name} and this action of {trigger.cls} are not carried out by the same node"
            hint = "with `scope: cluster`, both need classes of that scope and of one controller"
            yield problem_at((name, "on_change", index), message, hint)
    if own_actor is None:
        return
    for key in ("nodes", "per_node"):
        if getattr(declaration, key):
            message = f"{declaration.cls} has `scope: cluster`, so its resources are on no particular node"
            yield problem_at((name, key), message, f"remove `{key}`")
    for index, other in enumerate(declaration.after):
        if other in declaration.sources:
            continue  # `reference_checks.py` has the rules for these.
        if other in declarations and actors.get(declarations[other].cls) != own_actor:
            message = f"{name} has `scope: cluster`, so it can come only after others of that scope and controller"
            yield problem_at((name, "after", index), message, f"apply {other} first, and remove it from `after`")


def describe_ignored_nodes(declarations: Mapping[str, Declaration], actors: Actors) -> list[str]:
    """Return a warning if some declarations name nodes although their classes are cluster-scoped."""
    names = sorted(name for name, each in declarations.items() if each.cls in actors and (each.nodes or each.per_node))
    message = "`nodes` and `per_node` are ignored for a class with `scope: cluster`; remove them from"
    return [f"{message} {format_some(names)}"] if names else []


def warn_about_octal_numbers(entries: Entries, classes: Classes) -> Iterator[Problem]:
    """Yield a warning for each integer that is written like 0644, since it is read as decimal and not as octal."""
    for place in list_places(entries):
        for description in classes.get(place.cls, ())[:1]:  # One version tells which attributes are integers.
            field = description.attribute(description.current_name(place.attribute))
            for warning in octal_warnings(place.value, field):
                yield place.problem(warning, severity="warning")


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
            yield problem_at((name, "per_node", node), f"there is no node named '{node}'", suggest(node, nodes))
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
            yield problem_at(path, error.message, error.hint)


def _check_order(declarations: Mapping[str, Declaration], classes: Classes) -> Iterator[Problem]:
    """Report the names in `after` that are not declared, and a cycle."""
    for name, declaration in declarations.items():
        for index, other in enumerate(declaration.after):
            if other not in declarations and other not in declaration.sources:
                message = f"{name} comes after '{other}', but there would be no declaration of that name"
                hint = suggest(other, list(declarations)) or "declare it, or remove it from `after`"
                yield problem_at((name, "after", index), message, hint)
    depends = {cls: {other for each in variants for other in each.depends} for cls, variants in classes.items()}
    if cycle := find_cycle(declarations, depends):
        # The error is shown at an `after` that is part of the cycle, since that is what the user can change.
        with_after = [name for name in cycle if set(declarations[name].after) & set(cycle)]
        name = with_after[0] if with_after else cycle[0]
        message = f"these declarations wait for each other: {' -> '.join([*cycle, cycle[0]])}"
        hint = "a declaration also follows those that it refers to, and those of the classes in its `depends`"
        is_by_reference = not set(cycle).isdisjoint(declarations[name].sources)
        yield problem_at((name, "values" if is_by_reference else "after"), message, hint)


def _check_trigger(trigger: Trigger, description: ClassDescription) -> None:
    """Raise CoveyError unless a node with this version of the class could run the action."""
    if (action := description.action(trigger.action)) is None:
        raise unknown_action_error(description, trigger.action)
    for name in trigger.arguments:
        if (argument := action.argument(name)) and argument.has_secrets:
            message = f"the argument {name} is sensitive, and every operator can read the cluster's settings"
            raise BadAttribute(message, "give the secret to the controller as an option")
    try:
        checked_arguments(description, action, trigger.arguments, as_text=True)
    except BadAttribute as error:  # Its hint is meant for a request to run the action, and would mislead in a plan.
        raise BadAttribute(error.message, "") from None
    try:
        if trigger.key or description.key:  # A class without key attributes needs no `key`.
            parse_key(description, trigger.key)
    except ValueError:
        hint = f"its key is {','.join(description.key)}" if description.key else "omit `key`"
        raise BadAttribute(f"'{trigger.key}' is not a key of {trigger.cls}", hint) from None


def suggest(word: str, known: Sequence[str]) -> str:
    """Return the hint for a name that may be misspelt, or ""."""
    match = closest_match(word, known)
    return f"did you mean {match}?" if match else ""
