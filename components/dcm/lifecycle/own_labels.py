"""Copies the labels of the node file into this node's definition.

The file is the source, and everything that selects nodes reads the definitions. The two differ after an edit of the
file, and after a restore of the registry. So a join stores the labels before any component can act on them, and the
`Watcher` stores them whenever they differ later.
"""

from covey.components.dcm.node.cluster_queries import GlobalConfig, read_global, run_transaction
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import modify
from covey.errors import CompareFailed, NotDefined


async def store_labels(local_node: LocalNode, config: GlobalConfig) -> GlobalConfig:
    """Store the labels unless `config` has them, and return the resulting configuration. Raises registry errors."""
    entry = config.entry_for_definition(local_node.require_replica().node.definition_id)
    if entry is None:
        raise NotDefined("the cluster no longer lists this node")
    labels = local_node.settings.labels
    if entry.definition.labels == labels:
        return config
    # The registry opens for ordinary writes only after its servers have joined, and this is part of their join.
    result = await run_transaction(local_node.bus, modify(entry, labels=labels), system=True, cluster=config.cluster.id)
    if not result.succeeded:
        raise CompareFailed("the node's registry entry was changed concurrently")
    await local_node.audit("dcm", "labels_changed", "done", old=entry.definition.labels, new=labels)
    return await read_global(local_node.bus, config.cluster.id)
