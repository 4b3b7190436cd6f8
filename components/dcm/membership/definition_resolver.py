"""Answers untrusted nodes' queries about their own definition, from linearizable registry reads.

Only the holder of a definition's key learns its contents. A query about an unknown define writes nothing.
"""

from __future__ import annotations

from ....errors import Busy, Denied
from ..messages import Resolve, Resolved
from ..model import node_transactions
from ..node.cluster_queries import DefinitionStatus, read_global, read_value
from ..node.state import LocalNode
from ..settings import WRITE_TIMEOUT_SECONDS

ROUNDS = 5


class DefinitionResolver:
    """Answers for the cluster. `by` is the caller's authenticated key, empty in mode open."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node

    async def resolve(self, message: Resolve, caller_key: str) -> Resolved:
        """Return a define's outcome, aborting it if it has not committed."""
        bus, key = self._local_node.bus, node_transactions.decision_key(message.definition_id)
        for _ in range(ROUNDS):
            value, revision = await read_value(bus, key, message.cluster_id)
            state = node_transactions.definition_state(value)
            if state in ("unknown", "gone"):
                return Resolved(message.transaction, None)
            if state == "begun":
                _require_key(caller_key, value.get("key", ""))
                transaction = node_transactions.abort_define(message.definition_id, revision)
                if (await bus.call("registry", "txn", **transaction, timeout=WRITE_TIMEOUT_SECONDS))["succeeded"]:
                    return Resolved(message.transaction, None)
                continue
            config = await read_global(bus, message.cluster_id)
            entry = next(
                (entry for entry in config.entries if entry.definition.definition_id == message.definition_id), None
            )
            if entry is not None:
                _require_key(caller_key, entry.definition.key)
                return Resolved(message.transaction, config.replica_for(entry.definition))
        raise Busy("too many concurrent changes to resolve the define", "try again")

    async def definition_status(self, cluster_id: str, definition_id: str, caller_key: str) -> DefinitionStatus:
        """Return a definition's status. Read-only."""
        bus = self._local_node.bus
        value, revision = await read_value(bus, node_transactions.decision_key(definition_id), cluster_id)
        state, key = node_transactions.definition_state(value), ""
        if state in ("gone", "begun"):
            key = str(value.get("key", ""))
        else:
            # The first node of an older cluster has no decision key, so look for its entry.
            config = await read_global(bus, cluster_id)
            entry = next((entry for entry in config.entries if entry.definition.definition_id == definition_id), None)
            if entry is None and state == "defined":
                raise Busy("the definition is being changed", "try again")
            if entry is None:
                return DefinitionStatus(state, definition_id)
            state, key, revision = "defined", entry.definition.key, entry.mod_revision
        _require_key(caller_key, key)
        replaced = state == "gone" and bool(value.get("replaced"))
        return DefinitionStatus(state, definition_id, key, revision, replaced=replaced)


def _require_key(caller_key: str, key: str) -> None:
    if caller_key != key:
        raise Denied("a node may query only its own definition")
