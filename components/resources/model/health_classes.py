"""The names of the classes that describe the cluster's own health."""

CLUSTER_NODE = "ClusterNode"
CLUSTER_REGISTRY = "ClusterRegistry"
FAILOVER_SERVICE = "FailoverService"
FINDING = "Finding"
NODE_HEALTH = "NodeHealth"

CLUSTER_CLASSES = (CLUSTER_NODE, CLUSTER_REGISTRY, FAILOVER_SERVICE, FINDING)
"""The classes that any node lists for the whole cluster. One node evaluates their conditions."""

HEALTH_CLASSES = (*CLUSTER_CLASSES, NODE_HEALTH)

TIME_BY_INCIDENT = {"Moved": "MovedAt", "Recovered": "RecoveredAt"}
"""The attributes of a `FailoverService` that describe the last incident of a kind, and those that have its time."""
