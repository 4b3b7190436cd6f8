"""Runs the dispatcher while this node is the registry's primary, and otherwise forwards requests to that node.

Following the primary needs no election of its own, and keeps the commits local. Safety rests on the fence alone.

The *fence* is a registry key that lets only one dispatcher write (see `storage.py`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.queue import MAX_WAIT_SECONDS, PREFIX, SERVICE
from covey.components.policy.queue_plugin import explain_plugin_fault

from .dispatcher import Dispatcher
from .plain_events import PlainEvents
from .storage import Storage, enable_queues

log = logging.getLogger(__name__)


SEARCH_SECONDS = 3.0
"""How long a request waits for a dispatcher to start."""
EXPLAIN_SECONDS = 1.0


class Router:
    """Takes each request to the dispatcher."""

    def __init__(self, bus: covey.Connection, node: int, plain_events: PlainEvents, clock: covey.TrustedClock) -> None:
        self._bus = bus
        self.plain_events = plain_events
        self.clock = clock
        self._node = node
        self._primary: int | None = None
        self._dispatcher: Dispatcher | None = None
        self._route_changed = asyncio.Event()  # It is replaced each time that it is set.
        self._in_use = asyncio.Event()
        self._enabling = asyncio.Lock()

    async def is_in_use(self) -> bool:
        """Return whether the cluster has ever had a job or a worker. Until then, there is no dispatcher."""
        if self._in_use.is_set():
            return True
        try:
            listing = await self._bus.registry.ls(PREFIX, limit=1)
        except covey.NoQuorum:
            raise _unwritable_registry_error() from None
        if listing:
            self._in_use.set()
        return self._in_use.is_set()

    async def enable(self) -> None:
        """Turn queues on for the whole cluster, unless they are in use already.

        This cannot be undone, so check the client's permissions first.
        """
        if await self.is_in_use():
            return
        async with self._enabling:
            await enable_queues(self._bus)
        self._in_use.set()

    def set_primary(self, primary: int | None) -> None:
        """Note which node is to have the dispatcher."""
        self._primary = primary
        self._wake_requests()

    def _wake_requests(self) -> None:
        self._route_changed.set()
        self._route_changed = asyncio.Event()

    async def dispatch(self) -> None:
        """Run the dispatcher on this node until cancelled, and start a new one after each error."""
        retry = covey.RetryDelay(0.1, 5.0)
        await self.clock.wait_until_checked()
        while True:
            try:
                if not await self.is_in_use():
                    await self._in_use.wait()
                storage = await Storage.open(self._bus)
                self._dispatcher = await Dispatcher.take_over(storage, self.clock.now)
                self._dispatcher.on_patterns = partial(self.plain_events.watch, self._dispatcher)
                self._wake_requests()
                retry.reset()
                try:
                    await self._dispatcher.run()
                finally:
                    self._dispatcher = None
            except covey.CoveyError as error:
                await retry.wait_after(error, log, "dispatch jobs")

    async def route[T](
        self,
        request: covey.Request,
        verb: str,
        arguments: dict[str, Any],
        result_type: type[T],
        handle: Callable[[Dispatcher], Awaitable[T]],
    ) -> T:
        """Return the result of `handle` if the dispatcher is here, or else that of calling `verb` on its node."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + SEARCH_SECONDS
        retry = covey.RetryDelay(0.05, 0.5)
        while self._dispatcher is None:
            route_changed = self._route_changed
            if self._primary and self._primary != self._node:
                # Two nodes can each take the other for the primary, so a forwarded request goes back to its sender.
                if request.service == SERVICE:
                    raise covey.NoService(f"the queues' dispatcher has moved to node {self._primary}")
                timeout = request.budget or SEARCH_SECONDS + MAX_WAIT_SECONDS
                with suppress(covey.NoService), covey.headers(request.headers):
                    return await self._bus.call_as(
                        result_type, SERVICE, verb, arguments, node=self._primary, timeout=timeout
                    )
            if clock() >= deadline:
                raise await self._enable_queues_and_explain_absence()
            with suppress(TimeoutError):
                await asyncio.wait_for(route_changed.wait(), retry.take())
        return await handle(self._dispatcher)

    async def _enable_queues_and_explain_absence(self) -> covey.CoveyError:
        """Return the most specific error for a request that has found no dispatcher in time."""
        primary = self._primary
        if not primary:
            return _unwritable_registry_error()
        try:
            # A starting dispatcher makes this call too, so an error from it may be why none has started.
            await enable_queues(self._bus)
        except covey.CoveyError as error:
            return error
        with suppress(covey.CoveyError):
            dcm = call_dcm(self._bus, node=primary, timeout=EXPLAIN_SECONDS)
            states = [plugin.state for plugin in await dcm.plugins() if plugin.name == SERVICE]
            name = (await dcm.local()).node_name
            if fault := explain_plugin_fault(states, name):
                cause, hint = fault
                return covey.QueuesDown(f"all queues have stopped: {cause}, the registry's primary", hint)
            if (await dcm.node_show()).phase == "leaving":
                message = f"all queues have stopped: {name}, the registry's primary, is leaving"
                return covey.QueuesDown(message, "they resume when another server is the primary")
        hint = f"if this lasts, run `covey plugin why {SERVICE}` there"
        return covey.NoQuorum(f"the queues' dispatcher has not started on node {primary}", hint)


def _unwritable_registry_error() -> covey.NoQuorum:
    return covey.NoQuorum("queues need a registry that accepts writes", "see `covey registry status`")
