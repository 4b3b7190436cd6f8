"""What a client does when its node moves to another cluster.

An unbound client follows the node. A *bound* client belongs to one cluster, and is *suspended* while the node is in
another or in none. The broker enforces that, because the client learns of a move only after it has happened: see
`bus/server/routing/suspension.py`. This side makes a suspended client fail early, and tells it when to resume.
"""

from __future__ import annotations

import logging

from ...errors import CoveyError, WrongCluster
from ..messages import NodeInfo, suspension_error

log = logging.getLogger(__name__)


class ClusterBinding:
    """`wanted` is the name or id of a cluster, or None for an unbound client."""

    def __init__(self, wanted: str | None = None, warns_of_moves: bool = False) -> None:
        self.wanted = wanted
        self.cluster_id = ""
        """The id of the wanted cluster, once the client is bound. A rename of the cluster then changes nothing."""
        self.is_suspended = False
        self.has_left = False
        """Whether the node is known to have left the cluster. Without that, a suspension waits for a new broker."""
        self._warns_of_moves = warns_of_moves
        self._node = NodeInfo()
        self._last_member = NodeInfo()  # The node's last identity that had a cluster.

    def bind(self) -> None:
        """Bind to the node's present cluster. Raises WrongCluster if that is not the wanted one."""
        node = self._node
        if not node.cluster_id or self.wanted not in (node.cluster_id, node.cluster_name):
            raise WrongCluster(f"expected cluster {self.wanted}, but this node is in {node.describe_cluster()}")
        self.cluster_id = node.cluster_id

    def follow(self, node: NodeInfo, has_changed: bool) -> None:
        """Take note of the identity in a welcome. `has_changed` means that the broker sent it because of a change."""
        previous, self._node = self._last_member, node
        if node.cluster_id:
            self._last_member = node
        if self.cluster_id:
            self.is_suspended = node.cluster_id != self.cluster_id
            # A restarted broker has no cluster at first, which says nothing about the node.
            if node.cluster_id or has_changed:
                self.has_left = self.is_suspended
        elif self._warns_of_moves and previous.cluster_id not in ("", self._last_member.cluster_id):
            log.warning(
                "this node has moved from the cluster %s to %s, and this connection now uses that one; "
                "connect with `cluster=` to prevent this",
                previous.describe_cluster(),
                node.describe_cluster(),
            )

    def error(self) -> CoveyError:
        """Return why a suspended client cannot be used."""
        return suspension_error(self.cluster_id, self._node, self.has_left)

    def check_not_left(self) -> None:
        """Raise WrongCluster if the node has left the cluster. Code that retries after any error calls this."""
        if self.has_left:
            raise self.error()
