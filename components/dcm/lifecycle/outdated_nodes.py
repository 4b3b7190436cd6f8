"""Keeps this node apart from members that run a release older than `OLDEST_PEER_RELEASE`.

No handshake carries a release, so a node asks each peer for its version when a link to it comes up. What happens to an
outdated member depends on who was there first:

- A node that is still joining gives up, and tries again once that member has stopped. So the first node that is
  upgraded too early leaves the old cluster as it was.
- A node that is online takes that member offline. So one forgotten host cannot stop an upgraded cluster.
"""

import asyncio
import logging
from contextlib import suppress

from covey.bus.messages import PEER_TOPIC
from covey.bus.polling import Poll
from covey.bus.rpc.calls.fan_out import call_each
from covey.components.client.features import read_advertised_features
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import online_members
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.config.capabilities import NEWEST_PEER_FEATURE, OLDEST_PEER_RELEASE, UPGRADE_HINT, is_outdated
from covey.errors import CoveyError, NoService, NoVerb

from .driver import Daemon

log = logging.getLogger(__name__)

RECHECK_SECONDS = 1.0


class OutdatedNodes:
    """Finds the outdated members, and acts on them."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._suspects: set[int] = set()
        """The nodes to ask again: outdated ones, which may go online at any time, and those without a DCM so far."""
        self._has_suspects = asyncio.Event()
        self._blockers: set[int] = set()
        """The outdated members that keep this node from joining."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._recheck_suspects())
            async for event in self._local_node.bus.subscribe(PEER_TOPIC):
                if event.body["state"] == "up":
                    tasks.create_task(self._check(event.body["node"]))

    async def check_view(self) -> None:
        """Check the members to which there may be no link. The node must do so before it goes online."""
        local_node = self._local_node
        advertised = await read_advertised_features(local_node.bus)
        members = (await online_members(local_node.bus)).keys() - {local_node.bus.node.number}
        unproven = {
            number
            for number, node in local_node.nodes.items()
            if number in members and NEWEST_PEER_FEATURE not in advertised.get(node.definition_id, ())
        }
        await call_each(unproven | self._suspects, self._check)

    async def _recheck_suspects(self) -> None:
        while await self._has_suspects.wait():
            async for _ in Poll(RECHECK_SECONDS):
                await call_each(list(self._suspects), self._check)
                if not self._suspects:
                    break
            self._has_suspects.clear()

    async def _check(self, number: int) -> None:
        is_outdated_member = False
        try:
            is_suspect = await self._is_outdated(number)
            is_outdated_member = is_suspect and await self._is_member(number)
        except CoveyError as error:
            # A broker opens its links before the DCM has started. After any other error, the link's return is reported.
            is_suspect = isinstance(error, NoService)
        if is_suspect:
            self._suspects.add(number)
            self._has_suspects.set()
        else:
            self._suspects.discard(number)
        if is_outdated_member:
            await self._keep_apart(number)
        elif number in self._blockers:
            await self._stop_waiting_for(number)

    async def _is_outdated(self, number: int) -> bool:
        try:
            version = await call_dcm(self._local_node.bus, node=number, timeout=PEER_TIMEOUT_SECONDS).version()
        except NoVerb:  # The first releases do not have this method.
            return True
        return is_outdated(version)

    async def _is_member(self, number: int) -> bool:
        """Return whether a node is online in this cluster, or is joining it."""
        local = await call_dcm(self._local_node.bus, node=number, timeout=PEER_TIMEOUT_SECONDS).local()
        return bool(local.boot_id) and local.cluster_id == self._local_node.cluster_id

    async def _keep_apart(self, number: int) -> None:
        name = self._local_node.nodes[number].name if number in self._local_node.nodes else number
        problem = f"{name} runs a release older than {OLDEST_PEER_RELEASE}"
        if self._daemon.machine.state == "online":
            with suppress(CoveyError):  # The next check tries again.
                await call_dcm(self._local_node.bus, node=number, timeout=PEER_TIMEOUT_SECONDS).node_offline()
                log.error("%s and was taken offline; stop it, upgrade it, and run `covey node online` there", problem)
        else:
            self._blockers.add(number)
            self._daemon.feed(lifecycle_events.JoinRefused(f"{problem}, so this node does not join; {UPGRADE_HINT}"))

    async def _stop_waiting_for(self, number: int) -> None:
        self._blockers.discard(number)
        if self._blockers:
            return
        if self._daemon.machine.state == "leaving":
            await self._daemon.wait_for_state((*lifecycle_events.IDLE_STATES, "checking"))
        if self._daemon.machine.state == "failed":
            await self._daemon.join_if_current(self._local_node.cluster_id)
