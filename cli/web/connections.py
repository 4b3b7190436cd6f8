"""The console's two bus connections: a read-only one, and one with the user's role for visitors with the token."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import TypeVar

from ...bus.rpc.client import Client
from ...bus.rpc.local_endpoint import find_endpoint
from ...components.client.operations.waiting import polling
from ...config.utilities.routine import POLL_PREFIX
from ...errors import Refused, Timeout
from ..core.options import Settings
from ..core.session import Session, connect_to_node, start_session

T = TypeVar("T")


class Connections:
    """Opens each connection on first use. A client reconnects by itself when the daemon restarts."""

    def __init__(self, settings: Settings) -> None:
        self._settings = replace(settings, output="json")
        self._clients: dict[bool, Client] = {}
        self._opening = asyncio.Lock()
        self._stack = AsyncExitStack()

    async def session(self, trusted: bool, timeout: float) -> Session:
        """Start a session; raises NoDaemon, WrongCluster or Refused."""
        find_endpoint(self._settings.state_directory)  # Fail at once instead of waiting for a timeout.
        async with self._opening:
            if trusted not in self._clients:
                opening = connect_to_node(self._settings.state_directory, read_only=not trusted)
                self._clients[trusted] = await self._stack.enter_async_context(opening)
        bus = self._clients[trusted]
        if not (trusted or bus.read_only):
            raise Refused("the daemon was replaced by an older release", "upgrade and restart it")
        return start_session(bus, self._settings, timeout)

    async def run(self, trusted: bool, timeout: float, work: Callable[[Session], Awaitable[T]]) -> T:
        """Run `work` in a session. `timeout` is the default for --timeout, and includes connecting."""
        seconds = self._settings.timeout_or(timeout)
        try:
            async with asyncio.timeout(seconds):
                session = await self.session(trusted, seconds)
                with polling(session.bus):
                    return await work(session)
        except TimeoutError:
            hint = "the daemon may be suspended or overloaded, or the cluster may have no quorum"
            raise Timeout(f"no response within {seconds:g} s", hint) from None

    def is_own_trace(self, cause: str) -> bool:
        """Whether a trace began with a request of the console."""
        cause = cause.removeprefix(POLL_PREFIX)
        return any(cause.startswith(f"{bus.name}@{bus.node.number}#") for bus in self._clients.values())

    async def close(self) -> None:
        """Disconnect."""
        await self._stack.aclose()
