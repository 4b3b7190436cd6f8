"""Keeps the grants of the users who read from a component, so that a read costs no call to the broker."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from covey.bus.messages import GRANTS_TOPIC
from covey.bus.rpc.client import Client
from covey.bus.rpc.events.subscription import Subscription
from covey.bus.rpc.services.service import Request
from covey.bus.server.grant_lookup import fetch_grant
from covey.bus.server.grants import Grant


class GrantCache:
    """The grants of local users, for reading. Nothing is cached unless `follow` runs.

    The broker announces each change. It repeats its last announcement after a loss or a reconnection, and a restarted
    broker makes a new one when it learns the grants. So no entry has to expire.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self._changes: Subscription | None = None
        self._by_uid: dict[int, Grant] = {}
        self._waits: set[asyncio.Timeout] = set()

    def peek(self, request: Request) -> Grant | None:
        """Return the caller's grant if it is cached and current."""
        if self._changes is None or self._changes.backlog:  # A change has arrived, and `follow` has yet to see it.
            return None
        return self._by_uid.get(request.uid) if self._is_local(request) else None

    async def fetch(self, request: Request) -> Grant:
        """Return what `fetch_grant` does for `reading`."""
        grant = self.peek(request)
        if grant is None:
            by_uid = self._by_uid  # A change during the call replaces the dict, and so discards this response.
            grant = await fetch_grant(self._bus, request, reading=True)
            if self._is_local(request):
                by_uid[request.uid] = grant
        return grant

    def _is_local(self, request: Request) -> bool:
        """Whether the caller is on this node. On another, its uid may be another user's."""
        return request.node == self._bus.node.number

    @asynccontextmanager
    async def until_change(self) -> AsyncIterator[None]:
        """Cancel the block if the grants change, and continue after it."""
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits.add(wait)
                yield
        except TimeoutError:
            if not wait.expired():
                raise
        finally:
            self._waits.discard(wait)

    async def follow(self) -> None:
        """Forget the grants whenever they change, until cancelled."""
        async with self._bus.subscribe(GRANTS_TOPIC) as changes:
            self._forget()
            self._changes = changes
            try:
                async for _ in changes:
                    self._forget()
            finally:
                self._changes = None

    def _forget(self) -> None:
        self._by_uid = {}
        while self._waits:
            self._waits.pop().reschedule(0)
