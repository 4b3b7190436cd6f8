"""Creates a cluster with this node as its first node and registry server."""

import asyncio

from covey.components.dcm.definitions import (
    ClusterDefinition,
    Clusters,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
    to_builtins,
)
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.dcm.node_transactions import first_node_items
from covey.components.registry.administration import create, stored_clusters
from covey.errors import AlreadyDefined, IdentityUnreadable, NodeOnline

from .stored_clusters import advice, describe, was_served_by


async def bootstrap(local_node: LocalNode, daemon: Daemon, name: str) -> Replica:
    """Create the cluster and start to join it. The caller must hold off other changes of the node's cluster."""
    state = daemon.machine.state
    if state not in IDLE_STATES:
        raise NodeOnline(
            f"this node is {state} in {local_node.require_replica().cluster.name}", "`covey node offline` first"
        )
    for cluster_id, known in local_node.clusters.defined().items():
        if known.name == name:
            raise AlreadyDefined(f"this node is already defined to a cluster named {name}: {cluster_id}")
    original = await asyncio.to_thread(local_node.host.read_original_id)
    if original is None:
        raise IdentityUnreadable(local_node.host.original_id_problem, "see `node: {identity: …}` in this node's YAML")
    # The data in etcd outlives a wiped server, which must not create its cluster a second time.
    for stored in await asyncio.to_thread(stored_clusters, local_node.settings.sections.get("registry")):
        if stored.name == name and was_served_by(stored, original, local_node.key, local_node.host.endpoints()):
            raise AlreadyDefined(describe(stored), advice(stored))
    node = NodeDefinition(
        1, local_node.name, original, new_id(), local_node.host.addresses(), local_node.port, local_node.key
    )
    replica = Replica(ClusterDefinition(name, new_id()), node, ServerList((1,), 1), NodeTable({1: node}))
    local_node.clusters = await asyncio.to_thread(_write_new_cluster, local_node, replica)
    await local_node.reload(joins=True)
    daemon.feed(lifecycle_events.OnlineRequested(local_node.is_server, new_id()))
    return replica


def _write_new_cluster(local_node: LocalNode, replica: Replica) -> Clusters:
    """Write the registry, then the local files, then the pointer. The last write is the commit point."""
    store, cluster = local_node.store, replica.cluster
    store.make_cluster(cluster)
    try:
        create(
            local_node.layout.cluster(cluster.id).directory,
            local_node.settings.sections.get("registry"),
            cluster_id=cluster.id,
            cluster_name=cluster.name,
            node=to_builtins(replica.node),
            others=first_node_items(replica.node),
        )
        store.commit_replica(replica)
    except BaseException:
        store.erase_cluster(cluster.id)
        raise
    return store.commit_cluster(cluster)
