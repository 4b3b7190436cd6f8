"""Checks the section against the running cluster: its limits, its classes and their validators."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from .....bus.messages import Role
from .....bus.rpc.client import Client
from .....config.loading.findings import Problem
from .....controllers.runtime.lifecycle import VALIDATION_SECONDS
from .....controllers.schema.classes import from_wire
from .....errors import CoveyError
from ....resources.actors.directory import ActorDirectory
from ....resources.change_roles import requires_admin
from ....resources.rpc.class_variants import ClassVariants
from ....sections.plan import ClusterFile
from ....sections.section import excuse_missing
from ..model.actors import Actors
from ..model.declaration import MAX_DECLARATIONS, MAX_SECTION_BYTES
from ..model.selectors import LabelsByNode, bind_selectors
from .parsing import Entries, as_declarations, problem_at
from .resource_checks import ClassVersion, find_problems
from .validators import run_validator, warn_unchecked

_Classes = Mapping[str, Sequence[ClassVersion]]


@dataclass
class ClusterCheck:
    """The check of one file. `entries` are all declarations after the apply, of which it has `changed` some.

    `actors` has the cluster-scoped classes. `file.classes` has the classes of the controllers whose settings the same
    file changes. `variants` knows the classes that the online nodes have now, in all their versions.
    """

    bus: Client
    variants: ClassVariants
    file: ClusterFile
    entries: Entries
    changed: Sequence[str]
    actors: Actors
    labels: LabelsByNode

    def __post_init__(self) -> None:
        self._declarations = bind_selectors(as_declarations(self.entries), self.labels)
        if self.file.is_rollback:
            # The old settings may be from before a class was cluster-scoped. Naming nodes is an error for such a class.
            self._declarations |= {
                name: msgspec.structs.replace(each, nodes=(), selector={}, per_node={})
                for name, each in self._declarations.items()
                if each.cls in self.actors
            }

    async def run(self, nodes: Mapping[str, int], former_nodes: Collection[str]) -> list[Problem]:
        """Return the errors and warnings. `nodes` has the numbers by name. `former_nodes` may be named too."""
        if refusal := self._check_limits():
            return [refusal]
        classes = await self._fetch_classes(nodes)
        # These are the names of all classes, from which a misspelt one gets a suggestion.
        known = [*self.variants.table.variants(), *self.file.classes]
        found = find_problems(self._declarations, self.changed, classes, known, [*nodes, *former_nodes])
        # `found` is a generator, so the checks run in the thread and do not block the event loop.
        problems = await self._explain_missing_classes(await asyncio.to_thread(list, found))
        deadline = asyncio.get_running_loop().time() + VALIDATION_SECONDS
        for cls in sorted(classes):
            if not any(problem.severity == "error" for problem in problems):
                problems += await self._validate(cls, classes[cls], deadline)
        return problems

    def _check_limits(self) -> Problem | None:
        if (count := len(self.entries)) > MAX_DECLARATIONS:
            return problem_at((), f"there would be {count} declarations; the limit is {MAX_DECLARATIONS}")
        if (size := len(msgspec.json.encode(self.entries))) > MAX_SECTION_BYTES:
            return problem_at((), f"the declarations would take {size} bytes; the limit is {MAX_SECTION_BYTES}")
        return None

    async def _fetch_classes(self, nodes: Mapping[str, int]) -> _Classes:
        """Return the classes that the check needs, as they will be once the file's controller settings apply."""
        names = {number: name for name, number in nodes.items()}
        changed = [self._declarations[name] for name in self.changed]
        needed = {each.cls for each in changed} | {trigger.cls for each in changed for trigger in each.on_change}
        if any(each.after for each in self._declarations.values()):  # A cycle may lead through any class.
            needed |= {each.cls for each in self._declarations.values()}
        classes = {}
        for cls in needed:
            if planned := self.file.classes.get(cls):
                classes[cls] = [ClassVersion(from_wire(planned.description), set(nodes))]
            elif cls in self.variants.table.variants():
                classes[cls] = [
                    ClassVersion(description, {names[number] for number in numbers if number in names})
                    for description, numbers in await self.variants.fetch_variants(cls)
                ]
        return classes

    async def _explain_missing_classes(self, problems: list[Problem]) -> list[Problem]:
        """Return the problems, with the possible causes added to each error about a missing class.

        The hint names the controllers that have failed. The error also becomes a mere warning if the file changes
        controller settings that the caller's role may not try out, since those settings may add the class.
        """
        if not any(map(_is_missing_class, problems)):
            return problems
        failures = await self.variants.describe_failed_controllers()
        explained = []
        for problem in problems:
            if _is_missing_class(problem):
                if failures:
                    problem = problem._replace(hint=f"{failures}\nif it is another class, {problem.hint}")
                problem = excuse_missing(self.file, problem)
            explained.append(problem)
        return explained

    async def _validate(self, cls: str, versions: Sequence[ClassVersion], deadline: float) -> list[Problem]:
        """Have the changed declarations of a class checked by its controller's validator.

        The validator of a cluster-scoped class runs on its actor's node. Otherwise this node is preferred. `deadline`
        is a time of the event loop.
        """
        changed = {name: self._declarations[name] for name in self.changed if self._declarations[name].cls == cls}
        if not changed or not versions:
            return []
        if cls in self.file.classes:
            return []  # The running controller lacks this file's settings. The plan shows these changes as unknown.
        if self.file.role < Role.ADMIN and any(requires_admin(each.description) for each in versions):
            return []  # A validator runs as the daemon's user. The plan says that it needs an admin.
        description = versions[0].description  # This node's version comes first, if it has one.
        nodes = self.variants.nodes(cls)
        if description.cluster_scoped:
            try:
                nodes = [await ActorDirectory(self.bus, self.variants.table).require(description.controller)]
            except CoveyError as error:
                return [warn_unchecked(cls, list(changed), error.message)]
        if (own := self.bus.node.number) in nodes:
            return await run_validator(self.bus, description, changed, own, deadline)
        if not nodes or any(attribute.type == "content" for attribute in description.attributes):
            # New contents are staged only on this node, so another node's validator could not read them.
            return [warn_unchecked(cls, list(changed), "it does not run on this node")]
        return await run_validator(self.bus, description, changed, min(nodes), deadline)


def _is_missing_class(problem: Problem) -> bool:
    """Return whether no online node has a class. That is the only error at the key `class`."""
    return problem.severity == "error" and problem.path[-1:] == ("class",)
