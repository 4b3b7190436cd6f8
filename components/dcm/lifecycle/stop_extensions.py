"""Lets a plugin component that is stopping ask for more time.

Every limit that encloses the stop restarts when the extension ends, so the steps that follow keep their full time.
`StopExtensions` does this within the node; callers on other nodes and the CLI use `follow_stop_extensions`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from covey.bus.rpc.client import Client
from covey.components.client.stop_extensions import follow_stop_extensions, postpone_limit
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import NodeMethods, NodeState
from covey.errors import Timeout


class StopExtensions:
    """The extensions that this node's components hold. `listeners` receive a component's name and its seconds left."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[str, float], None]] = []
        self._deadlines: dict[str, float] = {}

    def extend(self, component: str, seconds: float) -> None:
        """Give a component at least `seconds` from now."""
        self._deadlines[component] = max(self._deadlines.get(component, 0.0), _now() + seconds)
        self.notify()

    def remove(self, component: str) -> None:
        """Forget the extension of a component that has stopped."""
        self._deadlines.pop(component, None)

    def remaining(self) -> dict[str, float]:
        """Return the seconds left of each extension that has not expired, by component."""
        now = _now()
        return {component: deadline - now for component, deadline in self._deadlines.items() if deadline > now}

    def notify(self) -> None:
        """Report the current extensions. Call this after starting a limit that a listener maintains."""
        for component, seconds in self.remaining().items():
            for listener in self.listeners:
                listener(component, seconds)

    @asynccontextmanager
    async def timeout(self, seconds: float, component: str | None = None) -> AsyncIterator[None]:
        """Act like `asyncio.timeout`, but count from the end of the last extension, of any component by default."""

        def on_extended(name: str, remaining: float) -> None:
            if component in (None, name):
                postpone_limit(limit, remaining + seconds)

        async with asyncio.timeout(seconds) as limit:
            self.listeners.append(on_extended)
            try:
                self.notify()
                yield
            finally:
                self.listeners.remove(on_extended)


async def call_through_stop(
    bus: Client, call: Callable[[NodeMethods], Awaitable[NodeState]], *, node: int | None, timeout: float
) -> NodeState:
    """Make a call that waits for a node's components to stop. Their extensions do not count towards `timeout`."""
    try:
        async with asyncio.timeout(timeout) as limit, follow_stop_extensions(bus, [node], limit, timeout):
            return await call(call_dcm(bus, node=node, timeout=None))
    except TimeoutError:
        raise Timeout(f"the node did not stop within {timeout:g} s", "the request may still take effect") from None


def _now() -> float:
    return asyncio.get_running_loop().time()
