"""Checks declarations against their classes, the nodes and each other. It needs no cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from .....config.labels import matches
from .....config.loading.findings import Problem
from .....config.utilities.suggestions import closest_match, format_some
from .....controllers.schema.classes import ClassDescription, resource_id
from .....controllers.schema.file_declarations import find_forbidden_overrides
from .....errors import BadAttribute
from ..model.declaration import Declaration, split_by_node
from .parsing import problem_at, warning_at
from .reference_checks import check_references
from .validation import find_mistakes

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
    yield from find_mistakes(declarations, changed, descriptions, nodes)

    # The unchanged declarations only fill `owners`. They go first, so that a duplicate is reported at the changed one.
    owners: _Owners = {}
    changed_names = set(changed)
    for name, declaration in declarations.items():
        if name not in changed_names:
            _check_resources(name, declaration, classes.get(declaration.cls, []), nodes, owners)
    for name in changed:
        declaration = declarations[name]
        versions = classes.get(declaration.cls, [])
        yield from _check_class(name, declaration.cls, versions, known_classes)
        yield from _warn_of_short_timeout(name, declaration, versions)
        yield from _check_nodes(name, declaration, nodes)
        yield from _check_resources(name, declaration, versions, nodes, owners)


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
    from ....sections.declaration_entry import ALL_NODES_HINT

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
    match = closest_match(word, known)
    if match == word:  # A node has reported the class, but could not describe it.
        return "its controller does not respond; see `covey plugin ls`"
    if match:
        return f"did you mean {match}?"
    return f"available: {', '.join(sorted(set(known))[:20]) or 'none'}"
