"""The console's bus connection, which has the role of the user who runs it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace

from covey.bus.routine import POLL_PREFIX
from covey.bus.rpc.client import Client
from covey.bus.rpc.local_endpoint import find_endpoint
from covey.cli.core.options import Settings
from covey.cli.core.session import Session, connect_to_node, start_session
from covey.components.client.routine_calls import polling
from covey.errors import Timeout


class Connection:
    """Opens the connection on first use. A client reconnects by itself when the daemon restarts."""

    def __init__(self, settings: Settings) -> None:
        self._settings = replace(settings, output="json")
        self._client: Client | None = None
        self._opening = asyncio.Lock()
        self._stack = AsyncExitStack()

    async def session(self, timeout: float) -> Session:
        """Start a session; raises NoDaemon or WrongCluster."""
        find_endpoint(self._settings.state_directory)  # Fail at once instead of waiting for a timeout.
        async with self._opening:
            if self._client is None:
                opening = connect_to_node(self._settings.state_directory)
                self._client = await self._stack.enter_async_context(opening)
        return start_session(self._client, self._settings, timeout)

    async def run[T](self, timeout: float, work: Callable[[Session], Awaitable[T]]) -> T:
        """Run `work` in a session. `timeout` is the default for --timeout, and includes connecting."""
        seconds = self._settings.timeout_or(timeout)
        try:
            async with asyncio.timeout(seconds):
                session = await self.session(seconds)
                with polling(session.bus):
                    return await work(session)
        except TimeoutError:
            hint = "the daemon may be suspended or overloaded, or the cluster may have no quorum"
            raise Timeout(f"no response within {seconds:g} s", hint) from None

    def is_own_trace(self, cause: str) -> bool:
        """Whether a trace began with a request of the console."""
        bus = self._client
        return bus is not None and cause.removeprefix(POLL_PREFIX).startswith(f"{bus.name}@{bus.node.number}#")

    async def close(self) -> None:
        """Disconnect."""
        await self._stack.aclose()
