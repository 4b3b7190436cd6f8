"""Checks what a declaration may say if its class, or one that it refers to, is cluster-scoped. Pure: no I/O.

Such a class has its resources on no particular node. One node at a time, the *actor* of its controller, changes them.
`actors` maps each such class to its controller.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from .....config.utilities.suggestions import format_some
from ..model.actors import Actors
from ..model.declaration import Declaration
from .parsing import problem_at

if TYPE_CHECKING:
    from .....config.loading.error_locator import Problem


def find_scope_mistakes(
    declarations: Mapping[str, Declaration], changed: Collection[str], actors: Actors
) -> Iterator[Problem]:
    """Yield the errors in the changed declarations that come from the scopes of their classes.

    A declaration and its `on_change` need the same actor, or none. A cluster-scoped declaration also cannot name nodes,
    or come `after` one that its actor does not apply, because an actor takes its turn alone.
    """
    for name in changed:
        declaration = declarations[name]
        own_actor = actors.get(declaration.cls)
        for index, trigger in enumerate(declaration.on_change):
            if actors.get(trigger.cls) != own_actor:
                message = f"{name} and this action of {trigger.cls} are not carried out by the same node"
                hint = "with `scope: cluster`, both need classes of that scope and of one controller"
                yield problem_at((name, "on_change", index), message, hint)
        if own_actor is None:
            continue
        for key in _list_node_keys(declaration):
            message = f"{declaration.cls} has `scope: cluster`, so its resources are on no particular node"
            yield problem_at((name, key), message, f"remove `{key}`")
        for index, other in enumerate(declaration.after):
            if other in declarations and actors.get(declarations[other].cls) != own_actor:
                message = f"{name} has `scope: cluster`, so it can come only after others of that scope and controller"
                yield problem_at((name, "after", index), message, f"apply {other} first, and remove it from `after`")


def describe_ignored_nodes(declarations: Mapping[str, Declaration], actors: Actors) -> list[str]:
    """Return a warning if some declarations name nodes although their classes are cluster-scoped."""
    names = sorted(name for name, each in declarations.items() if each.cls in actors and _list_node_keys(each))
    message = "`nodes` and `per_node` are ignored for a class with `scope: cluster`; remove them from"
    return [f"{message} {format_some(names)}"] if names else []


def _list_node_keys(declaration: Declaration) -> list[str]:
    """Return which of the keys `nodes` and `per_node` a declaration uses."""
    return [key for key in ("nodes", "per_node") if getattr(declaration, key)]
