"""Tells other nodes which version this node runs, and which stored settings it supports."""

from __future__ import annotations

import logging

from .... import __version__
from ....bus.rpc.retry_delay import RetryDelay
from ....bus.rpc.service import verb
from ....errors import CoveyError
from ...features import FEATURES, advertise_features
from ..settings import WATCH_BACKOFF_SECONDS
from .context import RpcContext

log = logging.getLogger(__name__)


class FeatureHandlers:
    """Reports this node's features on request, and stores them at each join."""

    def __init__(self, rpc: RpcContext) -> None:
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon

    @verb()
    def version(self) -> str:
        """Return the version of covey that this node is running."""
        return __version__

    @verb()
    def features(self) -> list[str]:
        """Return the names of the stored settings that this node supports and a release does not."""
        return list(FEATURES)

    async def advertise_at_each_join(self) -> None:
        """Run until cancelled."""
        machine, retry, advertised_boot = self._daemon.machine, RetryDelay(*WATCH_BACKOFF_SECONDS), ""
        while True:
            while machine.state not in ("configuring", "online") or machine.boot_id == advertised_boot:
                await self._daemon.wait_for_change()
            boot_id, node = machine.boot_id, self._local_node.require_replica().node
            try:
                await advertise_features(self._local_node.bus, node.number, node.definition_id)
            except CoveyError as error:
                log.debug("cannot advertise this node's features: %s", error)
                await retry.wait()
            else:
                advertised_boot = boot_id
                retry.reset()
