"""Keeps the registry's record of which classes are cluster-scoped in step with the controllers.

`Actors` maps each such class to its controller. That controller's *actor* is the one node that changes the class's
resources, and its journal is kept in the registry.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import Operation, RegistryEntry, call_registry
from covey.components.management.declared.model.actors import ACTORS_PREFIX, JOURNALS_PREFIX, Actors
from covey.components.resources.model.class_table import VersionTable
from covey.components.sections.plan import PlannedClass
from covey.components.sections.service import read_stored
from covey.controllers.schema.classes import from_wire

from .descriptions import fetch_shipped_classes


async def fetch_actors(bus: Client) -> dict[str, str]:
    """Return the stored controller of each cluster-scoped class."""
    return dict((await read_stored(bus, ACTORS_PREFIX)).values)


def with_present_scopes(
    stored: Actors, table: VersionTable, planned: Mapping[str, PlannedClass] = {}
) -> dict[str, str]:
    """Return the `stored` actors, updated from what the online nodes report and from the classes that a file brings.

    A class stays as it is stored if the nodes dispute its scope, or if no online node has it. A `planned` class, which
    comes from the file's controller settings, overrides what the nodes report.
    """
    actors = dict(stored)
    for cls in (stored.keys() | table.cluster_classes.keys()) - table.disputes.keys():
        if cls in table.cluster_classes:
            actors[cls] = table.cluster_classes[cls]
        elif table.has_class(cls):  # The nodes have it with `scope: node` now.
            del actors[cls]
    for cls, each in planned.items():
        description = from_wire(each.description)
        if description.cluster_scoped:
            actors[cls] = description.controller
        else:
            actors.pop(cls, None)
    return actors


async def keep_shipped_scopes(bus: Client, stored: Actors, reported: Actors) -> dict[str, str]:
    """Return the `reported` actors, except for the classes that are `stored` as their shipped plugins describe them.

    An apply stores the scopes of a version before any node has it. Nodes report the previous scopes until their turns,
    after a failed turn, and when they return from an absence. Raises CoveyError.
    """
    if reported == stored:
        return dict(stored)
    kept = set()
    for description in await fetch_shipped_classes(bus):
        actor = description.controller if description.cluster_scoped else None
        if stored.get(description.name) == actor:
            kept.add(description.name)
    actors = {cls: controller for cls, controller in reported.items() if cls not in kept}
    return actors | {cls: controller for cls, controller in stored.items() if cls in kept}


def with_actors(entries: Iterable[RegistryEntry], actors: Actors) -> dict[str, Any]:
    """Return the values of some entries by key, as they will be once these are the stored actors."""
    values = {entry.key: entry.value for entry in entries if not entry.key.startswith(ACTORS_PREFIX)}
    return values | {ACTORS_PREFIX + cls: controller for cls, controller in actors.items()}


def list_writes(before: Actors, after: Actors) -> tuple[dict[str, Any], list[str]]:
    """Return the values to put and the keys to delete. An actor without classes loses its journal."""
    puts = {ACTORS_PREFIX + cls: controller for cls, controller in after.items() if before.get(cls) != controller}
    deletions = [ACTORS_PREFIX + cls for cls in sorted(before.keys() - after.keys())]
    deletions += [JOURNALS_PREFIX + controller for controller in sorted(set(before.values()) - set(after.values()))]
    return puts, deletions


async def store_actors(bus: Client, before: Actors, after: Actors) -> None:
    """Store a change of the actors, if there is one. Raises CoveyError."""
    puts, deletions = list_writes(before, after)
    operations = [Operation("put", key, value) for key, value in puts.items()]
    operations += [Operation("delete", key) for key in deletions]
    if operations:
        await call_registry(bus).txn(then=tuple(operations))
