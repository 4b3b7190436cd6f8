"""Checks declarations against their classes, the nodes and each other. It needs no cluster.

A cluster-scoped class has its resources on no particular node. One node at a time, the *actor* of its controller,
changes them. The selectors here are bound: see `model/selectors.py`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from covey.components.management.declared.model.declaration import Classes, Declaration, Trigger, split_by_node
from covey.components.management.declared.model.order import find_cycle
from covey.components.management.declared.model.packages import is_package_class, list_controllers
from covey.components.management.declared.model.selectors import LabelsByNode
from covey.components.management.declared.node.reporting.controller_view import parse_key
from covey.components.records.declarations import list_places
from covey.config.hints.suggestions import format_some
from covey.config.labels import explain_no_match, matches
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import ClassDescription, resource_id
from covey.controllers.schema.conformance import checked_arguments, unknown_action_error
from covey.controllers.schema.file_declarations import find_forbidden_overrides
from covey.controllers.schema.key_notation import OTHER_UNIT_SUFFIXES, UNIT_CLASS
from covey.controllers.schema.values import octal_warnings
from covey.errors import BadAttribute, CoveyError
from msgspec.structs import replace

from .parsing import Entries, problem_at, suggest, warning_at
from .reference_checks import check_references, find_actor

CONFIGURED_RESOURCES = {"exec": "`exec.resources` in its class", "ocf": "`controllers.ocf.options.agents`"}
"""The controllers whose resources are listed in their settings, and where.

Such a class can define or set a resource only if its `change_role` is admin.
"""


class ClassVersion(NamedTuple):
    """A description of a class, and the names of the nodes that use it. Nodes may have different plugin versions."""

    description: ClassDescription
    nodes: set[str]


_Owners = dict[tuple[str, str], list[tuple[str, Declaration]]]
"""The declarations that have been seen for each resource, with their names, by its class and its id."""


def find_problems(
    declarations: Mapping[str, Declaration],
    changed: Sequence[str],
    classes: Mapping[str, Sequence[ClassVersion]],
    known_classes: Sequence[str],
    nodes: Sequence[str],
) -> Iterator[Problem]:
    """Check the changed declarations against the nodes, their classes and the other declarations.

    `known_classes` serves only to suggest a name.
    """
    descriptions = {cls: [each.description for each in versions] for cls, versions in classes.items()}
    yield from check_references(declarations, changed, descriptions, nodes)
    for name in changed:
        yield from _check_unit_names(name, declarations[name])
        yield from _check_per_node(name, declarations[name], nodes)
        yield from _check_on_change(name, declarations[name], descriptions)
    yield from _check_order(declarations, descriptions)

    # The unchanged declarations only fill `owners`. They go first, so that a duplicate is reported at the changed one.
    owners: _Owners = {}
    changed_names = set(changed)
    for name, declaration in declarations.items():
        if name not in changed_names:
            _check_resources(name, declaration, classes.get(declaration.cls, []), nodes, owners)
    for name in changed:
        declaration = declarations[name]
        versions = classes.get(declaration.cls, [])
        yield from _check_scopes(name, declarations, descriptions)
        yield from _check_class(name, declaration.cls, versions, known_classes)
        yield from _warn_of_short_timeout(name, declaration, versions)
        yield from _check_nodes(name, declaration, nodes)
        yield from _check_resources(name, declaration, versions, nodes, owners)


def find_misfits(
    name: str, declaration: Declaration, classes: Mapping[str, Sequence[ClassVersion]], nodes: Sequence[str]
) -> Iterator[tuple[str, Problem]]:
    """Yield each error that new versions of some classes find in a stored declaration, together with that class."""
    if versions := classes.get(declaration.cls):
        for problem in _check_resources(name, declaration, versions, nodes, owners={}):
            yield declaration.cls, problem
    for index, trigger in enumerate(declaration.on_change):
        try:
            for version in classes.get(trigger.cls, ()):
                _check_trigger(trigger, version.description)
        except CoveyError as error:
            yield trigger.cls, problem_at((name, "on_change", index), error.message, error.hint)


def _warn_of_short_timeout(name: str, declaration: Declaration, versions: Sequence[ClassVersion]) -> Iterator[Problem]:
    """Warn if a rollout's `timeout` is shorter than the class's `settle`, the time that a change may take to appear.

    A node does not count that time against its own timeout, but the rollout does, and may give the turn up.
    """
    settle = max((each.description.settle or 0 for each in versions), default=0)
    if declaration.policy and settle > declaration.policy.timeout_seconds:
        message = f"a change of {declaration.cls} may take {settle:g} s to appear; give `timeout` at least that"
        yield warning_at((name, "rollout" if declaration.rollout else "on_change"), message)


def _check_class(
    name: str, cls: str, versions: Sequence[ClassVersion], known_classes: Sequence[str]
) -> Iterator[Problem]:
    """Report a class that is missing, or whose resources come from its controller's settings."""
    if not versions:
        yield problem_at((name, "class"), f"no online node has a class '{cls}'", _suggest(cls, known_classes))
        return
    description = versions[0].description
    if description.controller in CONFIGURED_RESOURCES and description.change_role != "admin":
        place = CONFIGURED_RESOURCES[description.controller]
        yield warning_at((name, "class"), f"the class {cls} cannot create or change a resource; list it under {place}")


