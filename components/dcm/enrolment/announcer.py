"""Tells the hosts that could bootstrap this node's cluster again that it exists.

A wiped server knows only its node file, whose `cluster.servers` may no longer name any intact server.
"""

import asyncio
import random
from collections.abc import Iterable

from covey.bus.rpc.timing.retry_delay import jittered
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import (
    ANNOUNCE_INTERVAL_SECONDS,
    ANNOUNCE_LOOKUP_INTERVAL_SECONDS,
    ANNOUNCING_CLIENTS,
    MAX_HELLO_ADDRESSES,
)
from covey.config.cluster import ClusterSection, Server, parse_server

from . import messages
from .datagrams import HelloListener
from .local_state import LocalState

FIRST_NODE = 1
"""The number of the node that bootstrapped the cluster. Its file may list only itself, even if it is no server now."""


class Announcer:
    """Sends an `Announcement` to the registry servers, the listed servers and the first node.

    A registry server also sends it to each other node in turn, for a node that knows none of the present members.
    """

    def __init__(self, local_node: LocalNode, state: LocalState, listener: HelloListener) -> None:
        self._local_node = local_node
        self._state = state
        self._listener = listener
        self._listed: dict[Server, list[str]] = {}
        self._round = random.getrandbits(16)  # The servers start at different nodes.

    async def run(self, section: ClusterSection) -> None:
        """Run until cancelled. Slow lookups do not delay the announcements."""
        self._listed = {}
        async with asyncio.TaskGroup() as tasks:
            for server in () if section.is_standalone else section.endpoints(self._local_node.port):
                tasks.create_task(self._keep_resolving(server))
            while True:
                if cluster_id := self._state.snapshot(section).defined:
                    self._announce(section, cluster_id)
                await asyncio.sleep(jittered(self._interval()))

    async def _keep_resolving(self, server: Server) -> None:
        while True:
            # A failed lookup keeps the last addresses, so that announcements outlast a name server's outage.
            self._listed[server] = await lookup_host(server.host) or self._listed.get(server, [])
            await asyncio.sleep(ANNOUNCE_LOOKUP_INTERVAL_SECONDS)

    def _interval(self) -> float:
        """Return the seconds between announcements. The clients of a large cluster share a fixed rate."""
        replica = self._local_node.replica
        if replica is None or self._local_node.is_server:
            return ANNOUNCE_INTERVAL_SECONDS
        clients = len(replica.nodes.nodes) - len(replica.servers.all)
        return ANNOUNCE_INTERVAL_SECONDS * max(1.0, clients / ANNOUNCING_CLIENTS)

    def _announce(self, section: ClusterSection, cluster_id: str) -> None:
        announcement = messages.make_announcement(self._state.readable_secrets(), section.name, cluster_id)
        local_host = self._state.local_host()
        for target in self._targets(cluster_id):
            if not local_host.is_server(target, [target.host]):
                # A node listens for datagrams on its peer port + 1, the number of its join port.
                self._listener.send(announcement, target.host, target.port + 1, local_host.source_for(target.host))

    def _targets(self, cluster_id: str) -> Iterable[Server]:
        local_node, replica = self._local_node, self._local_node.replica
        targets = {
            Server(host, server.port) for server, hosts in self._listed.items() for host in hosts[:MAX_HELLO_ADDRESSES]
        }
        if replica is not None and replica.cluster.id == cluster_id:
            numbers = {FIRST_NODE, *replica.servers.all}
            if local_node.is_server and (others := sorted(replica.nodes.nodes.keys() - numbers)):
                self._round += 1
                numbers.add(others[self._round % len(others)])
            for number in numbers:
                if peer := local_node.routes.peers.get(number):
                    # Respect the network priorities, also for an address that is listed.
                    targets -= {parse_server(endpoint, 0) for endpoint in peer.addresses}
                    targets |= {parse_server(endpoint, 0) for endpoint in peer.lists.get("dcm", peer.addresses)}
        return targets
