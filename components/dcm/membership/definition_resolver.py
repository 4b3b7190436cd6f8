"""Answers untrusted nodes' queries about their own definition, from linearizable registry reads.

Only the holder of a definition's key learns its contents. A query about an unknown define writes nothing.
"""

from covey.bus.rpc.client import Client
from covey.components.dcm import node_transactions
from covey.components.dcm.compare_and_swap import compare_and_swap
from covey.components.dcm.definitions import Replica
from covey.components.dcm.messages import Resolve, Resolved
from covey.components.dcm.node.cluster_queries import read_global, read_value
from covey.components.interfaces.nodes import DefinitionStatus
from covey.errors import Busy, Denied


class DefinitionResolver:
    """Answers for the cluster. `caller_key` is the caller's authenticated key, empty in mode open."""

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def resolve(self, message: Resolve, caller_key: str) -> Resolved:
        """Return a define's outcome, aborting it if it has not committed."""
        key = node_transactions.decision_key(message.definition_id)
        busy = Busy("too many concurrent changes to resolve the define", "try again")

        async def plan() -> tuple[node_transactions.Transaction | None, Replica | None]:
            value, revision = await read_value(self._bus, key, message.cluster_id)
            state = node_transactions.definition_state(value)
            if state in ("unknown", "gone"):
                return None, None
            if state == "begun":
                _require_key(caller_key, value.get("key", ""))
                return node_transactions.abort_define(message.definition_id, revision), None
            config = await read_global(self._bus, message.cluster_id)
            entry = config.entry_for_definition(message.definition_id)
            if entry is None:
                # The node was undefined between the two reads. Its next query will find the tombstone.
                raise busy
            _require_key(caller_key, entry.definition.key)
            return None, config.replica_for(entry.definition)

        replica, _ = await compare_and_swap(self._bus, plan, busy)
        return Resolved(message.transaction, replica)

    async def definition_status(self, cluster_id: str, definition_id: str, caller_key: str) -> DefinitionStatus:
        """Return a definition's status. Read-only."""
        value, revision = await read_value(self._bus, node_transactions.decision_key(definition_id), cluster_id)
        state, key = node_transactions.definition_state(value), ""
        if state in ("gone", "begun"):
            key = str(value.get("key", ""))
        else:
            # The first node of a cluster from before 0.1.0 has no decision key, so look for its entry.
            config = await read_global(self._bus, cluster_id)
            entry = config.entry_for_definition(definition_id)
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
