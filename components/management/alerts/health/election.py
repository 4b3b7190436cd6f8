"""Choose the node that evaluates the cluster-wide conditions.

It is the member of `sys.resources` that joined first, among those that have `ResourcesCapability.HEALTH_CLASSES`. All
members see the same order, and a node that returns does not take the task back. Revision checks on the records keep a
brief overlap harmless.
"""

from __future__ import annotations

from collections.abc import Sequence

from .....bus.rpc.client import Client
from .....errors import NoVerb
from ....resources.classes.version_exchange import Member
from ..messages import call_alert_peer

QUERY_TIMEOUT_SECONDS = 2.0


class Election:
    """Asks each earlier member at most once whether its release has the health classes."""

    def __init__(self, bus: Client, node: int) -> None:
        self.members: Sequence[Member] = ()
        """The members in the order in which they joined."""
        self._bus = bus
        self._node = node
        self._is_eligible: dict[Member, bool] = {}

    async def is_won(self) -> bool:
        """Return whether this node is chosen. Raises CoveyError if an earlier member does not respond."""
        members = self.members
        self._is_eligible = {member: self._is_eligible[member] for member in members if member in self._is_eligible}
        for member in members:
            if member[0] == self._node:
                return True
            if member not in self._is_eligible:
                self._is_eligible[member] = await self._has_health_classes(member[0])
            if self._is_eligible[member]:
                return False
        return False

    async def _has_health_classes(self, node: int) -> bool:
        try:
            await call_alert_peer(self._bus, node=node, timeout=QUERY_TIMEOUT_SECONDS).health_alerts_local()
        except NoVerb:  # The node lacks `ResourcesCapability.HEALTH_CLASSES`.
            return False
        return True
