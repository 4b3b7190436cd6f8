"""`covey.ComponentContext`: what the `main` of a plugin component receives."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.bus.rpc import component_context
from covey.components.interfaces.dcm import call_dcm
from covey.errors import CoveyError, UsageError
from covey.plugins.plugin_data import make_data_directory

from .connection import Connection
from .grant_cache import GrantCache

MAX_STOP_EXTENSION_SECONDS = 24 * 3600.0

EXTEND_STOP_TIMEOUT_SECONDS = 1.0
"""How long `extend_stop` waits for the DCM. The request still takes effect if the DCM reads it later."""


class ComponentContext(component_context.ComponentContext):
    """The argument of a component's `main`, valid until `main` is cancelled.

    `bus` is the component's connection. `options` is an instance of the declared options model, or None. `local`
    describes the node: `node`, `node_name`, `cluster_id`, `cluster_name`, `boot_id`, `state_dir` and `folder` (the
    current cluster's directory). `kept` is a dict that survives a move to another cluster, but not a restart.

    `await ready(*functions)` reports declared functions as ready, `await need(function)` waits for another component's
    function, and `await run_blocking(function, *arguments)` runs blocking code on a thread.

    `await grants.fetch(request)` is `fetch_grant` for `reading`, from a cache while a task runs `grants.follow()`.
    """

    bus: Connection

    def __init__(
        self,
        name: str,
        bus: Connection,
        local: component_context.Local,
        kept: dict[str, Any] | None = None,
        options: Any = None,
    ) -> None:
        super().__init__(name, bus, local, kept)
        self.options: Any = options
        self.grants = GrantCache(bus)

    @property
    def data(self) -> Path:
        """The component's own directory, which only the daemon's user can enter. It is created on first use.

        It outlasts restarts and moves to another cluster.
        """
        return make_data_directory(self.local.state_dir, self.name)

    async def run_on_primary(
        self,
        work: Callable[[], Coroutine[Any, Any, object]],
        *,
        on_change: Callable[[int | None], object] | None = None,
    ) -> None:
        """Start `work()` whenever this node becomes the registry's primary, and cancel it when that ends.

        Runs until it is cancelled, or until `work` raises, which raises an ExceptionGroup. Without a quorum, no node
        runs `work`. A former primary may notice late that it has a successor, so guard writes with comparisons.

        `on_change` is called with the node number of each new primary, or None while none accepts writes.
        """
        known_primary: int | None = None
        working: asyncio.Task[object] | None = None
        async with asyncio.TaskGroup() as tasks, self.bus.subscribe("registry.leading") as events:
            async for event in events:
                primary = event.body["primary"] if event.body["writable"] else None
                if primary == known_primary:
                    continue
                known_primary = primary
                if on_change:
                    on_change(primary)
                if working:
                    working.cancel()
                    await asyncio.wait([working])
                working = tasks.create_task(work()) if primary == self.local.node else None

    async def extend_stop(self, seconds: float) -> None:
        """After `main` was cancelled, ask for at least `seconds` from now to finish stopping. Call it again as needed.

        The node stays in its cluster meanwhile, and its shutdown, systemd and waiting commands allow for the delay.
        Does nothing if the component is not being stopped or the DCM is unreachable. Raises UsageError unless
        `seconds` is between 0 and 24 hours.
        """
        if not 0 <= seconds <= MAX_STOP_EXTENSION_SECONDS:
            raise UsageError(f"cannot extend a stop by {seconds} seconds", "ask for 0 seconds to 24 hours at a time")
        with suppress(CoveyError):
            dcm = call_dcm(self.bus, timeout=EXTEND_STOP_TIMEOUT_SECONDS)
            await dcm.extend_stop(component=self.name, seconds=float(seconds))
