"""The values that references take from other nodes, and the changes that must wait for those. Pure: no I/O.

A turn applies all changes of its node, so no turn can wait for the turn of another node. A change that needs values
from all nodes is therefore *queued*: no turn includes it. Once its sources are rolled out and their nodes have stored
their readings, a successor takes over the queued changes. `model/references.py` defines the other terms.

Packages use the same queue. An actor's changes wait until all online nodes have its new code, because the actor moves
when its controller restarts. The removal of a package waits for the other removals, which may need its code.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.order import list_successors
from covey.components.management.declared.model.packages import (
    find_packages_of_actors,
    find_waiting_removals,
    is_leaving_actor,
)
from covey.components.management.declared.model.references import Collected, Reading, Reference

from .state import ACTIVE, HALTING, Change, Node, Rollout, concerns, may_precede_check


def find_reading(readings: Mapping[str, Reading], reference: Reference, source: Declaration) -> Reading | None:
    """Return a node's reading for a reference, which it may have stored under a former name of the source.

    `source` has that node's own values.
    """

    def is_of_source(reading: Reading) -> bool:
        return reading.cls == source.cls and all(source.values.get(name) == each for name, each in reading.key.items())

    named = readings.get(reference.text)
    if named and is_of_source(named):
        return named
    candidates = (each for text, each in readings.items() if text.endswith(f".{reference.attribute}"))
    return next(filter(is_of_source, candidates), named)


def collect(
    references: Iterable[Reference], wanted: Mapping[str, Declaration], nodes: Sequence[Node]
) -> dict[Reference, Collected]:
    """Return what the readings of all nodes and actors give the references that have `nodes` or an actor's source."""
    collected = {}
    for reference in references:
        source = wanted.get(reference.resource)
        if source is None or not (reference.nodes or source.has_actor):
            continue
        readings = {
            node.name: find_reading(node.readings, reference, source.for_node(node.name)) or Reading()
            for node in nodes
            if concerns(source, node)
        }
        values = {name: each.value for name, each in sorted(readings.items()) if each.value is not None}
        left_out = tuple(name for name, each in readings.items() if name not in values and not each.is_exempt)
        if reference.nodes:
            collected[reference] = Collected(values or None, left_out)
        else:
            collected[reference] = Collected(next(iter(values.values()), None))
    return collected


def with_readings(assignment: Assignment, rollout: Rollout, node: Node, nodes: Sequence[Node]) -> Assignment:
    """Return the assignment of a node with what it gets from the readings of all `nodes`, and what it must add."""
    shared = rollout.shared_references
    reported = frozenset(each for each in shared if concerns(rollout.wanted[each.resource], node))
    used = {reference for each in assignment.declarations.values() for reference in each.references} & shared
    remote = [each for each in used if each.nodes or each not in reported]  # An actor reads its own sources itself.
    return assignment._replace(collected=collect(remote, rollout.wanted, nodes), reported=reported)


def list_unfinished(rollout: Rollout, nodes: Sequence[Node]) -> set[str]:
    """Return the changes that a turn has yet to apply. A proved change does not wait for an offline node."""
    names = set(rollout.sidelined)
    for node in nodes:
        if rollout.turn_state(node) != "done":
            names |= rollout.pending(node) if node.is_online else rollout.pending(node) & rollout.unproved
    return names


def find_queued(
    wanted: Mapping[str, Declaration], changes: Mapping[str, Change], unfinished: Collection[str], nodes: Sequence[Node]
) -> set[str]:
    """Return those of the `changes` that wait for the `unfinished` ones or for readings, and all that follow them."""

    def is_awaited(name: str, reference: Reference) -> bool:
        if reference.resource in unfinished:
            # An unchanged declaration follows the values that the nodes have, also those of a parked source.
            return changes[name].previous != wanted[name] or not changes[reference.resource].parked
        silent = [node for node in nodes if node.is_online and reference.text not in node.readings]
        return any(concerns(wanted[reference.resource], node) for node in silent if reference.resource in wanted)

    waiting = {name for name in changes for each in wanted[name].references if each.nodes and is_awaited(name, each)}
    for name, packages in find_packages_of_actors(wanted).items():
        if name in changes and not packages.isdisjoint(unfinished):
            waiting.add(name)
    if any(wanted[name].is_package for name in unfinished if name in wanted):
        # No node changes a class while the nodes disagree on its scope.
        waiting.update(name for name, each in changes.items() if is_leaving_actor(each.previous, wanted[name]))
    package_removals = find_waiting_removals(wanted, unfinished).intersection(changes)
    if not waiting:
        return package_removals
    after = {name: each.after for name, each in wanted.items() if each.after}
    # A queued change may replace a removed resource, or may be what ends its use.
    classes = {wanted[name].cls for name in list_successors(after, waiting).intersection(changes)}
    for name in changes:
        if wanted[name].tombstone and (wanted[name].cls in classes or not may_precede_check(wanted[name])):
            waiting.add(name)
    return list_successors(after, waiting).intersection(changes) | package_removals


def awaits_only_readings(rollout: Rollout, nodes: Sequence[Node]) -> bool:
    """Return whether some queued change waits for no other change."""
    blocked = find_queued(rollout.wanted, rollout.changes, list_unfinished(rollout, nodes), nodes=())
    return not blocked.issuperset(rollout.progress.queued)


def can_dequeue(rollout: Rollout, nodes: Sequence[Node]) -> bool:
    """Return whether to start a successor, because no turn is in progress and a queued change need wait no longer."""
    queued = rollout.progress.queued
    if not queued or any(record.state in (*ACTIVE, *HALTING) for record in rollout.progress.turns.values()):
        return False
    return not find_queued(rollout.wanted, rollout.changes, list_unfinished(rollout, nodes), nodes).issuperset(queued)