def _check_resources(
    name: str, declaration: Declaration, versions: Sequence[ClassVersion], nodes: Sequence[str], owners: _Owners
) -> list[Problem]:
    """Check a declaration's values on each node, and add its resources to `owners`.

    It is also an error if another declaration in `owners` has the same resource on one of the same nodes.
    """
    problems: dict[str, Problem] = {}  # The key is what the problem is about, so that equal ones are merged.
    for node, part in split_by_node(declaration, nodes).items():  # "" stands for the nodes without overrides.
        overrides = declaration.per_node.get(node, {})
        place = (name, "per_node", node) if node else (name, "values")
        for attribute, message in find_forbidden_overrides(declaration.cls, overrides).items():
            problems[message] = problem_at((*place, attribute), message, "put it under `values`")
        try:
            identity = _check_values(part, versions)
        except BadAttribute as error:
            problems[error.message] = _place_error(error, name, place, part, overrides)
            continue
        if identity is None:
            continue
        others = owners.setdefault((declaration.cls, identity), [])
        duplicates = [other for other, each in others if other != name and _share_a_node(part, each)]
        if duplicates:
            hint = "declare it once, or for different nodes; --prune removes an entry that the file omits"
            problems[duplicates[0]] = problem_at(place, f"this resource is already declared as {duplicates[0]}", hint)
        others.append((name, part))
    return list(problems.values())


def _check_values(declaration: Declaration, versions: Sequence[ClassVersion]) -> str | None:
    """Check the values against each version of the class on the declaration's nodes, or else against all.

    Return what identifies the resource, or None if the class is not known. Raises BadAttribute.
    """
    in_use = [each for each in versions if any(map(declaration.concerns, each.nodes))]
    targets = []
    for description, nodes in in_use or versions:
        try:
            targets.append(declaration.interpret_known(description))
        except BadAttribute as error:
            # A class that has had several versions may accept the values in another one, so the error names this.
            if nodes and (len(versions) > 1 or description.version > 1):
                error.message += f" (in version {description.version} of the class, on {format_some(sorted(nodes))})"
            raise
    # Only the key matters here, so the id has the same node number everywhere, and the first version's key will do.
    return resource_id(node=0, key=targets[0].key) if targets else None


def _place_error(
    error: BadAttribute, name: str, place: tuple[str, ...], part: Declaration, overrides: Mapping[str, object]
) -> Problem:
    """Return an error in the values of `part` at the line where its attribute is written, or else at `place`.

    The error names either an `attribute` whose value is wrong, or some attributes that the class has `rejected`.
    """
    wrong_value = error.details.get("attribute")
    culprit = wrong_value or next(iter(error.details.get("rejected", ())), None)
    # The hint for rejected attributes is "nothing was defined", which would mislead in a plan.
    hint = error.hint if wrong_value else ""
    if culprit not in part.values:
        return problem_at(place, error.message, hint)
    path = (*place, culprit) if culprit in overrides else (name, "values", culprit)
    # `at_key` points at the name of a rejected attribute, instead of at its value.
    return problem_at(path, error.message, hint)._replace(at_key=wrong_value is None)


