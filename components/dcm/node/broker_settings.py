"""What the DCM has told the broker: this node's identity, its peers, local users' roles, and reserved names."""

from collections.abc import Iterable

from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client
from covey.bus.server.interface import call_broker
from covey.components.dcm.network.routes import Routes

from .applications import LocalApplications
from .config_file import roles_by_uid
from .local_settings import LocalSettings


class BrokerSettings:
    """Sends the broker only what has changed, and everything after it has restarted."""

    def __init__(self, bus: Client, settings: LocalSettings) -> None:
        self.applications = LocalApplications(bus)
        self._bus = bus
        self._settings = settings
        # The settings and the peers that the broker last confirmed, or None if they are unknown.
        self._confirmed: tuple[object, dict[int, Peer]] | None = None
        self._latest_call = object()
        self._reserved: set[str] = set()

    async def resend_permissions(self) -> None:
        """Send what a restarted broker has lost, apart from the peers."""
        await self.applications.configure_broker(force=True)
        await self.send_roles()
        await self.reserve_names()

    async def send_peers(self, info: NodeInfo, routes: Routes, revoked: tuple[str, ...], force: bool) -> None:
        """Send this node's identity and peers if they have changed, or if `force` is set."""
        settings, peers, previous = (info, routes.paths, revoked), routes.peers, self._confirmed
        if (settings, peers) == previous and not force:
            return
        # Until the broker confirms, a concurrent call must send everything.
        self._confirmed = None
        call = self._latest_call = object()
        # `update_peers` can only add or change peers, but it avoids sending the whole table of a large cluster.
        if previous is not None and previous[0] == settings and previous[1].keys() <= peers.keys() and not force:
            changed = {number: peer for number, peer in peers.items() if previous[1].get(number) != peer}
            await call_broker(self._bus).update_peers(peers=changed)
        else:
            await call_broker(self._bus).configure(info=info, peers=peers, ways=routes.paths, revoked=revoked)
        # If a later call has begun meanwhile, the broker will end up with that one's values.
        if self._latest_call is call:
            self._confirmed = (settings, peers)

    async def reserve_names(self, names: Iterable[str] = ()) -> None:
        """Reserve the names of plugin components on the bus, now and after a broker restart."""
        self._reserved.update(names)
        if self._reserved:
            await call_broker(self._bus).reserve(names=sorted(self._reserved))

    async def send_roles(self) -> None:
        await call_broker(self._bus).know_roles(roles=roles_by_uid(self._settings.config))
