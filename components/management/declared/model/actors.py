"""Gives the declarations of cluster-scoped classes to their actors. Pure: no I/O.

To a rollout, the actor of a controller is one more node, whichever real node plays it. It has a name, a number and a
journal of its own, so a takeover is to it what a restart is to a real node: its turn goes on from the journal.

Declarations are stored as they were written. Whoever reads them replaces their `nodes` by the name of that actor. No
real node is then concerned, and so no change of the nodes can release or remove such a resource.
"""

import zlib
from collections.abc import Mapping
from typing import Any

from covey.components.records.declarations import ACTOR_NAME_PREFIX
from covey.config.hints.suggestions import format_some
from msgspec.structs import replace

from .declaration import Declaration

ACTORS_PREFIX = "/declared-actors/"
"""Under each cluster-scoped class, the name of its controller. Nodes that lack the class must know its scope too."""

JOURNALS_PREFIX = "/declared-journals/"
"""Under each controller, the journal of its actor."""

Actors = Mapping[str, str]
"""The controller of each cluster-scoped class."""


def actor_name(controller: str) -> str:
    """Return the name under which a controller's actor takes turns. It is also the id of its definition."""
    return ACTOR_NAME_PREFIX + controller


def actor_number(controller: str) -> int:
    """Return the number of a controller's actor. It is negative, unlike that of any real node.

    It is a checksum of the name, so that all nodes arrive at the same number without storing it.
    """
    return -1 - zlib.crc32(controller.encode())


def actor_definitions(actors: Actors) -> list[dict[str, Any]]:
    """Return what stands in for the definitions of these actors as nodes."""
    return [
        {"number": actor_number(controller), "name": actor_name(controller), "definition_id": actor_name(controller)}
        for controller in sorted(set(actors.values()))
    ]


def read_actors(entries: Mapping[str, Any]) -> dict[str, str]:
    """Return the controller of each cluster-scoped class, given registry values by their full keys."""
    return {key.removeprefix(ACTORS_PREFIX): value for key, value in entries.items() if key.startswith(ACTORS_PREFIX)}


def assign_to_actors(declarations: Mapping[str, Declaration], actors: Actors) -> dict[str, Declaration]:
    """Return the declarations with those of cluster-scoped classes concerning only their actors."""
    assigned = dict(declarations)
    for name, each in declarations.items():
        if each.cls in actors:
            assigned[name] = replace(each, nodes=(actor_name(actors[each.cls]),), selector={}, per_node={})
    return assigned


def describe_ignored_nodes(declarations: Mapping[str, Declaration], actors: Actors) -> list[str]:
    """Return a warning if some declarations name nodes although their classes are cluster-scoped."""
    names = sorted(name for name, each in declarations.items() if each.cls in actors and (each.nodes or each.per_node))
    message = "`nodes` and `per_node` are ignored for a class with `scope: cluster`; remove them from"
    return [f"{message} {format_some(names)}"] if names else []
