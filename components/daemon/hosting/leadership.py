"""Has a node that leaves give up the registry's leadership before its plugin components stop.

The primary's node serves all queues and confirms the other nodes' quorum. It would keep them waiting for as long as its
own stop takes, which a failover service can extend without limit.
"""

import logging
from collections.abc import Callable

from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.interfaces.registry import HAND_OVER_SECONDS, call_registry
from covey.errors import CoveyError

log = logging.getLogger(__name__)

HAND_OVER_TIMEOUT_SECONDS = HAND_OVER_SECONDS + 0.5
"""The longest that the registry delays the components' stop."""


class LeadershipRelease:
    """Tells the local registry whether the node is leaving. `on_released` is called when the components may stop."""

    def __init__(self, bus: Client, on_released: Callable[[], None]) -> None:
        self._registry = call_registry(bus, timeout=HAND_OVER_TIMEOUT_SECONDS)
        self._on_released = on_released
        self._is_leaving = False
        self._is_released = False
        self._changed = Signal()

    @property
    def is_pending(self) -> bool:
        """Whether the node is leaving, and its components must still wait."""
        return self._is_leaving and not self._is_released

    def set_leaving(self, is_leaving: bool) -> None:
        """Note whether the node is leaving. One whose move is refused stays after all."""
        self._is_leaving = is_leaving
        self._changed.notify()

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._changed.until(lambda: self._is_leaving)
            await self._avoid_leadership(True)
            self._is_released = True
            self._on_released()
            await self._changed.until(lambda: not self._is_leaving)
            self._is_released = False
            await self._avoid_leadership(False)

    async def _avoid_leadership(self, avoid: bool) -> None:
        try:
            await self._registry.avoid_leadership(reason="leaving", avoid=avoid)
        except CoveyError as error:  # A registry that has stopped does not lead, and has forgotten the reason.
            log.debug("cannot tell the registry whether this node is leaving: %s", error)
