"""Has the validators of controllers check declarations that are not stored yet.

A validator that does not answer refuses nothing, since the nodes check each change in their turn. But it has not
approved anything either, so the plan then says which declarations it has not checked.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import (
    Declaration,
    interpret,
    is_built_in_file,
    split_by_node,
)
from covey.components.management.declared.model.references import VARIABLES, find_references
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.controllers.runtime.interface import call_controller
from covey.controllers.runtime.lifecycle import VALIDATION_SECONDS, WARNING_PREFIX
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.file_declarations import UNKNOWN_VALUE
from covey.controllers.schema.queries import AssignedResource
from covey.errors import CoveyError, Timeout

from .parsing import problem_at, warning_at

BATCH_SIZE = 100
"""The resources per call of a validator. If the time runs out, the results of the earlier calls remain."""


class Candidate(NamedTuple):
    """A resource for a validator, and the name of its declaration. One with `per_node` has several."""

    name: str
    resource: AssignedResource


async def run_validator(
    bus: Client, description: ClassDescription, declarations: Mapping[str, Declaration], node: int, deadline: float
) -> list[Problem]:
    """Return what a class's validator on a node finds until the loop's time `deadline`, and what it has not checked."""
    candidates = await asyncio.to_thread(list_candidates, description, declarations)
    messages: list[str] = []
    unchecked = []
    try:
        # Each candidate gets a message, empty without an objection, so their number shows how far the validator is.
        while batch := candidates[len(messages) : len(messages) + BATCH_SIZE]:
            timeout = deadline - asyncio.get_running_loop().time()
            if timeout <= 0:
                raise Timeout(f"the validators of a file may take {VALIDATION_SECONDS:g} s in all")
            validator = call_controller(bus, service=f"controller.{description.controller}", node=node, timeout=timeout)
            messages += await validator.validate(cls=description.name, items=[each.resource for each in batch])
    except CoveyError as error:
        names = [candidate.name for candidate in candidates[len(messages) :]]
        unchecked.append(warn_unchecked(description.name, names, error.message))
    return as_problems(candidates[: len(messages)], messages, declarations) + unchecked


def warn_unchecked(cls: str, names: Sequence[str], reason: str) -> Problem:
    """Return the warning that a validator has not checked some declarations. It is placed at the first."""
    listed = format_some(list(dict.fromkeys(names)))
    return warning_at((names[0], "class"), f"the controller of {cls} has not checked {listed}: {reason}")


def list_candidates(description: ClassDescription, declarations: Mapping[str, Declaration]) -> list[Candidate]:
    """Return what a validator gets for some declarations. Unknown or unfitting values are left out."""
    candidates = []
    for name, declaration in declarations.items():
        # With `per_node`, the common values alone may be incomplete. So they are checked by themselves only if `nodes`
        # lists a node without overrides, and not for the cluster's other nodes.
        for written in split_by_node(declaration, nodes=()).values():
            part = _with_stand_ins(written) if is_built_in_file(description) else written
            if part.references:
                continue
            with suppress(CoveyError):
                target = interpret(description, part.values)
                candidates.append(Candidate(name, AssignedResource(target.key, target.values)))
    return candidates


def _with_stand_ins(declaration: Declaration) -> Declaration:
    """Give a template a stand-in for each reference within its variables, so that its validator can check all else."""
    variables = find_references({VARIABLES: declaration.values.get(VARIABLES)})
    return declaration.resolve({reference: UNKNOWN_VALUE for path, reference in variables if len(path) > 1})


def as_problems(
    candidates: Sequence[Candidate], messages: Iterable[str], declarations: Mapping[str, Declaration]
) -> list[Problem]:
    """Turn a validator's message for each candidate into an error and warnings. Equal messages count once.

    The lines of a message that begin with `WARNING_PREFIX` are warnings. All other lines form one error.
    """
    problems = []
    names = [candidate.name for candidate in candidates]
    for name, message in dict.fromkeys(zip(names, messages, strict=True)):
        lines = message.splitlines()
        if error := "\n".join(line for line in lines if not line.startswith(WARNING_PREFIX)):
            problems.append(problem_at(_path_of(error, name, declarations[name]), error))
        warnings = [line.removeprefix(WARNING_PREFIX) for line in lines if line.startswith(WARNING_PREFIX)]
        for warning in filter(None, warnings):
            problems.append(warning_at(_path_of(warning, name, declarations[name]), warning))
    return problems


def _path_of(message: str, name: str, declaration: Declaration) -> tuple[str, ...]:
    """Return where a message belongs. One that begins with a declared attribute is placed there."""
    first_word = message.split(" ", maxsplit=1)[0].removesuffix(":")
    if first_word in declaration.values:
        return (name, "values", first_word)
    return (name, "values")
