"""Plans the node moves that give each cluster its minimum share of a pool. Pure: no I/O.

Nodes move only from a cluster with a surplus to one with a deficit, so planning again afterwards yields no moves.
Offline nodes, registry servers and nodes in clusters outside the pool are skipped with a note.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Annotated

import msgspec
from covey.bus.rpc.typed.results import Number, one_of
from covey.components.interfaces.nodes import ErrorSummary, NodePlacement
from covey.errors import NotFound


class Pool(msgspec.Struct, frozen=True):
    """A pool's current minimum per cluster. `schedule` names the schedule entry in effect."""

    name: str
    nodes: tuple[int, ...]
    wanted: dict[str, int]
    schedule: str = msgspec.field(name="why")


class Move(msgspec.Struct, frozen=True):
    """A planned move of one node."""

    number: int
    name: str
    source: str = msgspec.field(name="from")
    to: str
    pool: str
    reason: str


class MoveOutcome(Move, frozen=True):
    """A move, with its duration or error once it has run."""

    state: Annotated[str, one_of("planned", "done", "failed", "not tried")] = "planned"
    ms: Number | None = None
    error: ErrorSummary | None = None


class BalancePlan(msgspec.Struct, frozen=True):
    """The moves in order, with notes for the operator."""

    moves: tuple[Move, ...]
    notes: tuple[str, ...]


def plan_moves(pools: Collection[Pool], nodes: Mapping[int, NodePlacement], own_number: int = 0) -> BalancePlan:
    """Return the plan. Node `own_number` moves last because it coordinates. Raises NotFound for an unknown cluster."""
    _check_clusters(pools, nodes.values())
    moves: list[Move] = []
    notes: list[str] = []
    for pool in pools:
        pool_moves, pool_notes = _plan_pool(pool, [nodes[number] for number in pool.nodes], own_number)
        moves += pool_moves
        notes += pool_notes
    return BalancePlan(tuple(sorted(moves, key=lambda move: move.number == own_number)), tuple(notes))


def _check_clusters(pools: Collection[Pool], nodes: Collection[NodePlacement]) -> None:
    if any(node.problem for node in nodes):
        # The node that did not respond may be the one that is defined to that cluster.
        return
    known = {cluster for node in nodes for cluster in node.clusters}
    for pool in pools:
        for cluster in pool.wanted:
            if cluster not in known:
                raise NotFound(
                    f"{pool.name}: no node of the pools is defined to a cluster {cluster!r}",
                    f"they are defined to: {', '.join(sorted(known)) or 'none'}",
                )


def _plan_pool(pool: Pool, nodes: list[NodePlacement], own_number: int) -> tuple[list[Move], list[str]]:
    """Return the moves that bring each cluster of a pool to its minimum, and notes on what prevents that."""
    notes = [f"{pool.name}: {note}" for node in nodes if (note := _skip_reason(node, pool.wanted))]
    counted = [node for node in nodes if not _skip_reason(node, pool.wanted)]
    counts = Counter(node.cluster for node in counted)
    moves: list[Move] = []
    moved: set[int] = set()
    for target, minimum in pool.wanted.items():
        undefined = [node.name for node in counted if target not in node.clusters]
        if counts[target] < minimum and undefined:
            note = "not defined to it (`covey node define` on one of its nodes)"
            notes.append(f"{pool.name}: {', '.join(undefined)} cannot go to {target}: {note}")
        while counts[target] < minimum:
            surplus = {source: counts[source] - pool.wanted[source] for source in pool.wanted}
            spare = [
                node
                for node in counted
                if not node.server
                and node.number not in moved
                and node.cluster
                and surplus[node.cluster] > 0
                and target in node.clusters
            ]
            if not spare:
                servers = [node.name for node in counted if node.server and node.cluster and surplus[node.cluster] > 0]
                note = f": the surplus consists of registry servers ({', '.join(servers)})" if servers else ""
                notes.append(
                    f"{pool.name}: {target} has {counts[target]} of {minimum}, and there is no spare node{note}"
                )
                break
            # Prefer the cluster with the largest surplus, then the highest number. Move this node only if it must.
            chosen = max(spare, key=lambda node: (node.number != own_number, surplus[str(node.cluster)], node.number))
            source = str(chosen.cluster)
            reason = (
                f"{target} has {counts[target]} of {minimum}, {source} has {counts[source]} and needs "
                f"{pool.wanted[source]} ({pool.schedule})"
            )
            moves.append(Move(chosen.number, chosen.name, source, target, pool.name, reason))
            counts[target] += 1
            counts[source] -= 1
            moved.add(chosen.number)
    return moves, notes


def _skip_reason(node: NodePlacement, wanted: Mapping[str, int]) -> str:
    """Return why a node is neither counted nor moved, or ""."""
    if node.problem:
        return f"{node.name} is not counted: {node.problem}"
    if node.cluster is None or node.state != "online":
        where = f" in {node.cluster}" if node.cluster else ""
        return f"{node.name} is not counted: it is {node.state or 'in no cluster'}{where}"
    if node.cluster not in wanted:
        return f"{node.name} is left in {node.cluster}, which this pool does not name"
    return ""
