"""Decides which cluster in etcd a node without state may have come from."""

from collections.abc import Collection, Sequence

from covey.components.registry.administration import StoredCluster
from covey.config.host_port import endpoint
from covey.errors import NotFound, UsageError


def was_served_by(cluster: StoredCluster, id: str, key: str, endpoints: Collection[str]) -> bool:
    """Return whether one of the cluster's registry servers has this id, this key or one of these endpoints."""
    return any(
        server.id == id
        or (key and server.key == key)
        or any(endpoint(address, server.port) in endpoints for address in server.addresses)
        for server in cluster.servers
    )


def describe(cluster: StoredCluster) -> str:
    """Return a sentence that says where a cluster is stored."""
    names = ", ".join(server.name for server in cluster.servers)
    state = "running" if cluster.running else "stopped"
    return f"etcd has the {state} cluster {cluster.name} under {cluster.root}, with the registry servers {names}"


def advice(cluster: StoredCluster) -> str:
    """Return what an operator can do instead of creating a cluster beside this one."""
    if cluster.running:
        return "join it through one of those servers, or use another `registry.prefix` for a separate cluster"
    return (
        "start one of them; if all have lost their state, stop this node and run `covey registry adopt --node FILE`; "
        f"to discard the data, run `etcdctl del --prefix {cluster.root}`"
    )


def choose_cluster(clusters: Sequence[StoredCluster], name_or_id: str | None) -> StoredCluster:
    """Return the cluster with this name or id, or the only one. Raises NotFound or UsageError."""
    matches = [cluster for cluster in clusters if name_or_id in (None, cluster.name, cluster.id)]
    listing = ", ".join(f"{cluster.name} ({cluster.id})" for cluster in matches or clusters)
    if not matches:
        hint = f"it has {listing}" if clusters else "check `registry.endpoints` and `registry.prefix`"
        raise NotFound(f"etcd has no cluster {name_or_id or 'at all'} under this node's prefix", hint)
    if len(matches) > 1:
        raise UsageError(f"etcd has several clusters: {listing}", "pass the id of one")
    return matches[0]
