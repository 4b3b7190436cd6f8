"""The names of the classes that describe the cluster's own health."""

from __future__ import annotations

CLUSTER_NODE = "ClusterNode"
CLUSTER_REGISTRY = "ClusterRegistry"
FAILOVER_SERVICE = "FailoverService"
FINDING = "Finding"
NODE_HEALTH = "NodeHealth"

CLUSTER_CLASSES = (CLUSTER_NODE, CLUSTER_REGISTRY, FAILOVER_SERVICE, FINDING)
"""The classes that any node lists for the whole cluster. One node evaluates their conditions."""

HEALTH_CLASSES = (*CLUSTER_CLASSES, NODE_HEALTH)
