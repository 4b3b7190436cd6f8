"""Has the validators of controllers check declarations that are not stored yet."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ....bus.rpc.client import Client
from ....controllers.runtime.interface import call_controller
from ....controllers.runtime.lifecycle import WARNING_PREFIX
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.queries import AssignedResource
from ....errors import CoveyError
from ..model.declaration import Declaration, interpret, split_by_node
from .parsing import problem_at, warning_at

if TYPE_CHECKING:
    from ....config.loading.error_locator import Problem

TIMEOUT_SECONDS = 10.0


class Candidate(NamedTuple):
    """A resource for a validator, and the name of its declaration. One with `per_node` has several."""

    name: str
    resource: AssignedResource


async def run_validator(
    bus: Client, description: ClassDescription, declarations: Mapping[str, Declaration]
) -> list[Problem]:
    """Return what a class's validator finds. A controller that does not respond rejects nothing yet."""
    with suppress(CoveyError):
        candidates = await asyncio.to_thread(list_candidates, description, declarations)
        controller = call_controller(bus, service=f"controller.{description.controller}", timeout=TIMEOUT_SECONDS)
        messages = await controller.validate(cls=description.name, items=[each.resource for each in candidates])
        return as_problems(candidates, messages, declarations)
    return []


def list_candidates(description: ClassDescription, declarations: Mapping[str, Declaration]) -> list[Candidate]:
    """Return what a validator gets for some declarations. Values that do not fit the class are left out."""
    candidates = []
    for name, declaration in declarations.items():
        # The common values alone may be incomplete if there are overrides, so they count only on a listed node.
        for part in split_by_node(declaration, ()).values():
            with suppress(CoveyError):
                target = interpret(description, part.values)
                candidates.append(Candidate(name, AssignedResource(target.key, target.values)))
    return candidates


def as_problems(
    candidates: Sequence[Candidate], messages: Iterable[str], declarations: Mapping[str, Declaration]
) -> list[Problem]:
    """Turn a validator's message for each candidate into an error and warnings. Equal messages count once."""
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
