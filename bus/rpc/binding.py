"""What a client does when its node moves to another cluster.

An unbound client follows the node. A *bound* client belongs to one cluster, and is *suspended* while the node is in
another or in none. The broker enforces that, because the client learns of a move only after it has happened: see
`bus/server/routing/suspension.py`. This side makes a suspended client fail early, and tells it when to resume.
"""

import logging

from covey.bus.messages import NodeInfo, suspension_error
from covey.errors import CoveyError, WrongCluster

log = logging.getLogger(__name__)

ANY_CLUSTER = "any"
"""Takes the place of a cluster's name, and leaves a client unbound."""


class ClusterBinding:
    """`wanted` is the name or id of a cluster, `ANY_CLUSTER`, or None for the first cluster that the node is in."""

    def __init__(self, wanted: str | None = ANY_CLUSTER) -> None:
        self.takes_first = wanted is None
        self.required = None if wanted == ANY_CLUSTER else wanted
        """The name or id of the cluster that the node must be in when the client connects, if any."""
        self.cluster_id = ""
        """The id of the cluster, once the client is bound. A rename of the cluster then changes nothing."""
        self.is_suspended = False
        self.has_left = False
        """Whether the node is known to have left the cluster. Without that, a suspension waits for a new broker."""
        self._node = NodeInfo()

    @property
    def option(self) -> str | None:
        """The `cluster` with which another connection gets the same binding as this open one."""
        if self.cluster_id:
            return self.cluster_id
        return None if self.takes_first else ANY_CLUSTER

    def bind(self) -> None:
        """Bind to the node's present cluster. Raises WrongCluster if that is not the required one."""
        node = self._node
        if not node.cluster_id or self.required not in (node.cluster_id, node.cluster_name):
            raise WrongCluster(f"expected cluster {self.required}, but this node is in {node.describe_cluster()}")
        self.cluster_id = node.cluster_id

    def inherit(self, parent: ClusterBinding) -> None:
        """Continue the binding of a forked child's parent. The child can then connect while the node is starting."""
        self.takes_first = parent.takes_first
        self.cluster_id = parent.cluster_id

    def follow(self, node: NodeInfo, has_changed: bool) -> None:
        """Take note of the identity in a welcome. `has_changed` means that the broker sent it because of a change."""
        self._node = node
        if self.takes_first and not self.cluster_id:
            self.cluster_id = node.cluster_id
        if not self.cluster_id:
            return
        self.is_suspended = node.cluster_id != self.cluster_id
        # A restarted broker has no cluster at first, which says nothing about the node.
        if node.cluster_id or has_changed:
            if self.is_suspended and not self.has_left:
                log.warning("%s", suspension_error(self.cluster_id, node, has_left=True).message)
            self.has_left = self.is_suspended

    def error(self) -> CoveyError:
        """Return why a suspended client cannot be used."""
        return suspension_error(self.cluster_id, self._node, self.has_left)

    def check_not_left(self) -> None:
        """Raise WrongCluster if the node has left the cluster. Code that retries after any error calls this."""
        if self.has_left:
            raise self.error()
