"""Deletes what undefined or renamed nodes have published, since they cannot withdraw it."""

from __future__ import annotations

import covey


async def delete_keys_of_former_nodes(bus: covey.Connection, prefix: str) -> None:
    """Delete each key that consists of `prefix` and a name that no node has."""
    # The nodes are read last, so that a node that joins meanwhile keeps its key.
    entries = await bus.registry.ls(prefix)
    names = {entry.value["name"] for entry in await bus.registry.ls("/nodes/")}
    for entry in entries:
        if entry.key.removeprefix(prefix) not in names:
            # `entry.guard` is the condition that the key has not changed since it was read.
            await bus.registry.txn([entry.guard], [{"op": "delete", "key": entry.key}])
