"""Finds a cluster again for a node that knows none of its present members.

A node that was off while all others were replaced has only the addresses and keys of nodes that are gone. It still has
the cluster's secret, and a member that proves that secret can be trusted with as much as at an enrolment. So the node
greets the hosts of `cluster.servers`, and those that have announced themselves to it. A greeting gives it a member's
key. With that it asks for its own definition on the join port, as it would ask any node that it knows.
"""

import asyncio
import logging
from contextlib import suppress

from covey.components.dcm.endpoints import join_endpoint, join_endpoints
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import MAX_HELLO_ADDRESSES
from covey.config.cluster import Server
from covey.config.host_port import endpoint
from covey.errors import CoveyError

from .datagrams import Contact, contact_server
from .local_state import LocalState

log = logging.getLogger(__name__)

MAX_ANNOUNCERS = 8
"""The most recent senders of announcements that are remembered."""

SEARCH_INTERVAL_SECONDS = 10.0
"""The shortest pause between two searches that announcements cause."""


class MemberSearch:
    """Searches the cluster that the node file's `cluster:` section refers to."""

    def __init__(self, local_node: LocalNode, daemon: Daemon, state: LocalState) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._state = state
        self._announcers: dict[Server, None] = {}  # Least recent first.
        self._was_announced = asyncio.Event()
        daemon.find_members = self.find_members

    def note_announcer(self, server: Server) -> None:
        """Remember a host that says it is a member. It is only a candidate, since an announcement can be replayed."""
        self._announcers.pop(server, None)
        self._announcers[server] = None
        if len(self._announcers) > MAX_ANNOUNCERS:
            del self._announcers[next(iter(self._announcers))]
        if self._is_outside():
            self._was_announced.set()

    async def run(self) -> None:
        """Learn of new members while this node does not follow the registry, until cancelled.

        An offline node needs that too, or none of them could bring it online.
        """
        while await self._was_announced.wait():
            self._was_announced.clear()
            with suppress(CoveyError):  # The node may leave the cluster at any point.
                await self._fetch_config()
            await asyncio.sleep(SEARCH_INTERVAL_SECONDS)

    async def find_members(self, cluster_id: str) -> list[str]:
        """Return the join endpoints of the hosts that prove the secret, and are online in a cluster."""
        section, secrets = self._state.section, self._state.readable_secrets()
        if section is None or not secrets or self._state.snapshot(section).defined != cluster_id:
            return []
        listed = section.endpoints(self._local_node.port)
        resolved = await asyncio.gather(*(lookup_host(server.host) for server in listed))
        candidates = dict(self._announcers)
        for server, hosts in zip(listed, resolved, strict=True):
            candidates |= {Server(host, server.port): None for host in hosts[:MAX_HELLO_ADDRESSES]}

        async def greet(server: Server) -> str:
            source = self._state.local_host().source_for(server.host)
            # A node listens for datagrams on its peer port + 1, the number of its join port.
            contact = await contact_server(server.host, server.port + 1, source, self._local_node.key, secrets)
            if not isinstance(contact, Contact) or contact.status.cluster_id != cluster_id:
                return ""
            return join_endpoint(endpoint(server.host, server.port), contact.status.key)

        return list(filter(None, await asyncio.gather(*map(greet, candidates))))

    def _is_outside(self) -> bool:
        return self._daemon.machine.state in ("offline", "checking")

    async def _fetch_config(self) -> None:
        cluster_id = self._local_node.cluster_id
        members = await self.find_members(cluster_id)
        if not self._is_outside() or self._local_node.cluster_id != cluster_id:
            return
        known = {target for node in self._local_node.nodes.values() for target in join_endpoints(node)}
        if unknown := [target for target in members if target not in known]:
            await self._daemon.fetch_config_from(unknown)
