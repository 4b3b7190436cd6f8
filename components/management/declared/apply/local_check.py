"""Checks the section without a cluster, for `covey cluster check`."""

from collections.abc import Callable, Iterator, Mapping

from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.store.content_values import resolve_contents, warn_about_secrets
from covey.components.sections.plan import ClusterFile
from covey.components.sections.section import unverified
from covey.config.loading.findings import Finding, Problem
from covey.controllers.schema.classes import ClassDescription, from_wire
from covey.controllers.schema.queries import AssignedResource

from .file_modes import find_private_sources
from .parsing import as_declarations, parse_section
from .reference_checks import with_near_misses, with_sources
from .resource_checks import ClassVersion, find_problems, warn_about_octal_numbers
from .validators import as_problems, list_candidates

Validate = Callable[[ClassDescription, list[AssignedResource], Mapping[str, bytes]], list[str]]
"""Returns a validator's message for each resource, given the contents by reference."""


def check_declarations(
    file: ClusterFile, contents: Mapping[str, bytes], validate: Validate, class_hint: str
) -> list[Finding]:
    """Validate the section with the classes in `file.classes`. `class_hint` may say why others are missing."""
    parsed, entries = parse_section(file)
    descriptions = {cls: from_wire(planned.description) for cls, planned in file.classes.items()}
    # Without a cluster, no entries are stored, so each one counts as changed.
    resolved = resolve_contents(entries, descriptions, file.sources, stored={})
    declarations = as_declarations({name: with_sources(entry) for name, entry in resolved.entries.items()})
    problems = [
        *resolved.problems,
        *warn_about_secrets(resolved, file.sources),
        # An apply accepts such an entry if the cluster already has it.
        *(each._replace(severity="warning") for each in find_private_sources(entries, file.sources)),
        *_check_against_classes(declarations, descriptions, class_hint),
        *warn_about_octal_numbers(entries, {cls: [each] for cls, each in descriptions.items()}),
    ]
    # The second part of a path is the name of its declaration.
    invalid = {each.path[1] for each in problems if each.severity == "error" and len(each.path) > 1}
    for cls, description in descriptions.items():
        valid = {name: each for name, each in declarations.items() if each.cls == cls and name not in invalid}
        if candidates := list_candidates(description, valid):
            messages = validate(description, [each.resource for each in candidates], {**contents, **resolved.texts})
            problems += as_problems(candidates, messages, declarations)
    return parsed.findings(with_near_misses(problems, resolved.entries, entries, {**contents, **resolved.texts}))


def _check_against_classes(
    declarations: Mapping[str, Declaration], descriptions: Mapping[str, ClassDescription], class_hint: str
) -> Iterator[Problem]:
    """Check all declarations. An unknown class or declaration is only a warning, since the cluster may have it."""
    # The named nodes are taken to exist, except "all", so that `nodes: [all]` is still reported as a mistake.
    nodes = {node for each in declarations.values() for node in (*each.named_nodes, *each.per_node)} - {"all"}
    classes = {cls: [ClassVersion(description, nodes)] for cls, description in descriptions.items()}
    for problem in find_problems(declarations, list(declarations), classes, list(classes), sorted(nodes)):
        match problem.path:
            case (_, str(name), "class") if declarations[name].cls not in classes:
                yield unverified(problem.path, f"the class '{declarations[name].cls}'", class_hint or problem.hint)
            case (_, str(name), "on_change", int(index), "class"):
                yield unverified(problem.path, f"the class '{declarations[name].on_change[index].cls}'", class_hint)
            case (_, str(name), "after", int(index)) if declarations[name].after[index] not in declarations:
                yield unverified(problem.path, f"the declaration '{declarations[name].after[index]}'")
            case (_, str(name), _, _, *_, "resource") if missing := set(declarations[name].sources) - {*declarations}:
                yield unverified(problem.path, f"the declaration '{min(missing)}'", problem.hint)
            case _:
                yield problem
