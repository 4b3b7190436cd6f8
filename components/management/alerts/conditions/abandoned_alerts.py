"""End the alerts that no node evaluates any more, because their node was undefined or moved, or their plugin purged.

A record with open or due responses gets an end, and moves to the cluster's scope. The node that evaluates for the
cluster then delivers and deletes it, like the record of any other condition that it does not evaluate.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import batched

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, call_registry
from covey.components.management.alerts.definitions import (
    CLEARED_KEY,
    CLUSTER_RECORDS_PREFIX,
    RECORDS_PREFIX,
    Record,
    record_path,
)
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.actors.adoption import replace_entries
from covey.components.resources.messages import Term
from covey.components.resources.model.health_classes import HEALTH_CLASSES, NODE_HEALTH
from covey.controllers.schema.classes import CLUSTER_SCOPE, is_cluster_id, resource_id
from covey.errors import Refused

MAX_MOVES_PER_TRANSACTION = 100

UNDEFINED_REASON = "the node was undefined"
MOVED_REASON = "the node moved to another cluster"
RESCOPED_REASON = "its class now belongs to the cluster, which has one alert for all nodes"

RELOAD_RECORDS = Operation("put", CLEARED_KEY, {})


async def end_alerts(bus: Client, items: Sequence[RegistryEntry], reason: str) -> None:
    """Delete records, after sending their open responses an end. Raises Refused if one has changed meanwhile."""
    moves = []
    for item in items:
        record = item.value_as(Record)
        if record.open_responses:
            record = record.with_end(record.rules_digest, current_timestamp(), reason)
        moves.append((item, [] if record.is_settled else [_put(_in_scope(item.key, CLUSTER_SCOPE), record)]))
    await _replace(bus, [move for move in moves if not move[0].key.startswith(CLUSTER_RECORDS_PREFIX)])


async def end_alerts_of_departed_nodes(bus: Client, moved: Collection[int]) -> None:
    """End the alerts of the nodes that are undefined, or have `moved` to another cluster.

    Also give a node that has returned its undelivered ends back, so that none follows a new start.
    """
    items = await read_prefix(bus, RECORDS_PREFIX)  # Read before the nodes, so a new node is never missed.
    items = [item for item in items if not is_cluster_id(item.value["id"])]  # Those outlast the node that evaluates.
    defined = {int(node.key.removeprefix(NODES_PREFIX)) for node in await read_prefix(bus, NODES_PREFIX)}
    await end_alerts(bus, [item for item in items if item.value["node"] not in defined], UNDEFINED_REASON)
    await end_alerts(bus, [item for item in items if item.value["node"] in defined.intersection(moved)], MOVED_REASON)
    present = defined.difference(moved)
    keys, returns = {item.key for item in items}, []
    for item in items:
        was_moved = item.key.startswith(CLUSTER_RECORDS_PREFIX) and item.value["class"] not in HEALTH_CLASSES
        if was_moved and item.value["node"] in present:
            key = _in_scope(item.key, item.value["node"])
            returns.append((item, [] if key in keys else [Operation("put", key, item.value)]))
    await _replace(bus, returns)


async def adopt_alerts(bus: Client, term: Term, node: int) -> None:
    """Move the records of a term's classes to its node, so that their alerts continue there. Raises CoveyError.

    The alerts about each node's own resources, from before a class was cluster-scoped, end.
    """
    items = [item for item in await read_prefix(bus, RECORDS_PREFIX) if item.value["class"] in term.classes]
    items = [item for item in items if not item.key.startswith(CLUSTER_RECORDS_PREFIX)]
    await end_alerts(bus, [item for item in items if not is_cluster_id(item.value["id"])], RESCOPED_REASON)
    moves = [
        (item, [Operation("delete", item.key), Operation("put", key, item.value)])
        for item in items
        if is_cluster_id(item.value["id"]) and (key := _in_scope(item.key, node)) != item.key
    ]
    await replace_entries(bus, term, moves)
    if items:
        await call_registry(bus).txn(then=(RELOAD_RECORDS,))


async def end_own_alerts(
    bus: Client, nodes: Collection[tuple[int, str]], definitions: ConditionsChanged, reason: str
) -> None:
    """End the alerts that departed nodes may have sent about themselves. `nodes` has their numbers and names.

    Only those nodes knew which were open, so the ends go only to the receivers that ignore the end of an unknown alert.
    """
    tracking = {name for name, response in definitions.responses.items() if response.tracks_alerts}
    puts = []
    for name, (condition, _) in definitions.conditions.items():
        notified = tuple(sorted(tracking.intersection(condition.responses)))
        for number, node_name in nodes if notified and condition.cls == NODE_HEALTH else ():
            key = {"Name": node_name}
            identity = resource_id(CLUSTER_SCOPE, key)
            record = Record(name, "", NODE_HEALTH, identity, key, number, notified=notified, node_name=node_name)
            record = msgspec.structs.replace(record, severity=condition.severity)
            path = record_path(CLUSTER_SCOPE, name, condition, NODE_HEALTH, identity)
            puts.append(_put(path, record.with_end("", current_timestamp(), reason)))
    if puts:
        await call_registry(bus).txn(then=(*puts, RELOAD_RECORDS))


async def put_records(bus: Client, records: Mapping[str, Record], revisions: Mapping[str, int]) -> None:
    """Store records by path. Raises Refused if one is not at its revision, or exists without one."""
    changes = [(Comparison(path, revisions.get(path, 0)), [_put(path, record)]) for path, record in records.items()]
    await _commit(bus, changes)


async def _replace(bus: Client, moves: Sequence[tuple[RegistryEntry, Iterable[Operation]]]) -> None:
    """Delete each record, in one transaction with the operations that take its place."""
    changes = [
        (Comparison(item.key, item.mod_revision), [Operation("delete", item.key), *puts]) for item, puts in moves
    ]
    await _commit(bus, changes)


async def _commit(bus: Client, changes: Sequence[tuple[Comparison, list[Operation]]]) -> None:
    for batch in batched(changes, MAX_MOVES_PER_TRANSACTION):
        compare = tuple(comparison for comparison, _ in batch)
        then = [operation for _, operations in batch for operation in operations]
        if not (await call_registry(bus).txn(compare=compare, then=(*then, RELOAD_RECORDS))).succeeded:
            raise Refused("an alert changed in the meantime", "run the command again")


def _put(key: str, record: Record) -> Operation:
    return Operation("put", key, msgspec.to_builtins(record))


def _in_scope(key: str, scope: int) -> str:
    _, _, rest = key.removeprefix(RECORDS_PREFIX).partition("/")
    return f"{RECORDS_PREFIX}{scope}/{rest}"