def _check_nodes(name: str, declaration: Declaration, nodes: Sequence[str]) -> Iterator[Problem]:
    """Report the entries of `nodes` that name no node, or that are repeated."""
    from covey.components.sections.declaration_entry import ALL_NODES_HINT

    for index, node in enumerate(declaration.named_nodes):
        if node not in nodes:
            hint = ALL_NODES_HINT if node == "all" else _suggest(node, nodes)
            yield problem_at((name, "nodes", index), f"there is no node named '{node}'", hint)
        elif node in declaration.nodes[:index]:
            yield problem_at((name, "nodes", index), f"the node {node} is listed twice")


def _share_a_node(first: Declaration, second: Declaration) -> bool:
    """Return whether two declarations apply to a common node, or would on every node that comes to match one."""
    if not first.nodes or not second.nodes:
        return True
    has_selectors = bool(first.selector and second.selector)
    if has_selectors and (matches(first.selector, second.selector) or matches(second.selector, first.selector)):
        return True
    return any(map(second.concerns, first.named_nodes))


def _suggest(word: str, known: Sequence[str]) -> str:
    """Return the hint for a name that was not found."""
    if word in known:  # A node has reported the class, but could not describe it.
        return "its controller does not respond; see `covey plugin ls`"
    return suggest(word, known) or f"available: {', '.join(sorted(set(known))[:20]) or 'none'}"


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


def _check_scopes(name: str, declarations: Mapping[str, Declaration], classes: Classes) -> Iterator[Problem]:
    """Yield the errors in a declaration that come from the scopes of its classes.

    A declaration and its `on_change` need the same actor, or none. A cluster-scoped declaration also cannot name nodes,
    or come `after` one that its actor does not apply, because an actor takes its turn alone. Only for a package
    does the actor wait until all nodes have it.
    """
    declaration = declarations[name]
    own_actor = find_actor(declaration.cls, classes)
    for index, trigger in enumerate(declaration.on_change):
        if find_actor(trigger.cls, classes) != own_actor:
            message = f"{name} and this action of {trigger.cls} are not carried out by the same node"
            hint = "with `scope: cluster`, both need classes of that scope and of one controller"
            yield problem_at((name, "on_change", index), message, hint)
    if not own_actor:
        return
    for key in ("nodes", "per_node"):
        if getattr(declaration, key):
            message = f"{declaration.cls} has `scope: cluster`, so its resources are on no particular node"
            yield problem_at((name, key), message, f"remove `{key}`")
    for index, other in enumerate(declaration.after):
        if other in declaration.sources:
            continue  # `reference_checks.py` has the rules for these.
        if other not in declarations or _is_package(declarations[other], classes):
            continue
        if find_actor(declarations[other].cls, classes) != own_actor:
            message = f"{name} has `scope: cluster`, so it can come only after others of that scope and controller"
            yield problem_at((name, "after", index), message, f"apply {other} first, and remove it from `after`")


def _is_package(declaration: Declaration, classes: Classes) -> bool:
    return any(map(is_package_class, classes.get(declaration.cls, ())))


def _after_packages(declarations: Mapping[str, Declaration], classes: Classes) -> dict[str, Declaration]:
    """Return the declarations, each with the packages that provide its class added to its `after`."""
    packages = {name: list_controllers(each) for name, each in declarations.items() if _is_package(each, classes)}
    result = {}
    for name, each in declarations.items():
        controllers = {description.controller for description in classes.get(each.cls, ())}
        providers = [package for package, brought in packages.items() if brought & controllers]
        result[name] = replace(each, after=(*each.after, *providers))
    return result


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
    if cycle := find_cycle(_after_packages(declarations, classes), depends):
        # The error is shown at an `after` that is part of the cycle, since that is what the user can change.
        with_after = [name for name in cycle if set(declarations[name].after) & set(cycle)]
        name = with_after[0] if with_after else cycle[0]
        message = f"these declarations wait for each other: {' -> '.join([*cycle, cycle[0]])}"
        hint = "a declaration also follows its plugin, those that it refers to, and the classes in its `depends`"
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
