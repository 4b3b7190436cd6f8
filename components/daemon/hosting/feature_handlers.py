"""Tells other nodes which version this node runs, and what its components declare."""

import asyncio
import logging

from covey import __version__
from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.features import advertise_features
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.settings import WATCH_BACKOFF_SECONDS
from covey.components.interfaces.cluster_file import Contributions
from covey.controllers.packages.platform import Platform, read_platform
from covey.errors import CoveyError

from .host import ComponentHost

log = logging.getLogger(__name__)

LOAD_WAIT_SECONDS = 2.0
"""How long a request waits for plugins that are loading. It is less than `require_feature` waits for a node."""


class FeatureHandlers:
    """Reports this node's features on request, and keeps a copy in the registry."""

    def __init__(self, rpc: RpcContext, host: ComponentHost) -> None:
        self._host = host
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon

    @verb(Role.LOOK, read_only=True, routine="checks")
    def version(self) -> str:
        """Return the version of covey that this node is running."""
        return __version__

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def features(self) -> list[str]:
        """Return the features that this node's components declare."""
        await self._host.loaded(LOAD_WAIT_SECONDS)
        return self.declared_features()

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def contributions(self) -> list[Contributions]:
        """Return the features, finding codes and public settings of each component."""
        await self._host.loaded(LOAD_WAIT_SECONDS)
        return self._host.contributions()

    @verb(Role.OPERATOR, read_only=True)
    async def platform(self) -> Platform:
        """Return what this node provides to the packages that the cluster ships."""
        return await asyncio.to_thread(read_platform)

    @verb(Role.ADMIN, read_only=True)
    async def package_permit(self) -> None:
        """Succeed if the caller may change a package. A client calls this so as not to build one in vain."""

    async def advertise(self) -> None:
        """Store the features at each join, and when a plugin changes them, until cancelled."""
        machine, retry = self._daemon.machine, RetryDelay(*WATCH_BACKOFF_SECONDS)
        advertised: tuple[str, list[str]] | None = None
        while True:
            await self._host.loaded()
            boot_id, features = machine.boot_id, self.declared_features()
            if machine.state not in ("configuring", "online") or (boot_id, features) == advertised:
                await self._host.wait_for_change()
                continue
            node = self._local_node.require_replica().node
            try:
                await advertise_features(self._local_node.bus, node.number, node.definition_id, features)
            except CoveyError as error:
                await retry.wait_after(error, log, "advertise this node's features")
            else:
                advertised = boot_id, features
                retry.reset()

    def declared_features(self) -> list[str]:
        """Return the features of the components that have been loaded so far."""
        return sorted({feature for component in self._host.contributions() for feature in component.features})
