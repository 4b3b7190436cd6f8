"""Checks the section against the running cluster: its limits, its classes and their validators."""

import asyncio
from collections.abc import Mapping, Sequence

import msgspec
from covey.bus.messages import Role
from covey.components.management.declared.model.declaration import (
    MAX_DECLARATIONS,
    MAX_SECTION_BYTES,
    SECTION,
    Declaration,
)
from covey.components.management.declared.model.selectors import bind_selectors
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.change_roles import requires_admin
from covey.components.sections.node_names import find_former_names, warn_of_former_names
from covey.components.sections.section import excuse_missing
from covey.config.loading.findings import Problem
from covey.controllers.runtime.lifecycle import VALIDATION_SECONDS
from covey.controllers.schema.classes import from_wire
from covey.errors import CoveyError
from msgspec.structs import replace

from .context import Apply
from .parsing import Entries, problem_at
from .resource_checks import ClassVersion, find_problems
from .validators import run_validator, warn_unchecked


async def check_against_cluster(apply: Apply, changed: Entries) -> list[Problem]:
    """Return the errors and warnings about an apply that creates or updates the entries `changed`."""
    file = apply.file
    # An entry may still name a node that has been renamed or undefined since. That is only a warning.
    former = await find_former_names(apply.bus, file, apply.stored_entries, apply.entries, apply.nodes)
    apply.plan.warnings += warn_of_former_names(SECTION, changed, former)
    # Unchanged entries are not checked again, so a dump still applies while a class is unavailable.
    # But an apply that only drops entries may drop one that another entry names in `after` or in a reference.
    has_order = any(each.after for each in apply.written.values())
    if not changed and not (apply.changed and has_order):
        return []
    if (count := len(apply.entries)) > MAX_DECLARATIONS:
        return [problem_at((), f"there would be {count} declarations; the limit is {MAX_DECLARATIONS}")]
    if (size := len(msgspec.json.encode(apply.entries))) > MAX_SECTION_BYTES:
        return [problem_at((), f"the declarations would take {size} bytes; the limit is {MAX_SECTION_BYTES}")]

    declarations = bind_selectors(apply.written, apply.labels)
    if file.is_rollback:
        # The old settings may be from before a class was cluster-scoped. Naming nodes is an error for such a class.
        scoped = {name: each for name, each in declarations.items() if each.cls in apply.actors}
        declarations |= {name: replace(each, nodes=(), selector={}, per_node={}) for name, each in scoped.items()}
    needed = {declarations[name].cls for name in changed}
    needed |= {trigger.cls for name in changed for trigger in declarations[name].on_change}
    if has_order:  # A cycle may lead through any class.
        needed |= {each.cls for each in declarations.values()}
    classes = {cls: await _fetch_versions(apply, cls) for cls in sorted(needed)}
    # These are the names of all classes, from which a misspelt one gets a suggestion.
    known = [*apply.variants.table.variants(), *file.classes]
    found = find_problems(declarations, list(changed), classes, known, [*apply.nodes, *former])
    # `found` is a generator, so the checks run in the thread and do not block the event loop.
    problems = await _explain_missing_classes(apply, await asyncio.to_thread(list, found))
    deadline = asyncio.get_running_loop().time() + VALIDATION_SECONDS
    for cls, versions in classes.items():
        own = {name: declarations[name] for name in changed if declarations[name].cls == cls}
        if own and versions and not any(problem.severity == "error" for problem in problems):
            problems += await _validate(apply, own, versions, deadline)
    return problems


async def _fetch_versions(apply: Apply, cls: str) -> list[ClassVersion]:
    """Return the versions of a class as they will be once the file's controller settings and plugins apply."""
    shipped = [
        ClassVersion(from_wire(description), set(plugin.nodes))
        for plugin in apply.file.plugins
        for description in plugin.classes
        if description["name"] == cls
    ]
    if planned := apply.file.classes.get(cls):
        return shipped or [ClassVersion(from_wire(planned.description), set(apply.nodes))]
    running = [
        ClassVersion(description, {name for name, number in apply.nodes.items() if number in numbers})
        for description, numbers in await apply.variants.fetch_variants(cls)
    ]
    return running or shipped


async def _explain_missing_classes(apply: Apply, problems: list[Problem]) -> list[Problem]:
    """Return the problems, with the possible causes added to each error about a missing class.

    The hint names the controllers that have failed. The error also becomes a mere warning if the file changes
    controller settings that the caller's role may not try out, since those settings may add the class.
    """
    # That no online node has a class is the only error at the key `class`.
    missing = {each.path for each in problems if each.severity == "error" and each.path[-1:] == ("class",)}
    failures = await apply.variants.describe_failed_controllers() if missing else ""

    def explain(problem: Problem) -> Problem:
        hint = f"{failures}\nif it is another class, {problem.hint}" if failures else problem.hint
        return excuse_missing(apply.file, problem._replace(hint=hint))

    return [explain(each) if each.path in missing and each.severity == "error" else each for each in problems]


async def _validate(
    apply: Apply, changed: Mapping[str, Declaration], versions: Sequence[ClassVersion], deadline: float
) -> list[Problem]:
    """Have the changed declarations of a class checked by its controller's validator.

    The validator of a cluster-scoped class runs on its actor's node. Otherwise this node is preferred. `deadline`
    is a time of the event loop.
    """
    description = versions[0].description  # This node's version comes first, if it has one.
    cls = description.name
    if cls in apply.file.classes:
        return []  # The running controller lacks this file's settings. The plan shows these changes as unknown.
    if apply.file.role < Role.ADMIN and any(requires_admin(each.description) for each in versions):
        return []  # A validator runs as the daemon's user. The plan says that it needs an admin.
    nodes = apply.variants.nodes(cls)
    if description.cluster_scoped:
        try:
            nodes = [await ActorDirectory(apply.bus, apply.variants.table).require(description.controller)]
        except CoveyError as error:
            return [warn_unchecked(cls, list(changed), error.message)]
    if (own := apply.bus.node.number) in nodes:
        return await run_validator(apply.bus, description, changed, own, deadline)
    if not nodes or any(attribute.type == "content" for attribute in description.attributes):
        # New contents are staged only on this node, so another node's validator could not read them.
        return [warn_unchecked(cls, list(changed), "it does not run on this node")]
    return await run_validator(apply.bus, description, changed, min(nodes), deadline)
