"""Exchange class versions with other nodes through the group `sys.resources`.

Boot step 19 completes when this node's own broadcast is delivered. Without quorum, broadcasts wait, but listing and
reading continue.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.groups import GroupMember, PolledEvent, call_groups
from covey.components.resources.messages import GROUP, MembersChanged, VersionsBroadcast
from covey.controllers.schema.catalog import Versions
from covey.errors import CoveyError, Frozen

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0
"""Long poll duration in seconds."""

CALL_TIMEOUT_SECONDS = 30.0
"""Seconds for a join or a broadcast: both wait for a durable decision."""

LEAVE_EVENTS = ("left", "failed", "expelled")

RETRY_SECONDS = (0.5, 4.0)
"""Back-off in seconds."""

Member = tuple[int, str, str]
"""The node, boot id and client name of a member."""


class VersionExchange:
    """This node's membership in the group."""

    def __init__(
        self, bus: Client, node: int, feed: Callable[[Any], None], on_members: Callable[[list[Member]], None]
    ) -> None:
        """`on_members` receives the members in the order in which they joined."""
        self.own_broadcast_delivered = asyncio.Event()
        """Set once this node's own message was delivered."""
        self._bus = bus
        self._node = node
        self._members: list[Member] = []
        self._on_members = on_members
        self._feed = feed
        self._joined = asyncio.Event()
        self._joined_at: int | None = None  # The sequence number of this client's latest join.
        self._changed = asyncio.Event()
        self._own_versions: Versions = {}

    def queue_broadcast(self, versions: Versions) -> None:
        """Queue this node's versions for broadcast, replacing any still queued."""
        self._own_versions = versions
        self._changed.set()

    async def follow(self) -> None:
        """Maintain group membership and process events until cancelled."""
        retry = RetryDelay(*RETRY_SECONDS)
        while True:
            try:
                since = await self._join()
                while self._joined.is_set():
                    since = await self._poll_events(since)
                    retry.reset()
            except CoveyError as error:
                log.log(_log_level(error), "group %s: %s", GROUP, error)
            await retry.wait()

    async def broadcast(self) -> None:
        """Broadcast this node's versions on each change until cancelled."""
        retry = RetryDelay(*RETRY_SECONDS)
        while True:
            await self._changed.wait()
            await self._joined.wait()
            self._changed.clear()
            body = {"node": self._node, "classes": self._own_versions}
            try:
                await call_groups(self._bus, timeout=CALL_TIMEOUT_SECONDS).broadcast(group=GROUP, body=body)
                retry.reset()
            except CoveyError as error:
                log.log(_log_level(error), "cannot broadcast class versions: %s", error)
                self._changed.set()
                await retry.wait()

    async def _join(self) -> int:
        """Join the group, which is idempotent, and return the sequence number just before this client's join."""
        result = await call_groups(self._bus, timeout=CALL_TIMEOUT_SECONDS).join(group=GROUP)
        self._members = [_member_key(member) for member in result.members]
        self._report_members(missed=result.joined != self._joined_at)
        self._joined_at = result.joined
        self._joined.set()
        return result.joined - 1

    async def _poll_events(self, since: int) -> int:
        """Handle the events after `since`, and return the last sequence number."""
        groups = call_groups(self._bus, timeout=POLL_SECONDS + CALL_TIMEOUT_SECONDS)
        result = await groups.poll(group=GROUP, since=since, wait=POLL_SECONDS)
        if result.missed:
            self._members = [_member_key(member) for member in result.members or ()]
            self._report_members(missed=True)
        for event in result.events:
            self._handle_event(event)
        return result.to

    def _handle_event(self, event: PolledEvent) -> None:
        members = dict.fromkeys(_member_key(member) for member in event.who)
        if event.kind == "joined":
            self._members = list(dict.fromkeys(self._members) | members)
            self._report_members()
        elif event.kind in LEAVE_EVENTS:
            self._members = [member for member in self._members if member not in members]
            self._report_members()
            if (self._node, self._bus.name) in {(node, client) for node, _, client in members}:
                self._joined.clear()  # The group declared this client failed, so it must join again.
        elif event.kind == "message":
            self._handle_versions(event.body)

    def _handle_versions(self, body: Any) -> None:
        try:
            message = VersionsBroadcast(int(body["node"]), msgspec.convert(body["classes"], Versions))
        except (TypeError, KeyError, ValueError, msgspec.ValidationError) as error:
            log.warning("invalid class versions message in %s: %s", GROUP, error)
            return
        self._feed(message)
        if message.node == self._node:
            self.own_broadcast_delivered.set()

    def _report_members(self, *, missed: bool = False) -> None:
        self._feed(MembersChanged(tuple(sorted({node for node, _, _ in self._members})), missed))
        self._on_members(self._members)


def _log_level(error: CoveyError) -> int:
    """Return the level at which to log a failed group operation.

    Frozen, the error for a lost quorum, gets only DEBUG because it also occurs whenever this node leaves the cluster.
    The alert `quorum-lost` logs a real loss of quorum.
    """
    return logging.DEBUG if isinstance(error, Frozen) else logging.INFO


def _member_key(member: GroupMember) -> Member:
    return member.node, member.boot_id, member.member
